# Every key that Matriarch reads, with its default or an example, its unit and its meaning.
#
# A line without a leading # shows the default, or must be written. A line behind # has no default, or the one
# that its comment tells, and shows an example. This file is made from the table in src/config/keys.rs; a test
# keeps the two equal (MATRIARCH_RECORD=1 cargo test reference writes it anew).
#
# Variables of the environment overrule the file. They are named after sections and keys: PATRONI_NAME,
# PATRONI_SCOPE, PATRONI_RESTAPI_LISTEN, PATRONI_RAFT_PARTNER_ADDRS, PATRONI_POSTGRESQL_DATA_DIR,
# PATRONI_SUPERUSER_PASSWORD, PATRONI_REPLICATION_USERNAME, PATRONI_LOG_LEVEL and so on; the same names with
# MATRIARCH_ overrule those. PATRONI_CONFIGURATION holds a whole file and replaces all else.
#
# Every password may stand in a file of its own: `password_file: /etc/matriarch/peers` in place of `password`, or the variable
# PATRONI_RAFT_PASSWORD_FILE. A bare name is one of systemd's credentials (LoadCredential=). Two lines are two valid passwords.

# The cluster's name, the same on every node; also PostgreSQL's cluster_name. A change requires a restart of the daemon.
scope: cluster1
# This node's name, unique in the cluster; also its application_name as a standby. A change requires a restart of the daemon.
name: node1
# Kept for Patroni's sake: nothing is stored under it.
namespace: /service

proxy:
  # The address that the built-in proxy listens on. Without this section there is no proxy; `proxy: {}` is one with all defaults.
  listen: 0.0.0.0
  # The port, or host:port, that leads to the primary.
  rw: 5000
  # The port, or host:port, that leads to the replica with the fewest connections.
  ro: 5001
  # How long a new connection waits while there is no primary, or nothing to read from, before it is refused.
  hold_timeout: 10s
  # How long a client may take to say what it wants.
  handshake_timeout: 10s
  # Replicas that are further behind get no new readers. Default: no limit.
  #max_lag: 16MB
  # Whether readers are led to the primary where no replica is fit.
  ro_on_primary: true
  # Clients of this node's proxy at a time.
  max_connections: 10000
  # The same for one client address; 0 is no limit.
  max_connections_per_client: 0
  # Users and their passwords, `"user" "password"` in each line as in pgBouncer's file of that name. Sessions that rest are taken to the new primary, logged in as the user that they are; whoever logs in by SCRAM, md5 or a password needs no line here.
  #auth_file: /etc/matriarch/userlist.txt
  # Where clients' encryption ends. `terminate`: at the proxy, with its certificate, so that encrypted sessions are moved to the new primary too. `passthrough`: at the server; the proxy reads nothing and moves nothing. Users who log in with client certificates need that.
  tls: terminate
  # The certificate (PEM) that clients of the proxy are shown. Default: the one of this node's PostgreSQL (`ssl_cert_file`), where `ssl` is on.
  #certfile: /etc/matriarch/proxy.crt
  # Its private key (PEM). Default: it is in the same file.
  #keyfile: /etc/matriarch/proxy.key
  # The password of that key.
  #keyfile_password: key-secret
  # libpq's sslmode for connections to servers. Default: the server connection of a TLS client must be encrypted, and is verified if a CA is known (see sslrootcert); that of any other client is not encrypted, so `hostssl` in pg_hba.conf keeps its meaning.
  #sslmode: verify-full
  # The CA of the servers' certificates (PEM); verify-ca and verify-full need it. Default, if sslmode is not set either: the sslrootcert under postgresql.authentication.
  #sslrootcert: /etc/matriarch/ca.crt
  # When idle sessions are moved to the next primary. `always`: also after a failover, when the old server cannot be asked for their state. `switchover`: only if the old server has reported their state. `never`: they end with SQLSTATE 57P01.
  move_sessions: always
  # Balancers in front, by address or network: their connections begin with the PROXY protocol, version 2, which says whose they are.
  #proxy_protocol: [10.0.0.5]
  # Whether superusers may come from other machines than the proxy's own: pg_hba.conf sees the proxy's address in place of theirs.
  allow_superusers: false
  # The same for replication connections.
  allow_replication: false
  #authentication:
    # As whom the proxy asks servers. Default: the superuser. A role with pg_monitor can ask what standbys have; it cannot read how users log in: then clients that encrypt and log in by SCRAM need `tls: passthrough`, and only sessions of users in auth_file are moved.
    #username: proxy
    # Its password.
    #password: a-secret

vip:
  # The virtual address, with the length of its network's prefix. Without this section there is none. A change requires a restart of the daemon.
  address: 10.0.0.100/24
  # The network interface that carries it. A change requires a restart of the daemon.
  interface: eth0
  # Which node holds the virtual IP: the primary, while it accepts writes; or one node with a running built-in proxy, regardless of its role. The same on every node. A change requires a restart of the daemon.
  role: primary

notify:
  haproxy:
    # HAProxy's runtime socket (`stats socket ... level admin`), a path or host:port, or a list of them: servers are marked up and down there as the primary changes. Without this section HAProxy finds out by its checks. A change requires a restart of the daemon.
    socket: /run/haproxy/admin.sock
    # The backend or listen section whose servers carry the members' names. A change requires a restart of the daemon.
    backend: primary
  pgbouncer:
    # Where pgBouncer listens, or the directory of its unix socket, or a list of them: it is paused during a switchover and resumed after it. Without this section pgBouncer is not notified. A change requires a restart of the daemon.
    address: 127.0.0.1:6432
    # One of its admin_users. A change requires a restart of the daemon.
    username: pgbouncer
    # The password of that user. A change requires a restart of the daemon.
    #password: console-secret
    # The databases that are paused. Default: all. A change requires a restart of the daemon.
    #databases: [app]
    # A file for `%include` in pgbouncer.ini: written with the primary's host for these databases, and reloaded. Absent, pgBouncer's hosts are left alone. A change requires a restart of the daemon.
    #hosts_file: /etc/pgbouncer/primary.ini

raft:
  # This node's peer address, as its partners reach it. Without it the node takes part without a vote, and listens for no peers. A change requires a restart of the daemon.
  self_addr: 10.0.0.11:2222
  # Where the peer port listens when that is not self_addr. A change requires a restart of the daemon.
  #bind_addr: 0.0.0.0:2222
  # The peer addresses of the other nodes; the node's own may be among them. A change requires a restart of the daemon.
  #partner_addrs: [10.0.0.12:2222, 10.0.0.13:2222]
  # Where the Raft log lives, outside of PostgreSQL's directories. Default: /var/lib/matriarch/<name>. A change requires a restart of the daemon.
  #data_dir: /var/lib/matriarch/node1
  # The secret shared by all nodes. Needed, or the three certificate files, unless every address is loopback. While it is changed, a list of the old one and the new one: both are valid.
  #password: a-long-secret
  # This node's certificate (PEM) for mutual TLS; the name in it is the node's name. A change of the path requires a restart of the daemon.
  #certfile: /etc/matriarch/node1.crt
  # Its private key (PEM). A change of the path requires a restart of the daemon.
  #keyfile: /etc/matriarch/node1.key
  # The authority that signed every node's certificate (PEM). A change of the path requires a restart of the daemon.
  #cafile: /etc/matriarch/ca.crt
  # Certificate revocation list of the CA (PEM); a peer with a revoked certificate is rejected. A change of the path requires a restart of the daemon.
  #crlfile: /etc/matriarch/ca.crl
  # How often the Raft leader beats; less than a third of election_min. A change requires a restart of the daemon.
  heartbeat_interval: 50ms
  # Shortest silence after which another leader is elected. A change requires a restart of the daemon.
  election_min: 200ms
  # Longest such silence; three of them, report_interval and 500 ms must fit into ttl. A change requires a restart of the daemon.
  election_max: 400ms

restapi:
  # Where the REST API listens. Default: the host of raft.self_addr, port 8008.
  #listen: 0.0.0.0:8008
  # Where others reach it. Default: listen, or the host of raft.self_addr when listen is 0.0.0.0.
  #connect_address: 10.0.0.11:8008
  #authentication:
    # User name asked of verbs that change something.
    #username: operator
    # Its password. While it is changed, a list of the old one and the new one: both are valid.
    #password: api-secret
  # Certificate (PEM); with it the API speaks TLS.
  #certfile: /etc/matriarch/api.crt
  # Its private key (PEM); absent, it is looked for in certfile.
  #keyfile: /etc/matriarch/api.key
  # Password of the private key.
  #keyfile_password: key-secret
  # Authorities that may have signed a client's certificate.
  #cafile: /etc/matriarch/ca.crt
  # Client certificates that these authorities have revoked (PEM); whoever shows one is refused.
  #crlfile: /etc/matriarch/ca.crl
  # Whose certificates are asked for: nobody's, those of unsafe verbs, everybody's.
  verify_client: none
  # Headers added to every answer.
  #http_extra_headers: {X-Frame-Options: SAMEORIGIN}
  # Headers added to every answer over TLS.
  #https_extra_headers: {Strict-Transport-Security: max-age=31536000}
  # What the Server header tells.
  server_tokens: original
  # Hosts, addresses and networks that may use unsafe verbs; absent, all may.
  #allowlist: [10.0.0.0/24]
  # Whether the members' own addresses are on that list.
  allowlist_include_members: false
  # The only cipher suites that are spoken, as OpenSSL writes a list. One without names of TLS 1.3 limits TLS 1.2 alone.
  #ciphers: ECDHE-RSA-AES256-GCM-SHA384:TLS_AES_256_GCM_SHA384

ctl:
  #authentication:
    # User name that the command line sends. Default: the one of restapi.
    #username: operator
    # Its password, or the two that are valid.
    #password: api-secret
  # Accept any certificate of the REST API.
  insecure: false
  # Authorities that may have signed the REST API's certificate.
  #cacert: /etc/matriarch/ca.crt
  # The command line's own certificate.
  #certfile: /etc/matriarch/api.crt
  # Its key.
  #keyfile: /etc/matriarch/api.key
  # The key's password.
  #keyfile_password: key-secret

postgresql:
  # Where PostgreSQL listens: address[,address]:port. A change requires a restart of the daemon.
  listen: 0.0.0.0:5432
  # Where clients reach a connection pooler (pgBouncer) beside this node's PostgreSQL: the built-in proxy leads sessions there. Shown as proxy_url.
  #proxy_address: 10.0.0.11:6432
  # Where others reach it. Default: listen, or the host of raft.self_addr when listen is 0.0.0.0.
  #connect_address: 10.0.0.11:5432
  # The data directory; empty or absent, it is made. A change requires a restart of the daemon.
  data_dir: /var/lib/postgresql/17/cluster1
  # Where the configuration files are. Default: data_dir. A change requires a restart of the daemon.
  #config_dir: /etc/postgresql/17/cluster1
  # Where PostgreSQL's programs are. Default: PATH, else the newest installation found. A change requires a restart of the daemon.
  #bin_dir: /usr/lib/postgresql/17/bin
  #bin_name:
    # A program of another name. Likewise: initdb, pg_controldata, pg_basebackup, postgres, pg_isready, pg_rewind, pg_waldump. A change requires a restart of the daemon.
    #pg_ctl: pg_ctl
  # Our own password file, rewritten by us. Default: ~/pgpass-<name>; as root beside data_dir.
  #pgpass: /var/lib/postgresql/pgpass-node1
  # The database that we connect to.
  database: postgres
  # Administer through the unix socket instead of TCP.
  use_unix_socket: false
  authentication:
    superuser:
      # superuser administers, replication streams, rewind runs pg_rewind (default: superuser). They are made in a new cluster.
      username: postgres
      # Its password; absent, the server must trust it or know its certificate. Likewise: replication, rewind.
      #password: a-secret
      # libpq's sslmode. Likewise: replication, rewind.
      #sslmode: prefer
      # Key of its certificate. Likewise: replication, rewind.
      #sslkey: /etc/matriarch/pg.key
      # Password of that key. Likewise: replication, rewind.
      #sslpassword: key-secret
      # Its certificate. Likewise: replication, rewind.
      #sslcert: /etc/matriarch/pg.crt
      # Authorities of the server's certificate. Likewise: replication, rewind.
      #sslrootcert: /etc/matriarch/ca.crt
      # Revoked certificates. Likewise: replication, rewind.
      #sslcrl: /etc/matriarch/ca.crl
      # Directory of revoked certificates. Likewise: replication, rewind.
      #sslcrldir: /etc/matriarch/crl
      # libpq's sslnegotiation. Likewise: replication, rewind.
      #sslnegotiation: postgres
      # libpq's gssencmode. Likewise: replication, rewind.
      #gssencmode: prefer
      # libpq's channel_binding. Likewise: replication, rewind.
      #channel_binding: prefer
    replication:
      username: replicator
    rewind:
      username: rewind
  # Server parameters of this node; those that must agree everywhere (max_connections, ...) belong to bootstrap.dcs.
  #parameters: {shared_buffers: 4GB}
  # All lines of pg_hba.conf, generated by us; absent, the file is left alone.
  #pg_hba: ["host all all 10.0.0.0/24 scram-sha-256"]
  # All lines of pg_ident.conf, likewise.
  #pg_ident: ["map os-user db-user"]
  # Recovery parameters of a standby; targets and connections are ours.
  #recovery_conf: {restore_command: cp /archive/%f %p}
  # Options of pg_basebackup.
  #basebackup: [checkpoint: fast, max-rate: 100M]
  # Options of pg_rewind.
  #rewind: [debug]
  # Included instead of postgresql.base.conf.
  #custom_conf: /etc/postgresql/custom.conf
  # This node's word on bootstrap.dcs.postgresql.use_pg_rewind.
  #use_pg_rewind: true
  # This node's word on the key of that name in bootstrap.dcs.postgresql.
  #remove_data_directory_on_rewind_failure: true
  # This node's word on the key of that name in bootstrap.dcs.postgresql.
  #remove_data_directory_on_diverged_timelines: true
  # This node's word on bootstrap.dcs.postgresql.pg_ctl_timeout (seconds).
  #pg_ctl_timeout: 60
  #callbacks:
    # Commands, run with the action, the role and the scope behind them; a newer one ends an older one. Likewise: on_stop, on_restart, on_reload, on_role_change.
    #on_start: /usr/local/bin/notify.sh
  # Command before a promotion; unless it ends with 0, another member is chosen.
  #pre_promote: /usr/local/bin/may-i.sh
  # Whether the dynamic configuration may set anything on this node, including callbacks, archive_command, shared_preload_libraries and pg_hba. false: it may set only parameters on a built-in allow list, none of which names a file, a library or a command or affects authentication; all others belong in this file.
  dynamic_commands: true
  # Command before a clean stop, for at most a minute; how it ends changes nothing.
  #before_stop: /usr/local/bin/drain.sh
  # Ways to copy the data to a replica, tried in this order. Each but basebackup is a section beside this key: `command`, to which --scope, --role, --datadir, --connstring and the section's other keys are added; `no_params: true`: nothing is added; `keep_data: true`: the old data stays for it; `no_leader: true`: it works without a primary.
  create_replica_methods: basebackup

bootstrap:
  # Options of initdb. The section bootstrap is what allows this node to make a new cluster.
  #initdb: [encoding: UTF8, data-checksums]
  # Lines of the new cluster's pg_hba.conf.
  #pg_hba: [host all all 10.0.0.0/24 scram-sha-256]
  # How the new cluster gets its data: by initdb, or from a backup by the section of this name beside this key: `command`, to which --scope, --datadir and the section's other keys are added; `no_params: true`: nothing is added; `recovery_conf`: up to where the log is replayed, and `restore_command`; `keep_existing_recovery_conf: true`: the command writes that itself. docs/backup.md shows a recovery to a point in time.
  method: initdb
  # Command run once in a new cluster, with a connection string behind it; unless it ends with 0, the new cluster is given up.
  #post_bootstrap: /usr/local/bin/roles.sh
  dcs:
    # The lease: how long a lost node keeps others from taking over. Seconds, fractions allowed, up to 300.
    ttl: 2
    # How often every node reports to the others.
    report_interval: 200ms
    # Patroni's loop period; only texts and liveness use it. Seconds.
    loop_wait: 10
    # Patroni's retry budget; only texts use it. Seconds.
    retry_timeout: 10
    # A standby further behind than this is not promoted. Bytes.
    maximum_lag_on_failover: 1048576
    # Maintenance mode; `matriarch pause` and `resume` set it, a cluster cannot begin paused.
    #pause: false
    # Kept for Patroni's sake: a candidate on an older timeline is refused in any case.
    check_timeline: false
    # How long a failed primary may take to come back before another is promoted. Seconds; 0: at once.
    primary_start_timeout: 300
    # In a synchronous mode, how long a clean stop of the primary may take before it is killed. Seconds; 0: no such bound.
    primary_stop_timeout: 0
    # How long a primary may leave queries unanswered before it is replaced. Seconds; 0: for ever.
    primary_hang_timeout: 10
    # Members whose processors are saturated run late; leases are then made longer than ttl, up to this, and shorter again when that is over. Seconds; not more than ttl: never.
    maximum_ttl: 20
    # How long the replication slot of a member that is gone is kept, on the primary and on every standby that may be promoted; it begins ttl after the member was last heard of. Seconds; 0: not at all.
    member_slots_ttl: 30min
    # Replication slots that every primary has, and that survive a failover: standbys keep them in step. A logical one needs wal_level: logical. A slot that is taken out of the list is dropped.
    #slots: {archive: {type: physical}, cdc: {type: logical, database: app, plugin: pgoutput}}
    # Replication slots that are never dropped. Matriarch drops the slots of members that are gone, permanent ones that nobody names any more, and logical ones that a standby has kept from its time as primary.
    #ignore_slots: [{name: archive, type: physical}]
    # While no voter answers, the primary goes on as long as every member that holds data promises not to take over. It matters where voters hold no data (witnesses); otherwise a majority that answers keeps the primary anyway.
    failsafe_mode: false
    # Whether commits wait for standbys. off: no, and a failover may lose the last of them; on: for each of a chosen few; quorum: for some of all.
    synchronous_mode: off
    # Without a standby that counts, commits wait for ever instead of being acknowledged by the primary alone.
    synchronous_mode_strict: false
    # How many standbys must have flushed a commit before it is acknowledged; fewer when there are fewer.
    synchronous_node_count: 1
    # A standby further behind than this is replaced as a synchronous one; with synchronous_commit: remote_apply among the parameters beside it, behind in its replay. Bytes; -1: no limit.
    maximum_lag_on_syncnode: -1
    # How long a synchronous standby that is gone may hold commits. Seconds.
    synchronous_standby_timeout: 1
    # In a synchronous mode, how long a primary may be silent before its standbys are cut from it and one of them takes over; at least two report_interval. 0: wait for the end of the lease.
    fence_after: 500ms
    # Whether the last primary, already without standbys, may answer reads while its successor serves; wait: not before its lease is over.
    stale_reads: allow
    postgresql:
      # Rejoin a former primary by pg_rewind where it can be, instead of a new base backup.
      use_pg_rewind: false
      # Keep a replication slot for each member, on the primary and on every standby that may be promoted.
      use_slots: true
      # After a failed rewind: false stays out; otherwise the directory is moved aside and removed once a new copy is complete.
      #remove_data_directory_on_rewind_failure: true
      # The same for a diverged timeline, without trying to rewind.
      #remove_data_directory_on_diverged_timelines: true
      # Bound of a start or stop. Seconds.
      pg_ctl_timeout: 60
      # Server parameters of every node.
      #parameters: {max_connections: 200}
      # Recovery parameters of every standby.
      #recovery_conf: {restore_command: cp /archive/%f %p}
      # All lines of every node's pg_hba.conf; absent, the file is left alone.
      #pg_hba: ["host all all 10.0.0.0/24 scram-sha-256"]
      # All lines of every node's pg_ident.conf, likewise.
      #pg_ident: ["map os-user db-user"]
      #callbacks:
        # Commands of every node whose own section has no callbacks. Likewise: on_stop, on_restart, on_reload, on_role_change.
        #on_start: /usr/local/bin/notify.sh
      # The same for this command.
      #pre_promote: /usr/local/bin/may-i.sh
      # The same for this one.
      #before_stop: /usr/local/bin/drain.sh
      # Options of pg_basebackup on every node whose own section has none.
      #basebackup: [checkpoint: fast]
      # Options of pg_rewind, likewise.
      #rewind: [debug]
      # The same for every node whose own section has no such list. A section of either place may describe a method.
      #create_replica_methods: [pgbackrest, basebackup]
    #standby_cluster:
      # The whole cluster follows the primary there, read-only; several hosts are joined by commas. Remove the section to promote it; add it to a running cluster to have it follow.
      #host: 10.1.0.11
      # The port there.
      #port: 5432
      # The replication slot there; without it none is used.
      #primary_slot_name: site_b
      # Gets the other cluster's log from its archive, beside the stream or without one.
      #restore_command: cp /archive/%f %p
      # PostgreSQL's parameter of that name, on the member that follows the other cluster.
      #archive_cleanup_command: pg_archivecleanup /archive %r
      # Likewise: how long it waits before it replays what it has.
      #recovery_min_apply_delay: 1h
      # How that member gets its first copy.
      #create_replica_methods: [pgbackrest, basebackup]

tags:
  # Never promote this member.
  nofailover: false
  # At equal positions the higher number is promoted; 0 is nofailover. Default 1.
  #failover_priority: 1
  # /replica answers 503, so that load balancers leave it alone.
  noloadbalance: false
  # Preferred source of base backups.
  clonefrom: false
  # Never a synchronous standby.
  nosync: false
  # The higher number is preferred as synchronous standby; 0 is nosync. Default 1.
  #sync_priority: 1
  # Stream from this member instead of the primary while it streams itself.
  #replicatefrom: node2
  # Never stream: this member follows by restore_command alone, and is never promoted.
  nostream: false

watchdog:
  # off; automatic: used if it can be; required: without it this node is never primary. Without this section: off.
  mode: automatic
  # The device.
  device: /dev/watchdog
  # Seconds that the watchdog's timeout is shorter than ttl; -1, and where nothing is left: half of ttl.
  safety_margin: 5
  # default: the kernel's interface; testing: Patroni's words on a pipe.
  driver: default

log:
  # The least important level that is written.
  level: INFO
  # Levels of single modules of ours.
  #loggers: {matriarch.api: WARNING}
  # Plain lines or JSON.
  type: plain
  # How a line looks, in the words of Python's logging. Default: this. For JSON a list of fields, [asctime, {levelname: level}, message].
  #format: '%(asctime)s %(levelname)s: %(message)s'
  # How a time looks, in the words of strftime. Default: like 2026-11-21 11:06:05,123.
  #dateformat: '%Y-%m-%d %H:%M:%S'
  # Keys and values that every JSON line has.
  #static_fields: {app: cluster1}
  # Lines that may wait to be written; more are counted and left out.
  max_queue_size: 1000
  # Directory of the file patroni.log; absent, standard error.
  #dir: /var/log/matriarch
  # How many old files are kept.
  file_num: 4
  # Size at which a new file begins. Bytes.
  file_size: 25000000
  # Mode of the files, octal. Default: the umask's.
  #mode: 0640

# Old names, still obeyed:
#   postgresql.name -> name
#   postgresql.superuser.username -> postgresql.authentication.superuser
#   postgresql.superuser.password -> postgresql.authentication.superuser
#   postgresql.replication.username -> postgresql.authentication.replication
#   postgresql.replication.password -> postgresql.authentication.replication
#   postgresql.create_replica_method -> postgresql.create_replica_methods
#   bootstrap.post_init -> bootstrap.post_bootstrap
#   bootstrap.dcs.permanent_slots|permanent_replication_slots -> bootstrap.dcs.slots
#   bootstrap.dcs.sync_standby_timeout -> bootstrap.dcs.synchronous_standby_timeout
#   bootstrap.dcs.master_start_timeout -> bootstrap.dcs.primary_start_timeout
#   bootstrap.dcs.master_stop_timeout -> bootstrap.dcs.primary_stop_timeout
#   bootstrap.dcs.postgresql.create_replica_method -> bootstrap.dcs.postgresql.create_replica_methods

# Sections of an external store, no longer needed:
#   etcd|etcd3|consul|zookeeper|exhibitor|kubernetes|citus

# Accepted without effect, with a warning:
#   thread_pool_size: it tunes Patroni's own server
#   thread_stack_size: it tunes Patroni's own server
#   raft.min_timeout|max_timeout|connection_timeout|append_entries_period|connection_retry_time|leader_fallback_timeout: our Raft timings are heartbeat_interval, election_min and election_max
#   restapi.request_queue_size: it tunes Patroni's own server
#   restapi.thread_pool_size: it tunes Patroni's own server
#   postgresql.use_unix_socket_repl: postgresql.use_unix_socket applies to all local connections
#   postgresql.use_slots: it is one setting of the whole cluster, bootstrap.dcs.postgresql.use_slots
#   postgresql.krbsrvname: it is not built yet
#   bootstrap.users: Patroni 4 makes no users either; make roles in bootstrap.post_bootstrap
#   bootstrap.dcs.postgresql.connect_address|proxy_address|listen|config_dir|data_dir|pgpass|authentication|bin_dir|bin_name|database|custom_conf|use_unix_socket|use_unix_socket_repl|krbsrvname: it is read from the node's own postgresql section only
#   bootstrap.dcs.max_timelines_history|primary_race_backoff: it is not built yet
#   log.traceback_level: our errors say their reason in words and carry no traceback
#   log.deduplicate_heartbeat_logs: there are no heartbeat lines
#   any key of bootstrap.dcs at the root of the file: Patroni does not read it there either
