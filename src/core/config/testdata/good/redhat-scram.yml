# Red Hat paths, scram, controlled parameters and dynamic keys where Patroni does not read them.
scope: ledger
name: ledger-1
ttl: 30
retry_timeout: 10
maximum_lag_on_failover: 1048576 # 1MB
postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.20.30.41:5432
  data_dir: /var/lib/pgsql/15/data
  bin_dir: /usr/pgsql-15/bin
  pgpass: /tmp/pgpass0
  authentication:
    replication:
      username: replicator
      password: secret-repl-7
    superuser:
      username: postgres
      password: secret-su-7
    rewind:
      username: rewinder
      password: secret-rewind-7
  parameters:
    unix_socket_directories: '/var/run/postgresql'
    wal_level: replica
    hot_standby: on
    max_connections: 500
    max_wal_senders: 10
    wal_keep_size: 16GB
    shared_buffers: 4GB
    checkpoint_completion_target: 0.9
    random_page_cost: 1.1
    log_checkpoints: yes
    password_encryption: scram-sha-256
etcd:
  hosts: http://10.20.30.10:2379,http://10.20.30.11:2379,http://10.20.30.12:2379
restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.20.30.41:8008
  metrics:
    enabled: true
    path: /metrics
election:
  retry_timeout: 10
  priority: 100
bootstrap:
  dcs:
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    maximum_lag_on_failover: 1048576
    synchronous_mode: false
    synchronous_node_count: 1
    postgresql:
      use_pg_rewind: true
      use_slots: true
      pg_hba:
        - local all all peer
        - host all all 10.20.30.0/24 scram-sha-256
        - host replication replicator 10.20.30.0/24 scram-sha-256
  initdb:
    - encoding: UTF8
    - locale: en_US.UTF-8
    - data-checksums
  users:
    rewinder:
      password: secret-rewind-7
      options:
        - createrole
        - replication
        - login
tags:
  nofailover: false
  clonefrom: true
  failover_priority: 2
  zone: east
  weight: 1.5
watchdog:
  mode: off
log:
  level: info
  dir: /var/log/patroni
  format: '%(asctime)s %(levelname)s: %(message)s'
  file_size: 26214400
raft:
  self_addr: ledger-1.example:2222
  partner_addrs: ledger-2.example:2222,ledger-3.example:2222
  data_dir: /var/lib/matriarch/ledger
  certfile: /etc/pki/ledger-1.crt
  keyfile: /etc/pki/ledger-1.key
  cafile: /etc/pki/ca.crt
