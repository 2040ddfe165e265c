//! A child process that writes to a store, reports acknowledgements on a pipe, and is killed; and the checker, which
//! checks what the store must contain afterwards.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::sync_channel;

use matriarch_storage::{Log, Meta, Options, StorageError, Store};

/// Environment variables: the first makes the test `child` act as the child process, the second disables the
/// protection.
const DIR: &str = "MATRIARCH_STORAGE_CHILD";
const UNSAFE: &str = "MATRIARCH_STORAGE_NO_FDATASYNC";

/// SplitMix64: pseudo-random numbers that a seed reproduces.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % limit
    }
}

/// Starts this test binary as the child process.
pub(crate) fn spawn(dir: &Path, fdatasync: bool) -> (Child, impl Iterator<Item = String> + use<>) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "child", "--nocapture"])
        .env(DIR, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    if !fdatasync {
        command.env(UNSAFE, "1");
    }
    let mut child = command.spawn().unwrap();
    let mut pipe = BufReader::new(child.stdout.take().unwrap());
    let lines = std::iter::from_fn(move || {
        let mut line = String::new();
        // An incomplete line was cut off by the kill and is ignored.
        pipe.read_line(&mut line).ok()?;
        line.ends_with('\n').then(|| line.trim_end().to_owned())
    });
    (child, lines)
}

/// Runs the child process, if this is one. It ends only when it is killed or the store fails.
pub(crate) fn child() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let options = Options {
        fdatasync: std::env::var_os(UNSAFE).is_none(),
        ..Options::default()
    };
    let store = Store::open(Path::new(&dir), "herd", options).unwrap();
    report("open");
    let failed = write(&store).unwrap_err();
    report(&format!("failed {failed}"));
}

fn report(line: &str) {
    let mut out = std::io::stdout().lock();
    // A single write, so that a kill cannot truncate the line. A closed pipe means that the test has ended.
    if out
        .write_all(format!("{line}\n").as_bytes())
        .and_then(|()| out.flush())
        .is_err()
    {
        std::process::exit(1);
    }
}

fn write(store: &Store) -> Result<(), StorageError> {
    let mut rng = Rng(u64::from(std::process::id()));
    let mut next = store.last()?.map_or(0, |(index, _)| index + 1);
    if next == 0 {
        next = store.get(Meta::Purged)?.map_or(0, |pointer| number(&pointer) + 1);
    }
    let mut vote = store.get(Meta::Vote)?.map_or(0, |vote| number(&vote));
    let mut generation = vote << 20;
    let (answer, answers) = sync_channel(64);
    loop {
        // Appends several entries before waiting, so that they share a sync.
        let burst = rng.below(6);
        for _ in 0..burst {
            generation += 1;
            let index = next;
            let bytes = entry(next, generation, rng.below(40));
            next += 1;
            let answer = answer.clone();
            let line = format!("append {index} {generation}");
            store.append(
                vec![(index, bytes)],
                Box::new(move |result| drop(answer.send(result.map(|()| line)))),
            );
        }
        for line in answers.iter().take(burst as usize) {
            report(&line?);
        }
        match rng.below(12) {
            0 | 1 => {
                vote += 1;
                store.put(Meta::Vote, vote.to_le_bytes().to_vec())?;
                report(&format!("vote {vote}"));
            }
            2 => store.put_lazy(Meta::Committed, next.to_le_bytes().to_vec())?,
            3 if next > 10 => {
                let purged = store.get(Meta::Purged)?.map_or(0, |pointer| number(&pointer) + 1);
                next = (next - rng.below(9)).max(purged);
                report(&format!("truncating {next}"));
                store.truncate_from(next)?;
                report(&format!("truncated {next}"));
            }
            4 if next > 60
                && store
                    .get(Meta::Purged)?
                    .is_none_or(|pointer| number(&pointer) < next - 50) =>
            {
                let index = next - 50;
                report(&format!("purging {index}"));
                store.purge_to(index, index.to_le_bytes().to_vec())?;
                report(&format!("purged {index}"));
            }
            _ => {}
        }
    }
}

/// Returns the content of an entry, determined by index and generation. One in ten is long.
fn entry(index: u64, generation: u64, size_class: u64) -> Vec<u8> {
    let length = if size_class < 4 {
        3000 * (size_class as usize + 1)
    } else {
        20 + 7 * size_class as usize
    };
    let mut bytes = [
        index.to_le_bytes(),
        generation.to_le_bytes(),
        (length as u64).to_le_bytes(),
    ]
    .concat();
    bytes.resize(24 + length, (index ^ generation) as u8);
    bytes
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes[..8].try_into().unwrap())
}

/// The state that the store must have according to the child's reports.
#[derive(Default)]
pub(crate) struct Checker {
    acknowledged: BTreeMap<u64, u64>,
    vote: u64,
    purged: Option<u64>,
    /// A purge that was started: entries below it may be missing.
    purging: Option<u64>,
    /// Number of reported acknowledgements.
    pub(crate) lines: usize,
}

impl Checker {
    pub(crate) fn record(&mut self, line: &str) {
        let mut words = line.split(' ');
        let verb = words.next().unwrap();
        let mut argument = || words.next().and_then(|word| word.parse::<u64>().ok());
        match (verb, argument(), argument()) {
            ("append", Some(index), Some(generation)) => drop(self.acknowledged.insert(index, generation)),
            ("vote", Some(vote), _) => self.vote = vote,
            ("truncating", Some(index), _) => drop(self.acknowledged.split_off(&index)),
            ("purging", Some(index), _) => self.purging = Some(index),
            ("purged", Some(index), _) => self.purged = Some(index),
            _ => return,
        }
        self.lines += 1;
    }

    /// Opens the store and returns what is missing. Anything it contains beyond that becomes part of the expected
    /// state.
    pub(crate) fn verify(&mut self, dir: &Path) -> Result<(), String> {
        let store = Store::open(dir, "herd", Options::default()).map_err(|error| error.to_string())?;
        let metadata = |key| store.get(key).map(|value| value.map(|value| number(&value)));
        let entries = store
            .read(0, u64::MAX, usize::MAX)
            .map_err(|error| error.to_string())?;
        let vote = metadata(Meta::Vote)
            .map_err(|error| error.to_string())?
            .unwrap_or(0);
        let purged = metadata(Meta::Purged).map_err(|error| error.to_string())?;
        if vote < self.vote {
            return Err(format!("the vote went back from {} to {vote}", self.vote));
        }
        if purged < self.purged {
            return Err(format!(
                "the purged pointer went back from {:?} to {purged:?}",
                self.purged
            ));
        }
        if purged > self.purging {
            return Err(format!(
                "purged to {purged:?}, but only {:?} was asked for",
                self.purging
            ));
        }
        let found: BTreeMap<u64, u64> = entries
            .iter()
            .map(|(index, bytes)| (*index, number(&bytes[8..])))
            .collect();
        for (index, bytes) in &entries {
            let whole = number(bytes) == *index && bytes.len() as u64 == 24 + number(&bytes[16..]);
            if !whole
                || bytes[24..]
                    .iter()
                    .any(|byte| *byte != (index ^ found[index]) as u8)
            {
                return Err(format!("entry {index} is not what was written"));
            }
        }
        let floor = purged.map_or(0, |index| index + 1);
        for (index, generation) in self.acknowledged.range(floor..) {
            if found.get(index) != Some(generation) {
                return Err(format!(
                    "acknowledged entry {index} ({generation}) is {:?}",
                    found.get(index)
                ));
            }
        }
        self.acknowledged = found;
        self.vote = vote;
        self.purged = purged;
        self.purging = purged;
        Ok(())
    }
}
