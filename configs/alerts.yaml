# Alert rules for Prometheus. The scrape job must be named "matriarch"; docs/reference/metrics.md describes the metrics. Every alert
# links to docs/runbook.md. The `for` durations assume a scrape interval of 5 s; raise them if you scrape less often.
groups:
  # The conditions of `matriarch status`. Only nodes in contact with the Raft leader count: an isolated node does not know the
  # state of the others.
  - name: matriarch-conditions
    rules:
      - alert: MatriarchCritical
        expr: >-
          max by (scope, code, member) (matriarch_condition{severity="critical"}
          and on (scope, name) matriarch_leader_contact_seconds < 5)
        for: 20s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }}: {{ $labels.code }} {{ $labels.member }}"
          description: Run `matriarch status` for the details and the remedy.
          runbook_url: "docs/runbook.md#{{ $labels.code }}"
      - alert: MatriarchWarning
        expr: >-
          max by (scope, code, member) (matriarch_condition{severity="warning",code!="paused",code!="restart-pending",code!="version-mismatch"}
          and on (scope, name) matriarch_leader_contact_seconds < 5)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }}: {{ $labels.code }} {{ $labels.member }}"
          description: Run `matriarch status` for the details and the remedy.
          runbook_url: "docs/runbook.md#{{ $labels.code }}"
      - alert: MatriarchMaintenanceUnfinished
        expr: >-
          max by (scope, code, member) (matriarch_condition{code=~"paused|restart-pending|version-mismatch"}
          and on (scope, name) matriarch_leader_contact_seconds < 5)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }}: {{ $labels.code }} {{ $labels.member }}"
          description: Run `matriarch status` for the details and the remedy.
          runbook_url: "docs/runbook.md#{{ $labels.code }}"
      - alert: MatriarchHealthUnknown
        expr: >-
          max by (scope, code, member) (matriarch_condition{severity="unknown"}
          and on (scope, name) matriarch_leader_contact_seconds < 5)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }}: {{ $labels.code }} {{ $labels.member }}"
          description: Run `matriarch status` for the details and the remedy.
          runbook_url: "docs/runbook.md#{{ $labels.code }}"
      - alert: MatriarchNoRaftLeader
        expr: min by (scope) (matriarch_leader_contact_seconds) >= 5
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }}: no node has contact with a Raft leader"
          description: Without a majority of the voters, no node accepts writes.
          runbook_url: "docs/runbook.md#no-majority"

  # What no single node can report, and events of the past.
  - name: matriarch-events
    rules:
      - alert: MatriarchNodeDown
        expr: >-
          up{job="matriarch"} == 0 unless on (job, instance) (last_over_time(matriarch_build_info[2h])
          and on (scope, name) label_replace(max by (scope, member) (matriarch_member_drained) == 1, "name", "$1", "member", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: Prometheus has not reached its REST API for a minute.
          runbook_url: "docs/runbook.md#matriarchnodedown"
      - alert: MatriarchTwoPrimaries
        expr: sum by (scope) (matriarch_gate_open) > 1
        for: 20s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }}: {{ $value }} nodes accept writes"
          description: Either two clusters with the same name are scraped, or fencing has failed.
          runbook_url: "docs/runbook.md#matriarchtwoprimaries"
      - alert: MatriarchVipHeldTwice
        expr: sum by (scope) (matriarch_vip_held) > 1
        for: 20s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }}: {{ $value }} nodes have the virtual IP"
          description: Clients may reach either of them.
          runbook_url: "docs/runbook.md#matriarchvipheldtwice"
      - alert: MatriarchMembersChanged
        expr: max by (scope) (changes(matriarch_members[15m])) > 0
        for: 0s
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.scope }}: a member was added or removed"
          description: The number of members changed in the last 15 minutes.
          runbook_url: "docs/runbook.md#matriarchmemberschanged"
      - alert: MatriarchMachineReset
        expr: matriarch_machine_reset_timestamp_seconds > 0 and time() - matriarch_machine_reset_timestamp_seconds < 3600
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: the machine has restarted without a shutdown (cause: {{ $labels.cause }})"
          description: A power failure, a kernel panic or the watchdog has reset it in the last hour.
          runbook_url: "docs/runbook.md#matriarchmachinereset"
      - alert: MatriarchFailover
        expr: max by (scope) (matriarch_recent_failovers{window="15m"}) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }}: the primary has failed over"
          description: Another member became primary in the last 15 minutes, and not by a switchover.
          runbook_url: "docs/runbook.md#matriarchfailover"
      - alert: MatriarchFailoversRepeat
        expr: max by (scope) (matriarch_recent_failovers{window="1h"}) > 3
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }}: the primary fails over repeatedly"
          description: There were more than three failovers in the last hour.
          runbook_url: "docs/runbook.md#matriarchfailoversrepeat"
      - alert: MatriarchPostgresEndsRepeatedly
        expr: increase(matriarch_guard_postmaster_failures_total[15m]) > 3
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: PostgreSQL exits repeatedly"
          description: It exited unexpectedly more than three times in the last 15 minutes.
          runbook_url: "docs/runbook.md#matriarchpostgresendsrepeatedly"
      - alert: MatriarchFenced
        expr: delta(matriarch_guard_fenced_epoch[15m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: the guard has stopped a primary"
          description: The lease was not renewed in time.
          runbook_url: "docs/runbook.md#matriarchfenced"
