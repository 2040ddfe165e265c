//! Finds destructive transactions in the output of pg_waldump.
//!
//! | event | records of one committed transaction |
//! |---|---|
//! | `DROP TABLE` | a delete in `pg_class`, and a commit that removes files |
//! | `TRUNCATE` | a new file, and a commit that removes files |
//! | a rewrite, or `DROP` and `CREATE` | all three |
//! | mass `DELETE` | many deletes in one file, in the transaction and its subtransactions |
//! | `DROP DATABASE` | an update in place of `pg_database` without a transaction, then the removal of its directory |

use crate::cluster::Lsn;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The most findings that are kept; the oldest are dropped.
pub const MOST: usize = 200;
/// The most transactions that are tracked. One that a crash has ended has no record of its end.
const MOST_OPEN: usize = 100_000;
/// The most tables that a finding names.
const MOST_TABLES: usize = 5;
/// The initial file numbers of `pg_class` and `pg_database`, and the first number of a user's relation.
const PG_CLASS: u32 = 1259;
const PG_DATABASE: u32 = 1262;
const FIRST_USER_FILE: u32 = 16384;

/// A file of a relation: the OID of its database, and its file number. The number 0 stands for the database itself.
pub type RelationFile = (u32, u32);

/// A transaction that may have been a mistake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The time of its commit, microseconds since 1970.
    pub at_us: i64,
    /// What it did.
    pub operation: String,
    /// The tables or the database.
    pub objects: String,
    /// The recovery target just before it.
    pub target: Lsn,
}

#[derive(Default)]
struct Transaction {
    deletes: BTreeMap<RelationFile, u64>,
    creates_file: bool,
    /// The dropped database.
    database: Option<u32>,
    /// Where it began to change `pg_database`.
    invalidated_at: Option<Lsn>,
}

/// The state of a search.
pub struct Search {
    /// The name of each known file; empty for an index, a TOAST table or a sequence.
    names: BTreeMap<RelationFile, String>,
    since_us: i64,
    min_rows: u64,
    open: BTreeMap<u64, Transaction>,
    /// The last update in place of `pg_database`, until another record changes that table.
    inplace: Option<Lsn>,
    /// The findings, oldest first.
    pub findings: VecDeque<Finding>,
}

/// The resource manager, transaction ID, position and description of a line of pg_waldump.
pub fn record(line: &str) -> Option<(&str, u64, Lsn, &str)> {
    let (head, description) = line.split_once(", desc: ")?;
    let field = |name| Some(head.split_once(name)?.1.split(',').next()?.trim());
    Some((head.split_whitespace().nth(1)?, field(" tx:")?.parse().ok()?, field(" lsn:")?.parse().ok()?, description))
}

/// The last two numbers of a path such as `1663/5/16384` or `base/5/16384`.
fn file(path: &str) -> Option<RelationFile> {
    let mut parts = path.rsplit('/');
    let number = parts.next()?.parse().ok()?;
    Some((parts.next()?.parse().ok()?, number))
}

/// The words of a part of a commit record, such as `; rels: ...`.
fn listed<'a>(description: &'a str, label: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let part = description.split_once(label).map_or("", |(_, rest)| rest);
    part.split(';').next().unwrap_or_default().split_whitespace()
}

impl Search {
    /// Searches for commits from this time on; a `DELETE` counts from `min_rows` rows in one table.
    pub fn new(names: BTreeMap<RelationFile, String>, since_us: i64, min_rows: u64) -> Self {
        Self { names, since_us, min_rows, open: BTreeMap::new(), inplace: None, findings: VecDeque::new() }
    }

    /// Takes in the next line, which pg_waldump has printed with the time zone UTC.
    pub fn feed(&mut self, line: &str) {
        let Some((manager, xid, at, description)) = record(line) else { return };
        let kind = description.split([' ', '+']).next().unwrap_or_default();
        let block = || file(description.split_once("blkref #0: rel ")?.1.split(' ').next()?);
        match (manager, kind) {
            ("Heap", "INPLACE") if block() == Some((0, PG_DATABASE)) => self.inplace = Some(at),
            ("Heap", "DELETE") => {
                let Some(file) = block() else { return };
                let open = self.open.entry(xid).or_default();
                *open.deletes.entry(file).or_default() += 1;
                if file == (0, PG_DATABASE) {
                    // VACUUM also updates that table in place. `DROP DATABASE` does so immediately before the delete.
                    open.invalidated_at = Some(self.inplace.take().filter(|inplace| inplace.behind(at) < 1 << 20).unwrap_or(at));
                }
            }
            ("Storage", "CREATE") => self.open.entry(xid).or_default().creates_file = true,
            ("Database", "DROP") => self.open.entry(xid).or_default().database = description.rsplit('/').next().and_then(|oid| oid.parse().ok()),
            ("Transaction", "COMMIT" | "ABORT") => self.end(xid, kind == "COMMIT", at, description),
            ("Transaction", "COMMIT_PREPARED" | "ABORT_PREPARED") => {
                let prepared = description.split([' ', ':']).nth(1).and_then(|xid| xid.parse().ok());
                self.end(prepared.unwrap_or(xid), kind == "COMMIT_PREPARED", at, description);
            }
            _ => {}
        }
        if self.open.len() > MOST_OPEN {
            self.open.pop_first();
        }
    }

    fn end(&mut self, xid: u64, is_commit: bool, at: Lsn, description: &str) {
        let mut all = self.open.remove(&xid).unwrap_or_default();
        for part in listed(description, "; subxacts:").filter_map(|xid| self.open.remove(&xid.parse().ok()?)) {
            all.creates_file |= part.creates_file;
            part.deletes.into_iter().for_each(|(file, rows)| *all.deletes.entry(file).or_default() += rows);
        }
        let removed: Vec<RelationFile> = listed(description, "; rels:").filter_map(file).collect();
        if !is_commit || removed.is_empty() && all.deletes.is_empty() {
            return;
        }
        let time = description.split_once(" UTC").and_then(|(head, _)| head.get(head.len().checked_sub(26)?..));
        let time = time.and_then(|time| format!("{time}Z").parse::<jiff::Timestamp>().ok());
        let Some(at_us) = time.map(|time| time.as_microsecond()).filter(|us| *us >= self.since_us) else { return };
        let is_pg_class = |file: &RelationFile| file.1 == PG_CLASS || self.names.get(file).is_some_and(|name| name.ends_with(".pg_catalog.pg_class"));
        let mut found = Vec::new();
        if let Some((oid, target)) = all.database.zip(all.invalidated_at) {
            found.push(("DROP DATABASE".to_owned(), self.names.get(&(oid, 0)).cloned().unwrap_or(format!("OID {oid}")), target));
        }
        let operation = match (all.deletes.keys().any(is_pg_class), all.creates_file) {
            (true, true) => "DROP or rewrite",
            (false, true) => "TRUNCATE",
            (_, false) => "DROP TABLE",
        };
        found.extend(self.tables(&removed).map(|tables| (operation.to_owned(), tables, at)));
        for (file, rows) in all.deletes.iter().filter(|(file, rows)| **rows >= self.min_rows && file.1 >= FIRST_USER_FILE) {
            found.extend(self.tables(&[*file]).map(|table| (format!("DELETE of {rows} rows"), table, at)));
        }
        self.findings.extend(found.into_iter().map(|(operation, objects, target)| Finding { at_us, operation, objects, target }));
        self.findings.drain(..self.findings.len().saturating_sub(MOST));
    }

    /// The tables among these files; `None` if all are known to be something else.
    fn tables(&self, files: &[RelationFile]) -> Option<String> {
        let known = files.iter().filter_map(|file| self.names.get(file)).filter(|name| !name.is_empty());
        let mut names: Vec<String> = known.cloned().collect();
        if names.is_empty() {
            let (database, number) = files.iter().filter(|file| !self.names.contains_key(file)).min()?;
            let database = self.names.get(&(*database, 0)).cloned().unwrap_or(format!("OID {database}"));
            return Some(format!("file {number} in database {database}"));
        }
        names.sort();
        let more = names.split_off(names.len().min(MOST_TABLES)).len();
        names.extend((more > 0).then(|| format!("and {more} more")));
        Some(names.join(", "))
    }
}
