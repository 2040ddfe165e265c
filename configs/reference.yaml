# All configuration keys of Matriarch, each with a description and its default or an example value.
#
# An uncommented key shows its default value, or an example if the key is required. A commented-out key shows an
# example; it has no default unless its description states one. This file is generated from src/core/config/keys.rs and
# checked by a test (to regenerate it, run MATRIARCH_RECORD=1 cargo test -p matriarch-core reference).
#
# Environment variables override the file. They are named after the section and key: PATRONI_NAME,
# PATRONI_SCOPE, PATRONI_RESTAPI_LISTEN, PATRONI_RAFT_PARTNER_ADDRS, PATRONI_POSTGRESQL_DATA_DIR,
# PATRONI_SUPERUSER_PASSWORD, PATRONI_REPLICATION_USERNAME, PATRONI_LOG_LEVEL and so on. The same names with the prefix
# MATRIARCH_ take precedence. PATRONI_CONFIGURATION contains a complete configuration and replaces all other sources.
#
# Any password can be read from a separate file: use `password_file: /etc/matriarch/peers` instead of `password`, or a variable
# such as PATRONI_RAFT_PASSWORD_FILE. A bare file name refers to a systemd credential (LoadCredential=). For keys that accept
# two passwords during rotation, put each on its own line.

# Name of the cluster, the same on every node. Also used as PostgreSQL's cluster_name. A change requires a restart of the daemon.
scope: cluster1
# Name of this node, unique within the cluster. Also used as its application_name when it is a standby. A change requires a restart of the daemon.
name: node1
# Failure domain of this node, such as its data center. Set it on every node, including a witness, or on none; see docs/how-to/multi-site.md.
#site: dc1
# Patroni's key prefix in the DCS. Accepted for compatibility, but not used for storage.
namespace: /service

proxy:
  # Address on which the built-in proxy listens; `*` stands for all IPv4 and IPv6 addresses. The proxy is disabled without this section; `proxy: {}` enables it with all defaults.
  listen: 0.0.0.0
  # Port, or host:port, for connections to the primary.
  rw: 5000
  # Port, or host:port, for read-only connections, which are routed to the replica with the fewest connections.
  ro: 5001
  # Maximum time a new connection waits for a primary, or for a server to read from, before it is rejected.
  hold_timeout: 10s
  # Maximum time for a client to send its startup message.
  handshake_timeout: 10s
  # Replicas that lag by more than this receive no new read-only connections. Default: no limit.
  #max_lag: 16MB
  # Whether read-only connections are routed to the primary when no replica is eligible.
  ro_on_primary: true
  # Maximum number of concurrent client connections to this node's proxy.
  max_connections: 10000
  # Maximum number of concurrent connections from one client address; 0 means no limit.
  max_connections_per_client: 0
  # File with one `"user" "password"` pair per line, in the format of PgBouncer's auth_file. Used to authenticate as the session's user when an idle session is moved to the new primary. Users who authenticate with SCRAM, md5 or a cleartext password need no entry.
  #auth_file: /etc/matriarch/userlist.txt
  # Certificate (PEM) that the proxy presents to clients. Default: `ssl_cert_file` of this node's PostgreSQL, if `ssl` is on.
  #certfile: /etc/matriarch/proxy.crt
  # Private key (PEM) of the certificate. Default: read from certfile.
  #keyfile: /etc/matriarch/proxy.key
  # Password of the private key.
  #keyfile_password: key-secret
  # libpq's sslmode for connections to servers. Default: the server connection of a TLS client must be encrypted, and is verified if a CA is known (see sslrootcert); that of any other client is not encrypted, so `hostssl` in pg_hba.conf keeps its meaning.
  #sslmode: verify-full
  # CA certificate (PEM) for verifying servers; required for verify-ca and verify-full. Default, if sslmode is not set either: the sslrootcert under postgresql.authentication.
  #sslrootcert: /etc/matriarch/ca.crt
  # When idle sessions are moved to the new primary. `switchover`: in a switchover or an upgrade cutover, if their state can be read from the former primary. `never`: they are terminated with SQLSTATE 57P01, as after a failover.
  move_sessions: switchover
  # An additional restriction of clients: lines like those of pg_hba.conf, with unquoted names or `all`, a CIDR address, and the method `allow` or `reject`. The first matching line decides; a client that matches none is rejected. Default: all clients that pg_hba.conf admits.
  #access: ["host all app 10.0.0.0/24 allow"]
  # Addresses or networks of load balancers whose connections start with a PROXY protocol version 2 header, which carries the client's address.
  #proxy_protocol: [10.0.0.5]
  # Whether superusers may connect through the proxy from other hosts. pg_hba.conf must also admit them.
  allow_superusers: false
  # Whether replication connections are allowed through the proxy from other hosts.
  allow_replication: false
  #authentication:
    # Superuser that the proxy uses for its own queries. Every server must admit it from the members. Default: postgresql.authentication.superuser.
    #username: proxy
    # Password of this role.
    #password: a-secret

vip:
  # Virtual IP address with its prefix length. No virtual IP is managed without this section. A change requires a restart of the daemon.
  address: 10.0.0.100/24
  # Network interface to which the virtual IP is assigned. Default: the interface whose network contains the virtual IP. A change requires a restart of the daemon.
  #interface: eth0
  # Which node holds the virtual IP: the primary, while it accepts writes; or one node with a running built-in proxy, regardless of its role. Must be the same on every node. A change requires a restart of the daemon.
  role: primary

backup:
  # The pgBackRest repository: a directory that all nodes share, or s3://BUCKET/PATH. Without the section, no backups are taken.
  repository: /mnt/backups
  # Name of the cluster in the repository. Default: scope.
  #stanza: main
  # Encrypts the repository. It cannot be changed later, and nothing can be restored without it.
  #passphrase: a-long-passphrase
  # The pgBackRest program.
  binary: pgbackrest
  # Local time of day from which the intervals count. Weeks begin on Sunday.
  start_time: 02:00
  # Interval of incremental backups; 0s disables all automatic backups, including the first; WAL is still archived, and expires only after a manual backup.
  interval: 24h
  # Interval of full backups.
  full_interval: 7d
  # Interval of restore tests; 0s turns them off.
  test_interval: 24h
  # Number of full backups to keep. Default: 2, but nothing expires in a stanza with backups that Matriarch did not take.
  #retention_full: 4
  # Directory for the copies of restore tests and side copies. Default: the parent of the data directory. A copy that goes into production is always on the file systems of the data.
  #copy_dir: /srv/restore
  # Further global options of pgBackRest, such as archive-async, repo1-type, repo1-retention-full-type, or the options repo2-* of a second repository.
  #options: {process-max: 4}
  s3:
    # Access key. Default: the role of the instance.
    #access_key: AKIAEXAMPLE
    # Secret of the access key.
    #secret_key: a-secret-key
    # Region of the bucket.
    region: us-east-1
    # Host and port of the HTTPS service. Default: Amazon S3.
    #endpoint: s3.example.com:9000
    # Certificate authority of that service. Default: those of the system.
    #cafile: /etc/ssl/s3-ca.pem

notify:
  haproxy:
    # HAProxy's runtime socket (`stats socket ... level admin`): a path or host:port, or a list of them. Servers are marked up or down through it when the primary changes. Without this section, HAProxy relies on its health checks. A change requires a restart of the daemon.
    socket: /run/haproxy/admin.sock
    # Backend or listen section whose servers are named after the members. A change requires a restart of the daemon.
    backend: primary
  pgbouncer:
    # Address or Unix-domain socket directory of PgBouncer, or a list of them. PgBouncer is paused during a switchover, a restart of the primary and a cutover, and is monitored. Without this section, PgBouncer is not notified. A change requires a restart of the daemon.
    address: 127.0.0.1:6432
    # PgBouncer's listen_port, which is part of the name of its Unix-domain socket. A change requires a restart of the daemon.
    port: 6432
    # A user listed in PgBouncer's admin_users. A change requires a restart of the daemon.
    username: pgbouncer
    # Password of this user.
    #password: console-secret
    # Whether PgBouncer runs on this node as set up by `matriarch init --pgbouncer`. The role pgbouncer_auth and the function of its auth_query are then created in a new or restored cluster, and are tested through PgBouncer. A change requires a restart of the daemon.
    auth_query: false
    # Databases to pause. Default: all. A change requires a restart of the daemon.
    #databases: [app]
    # File for `%include` in pgbouncer.ini. Matriarch writes the primary's host for these databases to it and reloads PgBouncer. If not set, PgBouncer's hosts are not changed. A change requires a restart of the daemon.
    #hosts_file: /etc/pgbouncer/primary.ini
    # With auth_query, PgBouncer's auth_hba_file. Matriarch overwrites it with rules that are derived from this node's pg_hba.conf, and reloads PgBouncer. If not set, you maintain that file. A change requires a restart of the daemon.
    #hba_file: /etc/matriarch/pgbouncer-hba.conf

raft:
  # Address at which the other nodes reach this node's peer port. If not set, the node is a non-voting member and does not listen for peer connections. A change requires a restart of the daemon.
  self_addr: 10.0.0.11:2222
  # Address on which the peer port listens. Default: self_addr. A change requires a restart of the daemon.
  #bind_addr: 0.0.0.0:2222
  # Peer addresses of the other nodes. The list may include this node's own address. Without raft.password, a certificate for one of these hosts admits a peer; for that purpose, a reload applies a change. A change requires a restart of the daemon.
  #partner_addrs: [10.0.0.12:2222, 10.0.0.13:2222]
  # Directory of the Raft log; must be outside PostgreSQL's directories. Default: /var/lib/matriarch/<name>. A change requires a restart of the daemon.
  #data_dir: /var/lib/matriarch/node1
  # Secret shared by all nodes. Required unless certfile, keyfile and cafile are set or all addresses are loopback addresses. During rotation, set it to a list of the old and the new secret; both are accepted.
  #password: a-long-secret
  # This node's certificate (PEM) for mutual TLS. The name in the certificate must be the node's name. A change of the path requires a restart of the daemon.
  #certfile: /etc/matriarch/node1.crt
  # Private key (PEM) of the certificate. A change of the path requires a restart of the daemon.
  #keyfile: /etc/matriarch/node1.key
  # Certificate (PEM) of the CA that signed the node certificates. A change of the path requires a restart of the daemon.
  #cafile: /etc/matriarch/ca.crt
  # Certificate revocation list of the CA (PEM); a peer with a revoked certificate is rejected. A change of the path requires a restart of the daemon.
  #crlfile: /etc/matriarch/ca.crl
  # Interval between heartbeats of the Raft leader; must be less than a third of election_min. A change requires a restart of the daemon.
  heartbeat_interval: 50ms
  # Minimum election timeout. A Raft election starts after election_max without a heartbeat, plus a random timeout between election_min and election_max. A change requires a restart of the daemon.
  election_min: 200ms
  # Maximum election timeout. ttl must be greater than 3 * election_max + report_interval + 500 ms. A change requires a restart of the daemon.
  election_max: 400ms

restapi:
  # Address on which the REST API listens. Default: the host of raft.self_addr, port 8008.
  #listen: 0.0.0.0:8008
  # Address at which other nodes and clients reach the REST API. Default: listen, or the host of raft.self_addr if listen is 0.0.0.0.
  #connect_address: 10.0.0.11:8008
  #authentication:
    # User name required for unsafe methods (POST, PUT, PATCH, DELETE).
    #username: operator
    # Password of this user. During rotation, set it to a list of the old and the new password; both are accepted.
    #password: api-secret
  # Whether the password is accepted from other hosts without TLS. Anyone who captures that traffic learns the password.
  allow_plain_http: false
  # Server certificate (PEM). Setting it enables TLS for the REST API.
  #certfile: /etc/matriarch/api.crt
  # Private key (PEM) of the certificate. Default: read from certfile.
  #keyfile: /etc/matriarch/api.key
  # Password of the private key.
  #keyfile_password: key-secret
  # CA certificates (PEM) for verifying client certificates.
  #cafile: /etc/matriarch/ca.crt
  # Certificate revocation list (PEM); a client with a revoked certificate is rejected.
  #crlfile: /etc/matriarch/ca.crl
  # When a client certificate is required. none: never; optional: for unsafe methods; required: for all requests.
  verify_client: none
  # Headers added to every response.
  #http_extra_headers: {X-Frame-Options: SAMEORIGIN}
  # Headers added to every response sent over TLS.
  #https_extra_headers: {Strict-Transport-Security: max-age=31536000}
  # Amount of detail in the Server header; productonly omits the version.
  server_tokens: original
  # Hosts, addresses and networks that may use unsafe methods. If not set, no allow list is applied.
  #allowlist: [10.0.0.0/24]
  # Whether the addresses of the cluster members are added to the allow list.
  allowlist_include_members: false
  # Allowed cipher suites, in OpenSSL's cipher list format. A list without TLS 1.3 suites restricts only TLS 1.2.
  #ciphers: ECDHE-RSA-AES256-GCM-SHA384:TLS_AES_256_GCM_SHA384

ctl:
  #authentication:
    # User name that the command-line client sends. Default: restapi.authentication.username.
    #username: operator
    # Password of this user, or a list of the old and the new password during rotation.
    #password: api-secret
  # Whether to skip verification of the REST API's certificate.
  insecure: false
  # CA certificates (PEM) for verifying the REST API's certificate.
  #cacert: /etc/matriarch/ca.crt
  # Client certificate (PEM) of the command-line client.
  #certfile: /etc/matriarch/api.crt
  # Private key (PEM) of the certificate.
  #keyfile: /etc/matriarch/api.key
  # Password of the private key.
  #keyfile_password: key-secret

postgresql:
  # Addresses and port on which PostgreSQL listens: address[,address]:port. A change requires a restart of the daemon.
  listen: 0.0.0.0:5432
  # Address of a connection pooler (PgBouncer) in front of this node's PostgreSQL. Only reported, as proxy_url.
  #proxy_address: 10.0.0.11:6432
  # Address at which other nodes and clients reach PostgreSQL. Default: listen, or the host of raft.self_addr if listen is 0.0.0.0.
  #connect_address: 10.0.0.11:5432
  # PostgreSQL data directory. It is initialized if it is empty or does not exist. A change requires a restart of the daemon.
  data_dir: /var/lib/postgresql/17/cluster1
  # Directory of PostgreSQL's configuration files. Default: data_dir. A change requires a restart of the daemon.
  #config_dir: /etc/postgresql/17/cluster1
  # Directory of the PostgreSQL binaries. Default: PATH, or else the newest installation found. A change requires a restart of the daemon.
  #bin_dir: /usr/lib/postgresql/17/bin
  #bin_name:
    # Alternative file name of this binary. Also applies to: initdb, pg_controldata, pg_basebackup, postgres, pg_isready, pg_rewind, pg_waldump. A change requires a restart of the daemon.
    #pg_ctl: pg_ctl
  # Password file that Matriarch generates and overwrites. Default: ~/pgpass-<name>; when running as root, in the parent directory of data_dir.
  #pgpass: /var/lib/postgresql/pgpass-node1
  # Database that Matriarch connects to.
  database: postgres
  # Whether the replication and rewind roles may log in with a password on other hosts although they neither verify the server's certificate nor require channel binding. Whoever answers at a member's address can then obtain the passwords.
  allow_unverified_servers: false
  # Whether local connections use the Unix-domain socket instead of TCP. They also do if the superuser has no password.
  use_unix_socket: false
  authentication:
    superuser:
      # Role name. superuser is used for administration, replication for streaming, and rewind for pg_rewind (default: the superuser). The roles are created at bootstrap.
      username: postgres
      # Password of the role. If not set, the server must accept the role without one, for example by peer or certificate authentication. Also applies to: replication, rewind.
      #password: a-secret
      # libpq's sslmode. Also applies to: replication, rewind.
      #sslmode: prefer
      # Private key of the client certificate. Also applies to: replication, rewind.
      #sslkey: /etc/matriarch/pg.key
      # Password of the private key. Also applies to: replication, rewind.
      #sslpassword: key-secret
      # Client certificate of the role. Also applies to: replication, rewind.
      #sslcert: /etc/matriarch/pg.crt
      # CA certificates for verifying the server's certificate. Also applies to: replication, rewind.
      #sslrootcert: /etc/matriarch/ca.crt
      # Certificate revocation list. Also applies to: replication, rewind.
      #sslcrl: /etc/matriarch/ca.crl
      # Directory of certificate revocation lists. Also applies to: replication, rewind.
      #sslcrldir: /etc/matriarch/crl
      # libpq's sslnegotiation. Also applies to: replication, rewind.
      #sslnegotiation: postgres
      # libpq's gssencmode. Also applies to: replication, rewind.
      #gssencmode: prefer
      # libpq's channel_binding. Also applies to: replication, rewind.
      #channel_binding: prefer
    replication:
      username: replicator
    rewind:
      username: rewind
  # Server parameters for this node. Parameters that must be the same on all nodes (max_connections, ...) belong in bootstrap.dcs.
  #parameters: {shared_buffers: 4GB}
  # Complete contents of pg_hba.conf, which Matriarch then generates. The address {members} stands for the addresses of all members. Rules that would lock out the daemon or replication are refused. If not set, the file is not modified.
  #pg_hba: ["host all all 10.0.0.0/24 scram-sha-256"]
  # Complete contents of pg_ident.conf, which Matriarch then generates. If not set, the file is not modified.
  #pg_ident: ["map os-user db-user"]
  # Recovery parameters for a standby. Recovery targets and connection settings are managed by Matriarch.
  #recovery_conf: {restore_command: cp /archive/%f %p}
  # Options for pg_basebackup.
  #basebackup: [checkpoint: fast, max-rate: 100M]
  # Options for pg_rewind.
  #rewind: [debug]
  # Configuration file to include instead of postgresql.base.conf.
  #custom_conf: /etc/postgresql/custom.conf
  # Overrides bootstrap.dcs.postgresql.use_pg_rewind on this node.
  #use_pg_rewind: true
  # Overrides the key of the same name in bootstrap.dcs.postgresql on this node.
  #remove_data_directory_on_rewind_failure: true
  # Overrides the key of the same name in bootstrap.dcs.postgresql on this node.
  #remove_data_directory_on_diverged_timelines: true
  # Overrides bootstrap.dcs.postgresql.pg_ctl_timeout on this node. Seconds.
  #pg_ctl_timeout: 60
  #callbacks:
    # Callback command, run with the action, the role and the scope as arguments. A new callback terminates one that is still running. Also applies to: on_stop, on_restart, on_reload, on_role_change.
    #on_start: /usr/local/bin/notify.sh
  # Command to run before promotion. If its exit status is not 0, another member is chosen.
  #pre_promote: /usr/local/bin/may-i.sh
  # Whether the dynamic configuration may set anything on this node, including callbacks, archive_command, shared_preload_libraries and pg_hba. false: it may set only parameters on a built-in allow list, none of which names a file, a library or a command or affects authentication; all others belong in this file, unless settings_key is set. A change requires a restart of the daemon.
  dynamic_commands: true
  # With dynamic_commands: false, a random secret of at least 20 characters that all data nodes have, and no witness. Root and the daemon's user on those nodes can then set everything under postgresql with `matriarch edit-config`. In a list of two, the first seals a change, and both are accepted. A change requires a restart of the daemon.
  #settings_key: the-same-random-text-on-all-data-nodes
  # With dynamic_commands: false, the hosts that standby_cluster.host may name, besides those of bootstrap.dcs.standby_cluster.host in this file. Names are compared, not resolved.
  #upstream_hosts: [10.2.0.21, 10.2.0.22, 10.2.0.23]
  # Command to run before a clean shutdown, with a timeout of one minute. Its exit status is ignored.
  #before_stop: /usr/local/bin/drain.sh
  # Methods for creating a replica, tried in this order. Each method other than basebackup is defined in a section of the same name under postgresql. `command`: run with --scope, --role, --datadir, --connstring and the section's other keys as options; `no_params: true`: pass no options; `keep_data: true`: keep the existing data directory for the command; `no_leader: true`: the method works without a primary.
  create_replica_methods: basebackup

bootstrap:
  # Options for initdb. Only a node that has a bootstrap section may bootstrap a new cluster.
  #initdb: [encoding: UTF8, data-checksums]
  # Lines for the new cluster's pg_hba.conf.
  #pg_hba: [host all all 10.0.0.0/24 scram-sha-256]
  # Creates the cluster from backup.repository, with its last dynamic configuration. The value is the recovery target: latest, a time with a UTC offset, an LSN, or the name of a restore point.
  #from_backup: latest
  # The timeline along which bootstrap.from_backup recovers. It is required if the target is ambiguous, or if latest is known to end early; the error lists the choices.
  #from_backup_timeline: 3
  # Whether bootstrap.from_backup may create a cluster whose pg_hba, pg_ident or proxy.access differs from that of the former cluster.
  from_backup_replace_rules: false
  # How the new cluster is initialized: with initdb, or from a backup with a method defined in a section of the same name under bootstrap. `command`: run with --scope, --datadir and the section's other keys as options; `no_params: true`: pass no options; `recovery_conf`: the recovery target and `restore_command`; `keep_existing_recovery_conf: true`: keep the recovery settings written by the command. See docs/how-to/use-other-backup-tools.md for point-in-time recovery.
  method: initdb
  # Command to run once after bootstrap, with a connection string as its argument. If its exit status is not 0, the bootstrap is aborted.
  #post_bootstrap: /usr/local/bin/roles.sh
  dcs:
    # Duration of the primary's lease (the equivalent of Patroni's leader lock): how long failover may have to wait for an unreachable primary. Seconds; fractions are allowed; at most 300.
    ttl: 2
    # Interval at which each node reports its status to the others.
    report_interval: 200ms
    # Patroni's loop interval. Matriarch has no such loop; it only derives some timeouts and intervals from this value, such as how late a scheduled operation may still start. Seconds.
    loop_wait: 10
    # Patroni's retry timeout. Used only in failsafe mode, where a lease lasts at most loop_wait + 2 * retry_timeout. Seconds.
    retry_timeout: 10
    # A standby that lags by more than this is not promoted. Bytes.
    maximum_lag_on_failover: 1048576
    # Maintenance mode, set by `matriarch pause` and `matriarch resume`. A cluster cannot be bootstrapped in the paused state.
    #pause: false
    # Accepted for compatibility with Patroni; a candidate on an older timeline is always rejected.
    check_timeline: false
    # Time allowed for a failed primary to recover before another member is promoted. Seconds; 0 means immediate failover.
    primary_start_timeout: 300
    # In a synchronous mode, the time allowed for a clean shutdown of the primary before it is killed. Seconds; 0 disables this timeout.
    primary_stop_timeout: 0
    # Before a switchover or another planned stop of the primary, while it still serves: how long queries may block the replay of the standbys that are needed next, and then how long the long transactions on the primary are awaited. Those that are left are terminated. Seconds.
    switchover_grace: 5
    # While the best standby would need longer than this to replay its WAL, the primary delays the sessions that write the most WAL. Seconds; 0 disables this flow control.
    maximum_failover_time: 30
    # Time a primary may fail a self-test (a disk write, a query, a new connection, or replication to its standbys) before it is replaced. Seconds; 0 disables all replacements of a running primary except for disk errors. If not set, it is at least ttl.
    primary_hang_timeout: 10
    # Minimum time between two replacements of a running primary because of the same kind of fault. It does not delay the failover from a primary that is down or has a disk error, or one that an operator requests. Seconds.
    primary_hang_cooldown: 10min
    # How often each member verifies the checksums of all its pages. Seconds; 0 means only on request and after a checksum failure.
    scrub_interval: 7d
    # How much a scrub reads per second, from 32kB to 1GB. Bytes.
    scrub_max_rate: 50MB
    # How long a standby that gets none of the primary's new WAL, or neither streams nor reaches a majority of the voters, still takes new readers from the proxy and the health probes. Seconds; 0 means without a limit, so that it serves data of any age.
    standby_isolation_timeout: 10
    # Upper limit to which ttl is raised automatically while members respond slowly because of CPU saturation or distance; ttl is lowered again afterward. Seconds; a value not greater than ttl disables the extension.
    maximum_ttl: 20
    # How long the replication slot of an absent member is retained on the primary and on every promotable standby. The period starts ttl after the last contact with the member. Seconds; 0 disables retention.
    member_slots_ttl: 30min
    # Permanent replication slots, which Matriarch creates on the primary. Like the slots that clients create, they are copied to the standbys. Logical slots require wal_level: logical. A slot that is removed from this list is dropped.
    #slots: {archive: {type: physical}, cdc: {type: logical, database: app, plugin: pgoutput}}
    # Replication slots that Matriarch leaves alone: they do not follow the primary, and are not dropped with an absent member, when they are removed from slots, or in a failover.
    #ignore_slots: [{name: archive, type: physical}]
    # The repository and stanza to which this cluster does not write. bootstrap.from_backup and `promote-cluster --detach` set it, and only `matriarch backup resume` removes it.
    #backup_suspended: /mnt/backups (stanza main)
    # The members that are out of service for maintenance. Only `matriarch drain`, `matriarch undrain` and a daemon that systemd stops change it.
    #drained: {node2: {since_ms: 1800000000000}}
    # Proves that the holder of postgresql.settings_key has set the commands, libraries and access rules. Only the daemons change it.
    #settings_seal: 1800000000000:9f86d081
    # Whether PostgreSQL starts without background workers, such as job schedulers, and the scripts and recovery_conf of the dynamic configuration are ignored unless they are sealed. bootstrap.from_backup sets it, and `matriarch backup resume` removes it. A change requires a restart.
    #isolated: true
    # Whether the primary keeps running while it cannot reach any Raft voter, provided that every other member with data confirms that it will not be promoted. Relevant only if some voters hold no data (witnesses); otherwise a reachable majority keeps the primary running anyway.
    failsafe_mode: false
    # Whether commits wait for standbys. off: they do not, and a failover may lose the most recent commits; on: they wait for each of the selected standbys; quorum: they wait for any synchronous_node_count of the standbys. If the key is not set here, a new cluster stores quorum, and an adoption waits until it is set. A cluster that has none stored is asynchronous.
    #synchronous_mode: quorum
    # Whether commits wait indefinitely when no synchronous standby is available, instead of being acknowledged by the primary alone. If the key is not set here, a new or adopted cluster stores true if three or more nodes can acknowledge commits. A cluster that has none stored is not strict.
    #synchronous_mode_strict: true
    # Whether synchronous_mode_strict has no effect until a synchronous standby has caught up; the key is then removed. An adoption and the option --suspend-strict set it.
    #synchronous_mode_strict_suspended: true
    # Which standbys acknowledge commits. any: sites are ignored; prefer_remote: a standby at another site than the primary's, or a local one while there is none; remote_only: the same, but with synchronous_mode_strict commits block while there is none.
    synchronous_cross_site: any
    # Site whose standbys are promoted first among those with the most WAL. Default: the site of the last primary.
    #preferred_site: dc1
    # While the primary is outside preferred_site: how long a standby there must have been streaming before an automatic switchover to it. Seconds; 0 disables it.
    failback_after: 0
    # Number of standbys that must flush a commit before it is acknowledged. Reduced if fewer standbys are available.
    synchronous_node_count: 1
    # A synchronous standby that lags by more than this is replaced. Replay lag is used if bootstrap.dcs.postgresql.parameters sets synchronous_commit: remote_apply. Bytes; -1 means no limit.
    maximum_lag_on_syncnode: -1
    # How long an unresponsive synchronous standby may block commits. Seconds.
    synchronous_standby_timeout: 1
    # In a synchronous mode, how long the primary may be unreachable before it is replaced without waiting for its lease to expire; 0 means waiting. No acknowledged commit is lost either way. The price is that the former primary can answer reads with old data, and return 200 on /primary, until its lease has expired, and that a network outage of this length causes a failover. Must be at least twice report_interval. Nothing waits after a crash or if connections are refused.
    fence_after: 0
    # Not needed: wait has the effect of fence_after: 0, which is the default, and allow has none.
    #stale_reads: wait
    postgresql:
      # Whether a former primary rejoins with pg_rewind, where possible, instead of a new base backup.
      use_pg_rewind: false
      # Whether to keep a replication slot for each member on the primary and on every promotable standby.
      use_slots: true
      # Action after pg_rewind fails. false: the member does not rejoin. Otherwise it is reinitialized: the data directory is moved aside and removed once the new copy is complete.
      #remove_data_directory_on_rewind_failure: true
      # Action for a diverged timeline. true: reinitialize the member without trying pg_rewind; false: never reinitialize it automatically. If not set, it is reinitialized when it cannot be rewound.
      #remove_data_directory_on_diverged_timelines: true
      # Timeout for starting or stopping PostgreSQL. Seconds.
      pg_ctl_timeout: 60
      # Server parameters for all nodes.
      #parameters: {max_connections: 200}
      # Recovery parameters for all standbys.
      #recovery_conf: {restore_command: cp /archive/%f %p}
      # Complete contents of pg_hba.conf on all nodes. If not set, the file is not modified.
      #pg_hba: ["host all all 10.0.0.0/24 scram-sha-256"]
      # Complete contents of pg_ident.conf on all nodes. If not set, the file is not modified.
      #pg_ident: ["map os-user db-user"]
      #password_rotation:
        # Set while `matriarch rotate-passwords` runs.
        #salt: a-random-text
        # Whether all members were ready for that rotation.
        #confirmed: true
      #callbacks:
        # Callback command for nodes that do not set postgresql.callbacks. Also applies to: on_stop, on_restart, on_reload, on_role_change.
        #on_start: /usr/local/bin/notify.sh
      # Default for nodes that do not set postgresql.pre_promote.
      #pre_promote: /usr/local/bin/may-i.sh
      # Default for nodes that do not set postgresql.before_stop.
      #before_stop: /usr/local/bin/drain.sh
      # Options for pg_basebackup on nodes that do not set postgresql.basebackup.
      #basebackup: [checkpoint: fast]
      # Options for pg_rewind on nodes that do not set postgresql.rewind.
      #rewind: [debug]
      # Default for nodes that do not set postgresql.create_replica_methods. A method may be defined in either section.
      #create_replica_methods: [pgbackrest, basebackup]
    # The number of one of two backup repositories that is not used, because it is unavailable. It receives no WAL meanwhile.
    #backup_detached: 2
    #standby_cluster:
      # Host of the remote primary from which this cluster replicates as a read-only standby cluster; separate multiple hosts with commas. To change the role of a running cluster, see docs/how-to/switch-sites.md.
      #host: 10.1.0.11
      # Port of the remote primary.
      #port: 5432
      # Replication slot on the remote primary. If not set, no slot is used.
      #primary_slot_name: site_b
      # Command that restores WAL from the remote cluster's archive, in addition to or instead of streaming.
      #restore_command: cp /archive/%f %p
      # PostgreSQL's archive_cleanup_command on the standby leader.
      #archive_cleanup_command: pg_archivecleanup /archive %r
      # PostgreSQL's recovery_min_apply_delay on the standby leader.
      #recovery_min_apply_delay: 1h
      # Methods for creating the standby leader's initial copy of the data.
      #create_replica_methods: [pgbackrest, basebackup]

tags:
  # Never promote this member.
  nofailover: false
  # Among candidates at the same WAL position, the one with the higher priority is promoted; 0 is equivalent to nofailover. Default: 1.
  #failover_priority: 1
  # Return 503 from /replica, so that load balancers exclude this member.
  noloadbalance: false
  # Prefer this member as the source of base backups.
  clonefrom: false
  # Never use this member as a synchronous standby.
  nosync: false
  # Members with a higher priority are preferred as synchronous standbys; 0 is equivalent to nosync. Default: 1.
  #sync_priority: 1
  # Stream from the named member instead of the primary, as long as that member is itself streaming.
  #replicatefrom: node2
  # Do not use streaming replication. This member receives WAL only through restore_command and is never promoted.
  nostream: false

watchdog:
  # off: do not use a watchdog; automatic: use it if available; required: this node cannot become primary without it. The watchdog is off without this section.
  mode: automatic
  # Path of the watchdog device.
  device: /dev/watchdog
  # Number of seconds by which the watchdog timeout is shorter than ttl. With -1, or if less than one second would remain, the timeout is half of ttl.
  safety_margin: 5
  # default: the Linux watchdog interface; testing: the text protocol of Patroni's test driver, written to a pipe.
  driver: default

log:
  # Minimum severity of logged messages.
  level: INFO
  # Log levels for individual Matriarch modules.
  #loggers: {matriarch.api: WARNING}
  # Log output format: plain text or JSON.
  type: plain
  # Format of a log line, in the syntax of Python's logging module. Default: the value shown here. For JSON, a list of fields such as [asctime, {levelname: level}, message].
  #format: '%(asctime)s %(levelname)s: %(message)s'
  # Timestamp format, in strftime syntax. Default: as in 2026-11-21 11:06:05,123.
  #dateformat: '%Y-%m-%d %H:%M:%S'
  # Fields added to every JSON log line.
  #static_fields: {app: cluster1}
  # Maximum number of log lines waiting to be written. Further lines are counted and dropped.
  max_queue_size: 1000
  # Directory of the log file, patroni.log. If not set, messages go to standard error.
  #dir: /var/log/matriarch
  # Number of rotated log files to keep.
  file_num: 4
  # Size at which the log file is rotated. Bytes.
  file_size: 25000000
  # Permissions of the log files, in octal. Default: determined by the umask.
  #mode: 0640

# Deprecated names that are still accepted:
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

# External DCS sections, which are no longer needed:
#   etcd|etcd3|consul|zookeeper|exhibitor|kubernetes

# Keys that are ignored with a warning:
#   thread_pool_size: it is specific to Patroni's implementation
#   thread_stack_size: it is specific to Patroni's implementation
#   raft.min_timeout|max_timeout|connection_timeout|append_entries_period|connection_retry_time|leader_fallback_timeout: Raft timing is configured with heartbeat_interval, election_min and election_max
#   restapi.request_queue_size: it is specific to Patroni's implementation
#   restapi.thread_pool_size: it is specific to Patroni's implementation
#   postgresql.use_unix_socket_repl: postgresql.use_unix_socket applies to all local connections
#   postgresql.use_slots: it is a cluster-wide setting. Hint: use bootstrap.dcs.postgresql.use_slots
#   postgresql.krbsrvname: it is not implemented
#   bootstrap.users: Patroni 4 does not create users either. Hint: create roles in bootstrap.post_bootstrap
#   proxy.tls: the proxy always terminates TLS. Hint: remove the key
#   proxy.pool_mode|pool_size|default_pool_size|max_server_connections|max_pinned_connections|query_wait_timeout|pin_on_unknown_code|debug_always_release: the proxy no longer pools connections; PgBouncer does. Hint: remove the key
#   bootstrap.dcs.postgresql.connect_address|proxy_address|listen|config_dir|data_dir|pgpass|authentication|bin_dir|bin_name|database|custom_conf|use_unix_socket|use_unix_socket_repl|krbsrvname: it is read only from the postgresql section of the node's configuration file
#   bootstrap.dcs.max_timelines_history|primary_race_backoff: it is not implemented
#   log.traceback_level: Matriarch does not log tracebacks
#   log.deduplicate_heartbeat_logs: Matriarch does not log heartbeat messages
#   any key of bootstrap.dcs at the top level of the file: Patroni does not read it there either
