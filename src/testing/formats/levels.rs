//! The record of the levels of commands and requests. Each line that was added after version 0.10.0 ends with a mark:
//!
//! ```text
//! $::Fence.force bool, optional; level 2     only a release of this level may be given a value other than the default
//! $::Fence.note string, optional; display    it is only shown to people, so an older release may drop it
//! ```

use super::tracer::{self, is_within};
use super::{OPTIONAL, Shape};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

const SEPARATOR: &str = "; ";
const DISPLAY: &str = "display";
/// The level of a line without a mark.
const FIRST: u16 = 1;

/// The mark of each path that has one.
type Marks = BTreeMap<String, String>;

/// What the marks of a recorded format must meet.
pub struct Levels {
    /// The number of lines that version 0.10.0 had, which alone have no mark.
    pub unmarked: usize,
    /// The level of the last release.
    pub released: u16,
    /// The level of this build.
    pub highest: u16,
}

impl Levels {
    /// Like [`super::assert_frozen`]. It also fails if a line lacks its mark, or if `level` disagrees with the marks.
    pub fn assert_frozen<T: DeserializeOwned + PartialEq>(&self, name: &str, level: fn(&T) -> u16) {
        let file = super::file(name);
        let mut lines = super::read(&file);
        let added = super::additions(&file, &split(&lines).0, tracer::shape::<T>());
        if !added.is_empty() {
            let mark = format!("{SEPARATOR}level {} or {DISPLAY}?", self.released + 1);
            lines.extend(added.into_iter().map(|(path, kind)| (path, kind + &mark)));
            super::write(&file, &lines);
        }
        let problems = self.problems(&lines, level);
        assert!(
            problems.is_empty(),
            "{file}:\n{}\nSee \"Adding a field\" in CONTRIBUTING.md.",
            problems.join("\n")
        );
    }

    fn problems<T: DeserializeOwned + PartialEq>(&self, lines: &Shape, level: fn(&T) -> u16) -> Vec<String> {
        let (shape, marks) = split(lines);
        let mut problems = Vec::from_iter(marks.keys().filter_map(|path| self.why_invalid(path, &marks)));
        if shape.len() - marks.len() != self.unmarked {
            problems.push("a new line has no mark".to_owned());
        }
        if !problems.is_empty() {
            return problems;
        }
        let mut ever_used = BTreeSet::new();
        for path in tracer::shape::<T>().keys() {
            let (value, used) = example::<T>(path, &shape);
            let levels = used.iter().filter_map(|path| level_of(marks.get(path)?));
            let (found, expected) = (level(&value), levels.max().unwrap_or(FIRST));
            if found != expected {
                problems.push(format!(
                    "a value with {path} must have level {expected}, but level() returns {found}"
                ));
            }
            ever_used.extend(used);
        }
        for (path, mark) in &marks {
            let is_field = shape[path].ends_with(OPTIONAL);
            if is_field && mark != DISPLAY && !ever_used.contains(path) {
                problems.push(format!(
                    "{path} cannot be verified: its default must be false, zero or empty"
                ));
            }
        }
        problems
    }

    fn why_invalid(&self, path: &str, marks: &Marks) -> Option<String> {
        let mark = &marks[path];
        if mark == DISPLAY {
            let (parent, last) = path.rsplit_once("::")?;
            let is_variant = !last.contains(['.', '[', '{']);
            let is_parent_old = !marks.contains_key(parent);
            return (is_variant && is_parent_old).then(|| {
                format!("{path} needs a level, because an older release cannot read a new variant")
            });
        }
        match level_of(mark) {
            None => Some(format!("{path}: replace \"{mark}\" with one of the two")),
            Some(level) if level > self.highest => Some(format!("{path}: raise LEVEL to {level}")),
            Some(level) if level <= FIRST => Some(format!(
                "{path}: version 0.10.0 has level {FIRST}, and does not know it"
            )),
            Some(_) => None,
        }
    }
}

/// The recorded kinds without their marks, and the marks.
fn split(lines: &Shape) -> (Shape, Marks) {
    let mut shape = lines.clone();
    let mut marks = Marks::new();
    for (path, line) in lines {
        if let Some((kind, mark)) = line.split_once(SEPARATOR) {
            shape.insert(path.clone(), kind.to_owned());
            marks.insert(path.clone(), mark.to_owned());
        }
    }
    (shape, marks)
}

fn level_of(mark: &str) -> Option<u16> {
    mark.strip_prefix("level ")?.parse().ok()
}

/// A value with this path and no other optional field, and the paths that it uses: all but those in a field that has its default.
fn example<T: DeserializeOwned + PartialEq>(target: &str, shape: &Shape) -> (T, Vec<String>) {
    let optional = shape.iter().filter(|(_, kind)| kind.ends_with(OPTIONAL));
    let (on_the_way, others): (BTreeSet<String>, _) = optional
        .map(|(path, _)| path.clone())
        .partition(|field| is_within(target, field));
    let (value, mut used) = tracer::sample::<T>(target, others.clone());
    for field in on_the_way {
        let mut omitted = others.clone();
        omitted.insert(field.clone());
        if tracer::sample::<T>(target, omitted).0 == value {
            used.retain(|path| !is_within(path, &field));
        }
    }
    (value, used)
}

#[cfg(test)]
#[allow(dead_code, reason = "only the shapes of these types are used")]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Default, PartialEq, Deserialize)]
    enum Repo {
        #[default]
        First,
        Second,
    }

    /// The previous release had only `Backup { is_full }`.
    #[derive(PartialEq, Deserialize)]
    enum Request {
        Backup {
            is_full: bool,
            #[serde(default)]
            repo: Repo,
            note: Option<String>,
        },
        Expire,
    }

    fn correct(request: &Request) -> u16 {
        match request {
            Request::Backup {
                repo: Repo::First, ..
            } => 1,
            _ => 2,
        }
    }

    /// The problems of the correct record after one change of a mark.
    fn problems(change: (&str, &str), level: fn(&Request) -> u16) -> Vec<String> {
        let mut marks = BTreeMap::from([
            ("$::Backup.note", "; display"),
            ("$::Backup.repo", "; level 2"),
            ("$::Backup.repo::First", "; level 2"),
            ("$::Backup.repo::Second", "; level 2"),
            ("$::Expire", "; level 2"),
        ]);
        marks.extend([change]);
        let mut lines = tracer::shape::<Request>();
        for (path, mark) in marks {
            lines.get_mut(path).unwrap().push_str(mark);
        }
        let levels = Levels {
            unmarked: 3,
            released: 1,
            highest: 2,
        };
        levels.problems(&lines, level)
    }

    #[test]
    fn every_new_line_needs_a_valid_mark() {
        assert_eq!(problems(("$", ""), correct), [""; 0]);
        for (mark, expected) in [
            ("", "has no mark"),
            ("; level 2 or display?", "one of the two"),
            ("; level 1", "does not know it"),
            ("; level 3", "raise LEVEL"),
            ("; display", "cannot read a new variant"),
        ] {
            let found = problems(("$::Expire", mark), correct);
            assert!(
                found.len() == 1 && found[0].contains(expected),
                "{mark}: {found:?}"
            );
        }
    }

    #[test]
    fn the_function_must_return_neither_less_nor_more_than_the_record() {
        let forgets_repo = |request: &Request| if *request == Request::Expire { 2 } else { 1 };
        assert_eq!(
            problems(("$", ""), forgets_repo),
            ["a value with $::Backup.repo::Second must have level 2, but level() returns 1"]
        );
        let refuses_old_requests = problems(("$", ""), |_| 2);
        assert!(
            refuses_old_requests
                .contains(&"a value with $::Backup must have level 1, but level() returns 2".to_owned())
        );
    }
}
