//! The dynamic configuration, from `bootstrap.dcs` or JSON, checked and with defaults filled in.

use super::gucs::{self, Rule};
use super::ignored_slots::ignored_slots;
use super::key_check::survey;
use super::permanent_slots::permanent_slots;
use super::problem::Problem;
use super::reader::Reader;
use super::standby_cluster::standby_cluster;
use super::units;
use super::value::{Node, Place, Value};
use crate::cluster::settings_table::settings_table;
use crate::cluster::{
    CrossSite, Drain, MemberName, PermanentSlot, PostgresSettings, Settings, Shared, SlotPattern,
    StandbyCluster, SyncMode, waits_for_standbys,
};
use crate::decide::lease::ttl_floor_ms;
use crate::section::section_reader;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The path of the dynamic configuration in the table of keys.
pub(crate) const DCS: &str = "bootstrap.dcs";
const MAX_TTL_MS: u64 = 300_000;

// `ROWS` and `read_fields` of `Settings` and `PostgresSettings`.
settings_table!(section_reader);

/// Parses the dynamic configuration (JSON text). Old names, units and quoted numbers are accepted.
///
/// # Errors
/// All problems; keys are named as in the JSON text.
pub fn settings(json_text: &str) -> Result<Settings, Vec<Problem>> {
    let mut reader = surveyed(json_text)?;
    let settings = read(&mut reader);
    if reader.problems.is_empty() {
        Ok(settings)
    } else {
        Err(reader.problems)
    }
}

/// A sentence for each unknown key of `new` that looks like a typing error and is not in `old`.
pub fn mistyped(old: &str, new: &str) -> Vec<String> {
    let found = |text: &str| surveyed(text).map_or_else(|_| Vec::new(), |reader| reader.mistyped);
    let before: BTreeSet<String> = found(old).into_iter().map(|problem| problem.key).collect();
    let fresh = found(new)
        .into_iter()
        .filter(|problem| !before.contains(&problem.key));
    fresh.map(|problem| problem.to_string()).collect()
}

/// The dynamic configuration, with its keys checked but not its values.
fn surveyed(json_text: &str) -> Result<Reader, Vec<Problem>> {
    let place = Place::of("dynamic configuration");
    let wrong = |message: String| vec![place.problem("", message)];
    let json: serde_json::Value =
        serde_json::from_str(json_text).map_err(|error| wrong(format!("is not valid JSON: {error}")))?;
    if !json.is_object() {
        return Err(wrong("must be a JSON object such as {\"ttl\": 2}".to_owned()));
    }
    let mut root = place.node(Value::Null);
    root.set(DCS, Node::from_json(&json, &place));
    let mut reader = Reader::new(root, "bootstrap.dcs.");
    survey(&mut reader, DCS);
    Ok(reader)
}

impl Default for Settings {
    /// The defaults in the table of keys.
    fn default() -> Self {
        static DEFAULTS: LazyLock<Settings> = LazyLock::new(|| read(&mut Reader::of_defaults()));
        DEFAULTS.clone()
    }
}

/// The settings that are read, and whose errors are reported, before those of the table.
struct EarlySettings {
    ttl_ms: u64,
    report_interval_ms: u64,
    standby_cluster: Option<StandbyCluster>,
    maximum_ttl_ms: u64,
}

/// Reads `bootstrap.dcs`, whose keys have been checked already.
pub(crate) fn read(reader: &mut Reader) -> Settings {
    let ttl_ms = reader.duration_ms("bootstrap.dcs.ttl");
    let report_interval_ms = reader.duration_ms("bootstrap.dcs.report_interval");
    if reader.problems.is_empty() && report_interval_ms == 0 {
        reader.problem(
            "bootstrap.dcs.report_interval",
            "must be greater than zero, such as 200ms",
        );
    }
    if ttl_ms > MAX_TTL_MS {
        reader.problem(
            "bootstrap.dcs.ttl",
            format!("{} exceeds the maximum of 300 s", units::show_ms(ttl_ms)),
        );
    } else if reader.problems.is_empty() && ttl_ms <= ttl_floor_ms(0, report_interval_ms) {
        let least = units::show_ms(ttl_floor_ms(0, report_interval_ms));
        let message = format!(
            "{} is too short; it must be more than {least}",
            units::show_ms(ttl_ms)
        );
        reader.problem("bootstrap.dcs.ttl", message);
    }
    // Only validated: a candidate on an older timeline is always rejected.
    reader.flag("bootstrap.dcs.check_timeline");
    let early = EarlySettings {
        ttl_ms,
        report_interval_ms,
        standby_cluster: standby_cluster(reader),
        maximum_ttl_ms: reader.duration_ms("bootstrap.dcs.maximum_ttl").min(MAX_TTL_MS),
    };
    let mut settings = Settings::read_fields(reader, early);
    settings.synchronous_mode_strict &= !settings.is_strict_suspended;
    check_sites(reader, &settings);
    if settings.isolated {
        // They are those of the cluster whose backup this one was created from, and would act on its behalf.
        let shared = &mut settings.postgresql.shared;
        shared.callbacks.clear();
        (shared.pre_promote, shared.before_stop) = (None, None);
        settings.postgresql.recovery_conf.clear();
    }
    if let Some(standby) = &mut settings.standby_cluster {
        standby.synchronous = settings.synchronous_mode != SyncMode::Off;
        // Nothing is committed here; the mode holds once the cluster is promoted.
        settings.synchronous_mode = SyncMode::Off;
    }
    check_synchronous(reader, &settings);
    settings
}

fn drained(reader: &mut Reader, key: &str) -> BTreeMap<MemberName, Drain> {
    let Some(node) = reader.node(key) else {
        return BTreeMap::new();
    };
    serde_json::from_value(node.json()).unwrap_or_else(|_| {
        reader.problem(key, "is invalid. Hint: remove it, and use `matriarch drain`");
        BTreeMap::new()
    })
}

fn rotation(reader: &mut Reader) -> Option<crate::cluster::PasswordRotation> {
    let is_confirmed = reader.flag("bootstrap.dcs.postgresql.password_rotation.confirmed");
    let salt = reader.text("bootstrap.dcs.postgresql.password_rotation.salt")?;
    Some(crate::cluster::PasswordRotation { salt, is_confirmed })
}

fn sync_mode(reader: &mut Reader, key: &str) -> SyncMode {
    match reader.choice(key) {
        Some("on") => SyncMode::On,
        Some("quorum") => SyncMode::Quorum,
        _ => SyncMode::Off,
    }
}

fn cross_site(reader: &mut Reader, key: &str) -> CrossSite {
    match reader.choice(key) {
        Some("prefer_remote") => CrossSite::PreferRemote,
        Some("remote_only") => CrossSite::RemoteOnly,
        _ => CrossSite::Any,
    }
}

/// Reads a limit on silence. Unless it is set, it is at least `least_ms`, so that a long `ttl` alone tolerates long stalls.
fn limit_ms(reader: &mut Reader, key: &str, least_ms: u64) -> u64 {
    let ms = reader.duration_ms(key);
    if reader.has(key) { ms } else { ms.max(least_ms) }
}

/// Reads the time after which a silent primary is fenced early. A stored `stale_reads: wait` still excludes stale reads.
fn fence_after_ms(reader: &mut Reader, key: &str) -> u64 {
    let ms = reader.duration_ms(key);
    match reader.choice("bootstrap.dcs.stale_reads") {
        Some("wait") => 0,
        _ => ms,
    }
}

/// Refuses settings for sites that would have no effect.
fn check_sites(reader: &mut Reader, settings: &Settings) {
    if settings.synchronous_cross_site != CrossSite::Any && !settings.crosses_sites() {
        reader.problem(
            "bootstrap.dcs.synchronous_cross_site",
            "requires synchronous replication. Hint: set synchronous_mode to quorum, or this key to any",
        );
    }
    if settings.failback_after_ms > 0 && settings.preferred_site.is_none() {
        reader.problem(
            "bootstrap.dcs.failback_after",
            "requires preferred_site. Hint: name the site to return to, or remove this key",
        );
    }
}

/// Checks that `fence_after` tolerates one lost report, and warns about settings that weaken commits in spite of the mode.
fn check_synchronous(reader: &mut Reader, settings: &Settings) {
    const FENCE: &str = "bootstrap.dcs.fence_after";
    let is_on = settings.synchronous_mode != SyncMode::Off;
    let fence_ms = settings.fence_after_ms;
    let least_ms = 2 * settings.report_interval_ms;
    if reader.problems.is_empty() && fence_ms != 0 && fence_ms < least_ms {
        let message = format!(
            "{} is too short; it must be at least twice report_interval ({}), or 0 to wait for the lease to expire",
            units::show_ms(fence_ms),
            units::show_ms(least_ms)
        );
        reader.problem(FENCE, message);
    }
    if !is_on {
        return;
    }
    let parameters = &settings.postgresql.parameters;
    if let Some(text) = parameters.get("synchronous_commit")
        && !waits_for_standbys(text)
    {
        let message = format!(
            "{text} allows commits to be acknowledged before a standby has flushed them, despite synchronous_mode. \
             Hint: set it to on"
        );
        reader.warn("bootstrap.dcs.postgresql.parameters.synchronous_commit", message);
    }
    if parameters.contains_key("synchronous_standby_names") {
        let message = "has no effect: Matriarch manages it while synchronous_mode is enabled";
        reader.warn(
            "bootstrap.dcs.postgresql.parameters.synchronous_standby_names",
            message,
        );
    }
}

fn postgresql(reader: &mut Reader) -> PostgresSettings {
    let parameters = reader.parameters("bootstrap.dcs.postgresql.parameters");
    let recovery_conf = reader.parameters("bootstrap.dcs.postgresql.recovery_conf");
    warn_of_parameters(reader, &parameters);
    warn_of_reserved(reader, "bootstrap.dcs.postgresql.parameters", &parameters);
    warn_of_reserved(reader, "bootstrap.dcs.postgresql.recovery_conf", &recovery_conf);
    let timeout = reader.number("bootstrap.dcs.postgresql.pg_ctl_timeout");
    PostgresSettings::read_fields(reader, parameters, recovery_conf, timeout.unwrap_or_default())
}

/// Warns about values that are not used; Patroni does the same and continues.
fn warn_of_parameters(reader: &mut Reader, parameters: &BTreeMap<String, String>) {
    for (name, text) in parameters {
        let path = format!("bootstrap.dcs.postgresql.parameters.{name}");
        if let Some(row) = gucs::controlled(name)
            && let Err(why) = row.validate(text)
        {
            let instead = match row.rule {
                Rule::FromNodeFile | Rule::Fixed => String::new(),
                _ => format!("; {} is used", row.default),
            };
            reader.warn(&path, format!("has no effect: {why}{instead}"));
        }
    }
}

/// Warns about reserved parameters in the mapping at `path`.
pub(crate) fn warn_of_reserved(reader: &mut Reader, path: &str, parameters: &BTreeMap<String, String>) {
    for (name, text) in parameters {
        // Many files contain this, and it is the behaviour anyway.
        if name == "recovery_target_timeline" && text == "latest" {
            continue;
        }
        if let Some(why) = gucs::reserved(name) {
            reader.warn(&format!("{path}.{name}"), format!("has no effect: {why}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(json: &str) -> Vec<String> {
        settings(json)
            .unwrap_err()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn the_defaults_of_the_table_are_valid() {
        assert_eq!(settings("{}").unwrap(), Settings::default());
    }

    #[test]
    fn an_old_name_is_read_and_reported_unless_the_new_one_is_present() {
        let timeout = |json| settings(json).unwrap().primary_start_timeout_s;
        assert_eq!(timeout(r#"{"master_start_timeout": 7}"#), 7);
        assert_eq!(
            timeout(r#"{"master_start_timeout": 7, "primary_start_timeout": 8}"#),
            8
        );
        let problems = settings(r#"{"master_start_timeout": "soon"}"#).unwrap_err();
        assert_eq!(problems[0].key, "master_start_timeout");
    }

    #[test]
    fn old_names_units_and_quoted_numbers_are_understood() {
        let json = r#"{"ttl": "2.5", "loop_wait": 2, "master_start_timeout": "5min", "maximum_lag_on_failover": "1MB",
            "report_interval": "100ms", "member_slots_ttl": "1h", "synchronous_mode": "true", "sync_standby_timeout": "1.5",
            "maximum_lag_on_syncnode": -1, "failsafe_mode": "off", "slots": {},
            "postgresql": {"use_slots": "no", "parameters": {"hot_standby": true, "max_connections": 200, "work_mem": null}}}"#;
        let found = settings(json).unwrap();
        assert_eq!(found.ttl_ms, 2_500);
        assert_eq!(found.primary_start_timeout_s, 300);
        assert_eq!(found.member_slots_ttl_ms, 3_600_000);
        assert_eq!(found.maximum_lag_on_failover, 1 << 20);
        assert_eq!(found.report_interval_ms, 100);
        assert_eq!(found.synchronous_mode, SyncMode::On);
        assert_eq!(found.synchronous_standby_timeout_ms, 1_500);
        assert_eq!(found.maximum_lag_on_syncnode, None);
        assert!(!found.postgresql.use_slots);
        let parameters = [("hot_standby", "on"), ("max_connections", "200")];
        assert_eq!(
            found.postgresql.parameters,
            parameters.map(|(k, v)| (k.into(), v.into())).into()
        );
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let json =
            r#"{"ttl": 400, "synchronous_mode": "most", "slots": {"a": {"type": "phys"}}, "loop_wait": []}"#;
        assert_eq!(
            errors(json),
            [
                "dynamic configuration: loop_wait: must be a single value, not a list",
                "dynamic configuration: ttl: 400 s exceeds the maximum of 300 s",
                "dynamic configuration: slots.a: \"phys\" is not a valid slot type. Hint: use physical or logical",
                "dynamic configuration: synchronous_mode: \"most\" is not one of: off, on, quorum",
            ]
        );
        assert_eq!(
            errors("[]"),
            ["dynamic configuration: must be a JSON object such as {\"ttl\": 2}"]
        );
        assert_eq!(
            errors(r#"{"ttl": 0.5}"#),
            ["dynamic configuration: ttl: 500 ms is too short; it must be more than 700 ms"]
        );
    }

    /// Patroni's spellings and ours.
    #[test]
    fn all_spellings_of_synchronous_mode_are_parsed() {
        let mode = |text: &str| {
            settings(&format!(r#"{{"synchronous_mode": {text}}}"#))
                .unwrap()
                .synchronous_mode
        };
        for (text, expected) in [
            ("true", SyncMode::On),
            (r#""on""#, SyncMode::On),
            ("1", SyncMode::On),
            (r#""Quorum""#, SyncMode::Quorum),
            ("false", SyncMode::Off),
            (r#""off""#, SyncMode::Off),
            ("null", SyncMode::Off),
        ] {
            assert_eq!(mode(text), expected, "{text}");
        }
        let json = r#"{"synchronous_mode": "quorum", "synchronous_mode_strict": "on", "synchronous_node_count": "2",
            "maximum_lag_on_syncnode": "16MB", "synchronous_standby_timeout": 0.5, "fence_after": "1s", "stale_reads": "wait"}"#;
        let expected = Settings {
            synchronous_mode: SyncMode::Quorum,
            synchronous_mode_strict: true,
            synchronous_node_count: 2,
            maximum_lag_on_syncnode: Some(16 << 20),
            synchronous_standby_timeout_ms: 500,
            fence_after_ms: 0,
            ..Settings::default()
        };
        assert_eq!(settings(json).unwrap(), expected);
    }

    #[test]
    fn commands_and_options_are_read_from_the_dynamic_configuration() {
        let json = r#"{"postgresql": {"callbacks": {"on_role_change": "/bin/tell 'the others'"}, "pre_promote": "/bin/may-i",
            "basebackup": [{"checkpoint": "fast"}, "verbose"], "rewind": {"debug": true}}}"#;
        let shared = settings(json).unwrap().postgresql.shared;
        assert_eq!(shared.callbacks["on_role_change"], "/bin/tell 'the others'");
        assert_eq!(shared.pre_promote.as_deref(), Some("/bin/may-i"));
        assert_eq!(shared.before_stop, None);
        assert_eq!(shared.basebackup, ["--checkpoint=fast", "--verbose"]);
        assert_eq!(shared.rewind, ["--debug"]);
        let json = r#"{"postgresql": {"parameters": {"unix_socket_directories": "/run/a, /tmp"}}}"#;
        let shared = settings(json).unwrap().postgresql.shared;
        assert_eq!(shared.socket_directories.as_deref(), Some("/run/a, /tmp"));
        let bad = r#"{"postgresql": {"before_stop": "/bin/it's", "basebackup": ["pgdata=/x"]}}"#;
        assert_eq!(
            errors(bad),
            [
                "dynamic configuration: postgresql.before_stop: \"/bin/it's\" is not a valid command: it has an unterminated quote",
                "dynamic configuration: postgresql.basebackup: option \"pgdata\" is reserved by Matriarch. Hint: remove it",
            ]
        );
    }

    /// Patroni keeps unknown keys, so other programs store settings of their own there.
    #[test]
    fn a_new_unknown_key_is_an_error_unless_it_is_another_programs_section() {
        let old = r#"{"ttl": 20, "lop_wait": 1}"#;
        for (new, message) in [
            (r#"{"ttl": 5, "lop_wait": 2, "app": {"x": 1}}"#, None),
            (
                r#"{"tttl": 5}"#,
                Some("tttl: is an unknown key and has no effect. Hint: did you mean \"ttl\"?"),
            ),
            (
                r#"{"postgresq": {"use_slots": true}}"#,
                Some("did you mean \"postgresql\"?"),
            ),
            (
                r#"{"postgresql": {"use_slot": true}}"#,
                Some("did you mean \"use_slots\"?"),
            ),
            (
                r#"{"colour": "red"}"#,
                Some("colour: is an unknown key and has no effect"),
            ),
        ] {
            let found = mistyped(old, new);
            match message {
                None => assert_eq!(found, Vec::<String>::new(), "{new}"),
                Some(message) => assert!(
                    found.len() == 1 && found[0].ends_with(message),
                    "{new}: {found:?}"
                ),
            }
        }
    }

    #[test]
    fn member_slots_ttl_is_parsed_as_seconds() {
        let ms = |text: &str| {
            let json = format!(r#"{{"member_slots_ttl": {text}}}"#);
            settings(&json).map(|found| found.member_slots_ttl_ms)
        };
        for (text, expected) in [
            ("0", 0),
            ("90", 90_000),
            ("\"10min\"", 600_000),
            ("null", 1_800_000),
        ] {
            assert_eq!(ms(text).unwrap(), expected, "{text}");
        }
        for (text, expected_message) in [("-1", "-1"), ("\"soon\"", "soon")] {
            let why = ms(text).unwrap_err();
            let message = why.iter().map(ToString::to_string).collect::<String>();
            assert!(
                message.contains("member_slots_ttl") && message.contains(expected_message),
                "{message}"
            );
        }
    }

    #[test]
    fn limits_on_silence_follow_ttl_unless_they_are_set() {
        for (json, expected) in [
            (r#"{"ttl": 2}"#, (0, 10_000)),
            (r#"{"ttl": 30}"#, (0, 30_000)),
            (
                r#"{"ttl": 30, "fence_after": "500ms", "primary_hang_timeout": 10}"#,
                (500, 10_000),
            ),
            (
                r#"{"ttl": 30, "fence_after": 0, "primary_hang_timeout": 0}"#,
                (0, 0),
            ),
        ] {
            let found = settings(json).unwrap();
            assert_eq!(
                (found.fence_after_ms, found.primary_hang_timeout_ms),
                expected,
                "{json}"
            );
        }
    }

    #[test]
    fn fence_after_must_be_at_least_two_report_intervals() {
        let message = "dynamic configuration: fence_after: 500 ms is too short; it must be at least twice report_interval (600 ms), \
         or 0 to wait for the lease to expire";
        assert_eq!(
            errors(r#"{"report_interval": "300ms", "fence_after": "500ms"}"#),
            [message]
        );
        assert!(settings(r#"{"report_interval": "300ms", "synchronous_mode": "on"}"#).is_ok());
    }
}
