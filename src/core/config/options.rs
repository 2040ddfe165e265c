//! Options of PostgreSQL's programs (`initdb`, `basebackup`, `rewind`), in each of the ways a file may write them.

use super::reader::Reader;
use super::value::{Node, Value};

/// The name of an option and its value, if any.
type Written<'a> = (&'a str, Option<&'a str>);

/// Reads `[data-checksums, encoding: UTF8, "auth-host=md5"]` or a mapping, and returns each option as `--x=y`. Those in
/// `reserved` are refused.
pub(crate) fn read(reader: &mut Reader, path: &str, reserved: &[&str]) -> Vec<String> {
    // A single text has been reported as a wrong type already.
    let node = reader.node(path).filter(|node| node.text().is_none());
    let mut written = Vec::new();
    for item in node.iter().flat_map(Node::items) {
        match &item.value {
            Value::Scalar { text, .. } => written.push(word_option(text)),
            Value::Map(entries) => written.extend(entries.iter().filter_map(pair_option)),
            Value::Null => {}
            Value::List(_) => reader.problem(
                path,
                "contains a nested list. Hint: specify one option per list item",
            ),
        }
    }
    let mut options = Vec::new();
    for (name, value) in written {
        let name = name.trim().trim_start_matches("--").trim();
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            let message = format!(
                "\"{name}\" is not a valid option. Hint: use long option names without the leading dashes"
            );
            reader.problem(path, message);
        } else if reserved.contains(&name) {
            reader.problem(
                path,
                format!("option \"{name}\" is reserved by Matriarch. Hint: remove it"),
            );
        }
        options.push(match value {
            Some(value) => format!("--{name}={value}"),
            None => format!("--{name}"),
        });
    }
    options
}

fn word_option(text: &str) -> Written<'_> {
    match text.split_once('=') {
        Some((name, value)) => (name, Some(value.trim())),
        None => (text, None),
    }
}

/// `name: value`; `true` or null is an option without a value, `false` is no option.
fn pair_option((name, node): &(String, Node)) -> Option<Written<'_>> {
    match node.boolean() {
        Some(true) => Some((name, None)),
        Some(false) => None,
        None => Some((name, node.text())),
    }
}
