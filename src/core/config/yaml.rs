//! Parses YAML into a [`Node`]: resolves anchors and merge keys, limits the size, and reports repeated keys.
//!
//! It uses the event stream below serde-saphyr instead of its serde interface, because every value must keep its text, its quotes
//! and its line.

use super::problem::Problem;
use super::value::{Node, Place, Value, is_null};
use super::yaml_errors::{self, explained};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, Span};
use std::collections::HashMap;
use std::sync::Arc;

const MAX_DEPTH: usize = 32;
/// Maximum number of values in a file; an alias counts all values it stands for, and a long text counts as several.
const MAX_VALUES: usize = 100_000;
/// Length of a text that counts as one value, bytes.
const TEXT_UNIT: usize = 64;

/// The tree of a file, with warnings about its syntax.
pub(crate) struct Document {
    pub(crate) root: Node,
    pub(crate) warnings: Vec<Problem>,
    /// The sections at the root from which other places take values (`<<: *name`).
    pub(crate) shared: Vec<String>,
}

/// Parses a document whose root is a mapping.
pub(crate) fn parse(source: &Arc<str>, text: &str) -> Result<Document, Problem> {
    let mut builder = Builder::new(source, text);
    let root = builder.document()?;
    match root.value {
        Value::Map(_) => Ok(Document {
            shared: shared_sections(&root, &builder.aliased),
            root,
            warnings: builder.warnings,
        }),
        Value::Null => Ok(Document {
            root: root.place.node(Value::Map(Vec::new())),
            warnings: builder.warnings,
            shared: Vec::new(),
        }),
        _ => Err(builder.problem(
            root.place.line,
            "is not a mapping of keys such as `scope:` and `name:`",
        )),
    }
}

/// Parses a single value of any kind. A repeated key is an error, because one of the two values would be lost.
pub(crate) fn parse_any(source: &Arc<str>, text: &str) -> Result<Node, Problem> {
    let mut builder = Builder::new(source, text);
    let root = builder.document()?;
    match builder.warnings.into_iter().next() {
        Some(oddity) => Err(oddity),
        None => Ok(root),
    }
}

type Input<'a> = serde_saphyr::granit_parser::StrInput<'a>;

struct Builder<'a> {
    source: Arc<str>,
    text: &'a str,
    parser: Parser<'a, Input<'a>>,
    anchors: HashMap<usize, Node>,
    /// The lines of the values that aliases stand for.
    aliased: Vec<usize>,
    values: usize,
    warnings: Vec<Problem>,
}

impl<'a> Builder<'a> {
    fn new(source: &Arc<str>, text: &'a str) -> Self {
        Self {
            source: Arc::clone(source),
            text,
            parser: Parser::new_from_str(text),
            anchors: HashMap::new(),
            aliased: Vec::new(),
            values: 0,
            warnings: Vec::new(),
        }
    }

    fn document(&mut self) -> Result<Node, Problem> {
        let mut root = None;
        loop {
            let (event, span) = self.event()?;
            match event {
                Event::StreamEnd { .. } => break,
                Event::StreamStart { .. } | Event::DocumentEnd { .. } => {}
                Event::DocumentStart { .. } if root.is_some() => {
                    return Err(self.problem(line(&span), "contains more than one YAML document"));
                }
                Event::DocumentStart { .. } => {
                    let (event, span) = self.event()?;
                    root = Some(if matches!(event, Event::DocumentEnd { .. }) {
                        self.place(None).node(Value::Null)
                    } else {
                        self.node(event, &span, 0)?
                    });
                }
                _ => return Err(self.problem(line(&span), "is not a YAML document")),
            }
        }
        Ok(root.unwrap_or_else(|| self.place(None).node(Value::Null)))
    }

    /// The next event that is not a comment.
    fn event(&mut self) -> Result<(Event<'a>, Span), Problem> {
        loop {
            match self.parser.next_event() {
                None => return Ok((Event::stream_end(), Span::default())),
                Some(Ok((Event::Comment { .. }, _))) => {}
                Some(Ok(pair)) => return Ok(pair),
                Some(Err(error)) => {
                    let (line, why) = explained(self.text, &error);
                    return Err(self.problem(Some(line), &why));
                }
            }
        }
    }

    fn node(&mut self, event: Event<'a>, span: &Span, depth: usize) -> Result<Node, Problem> {
        self.count(1, depth, span)?;
        let place = self.place(line(span));
        let (node, anchor) = match event {
            Event::Scalar {
                value: text,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let quoted_by_tag = tag.is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
                let plain = matches!(style, ScalarStyle::Plain { .. }) && !quoted_by_tag;
                let node = if plain && is_null(&text) {
                    place.node(Value::Null)
                } else {
                    place.scalar(text, plain)
                };
                (node, anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } => (self.list(place, depth)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.map(place, depth)?, anchor_id),
            Event::Alias { anchor_id: id, .. } => {
                let inside = "has an alias (*name) inside its own anchor";
                let target = self.anchors.get(&id).map(size);
                let values = target.ok_or_else(|| self.problem(line(span), inside))?;
                self.count(values, depth, span)?;
                let node = self.anchors.get(&id).cloned();
                let node = node.ok_or_else(|| self.problem(line(span), inside))?;
                self.aliased.extend(node.place.line);
                return Ok(Node { place, ..node });
            }
            _ => return Err(self.problem(line(span), "is not a YAML document")),
        };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    /// Counts values before they are stored.
    fn count(&mut self, values: usize, depth: usize, span: &Span) -> Result<(), Problem> {
        self.values += values;
        if depth > MAX_DEPTH || self.values > MAX_VALUES {
            let message = "is nested too deeply or is too large";
            return Err(self.problem(line(span), message));
        }
        Ok(())
    }

    fn list(&mut self, place: Place, depth: usize) -> Result<Node, Problem> {
        let mut items = Vec::new();
        loop {
            let (event, span) = self.event()?;
            if matches!(event, Event::SequenceEnd { .. }) {
                return Ok(place.node(Value::List(items)));
            }
            items.push(self.node(event, &span, depth + 1)?);
        }
    }

    fn map(&mut self, place: Place, depth: usize) -> Result<Node, Problem> {
        let mut entries: Vec<(String, Node)> = Vec::new();
        let mut merged = Vec::new();
        loop {
            let (event, span) = self.event()?;
            if matches!(event, Event::MappingEnd { .. }) {
                break;
            }
            let key_line = line(&span);
            let key = match self.node(event, &span, depth + 1)?.value {
                Value::Scalar { text, .. } => text,
                Value::Null => "null".to_owned(),
                _ if key_line.is_some_and(|line| yaml_errors::is_template(self.text, line)) => {
                    return Err(self.problem(key_line, yaml_errors::TEMPLATE));
                }
                _ => return Err(self.problem(key_line, "has a key that is not a string")),
            };
            let (event, span) = self.event()?;
            let mut value = self.node(event, &span, depth + 1)?;
            // A section is reported at the line of its name, not of its first entry.
            value.place.line = key_line;
            if key == "<<" {
                merged.push(value);
            } else if let Some((_, slot)) = entries.iter_mut().find(|(name, _)| *name == key) {
                *slot = value;
                let message = "appears more than once in the same section; the last value is used";
                self.warnings.push(self.place(key_line).problem(&key, message));
            } else {
                entries.push((key, value));
            }
        }
        for source in merged {
            let line = source.place.line;
            if !merge(&mut entries, source) {
                let message = "has a merge key (`<<`) that does not refer to a mapping. \
                    Hint: use `<<: *name`, and put `&name` after the key of the section to merge";
                return Err(self.problem(line, message));
            }
        }
        Ok(place.node(Value::Map(entries)))
    }

    fn place(&self, line: Option<usize>) -> Place {
        Place {
            source: Arc::clone(&self.source),
            line,
        }
    }

    fn problem(&self, line: Option<usize>, message: &str) -> Problem {
        self.place(line).problem("", message)
    }
}

/// `<<: *defaults`: the section's own entries take precedence. False if the source is neither a section nor a list of them.
fn merge(entries: &mut Vec<(String, Node)>, source: Node) -> bool {
    match source.value {
        Value::Map(theirs) => {
            for (key, node) in theirs {
                if !entries.iter().any(|(name, _)| *name == key) {
                    entries.push((key, node));
                }
            }
            true
        }
        Value::List(items) => items.into_iter().all(|item| merge(entries, item)),
        _ => false,
    }
}

/// The names at the root whose sections span one of these lines.
fn shared_sections(root: &Node, lines: &[usize]) -> Vec<String> {
    let entries = root.entries();
    let begins = |index: usize| entries.get(index).and_then(|(_, node)| node.place.line);
    let is_shared = |index: usize| {
        let first = begins(index).unwrap_or(0);
        let next = begins(index + 1).unwrap_or(usize::MAX);
        lines.iter().any(|line| (first..next).contains(line))
    };
    let names = entries.iter().enumerate().filter(|(index, _)| is_shared(*index));
    names.map(|(_, (name, _))| name.clone()).collect()
}

fn size(node: &Node) -> usize {
    match &node.value {
        Value::List(items) => 1 + items.iter().map(size).sum::<usize>(),
        Value::Map(entries) => {
            let entry = |(key, node): &(String, Node)| key.len() / TEXT_UNIT + size(node);
            1 + entries.iter().map(entry).sum::<usize>()
        }
        Value::Scalar { text, .. } => 1 + text.len() / TEXT_UNIT,
        Value::Null => 1,
    }
}

fn line(span: &Span) -> Option<usize> {
    Some(span.start.line())
}

#[cfg(test)]
mod tests {
    use super::super::yaml_errors::TEMPLATE;
    use super::*;

    fn json(text: &str) -> String {
        match parse(&"test".into(), text) {
            Ok(document) => document.root.json().to_string(),
            Err(problem) => problem.to_string(),
        }
    }

    #[test]
    fn block_flow_anchors_and_merges_give_the_same_tree() {
        let expected = r#"{"a":{"b":[1,"on",true,null]}}"#;
        assert_eq!(json("a:\n  b:\n  - 1\n  - 'on'\n  - on\n  -\n"), expected);
        assert_eq!(json(r#"{"a": {"b": [1, "on", true, null]}}"#), expected);
        assert_eq!(
            json("x: &x {b: 1, c: 2}\ny:\n  <<: *x\n  c: 3\n"),
            r#"{"x":{"b":1,"c":2},"y":{"c":3,"b":1}}"#
        );
    }

    #[test]
    fn yaml_errors_are_reported_with_their_line() {
        let message = json("scope: a\n  name: b\n");
        assert!(message.starts_with("test:2: is not valid YAML: "), "{message}");
        assert_eq!(
            json("- a\n"),
            "test:1: is not a mapping of keys such as `scope:` and `name:`"
        );
        assert_eq!(
            json("a: 1\n---\nb: 1\n"),
            "test:2: contains more than one YAML document"
        );
        assert_eq!(json("# nothing\n"), "{}");
    }

    /// What editors and templates leave around the keys.
    #[test]
    fn markers_comments_tabs_and_line_endings_do_not_affect_parsing() {
        for text in [
            "a: 1\nb: [x]\n",
            "---\na: 1\nb: [x]\n...\n",
            "# by hand\n\n---\n# more\na: 1\nb:\n  - x\n...\n# the end\n",
            "%YAML 1.1\n---\na: 1\nb: [x]\n",
            "\u{feff}---\r\na: 1\r\nb:\r\n- x\r\n",
            "a: 1\t\nb:\t# a list\n  - x\t# one\n\t\n",
            "a:\t1\nb: ['x',\t]\n",
        ] {
            assert_eq!(json(text), r#"{"a":1,"b":["x"]}"#, "{text:?}");
        }
    }

    #[test]
    fn common_mistakes_are_explained() {
        for (text, message) in [
            (
                "a:\n  b: 1\n\tc: 2\n",
                "3: is not valid YAML: the line is indented with a tab. Hint: use spaces",
            ),
            (
                "a:\n\tb: 1\n",
                "2: is not valid YAML: the line is indented with a tab. Hint: use spaces",
            ),
            (
                "listen: *:5432\n",
                "1: is not valid YAML: an alias (*name) refers to an undefined anchor (&name). Hint: quote a value that begins with *",
            ),
            (
                "a: %m\n",
                "1: is not valid YAML: a value that begins with % must be quoted",
            ),
            (
                "a: b: c\n",
                "1: is not valid YAML: a key is not allowed here. Hint: correct the indentation, or quote a value that contains `: `",
            ),
            ("scope: {{ cluster }}\n", TEMPLATE),
            ("a: 1\n{% if x %}\nb: 1\n{% endif %}\n", TEMPLATE),
            (
                "a: &a 1\nb:\n  <<: *a\n",
                "3: has a merge key (`<<`) that does not refer to a mapping. Hint: use `<<: *name`, and put `&name` after the key \
                 of the section to merge",
            ),
        ] {
            let found = json(text);
            assert!(
                found.starts_with("test:") && found.ends_with(message),
                "{text:?}: {found}"
            );
        }
    }

    #[test]
    fn an_alias_bomb_is_refused() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..10 {
            let previous = format!("*a{}, ", level - 1).repeat(10);
            text.push_str(&format!("a{level}: &a{level} [{previous}]\n"));
        }
        assert!(json(&text).contains("too large"), "{}", json(&text));
        // A few long texts need as much memory as many short ones.
        let long = format!("a: &a {}\nb: [{}]\n", "x".repeat(1 << 20), "*a, ".repeat(100));
        assert!(json(&long).contains("too large"));
    }

    #[test]
    fn a_repeated_key_is_reported() {
        let document = parse(&"test".into(), "a: 1\na: 2\n").unwrap();
        assert_eq!(document.root.json().to_string(), r#"{"a":2}"#);
        assert_eq!(
            document.warnings.first().unwrap().to_string(),
            "test:2: a: appears more than once in the same section; the last value is used"
        );
    }
}
