//! The bodies of the requests that change something, as the CLI writes them and the API reads them.
//!
//! They are written by serde, but read by hand: a refusal names the key, an empty string counts as absent, and only `true` sets a
//! flag. A test reads back every form that is written. The dynamic configuration and the conditions of a restart are free-form here.

use super::documents::object;
use matriarch_core::cluster::{
    MemberName, RecoveryTarget, Refusal, Repo, Revision, SwitchoverRequest, Timeline, refusal,
};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value, json};
use std::ops::Not;

pub(super) type Object = Map<String, Value>;

/// The JSON object that a request carries.
pub(crate) trait RequestBody: Serialize + Sized {
    /// Unknown keys are ignored.
    fn read(body: &Object) -> Result<Self, Refusal>;

    fn to_json(&self) -> Value {
        json!(self)
    }
}

/// `POST /switchover` and `POST /failover`. The field `failover` is not part of the body: the path determines it.
impl RequestBody for SwitchoverRequest {
    fn read(body: &Object) -> Result<Self, Refusal> {
        Ok(Self {
            failover: false,
            leader: string(body, "leader")?,
            candidate: match string(body, "candidate")? {
                Some(name) => Some(name),
                None => string(body, "member")?,
            },
            scheduled_at: string(body, "scheduled_at")?,
            accept_data_loss: is_true(body, "accept_data_loss"),
        })
    }

    /// As patronictl does, this sends only the keys that are set.
    fn to_json(&self) -> Value {
        object([json!({
            "leader": self.leader,
            "candidate": self.candidate,
            "scheduled_at": self.scheduled_at,
            "accept_data_loss": self.accept_data_loss.then_some(true),
        })])
    }
}

/// `POST /reinitialize`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct ReinitBody {
    pub(crate) force: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) from_leader: bool,
}

impl RequestBody for ReinitBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        Ok(Self {
            force: is_true(body, "force"),
            from_leader: is_true(body, "from_leader"),
        })
    }
}

/// `POST /rehearse`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct RehearseBody {
    pub(crate) scrub: bool,
}

impl RequestBody for RehearseBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        Ok(Self {
            scrub: is_true(body, "scrub"),
        })
    }
}

/// `POST /drain` and `DELETE /drain`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct DrainBody {
    pub(crate) name: String,
    /// Seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) grace: Option<u64>,
    /// Only asks for the progress of an accepted request.
    pub(crate) follow: bool,
}

impl DrainBody {
    /// The default of `grace`.
    pub(crate) const GRACE_S: u64 = 300;
}

impl RequestBody for DrainBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        Ok(Self {
            name: AddMemberBody::read(body)?.name,
            grace: body
                .contains_key("grace")
                .then(|| number(body, "grace"))
                .transpose()?,
            follow: is_true(body, "follow"),
        })
    }
}

/// `POST /rolling-restart`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct RollingRestartBody {
    /// The body of `POST /restart` for each member.
    #[serde(flatten)]
    pub(crate) restart: Value,
    /// `None` means all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) members: Option<Vec<String>>,
}

impl RequestBody for RollingRestartBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        let names = strings(body, "members")?;
        let mut restart = body.clone();
        let has_members = restart.remove("members").is_some();
        if has_members && names.is_empty() {
            return Err(refusal!(
                Invalid,
                "members must not be empty. Hint: omit it to restart all members"
            ));
        }
        Ok(Self {
            restart: Value::Object(restart),
            members: has_members.then_some(names),
        })
    }
}

/// `POST /bootstrap`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct BootstrapBody {
    /// The nodes that are not waited for.
    pub(crate) without: Vec<String>,
}

impl RequestBody for BootstrapBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        let without = strings(body, "without")?;
        Ok(Self { without })
    }
}

/// `POST /members`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct AddMemberBody {
    pub(crate) name: String,
}

impl RequestBody for AddMemberBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        let name = member_name(body)?;
        Ok(Self { name })
    }
}

/// `DELETE /members`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct RemoveMemberBody {
    pub(crate) name: String,
    pub(crate) force: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) dry_run: bool,
}

impl RequestBody for RemoveMemberBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        Ok(Self {
            name: member_name(body)?,
            force: is_true(body, "force"),
            dry_run: is_true(body, "dry_run"),
        })
    }
}

/// `POST /promote-cluster`.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PromoteBody {
    Token(String),
    #[serde(serialize_with = "write_true")]
    WithoutToken,
    #[serde(serialize_with = "write_true")]
    Detach,
}

impl RequestBody for PromoteBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        let token = string(body, "token")?;
        match (token, is_true(body, "without_token"), is_true(body, "detach")) {
            (Some(token), false, false) => Ok(Self::Token(token)),
            (None, true, false) => Ok(Self::WithoutToken),
            (None, false, true) => Ok(Self::Detach),
            _ => Err(refusal!(
                Invalid,
                "exactly one of token, without_token and detach is required"
            )),
        }
    }
}

/// `POST /site`.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SiteBody {
    /// The id of the cluster for which a token is issued.
    Issue(String),
    /// A token.
    Decline(String),
    /// The id of a cluster.
    Forget(String),
}

impl RequestBody for SiteBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        match (
            string(body, "issue")?,
            string(body, "decline")?,
            string(body, "forget")?,
        ) {
            (Some(id), None, None) => Ok(Self::Issue(id)),
            (None, Some(token), None) => Ok(Self::Decline(token)),
            (None, None, Some(id)) => Ok(Self::Forget(id)),
            _ => Err(refusal!(
                Invalid,
                "exactly one of issue, decline and forget is required"
            )),
        }
    }
}

/// `POST /upgrade`.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub(crate) enum UpgradeBody {
    Check {
        to: u32,
        in_place: bool,
    },
    Compare,
    Start {
        to: u32,
        port: Option<u16>,
        in_place: bool,
        accept: Vec<String>,
    },
    Cutover {
        accept_difference: Vec<String>,
    },
    Rollback {
        accept_difference: Vec<String>,
    },
    Finish,
}

impl RequestBody for UpgradeBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        let to = || number(body, "to").map(|to| u32::try_from(to).unwrap_or(u32::MAX));
        let in_place = is_true(body, "in_place");
        match string(body, "action")?.as_deref() {
            Some("check") => Ok(Self::Check { to: to()?, in_place }),
            Some("compare") => Ok(Self::Compare),
            Some("start") => {
                let port = Option::<u16>::deserialize(body.get("port").unwrap_or(&Value::Null))
                    .map_err(|_| refusal!(Invalid, "port must be an integer no greater than 65535"))?;
                Ok(Self::Start {
                    to: to()?,
                    port,
                    in_place,
                    accept: strings(body, "accept")?,
                })
            }
            Some("cutover" | "switch") => Ok(Self::Cutover {
                accept_difference: strings(body, "accept_difference")?,
            }),
            Some("rollback" | "back") => Ok(Self::Rollback {
                accept_difference: strings(body, "accept_difference")?,
            }),
            Some("finish") => Ok(Self::Finish),
            _ => Err(refusal!(
                Invalid,
                "action must be one of check, start, compare, cutover, rollback, finish"
            )),
        }
    }
}

/// `POST /backup`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct BackupBody {
    #[serde(flatten)]
    pub(crate) action: BackupAction,
    #[serde(serialize_with = "write_repo")]
    pub(crate) repo: Option<Repo>,
}

/// By default a backup is taken.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub(crate) enum BackupAction {
    Now { full: bool },
    Expire,
    Verify { member: Option<MemberName> },
    List,
    Resume,
}

impl RequestBody for BackupBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        let repo = repo(body)?;
        let action = match string(body, "action")?.as_deref() {
            None | Some("now") => BackupAction::Now {
                full: is_true(body, "full"),
            },
            Some("expire") => BackupAction::Expire,
            Some("verify") => BackupAction::Verify {
                member: string(body, "member")?.map(MemberName),
            },
            Some("list") => BackupAction::List,
            Some("resume") => BackupAction::Resume,
            Some(_) => {
                return Err(refusal!(
                    Invalid,
                    "action must be one of now, expire, verify, list, resume"
                ));
            }
        };
        Ok(Self { action, repo })
    }
}

/// `POST /restore`.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub(crate) enum RestoreBody {
    SideCopy(RestoreOptions),
    Cluster(RestoreOptions),
    InPlace(RestoreOptions),
    Cutover {
        timeline: Timeline,
    },
    Rollback,
    Finish {
        id: Option<Revision>,
    },
    Find {
        #[serde(rename = "since", serialize_with = "write_time")]
        since_us: i64,
        #[serde(rename = "until", serialize_with = "write_optional_time")]
        until_us: Option<i64>,
        name: Option<String>,
        min_rows: u64,
    },
}

/// Which copy a restore makes, and where.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct RestoreOptions {
    pub(crate) member: Option<MemberName>,
    pub(crate) timeline: Option<Timeline>,
    pub(crate) port: Option<u16>,
    #[serde(serialize_with = "write_repo")]
    pub(crate) repo: Option<Repo>,
    #[serde(flatten, serialize_with = "write_target")]
    pub(crate) target: RecoveryTarget,
}

impl RequestBody for RestoreBody {
    fn read(body: &Object) -> Result<Self, Refusal> {
        let options = || {
            Ok::<_, Refusal>(RestoreOptions {
                timeline: positive(body, "timeline")?.map(Timeline),
                target: recovery_target(body)?,
                port: positive(body, "port")?,
                repo: repo(body)?,
                member: string(body, "member")?.map(MemberName),
            })
        };
        match string(body, "action")?.as_deref() {
            Some("side-copy") => options().map(Self::SideCopy),
            Some("cluster") => options().map(Self::Cluster),
            Some("in-place") => options().map(Self::InPlace),
            Some("cutover") => match positive(body, "timeline")?.map(Timeline) {
                Some(timeline) => Ok(Self::Cutover { timeline }),
                None => Err(refusal!(Invalid, "timeline is required: that of the copy")),
            },
            Some("rollback") => Ok(Self::Rollback),
            Some("finish") => Ok(Self::Finish {
                id: positive(body, "id")?.map(Revision),
            }),
            Some("find") => Ok(Self::Find {
                since_us: time(&string(body, "since")?.unwrap_or_default(), "since")?,
                min_rows: number(body, "min_rows")?,
                until_us: string(body, "until")?
                    .map(|text| time(&text, "until"))
                    .transpose()?,
                name: string(body, "name")?,
            }),
            _ => Err(refusal!(
                Invalid,
                "action must be one of side-copy, cluster, in-place, cutover, rollback, finish, find"
            )),
        }
    }
}

fn write_true<S: Serializer>(serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bool(true)
}

fn write_repo<S: Serializer>(repo: &Option<Repo>, serializer: S) -> Result<S::Ok, S::Error> {
    repo.map(Repo::number).serialize(serializer)
}

fn write_time<S: Serializer>(us: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    timestamp(*us).serialize(serializer)
}

fn write_optional_time<S: Serializer>(us: &Option<i64>, serializer: S) -> Result<S::Ok, S::Error> {
    us.map(timestamp).serialize(serializer)
}

fn write_target<S: Serializer>(target: &RecoveryTarget, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map([target_entry(target)])
}

/// The key and the value of a target in `POST /restore`.
pub(crate) fn target_entry(target: &RecoveryTarget) -> (&'static str, Value) {
    match target {
        RecoveryTarget::Time(us) => ("time", timestamp(*us).into()),
        RecoveryTarget::Lsn(lsn) => ("lsn", lsn.to_string().into()),
        RecoveryTarget::Name(name) => ("name", name.as_str().into()),
        RecoveryTarget::Latest | RecoveryTarget::End(_) => ("latest", true.into()),
    }
}

/// Formats microseconds since 1970 in ISO 8601, UTC.
pub(crate) fn timestamp(us: i64) -> String {
    jiff::Timestamp::from_microsecond(us)
        .unwrap_or_default()
        .to_string()
}

fn repo(body: &Object) -> Result<Option<Repo>, Refusal> {
    let known = |number| Repo::numbered(number).ok_or_else(|| refusal!(Invalid, "repo must be 1 or 2"));
    positive(body, "repo")?.map(known).transpose()
}

/// Microseconds since 1970.
fn time(text: &str, key: &str) -> Result<i64, Refusal> {
    let time = text
        .parse::<jiff::Timestamp>()
        .map_err(|_| refusal!(Invalid, "{key} must be an ISO 8601 timestamp with a UTC offset"))?;
    Ok(time.as_microsecond())
}

fn positive<T: TryFrom<u64>>(body: &Object, key: &str) -> Result<Option<T>, Refusal> {
    let parse = |value: &Value| T::try_from(value.as_u64().filter(|number| *number > 0)?).ok();
    let given = body.get(key).filter(|value| !value.is_null());
    given
        .map(|value| {
            parse(value).ok_or_else(|| refusal!(Invalid, "{key} is not a positive integer, or is too large"))
        })
        .transpose()
}

fn recovery_target(body: &Object) -> Result<RecoveryTarget, Refusal> {
    match (
        string(body, "time")?,
        string(body, "lsn")?,
        string(body, "name")?,
        is_true(body, "latest"),
    ) {
        (Some(text), None, None, false) => time(&text, "time").map(RecoveryTarget::Time),
        (None, Some(lsn), None, false) => lsn
            .parse()
            .map(RecoveryTarget::Lsn)
            .map_err(|why| refusal!(Invalid, "{why}")),
        (None, None, Some(name), false) => {
            RecoveryTarget::named(&name).map_err(|why| refusal!(Invalid, "{why}"))
        }
        (None, None, None, true) => Ok(RecoveryTarget::Latest),
        _ => Err(refusal!(
            Invalid,
            "exactly one of time, lsn, name and latest is required"
        )),
    }
}

/// The member that the request names.
fn member_name(body: &Object) -> Result<String, Refusal> {
    string(body, "name")?.ok_or_else(|| refusal!(Invalid, "name is required and must specify a member"))
}

/// A text; `None` if absent, null or empty, because templates often produce empty texts.
pub(super) fn string(body: &Object, key: &str) -> Result<Option<String>, Refusal> {
    match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) if text.is_empty() => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(other) => Err(refusal!(Invalid, "{key} must be a string, not {other}")),
    }
}

/// A list of texts; empty if absent or null.
fn strings(body: &Object, key: &str) -> Result<Vec<String>, Refusal> {
    let list = match body.get(key) {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(Value::Array(list)) => list
            .iter()
            .map(|string| string.as_str().map(str::to_owned))
            .collect(),
        Some(_) => None,
    };
    list.ok_or_else(|| refusal!(Invalid, "{key} must be a list of strings"))
}

pub(super) fn number(body: &Object, key: &str) -> Result<u64, Refusal> {
    let found = body.get(key).and_then(Value::as_u64);
    found.ok_or_else(|| refusal!(Invalid, "{key} must be a non-negative integer"))
}

fn is_true(body: &Object, key: &str) -> bool {
    body.get(key) == Some(&Value::Bool(true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Debug;

    /// The expected texts are also what version 0.10.0 writes and reads.
    #[track_caller]
    fn check<T: RequestBody + Debug + PartialEq>(body: T, text: &str) {
        let sent: Value = serde_json::from_str(text).unwrap();
        assert_eq!(body.to_json(), sent);
        assert_eq!(T::read(sent.as_object().unwrap()), Ok(body));
    }

    fn refusal<T: RequestBody + Debug>(text: &str) -> String {
        T::read(&serde_json::from_str(text).unwrap()).unwrap_err().message
    }

    fn names() -> Vec<String> {
        vec!["a".to_owned()]
    }

    #[test]
    fn requests_about_members_are_read_as_written() {
        let switchover = SwitchoverRequest {
            failover: false,
            leader: Some("a".into()),
            candidate: Some("b".into()),
            scheduled_at: Some("c".into()),
            accept_data_loss: true,
        };
        check(
            switchover,
            r#"{"leader": "a", "candidate": "b", "scheduled_at": "c", "accept_data_loss": true}"#,
        );
        check(
            ReinitBody {
                force: true,
                from_leader: true,
            },
            r#"{"force": true, "from_leader": true}"#,
        );
        let rolling = |members| RollingRestartBody {
            restart: json!({"timeout": "5s"}),
            members,
        };
        check(rolling(None), r#"{"timeout": "5s"}"#);
        check(rolling(Some(names())), r#"{"timeout": "5s", "members": ["a"]}"#);
        check(BootstrapBody { without: names() }, r#"{"without": ["a"]}"#);
        check(AddMemberBody { name: "a".into() }, r#"{"name": "a"}"#);
        let removal = RemoveMemberBody {
            name: "a".into(),
            force: true,
            dry_run: true,
        };
        check(removal, r#"{"name": "a", "force": true, "dry_run": true}"#);
    }

    #[test]
    fn requests_about_sites_are_read_as_written() {
        check(PromoteBody::Token("t".into()), r#"{"token": "t"}"#);
        check(PromoteBody::WithoutToken, r#"{"without_token": true}"#);
        check(PromoteBody::Detach, r#"{"detach": true}"#);
        check(SiteBody::Issue("i".into()), r#"{"issue": "i"}"#);
        check(SiteBody::Decline("t".into()), r#"{"decline": "t"}"#);
        check(SiteBody::Forget("i".into()), r#"{"forget": "i"}"#);
    }

    #[test]
    fn the_steps_of_an_upgrade_are_read_as_written() {
        use UpgradeBody::{Check, Compare, Cutover, Finish, Rollback, Start};
        check(
            Check {
                to: 18,
                in_place: true,
            },
            r#"{"action": "check", "to": 18, "in_place": true}"#,
        );
        check(Compare, r#"{"action": "compare"}"#);
        check(
            Start {
                to: 18,
                port: Some(1),
                in_place: true,
                accept: names(),
            },
            r#"{"action": "start", "to": 18, "port": 1, "in_place": true, "accept": ["a"]}"#,
        );
        check(
            Cutover {
                accept_difference: names(),
            },
            r#"{"action": "cutover", "accept_difference": ["a"]}"#,
        );
        check(
            Rollback {
                accept_difference: names(),
            },
            r#"{"action": "rollback", "accept_difference": ["a"]}"#,
        );
        check(Finish, r#"{"action": "finish"}"#);
    }

    #[test]
    fn the_actions_on_backups_are_read_as_written() {
        let member = Some(MemberName("a".into()));
        for (action, keys) in [
            (BackupAction::Now { full: true }, r#""now", "full": true"#),
            (BackupAction::Expire, r#""expire""#),
            (BackupAction::Verify { member }, r#""verify", "member": "a""#),
            (BackupAction::List, r#""list""#),
            (BackupAction::Resume, r#""resume""#),
        ] {
            let repo = Some(Repo::Second);
            check(
                BackupBody { action, repo },
                &format!(r#"{{"action": {keys}, "repo": 2}}"#),
            );
        }
    }

    #[test]
    fn the_steps_of_a_restore_are_read_as_written() {
        use RestoreBody::{Cluster, Cutover, Find, Finish, InPlace, Rollback, SideCopy};
        let options = |target| RestoreOptions {
            member: Some(MemberName("a".into())),
            timeline: Some(Timeline(3)),
            port: Some(1),
            repo: Some(Repo::Second),
            target,
        };
        let lsn = RecoveryTarget::Lsn("1/A0".parse().unwrap());
        let named = RecoveryTarget::named("p").unwrap();
        for (body, keys) in [
            (
                SideCopy(options(RecoveryTarget::Time(0))),
                r#""side-copy", "time": "1970-01-01T00:00:00Z""#,
            ),
            (Cluster(options(lsn)), r#""cluster", "lsn": "1/A0""#),
            (Cluster(options(named)), r#""cluster", "name": "p""#),
            (
                InPlace(options(RecoveryTarget::Latest)),
                r#""in-place", "latest": true"#,
            ),
        ] {
            check(
                body,
                &format!(r#"{{"action": {keys}, "member": "a", "timeline": 3, "port": 1, "repo": 2}}"#),
            );
        }
        check(
            Cutover {
                timeline: Timeline(3),
            },
            r#"{"action": "cutover", "timeline": 3}"#,
        );
        check(Rollback, r#"{"action": "rollback"}"#);
        check(
            Finish {
                id: Some(Revision(7)),
            },
            r#"{"action": "finish", "id": 7}"#,
        );
        check(
            Find {
                since_us: 0,
                until_us: Some(1_500_000),
                name: Some("t".into()),
                min_rows: 5,
            },
            r#"{"action": "find", "since": "1970-01-01T00:00:00Z", "until": "1970-01-01T00:00:01.5Z", "name": "t", "min_rows": 5}"#,
        );
    }

    #[test]
    fn a_refusal_names_the_key() {
        assert_eq!(
            refusal::<UpgradeBody>(r#"{"action": "check"}"#),
            "to must be a non-negative integer"
        );
        assert_eq!(refusal::<BackupBody>(r#"{"repo": 3}"#), "repo must be 1 or 2");
        assert_eq!(
            refusal::<SiteBody>(r#"{"issue": ""}"#),
            "exactly one of issue, decline and forget is required"
        );
    }
}
