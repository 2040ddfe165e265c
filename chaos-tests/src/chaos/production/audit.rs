//! The audit: every acknowledged row is in every copy of the data, and no copy is corrupt.
//!
//! It uses only SQL and pgBackRest, never Matriarch. It first commits a marker row; a copy that shows the marker has caught up,
//! so a row that is missing there will not arrive any more. A copy that cannot be read is a finding too.

use super::server::{Server, last_lines, pg_ctl, run_as_postgres};
use super::{DATABASES, Error, Production, application, poll, subscriber};
use crate::addresses::POSTGRES_PORT;
use crate::chaos::history::{History, OperationOutcome, Step};
use crate::processes;
use matriarch_base::clock::boot_ns;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;
use std::time::Duration;

/// Limit for replaying the archive.
const REPLAY: Duration = Duration::from_secs(300);
/// The keys of the rows in the table `writer_rows`, which every database has.
const ROWS: &str = "SELECT 'row ' || writer || ':' || seq FROM writer_rows";
/// The keys of the checker's other writes, in the database `postgres`.
const OTHER_WRITES: &str =
    "SELECT 'transfer ' || id FROM ledger UNION ALL SELECT 'element ' || unnest(v) FROM lists";
const CHECK_INDEXES: &str = "SELECT bt_index_check(c.oid, true) FROM pg_class c JOIN pg_am a ON a.oid = c.relam \
     WHERE a.amname = 'btree' AND c.relkind = 'i' AND c.relpersistence = 'p'";
/// Requires PostgreSQL 14.
const CHECK_TABLES: &str = "SELECT c.relname || ': ' || v.msg FROM pg_class c, verify_heapam(c.oid) v \
     WHERE c.relkind IN ('r', 't') AND c.relpersistence = 'p'";

/// A part of the audit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The rows on each member of the first site.
    Members,
    /// The rows on each member of the second site.
    StandbySite,
    /// The rows at the logical subscriber.
    Subscriber,
    /// The rows in a restore from the first backup; after a major upgrade, the first one since then.
    Restore,
    /// The structure of the tables and indexes in all of these.
    Amcheck,
}

/// Something that the audit found wrong, or could not verify.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The part that found it.
    pub part: Part,
    /// What is wrong, and where.
    pub message: String,
}

/// The keys of the acknowledged writes, by database.
#[derive(Clone, Debug, Default)]
pub struct Acknowledged(BTreeMap<&'static str, BTreeSet<String>>);

impl Acknowledged {
    /// The writes that the checker's and the application's clients saw committed.
    pub fn of(history: &History, application: &application::Outcome) -> Self {
        let mut all = Self::default();
        for row in &application.acknowledged {
            all.add_row(row.database, row.writer, row.sent);
        }
        for row in history.rows.iter().filter(|row| row.is_acked()) {
            all.add_row("postgres", row.writer, row.seq);
        }
        let keys = all.0.entry("postgres").or_default();
        let transfers = history
            .transfers
            .iter()
            .filter(|one| one.call.outcome == OperationOutcome::Ok);
        keys.extend(transfers.map(|transfer| format!("transfer {}", transfer.id)));
        let lists = history
            .lists
            .iter()
            .filter(|one| one.call.outcome == OperationOutcome::Ok);
        keys.extend(lists.flat_map(|one| &one.steps).filter_map(|step| match step {
            Step::Append(_, value) => Some(format!("element {value}")),
            Step::Read(..) => None,
        }));
        all
    }

    /// Adds a row of the table `writer_rows`.
    pub fn add_row(
        &mut self,
        database: &'static str,
        writer: impl std::fmt::Display,
        seq: impl std::fmt::Display,
    ) {
        let key = format!("row {writer}:{seq}");
        self.0.entry(database).or_default().insert(key);
    }

    /// Whether it includes this row of the application.
    pub fn has_row(&self, row: &application::Row) -> bool {
        let key = format!("row {}:{}", row.writer, row.sent);
        self.0.get(row.database).is_some_and(|keys| keys.contains(&key))
    }

    /// Removes the writes that this server does not have: in asynchronous mode a failover may lose some.
    pub async fn retain_those_on(&mut self, server: &Server) -> Result<(), Error> {
        for (database, keys) in &mut self.0 {
            let present = read_keys(server, database).await?;
            keys.retain(|key| present.contains(key));
        }
        Ok(())
    }

    /// The number of writes.
    pub fn count(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }
}

/// Audits all copies, while no client writes. The members, the second site and the subscriber together, and then the archive, may
/// take `timeout` to catch up. Fails only if there is no primary that commits the marker.
pub async fn run(
    production: &Production,
    mut expected: Acknowledged,
    timeout: Duration,
) -> Result<Vec<Finding>, Error> {
    let primary = &production.members[production.primary().await?];
    let marker = boot_ns();
    primary
        .query(
            subscriber::DATABASE,
            &format!("INSERT INTO writer_rows VALUES (-1, {marker})"),
        )
        .await?;
    expected.add_row(subscriber::DATABASE, -1, marker);
    primary.query("postgres", "SELECT pg_switch_wal()").await?;
    let audit = Audit {
        production,
        expected,
        timeout,
    };
    let standby_site = production.standby_site.iter().flat_map(|site| &site.members);
    let copies = (production.members.iter().map(|server| (Part::Members, server)))
        .chain(standby_site.map(|server| (Part::StandbySite, server)))
        .chain([(Part::Subscriber, &production.subscriber.server)]);
    let has_marker = format!("EXISTS (SELECT FROM writer_rows WHERE writer = -1 AND seq = {marker})");
    let mut findings = Vec::new();
    for (part, server) in copies {
        let left = timeout.saturating_sub(Duration::from_nanos(boot_ns() - marker));
        // The marker is among the expected rows, so a copy that does not catch up is reported below.
        let _ = server
            .until("the marker", left, subscriber::DATABASE, &has_marker)
            .await;
        findings.extend(audit.check(part, server).await);
    }
    findings.extend(audit.check_archive(primary).await);
    Ok(findings)
}

struct Audit<'a> {
    production: &'a Production,
    expected: Acknowledged,
    timeout: Duration,
}

impl Audit<'_> {
    /// Checks the rows and the structure of one copy.
    async fn check(&self, part: Part, server: &Server) -> Vec<Finding> {
        let databases = DATABASES.into_iter().chain(["postgres"]);
        let mut findings = Vec::new();
        for database in databases.filter(|name| part != Part::Subscriber || *name == subscriber::DATABASE) {
            let rows = self.missing_rows(server, database).await;
            for (part, outcome) in [(part, rows), (Part::Amcheck, corruption(server, database).await)] {
                let message = match outcome {
                    Ok(None) => continue,
                    Ok(Some(problem)) => format!("{}, database {database}: {problem}", server.name),
                    Err(error) if part == Part::Amcheck => format!("amcheck failed: {error}"),
                    Err(error) => format!("could not read the rows: {error}"),
                };
                findings.push(Finding { part, message });
            }
        }
        findings
    }

    async fn missing_rows(&self, server: &Server, database: &str) -> Result<Option<String>, Error> {
        let Some(expected) = self.expected.0.get(database) else {
            return Ok(None);
        };
        let present = read_keys(server, database).await?;
        let missing: Vec<&String> = expected.iter().filter(|key| !present.contains(*key)).collect();
        Ok(missing.first().map(|first| {
            let missing = missing.len();
            let all = expected.len();
            format!("{missing} of {all} acknowledged rows are missing, such as {first}")
        }))
    }

    /// Restores and checks. Segments of earlier timelines may still be on their way into the archive, so a failed restore is
    /// repeated while the archive grows and `timeout` has not run out.
    async fn check_archive(&self, primary: &Server) -> Vec<Finding> {
        let failure = |error: Error| Finding {
            part: Part::Restore,
            message: format!("could not restore the first backup: {error}"),
        };
        let is_idle = "NOT EXISTS (SELECT FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready')";
        let idle = primary
            .until("the archiver", self.timeout, "postgres", is_idle)
            .await;
        let archive = &self.production.archive;
        let dir = self.production.dir.join("restore");
        let started = boot_ns();
        let mut findings = loop {
            let before = archive.files().ok();
            let findings = self.check_restore(&dir).await;
            let findings = findings.unwrap_or_else(|error| vec![failure(error)]);
            processes::kill_all_of(&dir);
            matriarch_postgres::free_memory_below(&dir);
            let is_late = Duration::from_nanos(boot_ns() - started) > self.timeout;
            if findings.is_empty() || is_late {
                break findings;
            }
            let grown = async || Ok((Some(archive.files()?) != before).then_some(()));
            if poll("more WAL", self.timeout / 4, grown).await.is_err() {
                break findings;
            }
        };
        findings.extend(idle.err().map(|error| Finding {
            part: Part::Restore,
            message: error.to_string(),
        }));
        findings
    }

    async fn check_restore(&self, dir: &Path) -> Result<Vec<Finding>, Error> {
        self.production.archive.restore(dir)?;
        let server = Server::local("the restore", POSTGRES_PORT + 2);
        let data = dir.join("data");
        let ident = format!("ident_file={}/pg_ident.conf", data.display());
        // See "Cutover" in docs/reference/upgrades.md.
        let is_upgraded =
            std::fs::read_to_string(data.join("PG_VERSION"))?.trim() != crate::plain::major().to_string();
        let hot_standby = format!("hot_standby={}", !is_upgraded);
        server.start(
            &data,
            &["ssl=off", "synchronous_standby_names=", &ident, &hot_standby],
        )?;
        let path = data.display().to_string();
        let pg_ctl = pg_ctl(&data)?;
        let is_open = poll("the end of recovery", REPLAY, async || {
            if matches!(
                server.holds("postgres", "NOT pg_is_in_recovery()").await,
                Ok(true)
            ) {
                return Ok(Some(true));
            }
            let status = run_as_postgres(&pg_ctl, &["status", "-D", &path]);
            Ok(status.is_err().then_some(false))
        });
        if !is_open.await? {
            return Err(Error::Program {
                program: "recovery".to_owned(),
                output: last_lines(&std::fs::read_to_string(data.with_extension("log"))?),
            });
        }
        Ok(self.check(Part::Restore, &server).await)
    }
}

async fn read_keys(server: &Server, database: &str) -> Result<HashSet<String>, Error> {
    let sql = match database {
        "postgres" => format!("{ROWS} UNION ALL {OTHER_WRITES}"),
        _ => ROWS.to_owned(),
    };
    Ok(server.query(database, &sql).await?.into_iter().collect())
}

/// The first corruption that amcheck reports in a table. It reports that of an index as an error.
async fn corruption(server: &Server, database: &str) -> Result<Option<String>, Error> {
    server.query(database, CHECK_INDEXES).await?;
    if !server
        .holds(database, "to_regproc('verify_heapam') IS NOT NULL")
        .await?
    {
        return Ok(None);
    }
    let reports = server.query(database, CHECK_TABLES).await?;
    Ok(reports.first().map(|report| format!("amcheck reports {report}")))
}
