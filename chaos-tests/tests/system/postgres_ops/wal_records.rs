//! The WAL reader, compared with the pg_waldump of every installed version, on intact and on damaged WAL.

use super::site::{Site, timed};
use matriarch_chaos::chaos::rng::Rng;
use matriarch_chaos::plain;
use matriarch_core::cluster::{Lsn, MAJORS, Timeline, WalFile};
use matriarch_wal::{Event, Reader, Record};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

const PAGE: usize = 8192;

/// Writes every kind of record that is decoded, with and without the optional parts. One statement in each line.
const WORKLOAD: &str = "\
CREATE TABLE t AS SELECT n, md5(n::text) FROM generate_series(1, 500) n
CREATE TABLE gone (t text PRIMARY KEY)
CREATE TABLE prepared (t text)
DELETE FROM t WHERE n < 10
CHECKPOINT
DELETE FROM t WHERE n = 500
SET wal_compression = on
CHECKPOINT
DELETE FROM t WHERE n = 499
BEGIN; SAVEPOINT a; DELETE FROM t WHERE n = 20; SAVEPOINT b; DROP TABLE gone; COMMIT
BEGIN; SAVEPOINT a; CREATE TABLE aborted (t text); ROLLBACK
BEGIN; SAVEPOINT a; DROP TABLE prepared; PREPARE TRANSACTION 'a'
COMMIT PREPARED 'a'
BEGIN; CREATE TABLE aborted (t text); PREPARE TRANSACTION 'b'
ROLLBACK PREPARED 'b'
SELECT pg_create_restore_point('a point')
CREATE DATABASE other
DROP DATABASE other
SELECT pg_switch_wal()
SELECT pg_replication_origin_create('origin'), pg_replication_origin_session_setup('origin')
TRUNCATE t
SELECT pg_logical_emit_message(true, 'across pages', repeat('x', 20000))
";

/// The data directory of a server that runs only in single-user mode.
struct Data {
    bin: PathBuf,
    dir: PathBuf,
    segment: usize,
}

impl Data {
    fn new(site: &Site, bin: PathBuf, segment_mb: usize) -> Self {
        let dir = site.path().join("data");
        let size = format!("--wal-segsize={segment_mb}");
        plain::run_of(&bin, "initdb", &["-N", "--no-locale", &size, "data"], site.path());
        let segment = segment_mb << 20;
        Self { bin, dir, segment }
    }

    fn shell(&self, script: &str) -> Result<String, String> {
        let script = format!(
            "PATH={}:$PATH; export TZ=UTC LC_ALL=C; {script}",
            self.bin.display()
        );
        plain::run_in(Path::new("/bin"), "sh", &["-c", &script], &self.dir)
    }

    fn run(&self, sql: &str) -> Result<String, String> {
        let options = "-c wal_level=logical -c max_prepared_transactions=1 -c wal_keep_size=9GB -c max_wal_size=9GB -c exit_on_error=on";
        self.shell(&format!(
            "postgres --single -F -D . {options} postgres <<'END'\n{sql}END"
        ))
    }

    fn checkpoint(&self) -> u64 {
        let text = self.shell("pg_controldata . | sed -n 's/.*REDO location://p'");
        text.unwrap().parse::<Lsn>().unwrap().0
    }

    fn path(&self, at: u64) -> PathBuf {
        let name = WalFile::Segment(Timeline(1), Lsn(at)).name(self.segment as u64);
        self.dir.join("pg_wal").join(name)
    }

    /// Crashes, and loses the end of a record that spans two segments. The next start replaces it.
    fn lose_end_of_record(&self) {
        let size = self.segment + PAGE;
        let sql = format!(
            "SELECT pg_switch_wal()\nSELECT pg_logical_emit_message(true, 'lost', repeat('x', {size}))\n\
             COPY (SELECT pg_walfile_name(pg_current_wal_lsn())) TO PROGRAM 'read name; rm pg_wal/$name; kill -9 $PPID'\n"
        );
        self.run(&sql).unwrap_err();
        self.run("DROP TABLE t\n").unwrap();
    }

    /// The lines of pg_waldump, which ends with an error.
    fn dump(&self, from: u64) -> Vec<String> {
        let last = from + 100 * self.segment as u64;
        let [first, last] = [from, last].map(|at| self.path(at).file_name().unwrap().to_owned());
        // It takes the segment size from the first of the two files, and opens the second only when it gets there.
        let command = format!("pg_waldump -p pg_wal -s {} {first:?} {last:?} || true", Lsn(from));
        std::fs::File::create(self.dir.join("pg_wal").join(&last)).unwrap();
        let text = self.shell(&command).unwrap();
        let lines = text.lines().filter(|line| line.starts_with("rmgr: "));
        lines.map(str::to_owned).collect()
    }

    fn read(&self, from: u64, mut each: impl FnMut(&Record<'_>)) {
        let mut reader = Reader::at_record(from, self.segment as u64);
        let mut each = |record: &Record<'_>| {
            each(record);
            ControlFlow::Continue(())
        };
        while let Ok(bytes) = std::fs::read(self.path(reader.position())) {
            if reader.feed(&bytes, &mut each).is_err() || bytes.len() < self.segment {
                break;
            }
        }
    }
}

fn field<'a>(line: &'a str, name: &str) -> &'a str {
    line.split_once(name).unwrap().1.split(',').next().unwrap().trim()
}

fn position(line: &str) -> u64 {
    field(line, " lsn: ").parse::<Lsn>().unwrap().0
}

/// Compares a record with its line, and returns the name of its event.
fn compare(record: &Record<'_>, line: &str) -> &'static str {
    let description = line.split_once(", desc: ").unwrap().1;
    let kind = (
        line.split_whitespace().nth(1).unwrap(),
        description.split(' ').next().unwrap(),
    );
    let listed = |label: &str| {
        let list = description
            .split_once(label)
            .map_or("", |(_, rest)| rest.split(';').next().unwrap());
        Vec::from_iter(list.split_whitespace().map(str::to_owned))
    };
    assert_eq!(
        (record.start, record.xid.to_string()),
        (position(line), field(line, " tx: ").to_owned())
    );
    let block = line
        .split_once(", blkref #")
        .map(|(_, rest)| rest.split(' ').nth(2).unwrap());
    let file = record
        .file()
        .map(|(database, number)| format!("{database}/{number}"));
    assert_eq!(
        file.as_deref(),
        block.map(|path| path.split_once('/').unwrap().1),
        "{line}"
    );
    let (name, is_equal) = match (kind, record.event()) {
        (("Transaction", word @ ("COMMIT" | "ABORT" | "COMMIT_PREPARED" | "ABORT_PREPARED")), event) => {
            let Some(Event::TransactionEnd(end)) = event else {
                panic!("{event:?}: {line}");
            };
            let time = jiff::Timestamp::from_microsecond(end.at_us).unwrap();
            let time = time.strftime("%Y-%m-%d %H:%M:%S.%6f UTC");
            let outcome = if end.is_commit { "COMMIT" } else { "ABORT" };
            let (name, beginning) = if word.ends_with("_PREPARED") {
                ("prepared", format!("{outcome}_PREPARED {}: {time}", end.xid))
            } else {
                assert_eq!(end.xid, record.xid);
                ("end", format!("{outcome} {time}"))
            };
            let removed = end
                .removed
                .iter()
                .map(|(database, number)| format!("base/{database}/{number}"));
            assert_eq!(Vec::from_iter(removed), listed("; rels:"), "{line}");
            let subtransactions = end.subtransactions.iter().map(u32::to_string);
            assert_eq!(Vec::from_iter(subtransactions), listed("; subxacts:"), "{line}");
            (name, description.starts_with(&beginning))
        }
        (("XLOG", "RESTORE_POINT"), event) => ("point", event == Some(Event::RestorePoint(b"a point"))),
        (("Heap", "DELETE"), event) => ("delete", event == record.file().map(Event::Delete)),
        (("Heap", "INPLACE"), event) => ("in place", event == record.file().map(Event::UpdateInPlace)),
        (("Standby", "LOCK"), Some(Event::Locks(locks))) => {
            let words = locks
                .iter()
                .map(|it| format!("xid {} db {} rel {}", it.xid, it.database, it.relation));
            (
                "lock",
                description.trim() == format!("LOCK {}", Vec::from_iter(words).join(" ")),
            )
        }
        (("Storage", "CREATE"), Some(Event::CreateFile((database, number)))) => (
            "create",
            description.starts_with(&format!("CREATE base/{database}/{number}")),
        ),
        (("Database", "DROP"), Some(Event::DropDatabase(oid))) => {
            ("drop", description.trim().ends_with(&format!("/{oid}")))
        }
        (("Standby", "LOCK") | ("Storage", "CREATE") | ("Database", "DROP"), _) => ("", false),
        (("XLOG", "OVERWRITE_CONTRECORD"), event) => ("overwrite", event.is_none()),
        (_, event) => ("other", event.is_none()),
    };
    assert!(is_equal, "{:?}: {line}", record.event());
    name
}

/// Damages the segment that has a record, near that record.
fn damage(bytes: &mut Vec<u8>, record: usize, rng: &mut Rng) {
    let page = record / PAGE * PAGE;
    let bit = 1 << rng.below(8);
    match rng.below(6) {
        0 => bytes[record + rng.below(8) as usize] ^= bit,
        1 => bytes[record + rng.below((page + PAGE - record) as u64) as usize] ^= bit,
        2 => bytes[page + rng.below(20) as usize] ^= bit,
        3 => bytes[record / 512 * 512..page + PAGE].fill(0),
        4 => bytes.copy_within(page - PAGE..page, page),
        _ => bytes.truncate(page),
    }
}

fn compare_version(bin: PathBuf, segment_mb: usize, damages: u64) {
    let site = Site::new();
    let data = Data::new(&site, bin, segment_mb);
    let from = data.checkpoint();
    data.run(WORKLOAD).unwrap();
    data.lose_end_of_record();
    let lines = data.dump(from);
    let mut rest = lines.iter();
    let mut seen = std::collections::BTreeSet::new();
    data.read(from, |record| {
        seen.insert(compare(record, rest.next().unwrap()));
    });
    assert_eq!(rest.next(), None);
    assert_eq!(position(lines.last().unwrap()), data.checkpoint());
    let all = "create, delete, drop, end, in place, lock, other, overwrite, point, prepared";
    assert_eq!(Vec::from_iter(seen).join(", "), all);

    // pg_waldump validates the first page of its range from the beginning, and takes the size of segments from their first pages.
    let mut targets = Vec::from_iter(lines.iter().map(|line| position(line)));
    targets.retain(|at| at / PAGE as u64 > from / PAGE as u64 && *at as usize % data.segment >= PAGE);
    let mut shortened = 0;
    for seed in 0..damages {
        let mut rng = Rng::new(seed);
        let at = *rng.pick(&targets);
        let intact = std::fs::read(data.path(at)).unwrap();
        let mut bytes = intact.clone();
        damage(&mut bytes, at as usize % data.segment, &mut rng);
        std::fs::write(data.path(at), bytes).unwrap();
        let mut last = None;
        data.read(from, |record| last = Some(record.start));
        let expected = data.dump(from);
        assert_eq!(last, expected.last().map(|line| position(line)), "seed {seed}");
        shortened += u64::from(expected.len() < lines.len());
        std::fs::write(data.path(at), intact).unwrap();
    }
    assert!(
        shortened >= damages / 2,
        "{shortened} of {damages} damages had an effect"
    );
}

/// `WAL_DAMAGES` and `WAL_SEGMENT_MB` choose more trials and another size of segments.
#[test]
fn records_are_read_as_pg_waldump_reads_them() {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<usize>().unwrap())
    };
    for bin in MAJORS.filter_map(plain::bin_dir_of) {
        println!("{}", bin.display());
        compare_version(bin, 1, number("WAL_DAMAGES").unwrap_or(20) as u64);
    }
    compare_version(plain::bin_dir(), number("WAL_SEGMENT_MB").unwrap_or(32), 2);
}

#[tokio::test]
#[ignore = "a benchmark"]
async fn the_speed_of_reading_wal() {
    for (name, length, rows) in [("small", 1, 15_000_000), ("large", 1_900, 500_000)] {
        let site = Site::new();
        let mut server = site.primary(0).await;
        server.sql("ALTER SYSTEM SET max_wal_size = '9GB'").await;
        server
            .sql("SELECT pg_reload_conf(); CREATE TABLE t (t text); CHECKPOINT")
            .await;
        let sql = format!("INSERT INTO t SELECT repeat('x', {length}) FROM generate_series(1, {rows})");
        server.sql(&sql).await;
        server.kill();
        let (ms, found) = timed(server.postgres.wal().left_log(None)).await;
        let found = found.unwrap().unwrap();
        let range = [found.redo, found.end.lsn].map(|at| at.to_string());
        let dir = server.postgres.wal().dir().display().to_string();
        let options = ["--quiet", "-p", &dir, "-s", &range[0], "-e", &range[1]];
        let (floor_ms, _) = timed(async { plain::run("pg_waldump", &options) }).await;
        let kb = found.redo.behind(found.end.lsn) as f64 / 1e3;
        println!(
            "{name} records, {:.0} MB: {:.0} MB/s; pg_waldump --quiet: {:.0} MB/s",
            kb / 1e3,
            kb / ms,
            kb / floor_ms
        );
    }
}
