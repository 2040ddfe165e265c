//! Finds destructive transactions in the WAL.
//!
//! | event | records of one committed transaction |
//! |---|---|
//! | `DROP TABLE` | a delete in `pg_class`, and a commit that removes files |
//! | `TRUNCATE` | a new file, and a commit that removes files |
//! | a rewrite, or `DROP` and `CREATE` | all three |
//! | mass `DELETE` | many deletes in one file, in the transaction and its subtransactions |
//! | `DROP DATABASE` | an update in place of `pg_database` without a transaction, then the removal of its directory |
//!
//! Records name files, not tables, and the catalog no longer has a dropped table. But a change of a page logs the whole page once after
//! each checkpoint, so the WAL before a drop contains the table's row of `pg_class`, unless `wal_compression` hides it. Only
//! records of `pg_class` are searched for such rows: any role can put bytes of its choice into others.

use crate::cluster::Lsn;
use matriarch_wal::{Event, Record, RelationFile, TransactionEnd};
use memchr::memmem;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The time that a search may take.
pub const FIND_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3_600);
/// Maximum number of findings that are kept; the oldest are dropped.
pub const MOST: usize = 200;
/// Maximum number of transactions that are tracked. One that a crash has ended has no record of its end.
const MAX_OPEN: usize = 100_000;
/// Maximum number of tables that a finding names.
const MAX_TABLES: usize = 5;
/// Maximum number of locks, and of new files, that are kept for one transaction.
const MAX_LOCKS: usize = 50;
/// The initial file numbers of `pg_class` and `pg_database`, and the first number of a user's relation.
const PG_CLASS: u32 = 1259;
const PG_DATABASE: u32 = 1262;
const FIRST_USER_FILE: u32 = 16384;

/// Maximum number of names that are read from the WAL.
const MAX_NAMES: usize = 200_000;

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
    /// The files that it has created. No target brings one back that it has also removed.
    created: Vec<RelationFile>,
    /// The relations on which it held an exclusive lock.
    locked: Vec<RelationFile>,
    /// The dropped database.
    database: Option<u32>,
    /// Where it began to change `pg_database`.
    invalidated_at: Option<Lsn>,
}

/// The state of a search.
pub struct Search {
    /// The name of each known file; empty for an index, a TOAST table or a sequence. The file number 0 stands for the database itself.
    names: BTreeMap<RelationFile, String>,
    /// The same from rows of `pg_class` in the WAL, without the names of the schema and the database.
    logged: BTreeMap<RelationFile, String>,
    filter: Filter,
    /// The major version of the server.
    major: u32,
    open: BTreeMap<u32, Transaction>,
    /// The last update in place of `pg_database`, until another record changes that table.
    inplace: Option<Lsn>,
    /// The findings, oldest first.
    pub findings: VecDeque<Finding>,
}

/// What a search looks for.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// Commits from this time on, microseconds since 1970.
    pub since_us: i64,
    /// Commits up to this time.
    pub until_us: Option<i64>,
    /// The number of rows in one table from which a `DELETE` counts.
    pub min_rows: u64,
    /// A part of the name of a table or database, in any case. An object whose name is unknown always matches.
    pub name: Option<String>,
}

impl Filter {
    /// Whether a table, as `NAME in database DATABASE`, or a database has the name.
    fn matches(&self, object: &str) -> bool {
        let own = object
            .split(" in database ")
            .next()
            .unwrap_or(object)
            .to_lowercase();
        // The name of a dropped table has no schema.
        let name = self.name.as_deref().map(|name| {
            if own.contains('.') {
                name
            } else {
                name.rsplit('.').next().unwrap_or(name)
            }
        });
        name.is_none_or(|name| own.contains(&name.to_lowercase()))
    }
}

impl Search {
    /// Begins a search; `names` are those of the relations that exist now.
    pub fn new(names: BTreeMap<RelationFile, String>, filter: Filter, major: u32) -> Self {
        Self {
            names,
            logged: BTreeMap::new(),
            filter,
            major,
            open: BTreeMap::new(),
            inplace: None,
            findings: VecDeque::new(),
        }
    }

    /// Processes the next record.
    pub fn feed(&mut self, record: &Record<'_>) {
        if let Some(file) = record.file()
            && self.is_pg_class(&file)
        {
            self.read_names(file.0, record.body);
        }
        if let Some(event) = record.event() {
            self.apply(record.xid, Lsn(record.start), event);
        }
    }

    fn is_pg_class(&self, file: &RelationFile) -> bool {
        let name = self.names.get(file);
        file.1 == PG_CLASS || name.is_some_and(|name| name.starts_with("pg_catalog.pg_class "))
    }

    /// Processes the rows in a record of this database's `pg_class`.
    fn read_names(&mut self, database: u32, record: &[u8]) {
        // The offset of `relisshared`, which is followed by `relpersistence` and `relkind`.
        let shared = if self.major >= 18 { 117 } else { 113 };
        for at in [b"\0p", b"\0u"]
            .into_iter()
            .flat_map(|pattern| memmem::find_iter(record, pattern))
        {
            let row = at.checked_sub(shared).and_then(|start| record.get(start..at + 3));
            if let Some((numbers, name)) = row.and_then(class_row)
                && self.logged.len() < MAX_NAMES
            {
                self.logged
                    .extend(numbers.map(|number| ((database, number), name.clone())));
            }
        }
    }

    fn apply(&mut self, xid: u32, at: Lsn, event: Event<'_>) {
        match event {
            Event::UpdateInPlace((0, PG_DATABASE)) => self.inplace = Some(at),
            Event::Delete(file) => {
                let open = self.open.entry(xid).or_default();
                *open.deletes.entry(file).or_default() += 1;
                if file == (0, PG_DATABASE) {
                    // VACUUM also updates that table in place. `DROP DATABASE` does so immediately before the delete.
                    open.invalidated_at = Some(
                        self.inplace
                            .take()
                            .filter(|inplace| inplace.behind(at) < 1 << 20)
                            .unwrap_or(at),
                    );
                }
            }
            Event::Locks(locks) => {
                for lock in locks {
                    let locked = &mut self.open.entry(lock.xid).or_default().locked;
                    remember(locked, (lock.database, lock.relation));
                }
            }
            Event::CreateFile(file) => remember(&mut self.open.entry(xid).or_default().created, file),
            Event::DropDatabase(oid) => self.open.entry(xid).or_default().database = Some(oid),
            Event::TransactionEnd(end) => self.end(at, end),
            Event::UpdateInPlace(_) | Event::RestorePoint(_) => {}
        }
        while self.open.len() > MAX_OPEN {
            self.open.pop_first();
        }
    }

    fn end(&mut self, at: Lsn, end: TransactionEnd) {
        let mut all = self.open.remove(&end.xid).unwrap_or_default();
        for part in end.subtransactions.iter().filter_map(|xid| self.open.remove(xid)) {
            all.created.extend(part.created);
            all.locked.extend(part.locked);
            part.deletes
                .into_iter()
                .for_each(|(file, rows)| *all.deletes.entry(file).or_default() += rows);
        }
        let mut removed = end.removed;
        removed.retain(|file| !all.created.contains(file));
        let at_us = end.at_us;
        let is_in_period = (self.filter.since_us..=self.filter.until_us.unwrap_or(i64::MAX)).contains(&at_us);
        let has_lost_rows = !removed.is_empty() || !all.deletes.is_empty();
        if !end.is_commit || !has_lost_rows || !is_in_period {
            return;
        }
        let mut found = Vec::new();
        if let Some((oid, target)) = all.database.zip(all.invalidated_at)
            && self
                .names
                .get(&(oid, 0))
                .is_none_or(|name| self.filter.matches(name))
        {
            found.push(("DROP DATABASE".to_owned(), self.database(oid), target));
        }
        let drops = all.deletes.keys().any(|file| self.is_pg_class(file));
        let operation = match (drops, !all.created.is_empty()) {
            (true, true) => "DROP or rewrite",
            (false, true) => "TRUNCATE",
            (_, false) => "DROP TABLE",
        };
        found.extend(
            self.tables(&removed, &all.locked)
                .map(|tables| (operation.to_owned(), tables, at)),
        );
        for (file, rows) in all
            .deletes
            .iter()
            .filter(|(file, rows)| **rows >= self.filter.min_rows && file.1 >= FIRST_USER_FILE)
        {
            found.extend(
                self.tables(&[*file], &[])
                    .map(|table| (format!("DELETE of {rows} rows"), table, at)),
            );
        }
        self.findings
            .extend(found.into_iter().map(|(operation, objects, target)| Finding {
                at_us,
                operation,
                objects,
                target,
            }));
        self.findings.drain(..self.findings.len().saturating_sub(MOST));
    }

    fn database(&self, oid: u32) -> String {
        self.names.get(&(oid, 0)).cloned().unwrap_or(format!("OID {oid}"))
    }

    /// The name of a table, or an empty one for another kind of relation.
    fn name(&self, file: &RelationFile) -> Option<String> {
        let logged = || {
            self.logged.get(file).map(|name| {
                if name.is_empty() {
                    String::new()
                } else {
                    format!("{name} in database {}", self.database(file.0))
                }
            })
        };
        self.names.get(file).cloned().or_else(logged)
    }

    /// The tables among these files, or else among the `locked` relations; `None` if all files are known to be something else, or
    /// if the filter excludes them. The name of a partitioned table, which has no file, selects its partitions.
    fn tables(&self, files: &[RelationFile], locked: &[RelationFile]) -> Option<String> {
        let tables = |all: &[RelationFile]| {
            all.iter()
                .filter_map(|file| self.name(file))
                .filter(|name| !name.is_empty())
                .collect()
        };
        let mut names: Vec<String> = tables(files);
        if names.is_empty() {
            let (database, number) = files.iter().filter(|file| self.name(file).is_none()).min()?;
            names = tables(locked);
            if names.is_empty() {
                return Some(format!("file {number} in database {}", self.database(*database)));
            }
        }
        let related: Vec<String> = tables(locked);
        names
            .iter()
            .chain(&related)
            .find(|name| self.filter.matches(name))?;
        names.sort_by_key(|name| (!self.filter.matches(name), name.clone()));
        names.dedup();
        let more = names.split_off(names.len().min(MAX_TABLES)).len();
        names.extend((more > 0).then(|| format!("and {more} more")));
        Some(names.join(", "))
    }
}

/// Adds a file to one of the lists of a transaction, if there is room.
fn remember(known: &mut Vec<RelationFile>, file: RelationFile) {
    if known.len() < MAX_LOCKS && !known.contains(&file) {
        known.push(file);
    }
}

/// The OID, the file number and the name in the bytes of a row of `pg_class` up to `relkind`, if they are one.
fn class_row(row: &[u8]) -> Option<([u32; 2], String)> {
    const HEAP: u32 = 2;
    let number = |at: usize| Some(u32::from_ne_bytes(row.get(at..at + 4)?.try_into().ok()?));
    let oid = number(0)?;
    let method = number(84)?;
    let file = number(88)?;
    let is_table = match row.last()? {
        b'r' | b'm' if method == HEAP => true,
        b'p' if method <= HEAP && file == 0 => true,
        b'i' | b't' | b'S' => false,
        _ => return None,
    };
    let field = row.get(4..68)?;
    let (name, padding) = field.split_at(field.iter().position(|byte| *byte == 0)?);
    let is_name = !name.is_empty() && padding.iter().all(|byte| *byte == 0);
    // The transient table of a rewrite takes over the file of the real one.
    let is_real = oid >= FIRST_USER_FILE
        && (file >= FIRST_USER_FILE || row.last() == Some(&b'p'))
        && !name.starts_with(b"pg_temp_");
    (is_name && is_real).then(|| {
        (
            [oid, if file == 0 { oid } else { file }],
            if is_table {
                String::from_utf8_lossy(name).into_owned()
            } else {
                String::new()
            },
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_committed_losses_are_found() {
        let names = [
            ((5, 0), "app"),
            ((5, 16_400), "public.orders in database app"),
            ((5, 16_401), ""),
        ];
        let mut search = Search::new(
            names.map(|(file, name)| (file, name.to_owned())).into(),
            Filter {
                min_rows: 2,
                ..Filter::default()
            },
            15,
        );
        let delete = |xid, file| (xid, Event::Delete((5, file)));
        let end = |xid, is_commit, subtransactions: &[u32], removed: &[u32]| {
            let end = TransactionEnd {
                is_commit,
                at_us: 1,
                xid,
                subtransactions: subtransactions.to_vec(),
                removed: removed.iter().map(|file| (5, *file)).collect(),
            };
            (xid, Event::TransactionEnd(end))
        };
        let records = [
            delete(7, 16_400),
            delete(8, 16_400),
            end(7, true, &[8], &[]),
            delete(9, PG_CLASS),
            end(9, false, &[], &[16_400]),
            delete(10, PG_CLASS),
            end(10, true, &[], &[16_401]),
            delete(11, PG_CLASS),
            end(11, true, &[], &[16_500]),
        ];
        for (at, (xid, event)) in (0..).zip(records) {
            search.apply(xid, Lsn(at), event);
        }
        let found: Vec<_> = search
            .findings
            .iter()
            .map(|found| format!("{}: {}: {}", found.target, found.operation, found.objects))
            .collect();
        assert_eq!(
            found,
            [
                "0/2: DELETE of 2 rows: public.orders in database app",
                "0/8: DROP TABLE: file 16500 in database app"
            ]
        );
    }
}
