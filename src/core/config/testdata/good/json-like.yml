{
  "scope": "stock", "name": "stock2", "namespace": "/service/",
  "restapi": {"listen": "127.0.0.1:8009", "connect_address": "127.0.0.1:8009",
    "authentication": {"username": "op", "password": "secret-op"}, "allowlist": ["127.0.0.1", "10.1.0.0/16"]},
  "zookeeper": {"hosts": ["10.1.0.1:2181", "10.1.0.2:2181"]},
  "bootstrap": {
    "dcs": {"ttl": 2.5, "loop_wait": 2, "postgresql": {"parameters": {"max_connections": "120", "hot_standby": true}}},
    "initdb": {"encoding": "UTF8", "data-checksums": true, "no-sync": false},
    "pg_hba": ["host all all 127.0.0.1/32 md5"]
  },
  "postgresql": {
    "listen": "localhost,127.0.0.1:5433", "data_dir": "/srv/stock2", "config_dir": "/srv/etc/stock2",
    "superuser": {"username": "postgres", "password": 12345},
    "replication": {"username": "repl", "password": null},
    "basebackup": [{"max-rate": "100M"}, "verbose", "checkpoint=fast"],
    "recovery_conf": {"restore_command": "cp /archive/%f %p"},
    "callbacks": {"on_role_change": "/usr/local/bin/tell"},
    "create_replica_methods": ["basebackup"]
  },
  "watchdog": {"mode": "automatic", "device": "/dev/no-such-watchdog", "safety_margin": -1},
  "tags": {"nofailover": true, "failover_priority": 1, "noloadbalance": "yes", "datacenter": "b"},
  "raft": {"self_addr": "127.0.0.1:2223", "partner_addrs": ["127.0.0.1:2222", "127.0.0.1:2224", "127.0.0.1:2224"],
    "data_dir": "/srv/raft/stock2", "min_timeout": 0.4, "max_timeout": 1.4}
}
