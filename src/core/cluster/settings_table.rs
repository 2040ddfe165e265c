//! The cluster-wide settings, one entry for each key of `bootstrap.dcs`, in the syntax that `section.rs` describes.
//!
//! The table is expanded twice, because the layers below `config` need the structs: `cluster/settings.rs` generates those, and
//! `config/settings.rs` the rows and the readers. The types of the fields must be in scope in both files, and the functions that
//! read them in the latter.

/// Passes each declaration to the macro `$generate`.
macro_rules! settings_table {
    ($generate:ident) => {
        $generate! {
            /// Cluster-wide settings (Patroni's `bootstrap.dcs` and our own).
            #[derive(Clone, Debug, PartialEq)]
            pub struct Settings in "bootstrap.dcs";
            fn read_fields(reader, key, early: EarlySettings);

            ["ttl", Seconds, Default("2"), "Duration of the primary's lease (the equivalent of Patroni's leader lock): \
                how long failover may have to wait for an unreachable primary. Seconds; fractions are allowed; at most 300."]
            ttl_ms: u64 = early.ttl_ms;

            ["report_interval", Duration, Default("200ms"), "Interval at which each node reports its status to the others."]
            report_interval_ms: u64 = early.report_interval_ms;

            ["loop_wait", Seconds, Default("10"), "Patroni's loop interval. Matriarch has no such loop; it only derives some timeouts and \
                intervals from this value, such as how late a scheduled operation may still start. Seconds."]
            loop_wait_s: u64 = reader.duration_s(key);

            ["retry_timeout", Seconds, Default("10"), "Patroni's retry timeout. Used only in failsafe mode, where a lease lasts at most \
                loop_wait + 2 * retry_timeout. Seconds."]
            retry_timeout_s: u64 = reader.duration_s(key);

            ["maximum_lag_on_failover", Bytes, Default("1048576"), "A standby that lags by more than this is not promoted. Bytes."]
            maximum_lag_on_failover: u64 = reader.bytes(key);

            // Read below, as `paused`.
            ["pause", Flag, Optional("false"), "Maintenance mode, set by `matriarch pause` and `matriarch resume`. \
                A cluster cannot be bootstrapped in the paused state."];

            // Only validated, by `settings::read`.
            ["check_timeline", Flag, Default("false"), "Accepted for compatibility with Patroni; a candidate on an older timeline is \
                always rejected."];

            ["primary_start_timeout", Seconds, Default("300"), "Time allowed for a failed primary to recover before another member is \
                promoted. Seconds; 0 means immediate failover."]
            primary_start_timeout_s: u64 = reader.duration_s(key);

            ["primary_stop_timeout", Seconds, Default("0"), "In a synchronous mode, the time allowed for a clean shutdown of the primary \
                before it is killed. Seconds; 0 disables this timeout."]
            primary_stop_timeout_s: u64 = reader.duration_s(key);

            ["switchover_grace", Seconds, Default("5"), "Before a switchover or another planned stop of the primary, \
                while it still serves: how long queries may block the replay of the standbys that are needed next, and then how long the \
                long transactions on the primary are awaited. Those that are left are terminated. Seconds."]
            switchover_grace_ms: u64 = reader.duration_ms(key);

            ["maximum_failover_time", Seconds, Default("30"), "While the best standby would need longer than this to replay its WAL, \
                the primary delays the sessions that write the most WAL. Seconds; 0 disables this flow control."]
            maximum_failover_time_ms: u64 = reader.duration_ms(key);

            ["primary_hang_timeout", Seconds, Default("10"), "Time a primary may fail a self-test (a disk write, a query, \
                a new connection, or replication to its standbys) before it is replaced. Seconds; 0 disables all replacements of a \
                running primary except for disk errors. If not set, it is at least ttl."]
            primary_hang_timeout_ms: u64 = limit_ms(reader, key, ttl_ms);

            ["primary_hang_cooldown", Seconds, Default("10min"), "Minimum time between two replacements of a running primary because of the \
                same kind of fault. It does not delay the failover from a primary that is down or has a disk error, or one that an \
                operator requests. Seconds."]
            primary_hang_cooldown_ms: u64 = reader.duration_ms(key);

            ["scrub_interval", Seconds, Default("7d"), "How often each member verifies the checksums of all its pages. Seconds; 0 means \
                only on request and after a checksum failure."]
            scrub_interval_ms: u64 = reader.duration_ms(key);

            ["scrub_max_rate", Bytes, Default("50MB"), "How much a scrub reads per second, from 32kB to 1GB. Bytes."]
            scrub_max_rate: u64 = reader.bytes(key);

            ["standby_isolation_timeout", Seconds, Default("10"), "How long a standby that gets none of the primary's new WAL, \
                or neither streams nor reaches a majority of the voters, still takes new readers from the proxy and the health probes. \
                Seconds; 0 means without a limit, so that it serves data of any age."]
            standby_isolation_timeout_ms: u64 = reader.duration_ms(key);

            ["maximum_ttl", Seconds, Default("20"), "Upper limit to which ttl is raised automatically while members respond slowly \
                because of CPU saturation or distance; ttl is lowered again afterward. Seconds; a value not greater than ttl disables \
                the extension."]
            maximum_ttl_ms: u64 = early.maximum_ttl_ms;

            ["member_slots_ttl", Seconds, Default("30min"), "How long the replication slot of an absent member is retained on the primary \
                and on every promotable standby. The period starts ttl after the last contact with the member. Seconds; \
                0 disables retention."]
            member_slots_ttl_ms: u64 = reader.duration_ms(key);

            ["slots", Any, Optional("{archive: {type: physical}, cdc: {type: logical, database: app, plugin: pgoutput}}"), "Permanent \
                replication slots, which Matriarch creates on the primary. Like the slots that clients create, they are copied to the \
                standbys. Logical slots require wal_level: logical. A slot that is removed from this list is dropped."]
            slots: BTreeMap<String, PermanentSlot> = permanent_slots(reader);

            ["ignore_slots", Any, Optional("[{name: archive, type: physical}]"), "Replication slots that Matriarch leaves alone: \
                they do not follow the primary, and are not dropped with an absent member, when they are removed from slots, \
                or in a failover."]
            ignored_slots: Vec<SlotPattern> = ignored_slots(reader);

            ["backup_suspended", Text, Optional("/mnt/backups (stanza main)"), "The repository and stanza to which this cluster does not \
                write. bootstrap.from_backup and `promote-cluster --detach` set it, and only `matriarch backup resume` removes it."]
            backup_suspended: Option<String> = reader.nonblank(key);

            ["drained", Any, Optional("{node2: {since_ms: 1800000000000}}"), "The members that are out of service for maintenance. \
                Only `matriarch drain`, `matriarch undrain` and a daemon that systemd stops change it."]
            drained: BTreeMap<MemberName, Drain> = drained(reader, key);

            ["settings_seal", Text, Optional("1800000000000:9f86d081"), "Proves that the holder of postgresql.settings_key has set the \
                commands, libraries and access rules. Only the daemons change it."]
            seal: Option<String> = reader.nonblank(key);
            /// The protected entries that this node ignores, although it would take them with a valid seal, or that are missing.
            unverified: Vec<String> = Vec::new();
            /// Not a key: the digest of the protected entries that this node has verified; empty if there are none.
            sealed_digest: String = String::new();

            ["isolated", Flag, Optional("true"), "Whether PostgreSQL starts without background workers, such as job schedulers, \
                and the scripts and recovery_conf of the dynamic configuration are ignored unless they are sealed. bootstrap.from_backup sets it, \
                and `matriarch backup resume` removes it. A change requires a restart."]
            isolated: bool = reader.flag(key);

            ["failsafe_mode", Flag, Default("false"), "Whether the primary keeps running while it cannot reach any Raft voter, \
                provided that every other member with data confirms that it will not be promoted. Relevant only if some voters hold no \
                data (witnesses); otherwise a reachable majority keeps the primary running anyway."]
            failsafe_mode: bool = reader.flag(key);

            /// `pause`: maintenance mode.
            paused: bool = reader.flag("bootstrap.dcs.pause");

            /// The cluster-wide part of the `postgresql` section.
            postgresql: PostgresSettings = postgresql(reader);
            /// The cluster that this one follows as a whole.
            standby_cluster: Option<StandbyCluster> = early.standby_cluster;

            ["synchronous_mode", Choice(&["off", "on", "quorum"]), Optional("quorum"), "Whether commits wait for standbys. off: \
                they do not, and a failover may lose the most recent commits; on: they wait for each of the selected standbys; quorum: \
                they wait for any synchronous_node_count of the standbys. If the key is not set here, a new cluster stores quorum, \
                and an adoption waits until it is set. A cluster that has none stored is asynchronous."]
            synchronous_mode: SyncMode = sync_mode(reader, key);

            ["synchronous_mode_strict", Flag, Optional("true"), "Whether commits wait indefinitely when no synchronous standby is \
                available, instead of being acknowledged by the primary alone. If the key is not set here, a new or adopted cluster \
                stores true if three or more nodes can acknowledge commits. A cluster that has none stored is not strict."]
            synchronous_mode_strict: bool = reader.flag(key);

            ["synchronous_mode_strict_suspended", Flag, Optional("true"), "Whether synchronous_mode_strict has no effect until a \
                synchronous standby has caught up; the key is then removed. An adoption and the option --suspend-strict set it."]
            is_strict_suspended: bool = reader.flag(key);

            ["synchronous_cross_site", Choice(&["any", "prefer_remote", "remote_only"]), Default("any"), "Which standbys acknowledge \
                commits. any: sites are ignored; prefer_remote: a standby at another site than the primary's, or a local one while there \
                is none; remote_only: the same, but with synchronous_mode_strict commits block while there is none."]
            synchronous_cross_site: CrossSite = cross_site(reader, key);

            ["preferred_site", Text, Optional("dc1"), "Site whose standbys are promoted first among those with the most WAL. Default: \
                the site of the last primary."]
            preferred_site: Option<String> = reader.nonblank(key);

            ["failback_after", Seconds, Default("0"), "While the primary is outside preferred_site: how long a standby there must have \
                been streaming before an automatic switchover to it. Seconds; 0 disables it."]
            failback_after_ms: u64 = reader.duration_ms(key);

            ["synchronous_node_count", Number(1, 100), Default("1"), "Number of standbys that must flush a commit before it is \
                acknowledged. Reduced if fewer standbys are available."]
            synchronous_node_count: u32 = reader.number(key).unwrap_or_default();

            ["maximum_lag_on_syncnode", Bytes, Default("-1"), "A synchronous standby that lags by more than this is replaced. \
                Replay lag is used if bootstrap.dcs.postgresql.parameters sets synchronous_commit: remote_apply. Bytes; -1 means no limit."]
            maximum_lag_on_syncnode: Option<u64> = reader.bytes_if_limited(key);

            ["synchronous_standby_timeout", Seconds, Default("1"), "How long an unresponsive synchronous standby may block \
                commits. Seconds."]
            synchronous_standby_timeout_ms: u64 = reader.duration_ms(key);

            ["fence_after", Duration, Default("0"), "In a synchronous mode, how long the primary may be unreachable before it is replaced \
                without waiting for its lease to expire; 0 means waiting. No acknowledged commit is lost either way. \
                The price is that the former primary can answer reads with old data, and return 200 on /primary, until its lease has \
                expired, and that a network outage of this length causes a failover. Must be at least twice report_interval. \
                Nothing waits after a crash or if connections are refused."]
            fence_after_ms: u64 = fence_after_ms(reader, key);

            // Read with `fence_after`.
            ["stale_reads", Choice(&["allow", "wait"]), Optional("wait"), "Not needed: wait has the effect of fence_after: \
                0, which is the default, and allow has none."];
        }

        $generate! {
            /// The cluster-wide part of the `postgresql` section.
            #[derive(Clone, Debug, PartialEq)]
            pub struct PostgresSettings in "bootstrap.dcs.postgresql";
            fn read_fields(reader, key, parameters: BTreeMap<String, String>, recovery_conf: BTreeMap<String, String>, timeout_s: u64);

            ["use_pg_rewind", Flag, Default("false"), "Whether a former primary rejoins with pg_rewind, where possible, \
                instead of a new base backup."]
            use_pg_rewind: bool = reader.flag(key);

            ["use_slots", Flag, Default("true"), "Whether to keep a replication slot for each member on the primary and on every \
                promotable standby."]
            use_slots: bool = reader.flag(key);

            ["remove_data_directory_on_rewind_failure", Flag, Optional("true"), "Action after pg_rewind fails. false: \
                the member does not rejoin. Otherwise it is reinitialized: the data directory is moved aside and removed once the new \
                copy is complete."]
            remove_on_rewind_failure: Option<bool> = reader.flag_if_given(key);

            ["remove_data_directory_on_diverged_timelines", Flag, Optional("true"), "Action for a diverged timeline. true: \
                reinitialize the member without trying pg_rewind; false: never reinitialize it automatically. If not set, \
                it is reinitialized when it cannot be rewound."]
            remove_on_diverged_timelines: Option<bool> = reader.flag_if_given(key);

            ["pg_ctl_timeout", Number(1, 86_400), Default("60"), "Timeout for starting or stopping PostgreSQL. Seconds."]
            pg_ctl_timeout_s: u64 = timeout_s;

            ["parameters", Table, Optional("{max_connections: 200}"), "Server parameters for all nodes."]
            parameters: BTreeMap<String, String> = parameters;

            ["recovery_conf", Table, Optional("{restore_command: cp /archive/%f %p}"), "Recovery parameters for all standbys."]
            recovery_conf: BTreeMap<String, String> = recovery_conf;

            ["pg_hba", List, Optional("[\"host all all 10.0.0.0/24 scram-sha-256\"]"), "Complete contents of pg_hba.conf on all nodes. \
                If not set, the file is not modified."]
            pg_hba: Option<Vec<String>> = reader.lines(key);

            ["pg_ident", List, Optional("[\"map os-user db-user\"]"), "Complete contents of pg_ident.conf on all nodes. If not set, \
                the file is not modified."]
            pg_ident: Option<Vec<String>> = reader.lines(key);

            ["password_rotation.salt", Secret, Optional("a-random-text"), "Set while `matriarch rotate-passwords` runs."];
            ["password_rotation.confirmed", Flag, Optional("true"), "Whether all members were ready for that rotation."];
            /// The rotation of the passwords that is under way.
            rotation: Option<crate::cluster::PasswordRotation> = rotation(reader);

            ["callbacks.on_start|on_stop|on_restart|on_reload|on_role_change", Command, Optional("/usr/local/bin/notify.sh"), "Callback \
                command for nodes that do not set postgresql.callbacks."];
            ["pre_promote", Command, Optional("/usr/local/bin/may-i.sh"), "Default for nodes that do not set postgresql.pre_promote."];
            ["before_stop", Command, Optional("/usr/local/bin/drain.sh"), "Default for nodes that do not set postgresql.before_stop."];
            ["basebackup", Options, Optional("[checkpoint: fast]"), "Options for pg_basebackup on nodes that do not set \
                postgresql.basebackup."];
            ["rewind", Options, Optional("[debug]"), "Options for pg_rewind on nodes that do not set postgresql.rewind."];
            /// Defaults for nodes whose own file does not set them.
            shared: Shared = super::postgresql::shared(reader, "bootstrap.dcs.postgresql");
        }
    };
}

pub(crate) use settings_table;
