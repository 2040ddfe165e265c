scope: herd
name: node1
raft:
  self_addr: 127.0.0.1:2222
  partner_addrs: [127.0.0.1:2223, 127.0.0.1:2224]
restapi:
  listen: 127.0.0.1:8008
bootstrap:
  initdb: [data-checksums]
postgresql:
  listen: 127.0.0.1:5432
  data_dir: /srv/pg/herd
  authentication:
    superuser: {username: postgres, password: secret-su}
    replication: {username: replicator, password: secret-re}
