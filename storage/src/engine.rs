//! Opens sled, after a trial run on a copy, so that refusing a damaged store changes nothing.
//!
//! sled repairs while it opens: it cuts off what it takes for a torn end, zeroes segments, and panics on some damage.
//! So a copy is opened first, on its own thread, and read completely. The real database is opened only if nothing is
//! missing.

use std::cell::RefCell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use crate::entries::Entries;
use crate::metadata::Metadata;
use crate::progress::{self, Progress};
use crate::store::Options;
use crate::{Reserve, StorageError, files};

/// Time limit for the trial run; after it the store counts as damaged.
const TRIAL_DEADLINE: Duration = Duration::from_secs(60);

/// Disk space for what sled writes while it opens a database, in bytes.
const OPEN_BYTES: u64 = 4 << 20;

/// Retries, and the pause between them, while sled still holds its file lock after an earlier handle of this process
/// was dropped.
const UNLOCK_TRIES: u32 = 200;
const UNLOCK_PAUSE: Duration = Duration::from_millis(10);

/// Opens sled in `log`, and a second handle on its file for syncing.
pub(crate) fn open(log: &Path, options: &Options) -> Result<(sled::Db, File), StorageError> {
    files::create_dir(log)?;
    discard_unfinished_snapshots(log)?;
    let path = log.join("db");
    let config = sled::Config::new()
        .path(log)
        .cache_capacity(options.cache_bytes)
        .flush_every_ms(None);
    let mut tries = 0;
    let db = loop {
        match config.open() {
            Ok(db) => break db,
            // Our own lock excludes other processes: sled is still closing an earlier handle of this one.
            Err(sled::Error::Io(error)) if error.to_string().contains("lock") && tries < UNLOCK_TRIES => {
                tries += 1;
                std::thread::sleep(UNLOCK_PAUSE);
            }
            Err(error) => return Err(StorageError::sled(&path, "open the Raft log", &error)),
        }
    };
    let file = File::options().write(true).open(&path);
    let file = file.map_err(|error| StorageError::io(&path, "open the Raft log", &error))?;
    // sled syncs neither the small files it writes while opening nor any directory entry.
    files::sync_files(log).inspect_err(|_| abandon(&db))?;
    Ok((db, file))
}

/// Keeps sled open until the process exits, after its disk has failed. When it closes, it syncs its file, and panics if that fails.
pub(crate) fn abandon(db: &sled::Db) {
    std::mem::forget(db.clone());
}

/// Removes the snapshot of its page table that sled was writing when it was killed. It would read that file in place of the previous,
/// complete one, which it removes only after the new one has its final name.
fn discard_unfinished_snapshots(log: &Path) -> Result<(), StorageError> {
    let discard = || {
        for entry in std::fs::read_dir(log)? {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == "generating")
            {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    };
    discard()
        .map_err(|error| StorageError::io(log, "remove an unfinished snapshot of the storage engine", &error))
}

/// Opens a copy of `log` and reads everything in it. Returns an error if something is damaged or missing. The copy is made in `scratch`,
/// or else beside the log.
pub(crate) fn trial_open(
    dir: &Path,
    log: &Path,
    scratch: Option<&Path>,
    options: &Options,
) -> Result<(), StorageError> {
    let copy = scratch.unwrap_or(dir).join("rehearsal");
    files::remove_dir(&copy)?;
    let database = log.join("db");
    if !database.exists() {
        // The creation of the store was interrupted before the first sync.
        return match progress::count_in_file(dir)? {
            None | Some(0) => Ok(()),
            Some(_) => Err(StorageError::corrupt(&database, "the file is missing")),
        };
    }
    if scratch.is_none() {
        Reserve::of(dir).make_room(files::size(log).saturating_add(OPEN_BYTES));
    }
    files::copy_dir(log, &copy)?;
    discard_unfinished_snapshots(&copy)?;
    let (answer, outcome) = sync_channel(1);
    let inspect = {
        let dir = dir.to_owned();
        let copy = copy.clone();
        let database = database.clone();
        let options = options.clone();
        let subject = Subject {
            database: database.clone(),
            copy: copy.clone(),
        };
        move || {
            install_panic_hook();
            SUBJECT.replace(Some(subject));
            drop(answer.send(inspect(&dir, &copy, &database, &options)));
        }
    };
    std::thread::Builder::new()
        .name("storage-rehearsal".to_owned())
        .spawn(inspect)
        .map_err(|error| StorageError::io(dir, "start the store verification thread", &error))?;
    let outcome = outcome.recv_timeout(TRIAL_DEADLINE);
    files::remove_dir(&copy)?;
    match outcome {
        Ok(result) => result,
        Err(RecvTimeoutError::Disconnected) => Err(StorageError::corrupt(
            &database,
            "the storage engine (sled) could not parse it",
        )),
        Err(RecvTimeoutError::Timeout) => Err(StorageError::corrupt(
            &database,
            "the storage engine (sled) timed out reading it",
        )),
    }
}

fn inspect(dir: &Path, copy: &Path, database: &Path, options: &Options) -> Result<(), StorageError> {
    let config = sled::Config::new()
        .path(copy)
        .cache_capacity(options.cache_bytes)
        .flush_every_ms(None);
    let failed = |error: &sled::Error| match error {
        // A disk that is full or refuses the copy is no damage, and no reason to give the store up.
        sled::Error::Io(error)
            if error.kind() == std::io::ErrorKind::StorageFull
                || error.raw_os_error() == Some(nix::libc::EIO) =>
        {
            StorageError::io(copy, "write a temporary copy of the Raft log", error)
        }
        _ => StorageError::corrupt(
            database,
            format!("the storage engine (sled) could not open it: {error}"),
        ),
    };
    let db = config.open().map_err(|error| failed(&error))?;
    let meta = db.open_tree("meta").map_err(|error| failed(&error))?;
    let log = db.open_tree("log").map_err(|error| failed(&error))?;
    Progress::check(dir, &meta, database)?;
    let metadata = Metadata::new(meta, database);
    metadata.check()?;
    Entries::new(log, database).check(metadata.floor()?)
}

/// The database under inspection on this thread, for the panic hook.
struct Subject {
    database: PathBuf,
    copy: PathBuf,
}

thread_local! {
    static SUBJECT: RefCell<Option<Subject>> = const { RefCell::new(None) };
}

fn unreadable(database: &Path) -> StorageError {
    StorageError::corrupt(database, "the storage engine (sled) could not parse it")
}

/// Installs a panic hook for the inspection thread, because sled panics on some damage. Where panics unwind, the thread
/// ends and its caller reports the error. Where they abort, this hook is the last code to run: it removes the copy,
/// prints the error and exits with status 1. Panics of other threads go to the previous hook.
fn install_panic_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let Ok(Some(subject)) = SUBJECT.try_with(RefCell::take) else {
                return before(panic);
            };
            tracing::debug!(%panic, "the store verification thread panicked");
            if cfg!(panic = "abort") {
                let _ = files::remove_dir(&subject.copy);
                eprintln!("{}", unreadable(&subject.database));
                std::process::exit(1);
            }
        }));
    });
}
