# Debian paths, md5, a store of its own on three other hosts, users of bootstrap.
scope: orders
namespace: /pg/
name: orders-a

restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.77.3.21:8008

etcd3:
  hosts: 10.77.3.21:2379,10.77.3.22:2379,10.77.3.23:2379

bootstrap:
  dcs:
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    maximum_lag_on_failover: 1048576
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        wal_level: replica
        hot_standby: "on"
        wal_keep_size: 128MB
        max_wal_senders: 20
        max_replication_slots: 20
        max_connections: 100

  initdb:
  - encoding: UTF8
  - data-checksums

  pg_hba:
  - host replication streamer 127.0.0.1/32 md5
  - host replication streamer 10.77.3.0/24 md5
  - host all all 0.0.0.0/0 md5

  users:
    clerk:
      password: "secret-clerk"
      options:
        - createrole
        - createdb
    streamer:
      password: "secret-streamer"
      options:
        - replication

postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.77.3.21:5432
  data_dir: /var/lib/postgresql/17/main
  bin_dir: /usr/lib/postgresql/17/bin
  authentication:
    replication:
      username: streamer
      password: "secret-streamer"
    superuser:
      username: postgres
      password: "secret-4711"
    global:
      username: global
      password: "secret-global"

tags:
  nofailover: false
  noloadbalance: false
  clonefrom: false
  nosync: false

raft:
  self_addr: 10.77.3.21:2222
  partner_addrs: [10.77.3.21:2222, 10.77.3.22:2222, 10.77.3.23:2222]
  password: secret-of-the-herd
