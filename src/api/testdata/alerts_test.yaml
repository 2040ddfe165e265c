# Unit tests of configs/alerts.yaml, for `promtool test rules`.
rule_files: [../../../configs/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a node that is down raises an alert, unless it is drained and not overdue
    interval: 1m
    input_series:
      - {series: 'up{job="matriarch", instance="b:8008"}', values: 1 0x70}
      - {series: 'up{job="matriarch", instance="c:8008"}', values: 1 0x9 1x60}
      - {series: 'matriarch_build_info{job="matriarch", instance="b:8008", scope="main", name="b"}', values: 1 stale}
      - {series: 'matriarch_build_info{job="matriarch", instance="c:8008", scope="other", name="b"}', values: 1 stale}
      - {series: 'matriarch_member_drained{job="matriarch", instance="a:8008", scope="main", name="a", member="b"}', values: 1x59 0x10}
    alert_rule_test:
      - eval_time: 5m
        alertname: MatriarchNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: matriarch, instance: "c:8008"}
            exp_annotations:
              summary: c:8008 does not respond
              description: Prometheus has not reached its REST API for a minute.
              runbook_url: docs/runbook.md#matriarchnodedown
      - {eval_time: 59m, alertname: MatriarchNodeDown}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", instance="b:8008"})
        eval_time: 63m
        exp_samples: [{labels: "{}", value: 1}]

  - name: switchovers raise no alert, and failovers do
    interval: 1m
    input_series:
      - {series: 'matriarch_failovers_total{scope="main", name="a", rule="switchover"}', values: 0+1x30}
      - {series: 'matriarch_recent_failovers{scope="main", name="a", window="15m"}', values: 0x9 1x20}
      - {series: 'matriarch_recent_failovers{scope="main", name="a", window="1h"}', values: 0x9 1x9 4x10}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="MatriarchFailover"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 25m
        exp_samples: [{labels: '{alertname="MatriarchFailoversRepeat"}', value: 1}]

  - name: a reset of a machine is reported for an hour
    interval: 1m
    input_series:
      - {series: 'matriarch_machine_reset_timestamp_seconds{scope="main", name="a", cause="watchdog"}', values: 0x9 600x70}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="MatriarchMachineReset"}', value: 1}]
      - {expr: ALERTS, eval_time: 75m}

  - name: two holders of the virtual IP, and a new member
    interval: 1m
    input_series:
      - {series: 'matriarch_vip_held{scope="main", name="a"}', values: 1 1 0 0 1x5}
      - {series: 'matriarch_vip_held{scope="main", name="b"}', values: 0 1 1 1 1x5}
      - {series: 'matriarch_members{scope="main", name="a"}', values: 3x3 4x5}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 3m}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="MatriarchVipHeldTwice"}', value: 1}
          - {labels: '{alertname="MatriarchMembersChanged"}', value: 1}
