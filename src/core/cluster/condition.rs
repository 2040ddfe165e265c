//! Conditions: the problems that `matriarch status` reports. Each code has a section of its name in `docs/runbook.md`.

use super::ids::MemberName;
use crate::text::Message;
use serde::{Deserialize, Serialize};
use std::fmt;

/// How serious a condition is, least first. The order and the exit codes are those of Nagios plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// There is no condition.
    Ok,
    /// Evidence is missing.
    Unknown,
    /// The cluster works, but an operator should act.
    Warning,
    /// Clients are affected, or acknowledged commits are at risk.
    Critical,
}

impl Severity {
    /// The name in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unknown => "unknown",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// The exit code of `matriarch status`, and the value of `matriarch_health_status`.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Warning => 1,
            Self::Critical => 2,
            Self::Unknown => 3,
        }
    }
}

/// The question that a condition answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    /// Can clients write now?
    Writes,
    /// Which further failure would the cluster survive?
    Failover,
    /// Is every acknowledged commit as durable as configured, and archived?
    Durability,
    /// What is running out, or differs between members?
    Resources,
    /// Evidence for all four is missing.
    All,
}

/// What a condition of a member means for the prediction of a failover to it.
#[derive(PartialEq, Eq)]
enum Forecast {
    /// The rules cannot tell what clients would get.
    Doubts,
    /// The rules take its cause into account, or it has no effect.
    Neutral,
}

macro_rules! codes {
    ($($variant:ident $name:literal $topic:ident $severity:ident $forecast:ident $hint:literal;)*) => {
        /// The stable identifier of a kind of condition.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Code {
            $(#[doc = $name] #[serde(rename = $name)] $variant,)*
            /// A code of a newer version.
            #[serde(other, rename = "other")]
            Other,
        }

        impl Code {
            /// Every code that this version raises.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Whether a failover to a member with this condition cannot be predicted.
            pub fn is_unpredictable(self) -> bool {
                let forecast = match self {
                    $(Self::$variant => Forecast::$forecast,)*
                    Self::Other => Forecast::Doubts,
                };
                forecast == Forecast::Doubts
            }

            /// Its name, topic, usual severity and usual remedy.
            fn row(self) -> (&'static str, Topic, Severity, &'static str) {
                match self {
                    $(Self::$variant => ($name, Topic::$topic, Severity::$severity, $hint),)*
                    Self::Other => ("other", Topic::Resources, Severity::Warning, "update Matriarch on this node"),
                }
            }
        }
    };
}

codes! {
    NoLeaderContact "no-leader-contact" All Unknown Neutral "ask another node, and check the network between the nodes";
    NotMeasured "not-measured" All Unknown Neutral "if this persists, check the member's log and load";
    NoMajority "no-majority" Writes Critical Doubts "start the unreachable nodes";
    NoPrimary "no-primary" Writes Critical Doubts "run `matriarch explain`";
    CommitsBlocked "commits-blocked" Writes Critical Doubts "check the synchronous standbys and the primary's disk";
    ConnectionsExhausted "connections-exhausted" Writes Critical Doubts "close idle sessions, or raise max_connections";
    ConnectionsFailing "connections-failing" Writes Warning Doubts "check the member's load, its PostgreSQL log, and whether its \
        postmaster is suspended or hung";
    DiskFailing "disk-failing" Writes Warning Doubts "check that disk and the kernel log of the member; for the primary, `matriarch \
        explain` shows why it has not been replaced";
    ClientLinkDown "client-link-down" Writes Warning Doubts "check the cable, the switch port, the VLAN and the firewall of the virtual \
        IP's interface";
    DatabaseUnusable "database-unusable" Writes Warning Neutral "install the locale or library that the database needs there";
    ReadOnly "read-only" Writes Critical Doubts "reset the parameter; pg_file_settings and \\drds in psql show where it is set";
    UpstreamNotFollowed "upstream-not-followed" Writes Critical Doubts "check the upstream cluster, and the PostgreSQL log of the standby \
        leader";
    SiteSwitchPending "site-switch-pending" Writes Critical Doubts "complete or cancel the switch; `matriarch site list` shows its state";
    UpstreamNotPrimary "upstream-not-primary" Durability Warning Neutral "check the upstream cluster, and that standby_cluster.host lists \
        all its members";
    StandbyClusterUnreachable "standby-cluster-unreachable" Failover Warning Neutral "check that cluster, the network and its pg_hba.conf";
    ProxyRuleUnusable "proxy-rule-unusable" Writes Warning Neutral "change the rule, or let these clients connect directly to PostgreSQL";
    ProxyRulesUnreadable "proxy-rules-unreadable" Writes Critical Doubts "check that this member can connect to that server as the \
        superuser, and that its pg_hba.conf has no errors";
    VipUnassigned "vip-unassigned" Writes Critical Doubts "check the logs of the members, and vip.interface";
    ProxyDown "proxy-down" Writes Warning Doubts "check the member's log, and whether another process uses the proxy's ports";
    PgbouncerDown "pgbouncer-down" Writes Warning Doubts "run `systemctl status pgbouncer` and `matriarch check` there, and check \
        notify.pgbouncer";
    PgbouncerWaiting "pgbouncer-waiting" Writes Warning Neutral "end long transactions or raise default_pool_size; if PgBouncer was \
        paused manually, run RESUME on its console";
    MemberUnreachable "member-unreachable" Failover Warning Neutral "start it; if its machine is lost permanently, replace it";
    RaftLinkDown "raft-link-down" Failover Warning Neutral "check the firewalls and the network between these members";
    PostgresDown "postgres-down" Failover Warning Neutral "check the member's log";
    NotPromotable "not-promotable" Failover Warning Neutral "run `matriarch explain`";
    CannotStart "cannot-start" Failover Critical Neutral "repair the installation or the configuration there before you stop that member";
    CannotArchive "cannot-archive" Failover Warning Doubts "configure archiving in the same way on all members, and not with ALTER SYSTEM";
    CannotReplicate "cannot-replicate" Failover Critical Doubts "check postgresql.authentication.replication, pg_hba.conf and the \
        certificates on both members, and run `matriarch reload`";
    CannotServe "cannot-serve" Failover Warning Doubts "correct that on the member, or give it the tag nofailover";
    NoFailureTolerance "no-failure-tolerance" Failover Warning Neutral "resolve the other conditions, or add a member";
    FailoverSlow "failover-slow" Failover Warning Neutral "end the queries that block its replay, lower max_standby_streaming_delay, or \
        check its disk";
    Paused "paused" Failover Warning Neutral "run `matriarch resume` after the maintenance";
    LoginRejected "login-rejected" Failover Critical Neutral "correct postgresql.authentication.superuser, postgresql.database or \
        pg_hba.conf, and run `matriarch reload`";
    GuardDown "guard-down" Failover Critical Neutral "check the member's log, and restart its daemon";
    WatchdogFailed "watchdog-failed" Failover Warning Neutral "check watchdog.device and its permissions";
    LeaseExtended "lease-extended" Failover Warning Neutral "check the CPU load and the network, and give the daemon CAP_SYS_NICE";
    VoterTooDistant "voter-too-distant" Failover Warning Neutral "raise ttl, and then raft.election_max on all nodes; see \
        docs/reference/sites.md";
    RaftGroupConflict "raft-group-conflict" Failover Critical Neutral "run `matriarch explain`";
    CommitsNotReplicated "commits-not-replicated" Durability Critical Neutral "bring a standby back, or correct the setting";
    CommitsAtOneSite "commits-at-one-site" Durability Critical Neutral "bring back a standby at another site that has neither the nosync \
        nor the nofailover tag, or repair the network between the sites";
    SynchronousModeUnset "synchronous-mode-unset" Durability Warning Neutral "set synchronous_mode and synchronous_mode_strict with \
        `matriarch edit-config`";
    SynchronousStandbyMissing "synchronous-standby-missing" Durability Warning Neutral "check why the standby does not keep up";
    WeakSynchronousCommit "weak-synchronous-commit" Durability Warning Neutral "reset synchronous_commit there, unless these commits may \
        be lost";
    CommitsCancelable "commits-cancelable" Durability Warning Neutral "reconnect these sessions, or run `matriarch restart --rolling`";
    UnsafeWrites "unsafe-writes" Durability Critical Neutral "turn the parameter on, and reload PostgreSQL";
    DuplicateStandbyName "duplicate-standby-name" Durability Critical Neutral "stop the other server, or change its application_name";
    DataDamaged "data-damaged" Durability Warning Doubts "see the runbook";
    WalDamaged "wal-damaged" Durability Critical Neutral "start the former primary";
    NotStreaming "not-streaming" Durability Warning Neutral "check the member's PostgreSQL log";
    ReplicationLinkDown "replication-link-down" Durability Warning Doubts "check the firewalls and the network between the two members";
    ReplicationLag "replication-lag" Durability Warning Neutral "check the network, the standby's disk, and queries that delay replay";
    ReplayPaused "replay-paused" Durability Warning Neutral "run SELECT pg_wal_replay_resume() there";
    ArchiveFailing "archive-failing" Durability Critical Neutral "check archive_command and the primary's PostgreSQL log";
    ArchivingCeased "archiving-ceased" Durability Critical Neutral "configure archiving on all members, and take a base backup; if you \
        want no archive, set archive_mode to off in the node files, or with `matriarch edit-config` if they do not set it";
    ArchiveIncomplete "archive-incomplete" Durability Critical Neutral "check the archive, and take a base backup";
    RepositoryUnusable "repository-unusable" Durability Warning Doubts "check backup.repository and its storage";
    RepositoryDetached "repository-detached" Durability Warning Neutral "when it is available again, run `matriarch edit-config -s \
        backup_detached=null`";
    RepositorySpaceLow "repository-space-low" Durability Warning Neutral "add space, or lower the retention, and run `matriarch reload` \
        and `matriarch backup expire`";
    BackupDamaged "backup-damaged" Durability Warning Neutral "check the repository's storage; the warning ends when these files have \
        expired, or a restore test finds them repaired";
    RecoveryWindowShortened "recovery-window-shortened" Durability Warning Neutral "if it was removed, put a copy back; the warning ends \
        when the backups before it have expired";
    BackupSuspended "backup-suspended" Durability Critical Neutral "run `matriarch backup resume` once the original cluster is gone, or \
        set another backup.stanza";
    BackupFailed "backup-failed" Durability Warning Neutral "correct the cause, and run `matriarch backup now`";
    BackupMissing "backup-missing" Durability Warning Neutral "run `matriarch backup now`";
    RestoreTestFailed "restore-test-failed" Durability Critical Neutral "run `matriarch backup now --full`, then `matriarch backup verify`";
    RestoreNotTested "restore-not-tested" Durability Warning Neutral "run `matriarch backup verify`";
    RestoreUnfinished "restore-unfinished" Resources Warning Neutral "run `matriarch restore finish` when the copy or the rollback is no \
        longer needed";
    RollbackUnavailable "rollback-unavailable" Durability Critical Neutral "correct the cause on the old version, or give up the rollback \
        with `matriarch upgrade finish`";
    UpgradeRowsDiffer "upgrade-rows-differ" Durability Warning Neutral "run `matriarch upgrade status --verify`, and see \
        docs/reference/upgrades.md#differences";
    SlotUnusable "slot-unusable" Durability Warning Neutral "check the slot's definition under `slots` in the dynamic configuration, and \
        the member's log";
    SlotMissing "slot-missing" Durability Warning Neutral "let the slot's consumer advance";
    SubscriptionStalled "subscription-stalled" Durability Warning Neutral "check the primary's PostgreSQL log, and see the runbook";
    SlotInactive "slot-inactive" Resources Warning Neutral "start the slot's consumer; drop the slot only if its unread changes are no \
        longer needed";
    DiskSpaceLow "disk-space-low" Resources Warning Neutral "free or add space; never remove files from pg_wal";
    DiskSlow "disk-slow" Resources Warning Neutral "check the load and the health of that disk, and any limit on its IOPS";
    ProcessSuspended "process-suspended" Resources Warning Neutral "run `kill -CONT PID` on that member, or detach the debugger";
    ConnectionsLow "connections-low" Resources Warning Neutral "close idle sessions, or raise the limit";
    XidAge "xid-age" Resources Warning Neutral "end old transactions, drop unused slots, and run VACUUM";
    CertificateExpiring "certificate-expiring" Resources Warning Neutral "replace the certificate";
    ClockSkew "clock-skew" Resources Warning Neutral "synchronize the clocks of all members";
    VersionMismatch "version-mismatch" Resources Warning Neutral "finish the update on all members";
    VersionUntested "version-untested" Resources Warning Neutral "update Matriarch";
    BinaryOutdated "binary-outdated" Resources Warning Neutral "run `matriarch restart --rolling` after the update is installed on all \
        members";
    CollationMismatch "collation-mismatch" Resources Warning Neutral "install the primary's versions of the C library, the locales and \
        ICU there";
    CollationVersionChanged "collation-version-changed" Resources Warning Neutral "once all members have the same libraries, run REINDEX, \
        then ALTER DATABASE ... REFRESH COLLATION VERSION";
    ConfigurationMismatch "configuration-mismatch" Resources Warning Doubts "make the node files the same, and reload or restart the \
        member";
    SettingOverridden "setting-overridden" Resources Warning Neutral "remove the local override, or remove the setting from the dynamic \
        configuration";
    SettingRejected "setting-rejected" Resources Warning Neutral "correct the setting";
    RestartPending "restart-pending" Resources Warning Neutral "run `matriarch restart --rolling --pending`";
}

impl Code {
    /// The name in JSON, in metrics and in the runbook.
    pub fn as_str(self) -> &'static str {
        self.row().0
    }

    /// The question that it answers.
    pub fn topic(self) -> Topic {
        self.row().1
    }
}

/// One problem of the cluster or of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// Its kind.
    pub code: Code,
    /// How serious it is.
    pub severity: Severity,
    /// The member that it concerns; `None` for the whole cluster.
    pub member: Option<MemberName>,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub hint: String,
}

impl Condition {
    /// A condition with the usual severity of its code. If `text` ends with a hint, that replaces the usual one.
    pub fn new(code: Code, text: impl AsRef<str>) -> Self {
        let (_, _, severity, usual) = code.row();
        let Message { text, hint } = Message::decode(text.as_ref());
        Self {
            code,
            severity,
            member: None,
            message: text,
            hint: hint.unwrap_or_else(|| usual.to_owned()),
        }
    }

    /// A condition with the usual severity and hint, whose message quotes names that users have chosen. No part of it is taken for a hint.
    pub fn quoting(code: Code, message: String) -> Self {
        Self {
            message,
            ..Self::new(code, "")
        }
    }

    /// The member and the message.
    pub fn statement(&self) -> String {
        match &self.member {
            Some(member) => format!("{member}: {}", self.message),
            None => self.message.clone(),
        }
    }

    /// The same condition for this member.
    #[must_use]
    pub fn on(self, member: &MemberName) -> Self {
        Self {
            member: Some(member.clone()),
            ..self
        }
    }

    /// The same condition, critical if `is_critical`.
    #[must_use]
    pub fn critical_if(mut self, is_critical: bool) -> Self {
        if is_critical {
            self.severity = Severity::Critical;
        }
        self
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::text::one_line(&format!(
            "{}. Hint: {}",
            self.statement(),
            self.hint
        )))
    }
}
