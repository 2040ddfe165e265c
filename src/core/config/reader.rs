//! Typed access to a configuration tree by key path, with defaults from the table of keys. All problems are collected.

use super::keys::{self, Key, Kind, Presence};
use super::model::PemFile;
use super::problem::{Invalid, Problem};
use super::secret::Secret;
use super::units;
use super::value::{Node, Place, Value};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A configuration tree, with the problems and warnings found while reading it.
pub(crate) struct Reader {
    root: Node,
    /// A path prefix left out of messages: the dynamic configuration is read as if it were in a file.
    hidden_prefix: &'static str,
    pub(crate) problems: Vec<Problem>,
    pub(crate) warnings: Vec<Problem>,
    /// The warnings about unknown keys that look like typing errors.
    pub(crate) mistyped: Vec<Problem>,
    /// The keys that were read; a test compares them with the table.
    #[cfg(test)]
    pub(crate) requested: std::collections::BTreeSet<String>,
}

impl Reader {
    pub(crate) fn new(root: Node, hidden_prefix: &'static str) -> Self {
        Self {
            root,
            hidden_prefix,
            problems: Vec::new(),
            warnings: Vec::new(),
            mistyped: Vec::new(),
            #[cfg(test)]
            requested: std::collections::BTreeSet::new(),
        }
    }

    pub(crate) fn root(&self) -> &Node {
        &self.root
    }

    /// A reader without any keys, which returns the defaults.
    pub(crate) fn of_defaults() -> Self {
        Self::new(Place::of("defaults").node(Value::Null), "")
    }

    /// The path under which a key is written: an old name, if only that is present.
    fn written_as(&self, path: &str) -> String {
        let old = keys::old_names(path).find(|old| self.has(old) && !self.has(path));
        old.unwrap_or_else(|| path.to_owned())
    }

    /// The value at a path of the table, or at an old name of it.
    pub(crate) fn node(&mut self, path: &str) -> Option<Node> {
        #[cfg(test)]
        self.requested.insert(path.to_owned());
        self.root.at(&self.written_as(path)).cloned()
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.root.at(path).is_some()
    }

    /// Records an error at a path. If the path does not exist, the line is that of the nearest existing parent.
    pub(crate) fn problem(&mut self, path: &str, message: impl Into<String>) {
        let problem = self.problem_for(path, message.into());
        self.problems.push(problem);
    }

    /// Records a warning.
    pub(crate) fn warn(&mut self, path: &str, message: impl Into<String>) {
        let warning = self.problem_for(path, message.into());
        self.warnings.push(warning);
    }

    /// A message about a path, with its place.
    pub(crate) fn problem_for(&self, path: &str, message: String) -> Problem {
        let path = self.written_as(path);
        let mut node = &self.root;
        for name in path.split('.') {
            match node.entries().iter().find(|(key, _)| key == name) {
                Some((_, child)) => node = child,
                None => break,
            }
        }
        let key = path.strip_prefix(self.hidden_prefix).unwrap_or(&path);
        node.place.problem(key, message)
    }

    /// The value of a result; an error is recorded at `path`.
    pub(crate) fn valid<T>(&mut self, path: &str, result: Result<T, Invalid>) -> Option<T> {
        result.map_err(|why| self.problem(path, why)).ok()
    }

    /// Sorts problems and warnings in the order of the file, so that it can be corrected from top to bottom.
    pub(crate) fn sort(&mut self) {
        let key = |problem: &Problem| (problem.source_name.clone(), problem.line);
        self.warnings.sort_by_key(key);
        self.problems.sort_by_key(key);
    }

    /// The text at a path, or its default.
    pub(crate) fn text(&mut self, path: &str) -> Option<String> {
        let written = self.node(path).and_then(|node| node.text().map(str::to_owned));
        written.or_else(|| match keys::find(path).map(|key| key.presence) {
            Some(Presence::Default(text)) => Some(text.to_owned()),
            _ => None,
        })
    }

    /// The text at a path, unless it is blank, as templates may leave it.
    pub(crate) fn nonblank(&mut self, path: &str) -> Option<String> {
        self.text(path).filter(|text| !text.trim().is_empty())
    }

    /// The values in a section by name; `read` gets the path of each key that the table has there.
    pub(crate) fn section(
        &mut self,
        path: &str,
        read: impl Fn(&mut Self, &str) -> Option<String>,
    ) -> BTreeMap<String, String> {
        let entry = |name: &str| Some((name.to_owned(), read(self, &keys::join(path, name))?));
        keys::children(path).into_iter().filter_map(entry).collect()
    }

    /// A text that must be present. If it is missing, an error with its meaning and an example is recorded, and the text is
    /// empty.
    pub(crate) fn required(&mut self, path: &str) -> String {
        if let Some(text) = self.nonblank(path) {
            return text;
        }
        // A value of another type has been reported already.
        let has_text = |node: &Node| node.text().is_some();
        if self.root.at(path).is_none_or(has_text)
            && let Some(Key {
                presence: Presence::Required(example),
                doc,
                ..
            }) = keys::find(path)
        {
            let name = path.rsplit('.').next().unwrap_or(path);
            self.problem(path, format!("is missing. {doc} Hint: add `{name}: {example}`"));
        }
        String::new()
    }

    pub(crate) fn secret(&mut self, path: &str) -> Option<Secret> {
        self.text(path).map(Secret::new)
    }

    /// A secret, or two while it is being changed.
    pub(crate) fn secrets(&mut self, path: &str) -> Vec<Secret> {
        let node = self.node(path);
        let texts = node.iter().flat_map(Node::items).filter_map(Node::text);
        texts.filter(|text| !text.is_empty()).map(Secret::new).collect()
    }

    /// Every secret that is set, with its key.
    pub(crate) fn all_secrets(&mut self) -> Vec<(String, Vec<Secret>)> {
        let keys = keys::all().filter(|(_, key)| key.kind.is_secret());
        let all = keys.map(|(path, _)| (path.clone(), self.secrets(&path)));
        all.filter(|(_, secrets)| !secrets.is_empty()).collect()
    }

    /// Every PEM file that is set. A file with several keys is reported under the first, so those of `raft` come first and those
    /// of the proxy last.
    pub(crate) fn pem_files(&self) -> Vec<PemFile> {
        let file = |(key, row): (String, &Key)| {
            let Kind::Pem(content) = row.kind else { return None };
            let text = self
                .root
                .at(&key)?
                .text()
                .filter(|text| !text.trim().is_empty())?;
            let path = std::path::absolute(text).ok()?.components().collect();
            Some(PemFile { key, path, content })
        };
        let mut files: Vec<PemFile> = keys::all().filter_map(file).collect();
        files.sort_by_key(|file| file.key.starts_with("proxy."));
        files
    }

    /// A file or directory; `None` for an empty text, which templates may leave.
    pub(crate) fn path(&mut self, path: &str) -> Option<PathBuf> {
        let text = self.nonblank(path)?;
        let found = std::path::absolute(&text).ok();
        self.parsed(path, &text, found.map(|found| found.components().collect()))
    }

    /// A boolean; `None` if it is absent without a default, or invalid.
    pub(crate) fn flag_if_given(&mut self, path: &str) -> Option<bool> {
        let text = self.text(path)?;
        self.parsed(path, &text, units::boolean(&text))
    }

    pub(crate) fn flag(&mut self, path: &str) -> bool {
        self.flag_if_given(path).unwrap_or(false)
    }

    /// A whole number within the bounds of its row, which must fit `T`.
    pub(crate) fn number<T: TryFrom<i64>>(&mut self, path: &str) -> Option<T> {
        let text = self.text(path)?;
        let bounds = match keys::kind(path) {
            Kind::Number(least, most) => least..=most,
            _ => i64::MIN..=i64::MAX,
        };
        let number = text.trim().parse().ok().filter(|number| bounds.contains(number));
        self.parsed(path, &text, number.and_then(|number| T::try_from(number).ok()))
    }

    pub(crate) fn bytes(&mut self, path: &str) -> u64 {
        self.text(path)
            .and_then(|text| self.parsed(path, &text, units::bytes(&text, 1)))
            .unwrap_or(0)
    }

    /// A size limit; `None` if it is zero or negative, which means unlimited in Patroni.
    pub(crate) fn bytes_if_limited(&mut self, path: &str) -> Option<u64> {
        let text = self.text(path)?;
        if text.trim().parse::<i64>().is_ok_and(|number| number <= 0) {
            return None;
        }
        self.parsed(path, &text, units::bytes(&text, 1))
    }

    /// A duration in milliseconds.
    pub(crate) fn duration_ms(&mut self, path: &str) -> u64 {
        let Some(text) = self.text(path) else { return 0 };
        let bare = (keys::kind(path) == Kind::Seconds).then_some(1_000);
        self.parsed(path, &text, units::duration_ms(&text, bare))
            .unwrap_or(0)
    }

    /// A duration in whole seconds, rounded up.
    pub(crate) fn duration_s(&mut self, path: &str) -> u64 {
        self.duration_ms(path).div_ceil(1_000)
    }

    /// One of the allowed words, in the table's spelling; any spelling of a boolean matches `on` or `off`.
    pub(crate) fn choice(&mut self, path: &str) -> Option<&'static str> {
        let text = self.text(path)?;
        let Kind::Choice(words) = keys::kind(path) else {
            return None;
        };
        let switch = match units::boolean(&text) {
            Some(true) => "on",
            Some(false) => "off",
            None => text.trim(),
        };
        let word = words
            .iter()
            .find(|word| word.eq_ignore_ascii_case(text.trim()) || word.eq_ignore_ascii_case(switch))
            .copied();
        self.parsed(path, &text, word)
    }

    fn parsed<T>(&mut self, path: &str, text: &str, value: Option<T>) -> Option<T> {
        if value.is_none() {
            self.problem(path, mismatch(text, keys::kind(path)));
        }
        value
    }

    /// Where this node listens. As in Patroni, a port alone (`:8008`) means every address.
    pub(crate) fn listener(&mut self, path: &str, default_port: u16) -> Option<(String, u16)> {
        let text = self.text(path)?;
        match text.trim().strip_prefix(':').map(str::parse) {
            Some(Ok(port)) if port > 0 => Some(("*".to_owned(), port)),
            _ => self.address(path, Some(default_port)),
        }
    }

    /// Host and port.
    pub(crate) fn address(&mut self, path: &str, default_port: Option<u16>) -> Option<(String, u16)> {
        let text = self.text(path)?;
        self.valid(path, units::address(text.trim(), default_port))
    }

    /// An address that other nodes connect to; a wildcard is recorded as an error.
    pub(crate) fn reachable(&mut self, path: &str, (host, port): (String, u16)) -> Option<(String, u16)> {
        if units::is_wildcard(&host) {
            let hint = format!("use this host's address, such as 10.0.0.11:{port}");
            self.problem(
                path,
                format!("{host} cannot be reached from other nodes. Hint: {hint}"),
            );
            return None;
        }
        Some((host, port))
    }

    /// The items of a list, or the lines of a text; `None` if the key is absent.
    pub(crate) fn lines(&mut self, path: &str) -> Option<Vec<String>> {
        let node = self.node(path)?;
        Some(match &node.value {
            Value::Scalar { text, .. } => text
                .lines()
                .map(str::trim)
                .filter(|line| !line.is_empty())
                .map(str::to_owned)
                .collect(),
            Value::List(items) => items.iter().filter_map(Node::text).map(str::to_owned).collect(),
            _ => Vec::new(),
        })
    }

    /// The items of a list, or of a comma-separated text; quotes are removed, as in Patroni's variables.
    pub(crate) fn words(&mut self, path: &str) -> Vec<String> {
        let lines = self.lines(path).unwrap_or_default();
        let split = lines.iter().flat_map(|line| line.split(','));
        let words = split.map(|word| word.trim().trim_matches(['\'', '"']).trim());
        words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
    }

    /// A mapping of names to values in PostgreSQL's syntax; null values are left out.
    pub(crate) fn parameters(&mut self, path: &str) -> BTreeMap<String, String> {
        let node = self.node(path);
        let mut found = BTreeMap::new();
        for (name, value) in node.iter().flat_map(Node::entries) {
            match value.parameter() {
                Some(text) if text.contains('\0') => self.problem(
                    &format!("{path}.{name}"),
                    "contains a zero byte, which is not allowed in a parameter value",
                ),
                Some(text) => {
                    found.insert(name.clone(), text);
                }
                None if value.is_null() => {}
                None => self.problem(
                    &format!("{path}.{name}"),
                    "must be a single value. Hint: write a list as a string, such as 'a, b'",
                ),
            }
        }
        found
    }
}

/// The message for an invalid value, with an example.
fn mismatch(text: &str, kind: Kind) -> String {
    match kind {
        Kind::Flag => format!("\"{text}\" is not a valid Boolean value. Hint: use true or false"),
        Kind::Number(i64::MIN, i64::MAX) => format!("\"{text}\" is not an integer"),
        Kind::Number(least, most) => format!("\"{text}\" is not an integer between {least} and {most}"),
        Kind::Bytes => format!(
            "\"{text}\" is not a valid size. \
            Hint: use a number of bytes or a value with a unit, such as 1048576 or 1MB"
        ),
        Kind::Seconds => {
            format!(
                "\"{text}\" is not a valid duration. \
                Hint: use a number of seconds or a value with a unit, such as 2, 2.5 or 30min"
            )
        }
        Kind::Duration => {
            format!("\"{text}\" is not a valid duration. Hint: use a value with a unit, such as 50ms or 2s")
        }
        Kind::Path | Kind::Pem(_) => {
            format!("\"{text}\" is not a valid path. Hint: use a path such as /var/lib/postgresql")
        }
        Kind::Choice(words) => format!("\"{text}\" is not one of: {}", words.join(", ")),
        _ => format!("\"{text}\" is not a valid value"),
    }
}
