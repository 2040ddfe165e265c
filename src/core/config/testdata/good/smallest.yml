scope: herd
name: alone
raft:
  self_addr: localhost:2222
bootstrap:
postgresql:
  listen: 0.0.0.0
  data_dir: /srv/pg
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
