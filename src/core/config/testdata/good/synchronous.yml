# Patroni's words for synchronous replication, at their place and at the root, where neither of us reads them.
scope: ledger
name: ledger-1
synchronous_mode: true
raft:
  self_addr: 10.20.0.1:2222
  partner_addrs: [10.20.0.2:2222, 10.20.0.3:2222]
  password: secret-raft
restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.20.0.1:8008
bootstrap:
  dcs:
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    maximum_lag_on_failover: 1048576
    synchronous_mode: true
    synchronous_mode_strict: false
    synchronous_node_count: 2
    maximum_lag_on_syncnode: -1
    postgresql:
      use_pg_rewind: true
      parameters:
        synchronous_commit: "on"
  initdb: [data-checksums]
postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.20.0.1:5432
  data_dir: /var/lib/postgresql/17/ledger
  authentication:
    superuser: {username: postgres, password: secret-su}
    replication: {username: replicator, password: secret-re}
tags:
  nosync: false
  sync_priority: 3
  nofailover: false
  failover_priority: 0
