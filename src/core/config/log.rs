//! The section `log:`.

use super::keys::{self, Kind};
use super::log_format::{LogField, LogFormat};
use super::reader::Reader;
use super::value::{Node, Value};
use crate::section::section;
use std::collections::BTreeMap;
use std::path::PathBuf;

section! {
    /// `log:`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Log in "log";
    fn read_fields(reader, key, plain_format: LogFormat, json_keys: Option<Vec<(String, LogField)>>);

    ["level", Choice(&["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "NOTSET", "WARN", "FATAL"]), Default("INFO"),
        "Minimum severity of logged messages."]
    level: String = reader.choice(key).unwrap_or_default().to_owned();

    ["loggers", Table, Optional("{matriarch.api: WARNING}"), "Log levels for individual Matriarch modules."]
    loggers: BTreeMap<String, String> = loggers(reader, key);

    ["type", Choice(&["plain", "json"]), Default("plain"), "Log output format: plain text or JSON."]
    json: bool = reader.choice(key) == Some("json");

    ["format", Line, Optional("'%(asctime)s %(levelname)s: %(message)s'"), "Format of a log line, in the syntax of Python's logging \
        module. Default: the value shown here. For JSON, a list of fields such as [asctime, {levelname: level}, message]."]
    /// Format of a plain line.
    format: LogFormat = plain_format;

    /// Keys and fields of a JSON line; `None`: the fields of `format` under their own names.
    keys: Option<Vec<(String, LogField)>> = json_keys;

    ["dateformat", Text, Optional("'%Y-%m-%d %H:%M:%S'"), "Timestamp format, in strftime syntax. Default: as in 2026-11-21 11:06:05,123."]
    dateformat: Option<String> = dateformat(reader, key);

    ["static_fields", Table, Optional("{app: cluster1}"), "Fields added to every JSON log line."]
    static_fields: Vec<(String, serde_json::Value)> = static_fields(reader);

    ["max_queue_size", Number(1, 1_000_000), Default("1000"), "Maximum number of log lines waiting to be written. \
        Further lines are counted and dropped."]
    queue: usize = reader.number(key).unwrap_or_default();

    ["dir", Path, Optional("/var/log/matriarch"), "Directory of the log file, patroni.log. If not set, messages go to standard error."]
    dir: Option<PathBuf> = reader.path(key);

    ["file_num", Number(0, 10_000), Default("4"), "Number of rotated log files to keep."]
    file_num: u64 = reader.number(key).unwrap_or_default();

    ["file_size", Bytes, Default("25000000"), "Size at which the log file is rotated. Bytes."]
    file_size: u64 = reader.bytes(key);

    ["mode", Text, Optional("0640"), "Permissions of the log files, in octal. Default: determined by the umask."]
    mode: Option<u32> = mode(reader, key);

    { other("log.traceback_level", Any, Ignored("Matriarch does not log tracebacks")) };
    { other("log.deduplicate_heartbeat_logs", Any, Ignored("Matriarch does not log heartbeat messages")) };
}

pub(crate) fn read(reader: &mut Reader) -> Log {
    let (plain_format, json_keys) = format(reader);
    Log::read_fields(reader, plain_format, json_keys)
}

fn mode(reader: &mut Reader, key: &str) -> Option<u32> {
    let text = reader.text(key)?;
    let digits = text.trim().trim_start_matches("0o");
    let mode = u32::from_str_radix(digits, 8).ok().filter(|mode| *mode <= 0o777);
    if mode.is_none() {
        let message = format!("\"{text}\" is not a valid file mode. Hint: use octal notation, such as 0640");
        reader.problem(key, message);
    }
    mode
}

/// The format of plain lines, and the keys of JSON objects.
fn format(reader: &mut Reader) -> (LogFormat, Option<Vec<(String, LogField)>>) {
    const KEY: &str = "log.format";
    let node = reader.node(KEY);
    let text = match node.as_ref().map(|node| &node.value) {
        Some(Value::List(items)) => {
            let mut unknown = Vec::new();
            let keys = items.iter().flat_map(renamed);
            let keys: Vec<_> = keys
                .filter_map(|(name, key)| {
                    let field = LogField::from_name(&name);
                    if field.is_none() {
                        unknown.push(name);
                    }
                    Some((key, field?))
                })
                .collect();
            if reader.choice("log.type") != Some("json") {
                reader.problem(
                    KEY,
                    "can be a list only with `type: json`. Hint: use a format string such as %(asctime)s %(message)s",
                );
            }
            warn_unknown(reader, &unknown);
            return (LogFormat::default(), Some(keys));
        }
        Some(Value::Map(_)) => {
            reader.problem(
                KEY,
                "must be a format string such as %(asctime)s %(message)s, or a list of fields",
            );
            None
        }
        Some(Value::Scalar { text, .. }) => Some(text.clone()),
        _ => None,
    };
    let parsed = text.and_then(|text| reader.valid(KEY, LogFormat::parse(&text)));
    let (format, unknown) = parsed.unwrap_or_else(|| (LogFormat::patroni_default(), Vec::new()));
    warn_unknown(reader, &unknown);
    (format, None)
}

/// `levelname`, or `levelname: level` to use another key.
fn renamed(item: &Node) -> Vec<(String, String)> {
    match &item.value {
        Value::Scalar { text, .. } => vec![(text.clone(), text.clone())],
        Value::Map(entries) => entries
            .iter()
            .filter_map(|(name, key)| Some((name.clone(), key.text()?.to_owned())))
            .collect(),
        _ => Vec::new(),
    }
}

fn warn_unknown(reader: &mut Reader, unknown: &[String]) {
    if !unknown.is_empty() {
        let names = unknown.join(", ");
        reader.warn("log.format", format!("ignoring unsupported log fields: {names}"));
    }
}

fn dateformat(reader: &mut Reader, key: &str) -> Option<String> {
    let text = reader.text(key)?;
    let example = jiff::Timestamp::default().to_zoned_datetime(jiff::tz::TimeZone::UTC);
    match jiff::fmt::strtime::format(&text, &example) {
        Ok(_) => Some(text),
        Err(error) => {
            reader.problem(key, format!("\"{text}\" is not a valid strftime format: {error}"));
            None
        }
    }
}

fn static_fields(reader: &mut Reader) -> Vec<(String, serde_json::Value)> {
    let node = reader.node("log.static_fields");
    node.iter()
        .flat_map(Node::entries)
        .map(|(key, value)| (key.clone(), value.json()))
        .collect()
}

fn loggers(reader: &mut Reader, key: &str) -> BTreeMap<String, String> {
    let mut found = reader.parameters(key);
    found.retain(|name, level| {
        let path = format!("{key}.{name}");
        let is_level = matches!(keys::kind("log.level"), Kind::Choice(levels) if levels.contains(&level.to_ascii_uppercase().as_str()));
        let is_ours =
            name == "matriarch" || name.starts_with("matriarch.") || name.starts_with("matriarch_raft");
        if !is_level {
            let message = format!("\"{level}\" is not one of: DEBUG, INFO, WARNING, ERROR, CRITICAL");
            reader.problem(&path, message);
        } else if !is_ours {
            reader.warn(
                &path,
                "has no effect: unknown logger. Hint: use a Matriarch module name, such as matriarch.api",
            );
        }
        is_level && is_ours
    });
    found
}

impl Default for Log {
    /// The defaults in the table of keys.
    fn default() -> Self {
        read(&mut Reader::of_defaults())
    }
}
