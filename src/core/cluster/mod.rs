//! Data types that the cluster's nodes agree on or send each other.
//!
//! Nothing here reads a clock, opens a file or uses the network. [`state::State`] is the state that the Raft log
//! builds up. [`command::Command`] enters the log. [`report::Report`] is sent beside the log and never replicated.
//! All are encoded with named fields; [`envelope`] says how they may change.

mod activity;
pub mod apply;
mod apply_check;
mod apply_switchover;
pub mod archive;
pub mod backup;
pub mod capability;
pub mod command;
pub mod condition;
mod copies;
pub mod envelope;
mod error;
pub mod facts;
pub mod history;
pub mod ids;
mod known_rule;
pub mod level;
pub mod local_observations;
pub mod member;
pub mod monitoring;
pub mod pause;
pub mod primacy;
pub mod procedure;
pub mod remote;
pub mod report;
pub mod request;
mod rotation;
pub mod schedule;
pub mod self_test;
pub mod settings;
pub(crate) mod settings_table;
pub mod site_token;
mod slot_names;
pub mod state;
pub mod survivor;
pub mod switchover;
pub mod sync;
pub mod wal;
pub mod wal_check;

pub use crate::{permanent, refusal, transient};
pub use activity::Activity;
pub use archive::{ArchiveReport, WalFile};
pub use backup::{
    Backup, BackupRecord, BackupRequest, ReadBack, Recovered, RecoveryTarget, Replaced, Repo,
    RepositorySpace, RepositoryStatus, Restore, RestoreAttempt, RestoreMode, RestorePhase, RestorePlan,
    RestoredCopy, TestedBackup, is_in_future, utc,
};
pub use capability::{Assessment, Capability, Finding, PeerErrors, RehearsalTimes, ScrubStatus};
pub use command::{Act, Command, Outcome, Vote};
pub use condition::{Code, Condition, Severity, Topic};
pub use copies::{CopyId, CopyKind, DataMove};
pub use error::{Failure, Refusal};
pub use facts::{Facts, Gate, LeaseStatus, RaftStatus, WalSender};
pub use history::{Event, Lineage, PrimaryChange, Promotion};
pub use ids::{Epoch, Incarnation, MemberName, Moment, Revision};
pub use known_rule::KnownRule;
pub use level::{FIRST_LEVEL, LEVEL, Leveled};
pub use local_observations::{
    CertificateStatus, GuardStatus, LocalObservations, ProxyStatus, UNMOVED, WatchdogStatus,
};
pub use member::{Endpoint, Fitness, Member, MemberHosts, MemberInfo, Tags};
pub use monitoring::{
    ArchiverStatus, Archiving, ClientAccess, ClientTls, Collations, FlowState, Installation, MachineReset,
    Measurements, Monitoring, PgbouncerStatus, ServerMeasurements, SetAside, UncoveredSessions,
    UnmanagedParameters, Usage, VipFailure,
};
pub use pause::Pause;
pub use primacy::{Origin, Primacy};
pub use procedure::{
    MAJORS, MemberProgress, NEWEST_TESTED, Procedure, ProcedureOutcome, RestartPhase, RollingRestart,
    SiteSwitch, TargetPrimary, Upgrade, UpgradePhase, Work,
};
pub use remote::{
    ClusterId, ClusterInfo, ClusterRole, Demotion, Handover, RemoteReport, RewindSource, Survey,
    UpstreamReport,
};
pub use report::{
    AgedReport, BootstrapOffer, ClientList, EpochClaim, Fork, LeaderStatus, LeaseGrant, PeerMessage,
    PeerReply, PostgresReport, PostgresState, PreparationReport, Promise, Reachability, Rebuild, Report,
    ReportResponse, Role, STANDBY_MINIMUMS, Sender, SyncProof, VipStatus,
};
pub use request::{
    ClusterRequest, DrainRequest, ForwardedRequest, NodeRequest, RequestResult, ResultCode, SiteRequest,
    SwitchoverRequest, UpgradeRequest,
};
pub use rotation::{PasswordRotation, RotationStage, RotationStatus};
pub use self_test::{FAILED_MS, LASTING_MS, SelfTests, Test, TestProblem};
pub use settings::{
    CopyCommand, CrossSite, Drain, PermanentSlot, PostgresSettings, ReplicaMethods, SEAL, Settings, Shared,
    SlotPattern, StandbyCluster, SyncMode,
};
pub use site_token::SiteToken;
pub use slot_names::{ARCHIVE_SLOT, is_internal_slot, is_reserved_slot, name_conflict, slot_name};
pub use state::State;
pub use switchover::{ScheduledTime, Switchover, SwitchoverUnderWay};
pub use sync::{Quorum, Sync, waits_for_standbys};
pub use wal::{Lsn, Timeline, WalEnd};
pub use wal_check::{WalCheck, WalStatus};
