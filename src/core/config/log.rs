//! Reads the section `log:`.

use super::keys::{self, Kind};
use super::log_format::{LogField, LogFormat};
use super::model::Log;
use super::reader::Reader;
use super::value::{Node, Value};
use std::collections::BTreeMap;

pub(crate) fn read(reader: &mut Reader) -> Log {
    let (format, keys) = format(reader);
    Log {
        level: reader.choice("log.level").unwrap_or_default().to_owned(),
        loggers: loggers(reader),
        json: reader.choice("log.type") == Some("json"),
        format,
        keys,
        dateformat: dateformat(reader),
        static_fields: static_fields(reader),
        queue: reader.number("log.max_queue_size").unwrap_or_default(),
        dir: reader.path("log.dir"),
        file_num: reader.number("log.file_num").unwrap_or_default(),
        file_size: reader.bytes("log.file_size"),
        mode: mode(reader),
    }
}

fn mode(reader: &mut Reader) -> Option<u32> {
    let text = reader.text("log.mode")?;
    let digits = text.trim().trim_start_matches("0o");
    let mode = u32::from_str_radix(digits, 8).ok().filter(|mode| *mode <= 0o777);
    if mode.is_none() {
        let message = format!("\"{text}\" is not a valid file mode. Hint: use octal notation, such as 0640");
        reader.problem("log.mode", message);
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

fn dateformat(reader: &mut Reader) -> Option<String> {
    let text = reader.text("log.dateformat")?;
    let example = jiff::Timestamp::default().to_zoned(jiff::tz::TimeZone::UTC);
    match jiff::fmt::strtime::format(&text, &example) {
        Ok(_) => Some(text),
        Err(error) => {
            reader.problem(
                "log.dateformat",
                format!("\"{text}\" is not a valid strftime format: {error}"),
            );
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

fn loggers(reader: &mut Reader) -> BTreeMap<String, String> {
    let mut found = reader.parameters("log.loggers");
    found.retain(|name, level| {
        let path = format!("log.loggers.{name}");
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
