# Anchors, a merge key, block texts, a slip of the pen here and there, an even number of voters.
scope: depot
name: depot.east-1
namspace: /x
x-defaults: &auth
  sslmode: verify-full
  sslrootcert: /etc/ssl/ca.pem
restapi:
  connect_adress: 192.0.2.7:8008
  certfile: /etc/ssl/api.pem
  verify_client: optional
  server_tokens: Minimal
ctl:
  insecure: no
  certfile: /etc/ssl/ctl.pem
consul: {host: 127.0.0.1:8500}
kubernetes:
  use_endpoints: true
bootstrap:
  allow_bootstrap: true
  dcs:
    master_start_timeout: 5min
    maximum_lag_on_failover: 1MB
    primary_hang_timeout: 0
    member_slots_ttl: 30min
    postgresql:
      data_dir: /elsewhere
      use_slots: off
      parameters:
        max_wal_senders: 1
        wal_level: logical
        track_commit_timestamp: 1
        restart_after_crash: on
  initdb:
    - "auth-host=scram-sha-256"
    - "auth-local=trust"
    - locale-provider: icu
  pg_hba: |
    host all all samenet scram-sha-256
    host replication all samenet scram-sha-256
postgresql:
  listen: "*:6432"
  data_dir: /opt/pgdata17.4
  bin_dir: /opt/17.4/bin/
  use_unix_socket: true
  use_slots: true
  proxy_address: 192.0.2.7:6433
  before_stop: /usr/local/bin/bye
  authentication:
    superuser: {<<: *auth, username: boss}
    replication: {<<: *auth, username: stream, sslcert: /etc/ssl/s.crt, sslkey: /etc/ssl/s.key, sslpassword: secret-key}
  parameters: {synchronous_commit: on, work_mem: '64MB', archive_mode: "on", shared_preload_libraries: 'a, b'}
  rewind: [debug]
raft:
  self_addr: 192.0.2.7:2222
  bind_addr: 0.0.0.0:2222
  partner_addrs:
    - 192.0.2.8:2222
  password: 0123
  heartbeat_interval: 40ms
  election_min: 150ms
  election_max: 0.3s
