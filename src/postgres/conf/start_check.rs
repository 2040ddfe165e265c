//! Tests the settings that a server reads only when it starts: libraries, certificates, pg_hba.conf, pg_ident.conf, memory.
//!
//! ```text
//!  a directory with the control file and nothing else of the database cluster
//!    -> postgres: parameters -> libraries -> TLS -> shared memory -> socket -> pg_hba.conf -> pg_ident.conf -> "no pg_wal"
//! ```
//!
//! A server that gets as far as the missing pg_wal would have started. The test touches no data, listens only on a socket in
//! its own directory, and takes about 100 ms. It uses almost no memory, so it can run beside the real server; with `whole`
//! it allocates as much as the real one. The rest of a start is tested by [`state_check`](super::state_check).

use super::state_check::ServerState;
use super::validate::Refused;
use super::{syntax, write};
use crate::run::Program;
use crate::server::shared_memory;
use crate::{InstanceKind, Postgres, PostgresError, files};
use matriarch_base::clock;
use matriarch_core::config;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Long enough for a slow machine; the server exits by itself.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);
/// The directories that a server reads before it notices the missing pg_wal.
pub(crate) const DIRS: [&str; 18] = [
    "base",
    "global",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_multixact/members",
    "pg_multixact/offsets",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_tblspc",
    "pg_twophase",
    "pg_xact",
];
/// Parameters that name files relative to the data directory.
const NAME_FILES: [&str; 6] = [
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
];
/// The default certificate and key files in the data directory.
const USUAL_FILES: [&str; 2] = ["server.crt", "server.key"];
/// A valid rule with which the server continues to the next check; only its own user can reach its socket.
pub(super) const ALLOW_LOCAL: &str = "local all all trust";
/// How many errors of a file are reported.
const MAX_ERRORS: usize = 3;

/// The configuration to test.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trial {
    /// The server parameters.
    pub parameters: BTreeMap<String, String>,
    /// The lines of pg_hba.conf; `None` uses the existing file.
    pub hba: Option<Vec<String>>,
    /// The lines of pg_ident.conf; `None` uses the existing file.
    pub ident: Option<Vec<String>>,
    /// Allocate all the memory that the server would use; only while no server runs.
    pub whole: bool,
    /// Create a temporary database cluster if there is no data yet, which takes a second.
    pub from_nothing: bool,
    /// These are all of the member's parameters, so they must also suffice for its slots and prepared transactions.
    pub with_state: bool,
}

/// The errors that prevent a server from starting, one message each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartProblems {
    /// The rejected parameters.
    pub parameters: Vec<Refused>,
    /// The errors in pg_hba.conf.
    pub hba: Option<String>,
    /// The errors in pg_ident.conf; the server starts without user name maps.
    pub ident: Option<String>,
}

/// The reason why a test start failed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Fault {
    Hba(String),
    Ident(String),
    Start(String),
}

/// Checks whether the server would start with given settings, without its data.
#[derive(Clone)]
pub struct StartCheck {
    pub(crate) postgres: Postgres,
}

impl StartCheck {
    /// Finds the settings in `trial` that prevent a start, for a server that would start with the parameters `before`.
    ///
    /// # Errors
    /// The server would not start with `before` either, so the cause cannot be determined.
    pub async fn objections(
        &self,
        trial: &Trial,
        before: &BTreeMap<String, String>,
    ) -> Result<StartProblems, PostgresError> {
        // Only a change can be to blame for a state that does not start.
        let trial = Trial {
            with_state: trial.with_state && trial.parameters != *before,
            ..trial.clone()
        };
        let (found, _) = self.try_all(trial, before).await?;
        Ok(found)
    }

    /// The inner error is that of a start with the server's state.
    async fn try_all(
        &self,
        mut trial: Trial,
        before: &BTreeMap<String, String>,
    ) -> Result<(StartProblems, Result<(), PostgresError>), PostgresError> {
        let mut found = StartProblems::default();
        self.revert_refused(&mut trial, before, None, &mut found).await?;
        let with_state = async {
            let read = |postgres: &Postgres| ServerState::read(postgres.data_dir());
            if trial.with_state
                && let Some(mut state) = self.postgres.blocking(read).await?
            {
                self.revert_refused(&mut trial, before, Some(&mut state), &mut found)
                    .await?;
            }
            Ok(())
        };
        let outcome = Box::pin(with_state).await;
        Ok((found, outcome))
    }

    /// Gives each parameter that prevents a start its value of `before`, and adds it to `found`.
    async fn revert_refused(
        &self,
        trial: &mut Trial,
        before: &BTreeMap<String, String>,
        mut state: Option<&mut ServerState>,
        found: &mut StartProblems,
    ) -> Result<(), PostgresError> {
        let Some(why) = self.start_once(trial, state.as_deref_mut(), found).await? else {
            return Ok(());
        };
        let new = std::mem::replace(&mut trial.parameters, before.clone());
        let names: BTreeSet<&String> = new.keys().chain(before.keys()).collect();
        let differing: Vec<&String> = names
            .into_iter()
            .filter(|name| new.get(*name) != before.get(*name))
            .collect();
        if differing.is_empty()
            || self
                .start_once(trial, state.as_deref_mut(), found)
                .await?
                .is_some()
        {
            return Err(Program::failed("postgres", why));
        }
        let refused = |name: &String, why| Refused {
            name: name.clone(),
            why,
        };
        if let [name] = differing.as_slice() {
            found.parameters.push(refused(name, why));
            return Ok(());
        }
        for name in differing {
            let mut more = trial.clone();
            match new.get(name) {
                Some(value) => more.parameters.insert(name.clone(), value.clone()),
                None => more.parameters.remove(name),
            };
            match self.start_once(&mut more, state.as_deref_mut(), found).await? {
                None => *trial = more,
                Some(why) => found.parameters.push(refused(name, why)),
            }
        }
        Ok(())
    }

    /// Like [`objections`](Self::objections), but also checks the binaries. Returns the parameters that a start would revert.
    ///
    /// # Errors
    /// `Program` or `Misconfigured` if the server would not start.
    pub async fn restart(
        &self,
        trial: &Trial,
        before: &BTreeMap<String, String>,
    ) -> Result<Vec<Refused>, PostgresError> {
        self.postgres.blocking(Postgres::check_installation).await?;
        let (found, with_state) = self.try_all(trial.clone(), before).await?;
        with_state?;
        // A start keeps the previous file in place of new lines, and a copy in place of the operator's file.
        match found.hba {
            Some(why) if trial.hba.is_none() && self.postgres.conf().last_valid_hba().is_none() => {
                Err(Program::failed("postgres", why))
            }
            _ => Ok(found.parameters),
        }
    }

    /// Tests whether a server with these parameters can load a library.
    pub(crate) async fn try_library(
        &self,
        library: &str,
        parameters: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let mut trial = Trial {
            parameters: parameters.clone(),
            hba: Some(vec![ALLOW_LOCAL.to_owned()]),
            ident: Some(Vec::new()),
            ..Trial::default()
        };
        trial
            .parameters
            .insert("shared_preload_libraries".to_owned(), library.to_owned());
        match self.try_start(&trial).await? {
            None => Ok(()),
            Some(Fault::Hba(why) | Fault::Ident(why) | Fault::Start(why)) => {
                Err(Program::failed("postgres", why))
            }
        }
    }

    /// Tests a start, replacing configuration files with errors by valid ones; returns why the server does not start even
    /// so.
    async fn start_once(
        &self,
        trial: &mut Trial,
        state: Option<&mut ServerState>,
        found: &mut StartProblems,
    ) -> Result<Option<String>, PostgresError> {
        if let Some(state) = state {
            return Box::pin(self.try_state(state, &trial.parameters)).await;
        }
        loop {
            match self.try_start(trial).await? {
                None => return Ok(None),
                Some(Fault::Hba(why)) if found.hba.is_none() => {
                    found.hba = Some(why);
                    trial.hba = Some(vec![ALLOW_LOCAL.to_owned()]);
                }
                Some(Fault::Ident(why)) if found.ident.is_none() => {
                    found.ident = Some(why);
                    trial.ident = Some(Vec::new());
                }
                Some(Fault::Hba(why) | Fault::Ident(why) | Fault::Start(why)) => return Ok(Some(why)),
            }
        }
    }

    async fn try_start(&self, trial: &Trial) -> Result<Option<Fault>, PostgresError> {
        let (place, tried) = self.make_place(trial).await?;
        let program = Program::new("postgres", DEADLINE);
        let program = self.with_options(program, InstanceKind::StartCheck, &place, &tried, trial.whole);
        let mut stderr = Vec::new();
        let keep = |line: &str| stderr.push(line.to_owned());
        self.postgres.binaries().watch(program, |_| (), keep).await?;
        read(&stderr, &tried)
    }

    /// Adds the options that confine a server to the directory of its test.
    pub(super) fn with_options(
        &self,
        program: Program,
        kind: InstanceKind,
        place: &TrialDir,
        tried: &TriedFiles,
        whole: bool,
    ) -> Program {
        let overrides = overrides(&place.dir, tried, whole).into_iter();
        program
            .arg("-D")
            .arg(&place.dir)
            .args(kind.options(self.postgres.version().major))
            .args(overrides.map(|(name, value)| format!("--{name}={value}")))
    }

    /// Creates the directory for a test.
    pub(super) async fn make_place(&self, trial: &Trial) -> Result<(TrialDir, TriedFiles), PostgresError> {
        let place = TrialDir {
            dir: std::env::temp_dir().join(format!(
                "matriarch-trial-{}-{}",
                std::process::id(),
                clock::boot_ns()
            )),
            beside: Vec::new(),
        };
        let made = place.dir.join("made");
        let mut source = self.postgres.data_dir().to_owned();
        if trial.from_nothing && !files::exists(&source.join("global/pg_control")) {
            make_dir(&place.dir)?;
            let plain = [
                "--no-sync",
                "--no-locale",
                "--auth=trust",
                "--username=postgres",
                "-D",
            ];
            let program = Program::new("initdb", DEADLINE).args(plain);
            let program = program.arg(&made);
            self.postgres.binaries().run(program).await?;
            source = made;
        }
        let check = self.clone();
        let asked = trial.clone();
        let prepare = move || {
            let mut place = place;
            let tried = check.prepare(&mut place, &source, &asked)?;
            Ok((place, tried))
        };
        files::run_blocking(prepare).await
    }

    /// Fills it; blocking.
    fn prepare(
        &self,
        place: &mut TrialDir,
        source: &Path,
        trial: &Trial,
    ) -> Result<TriedFiles, PostgresError> {
        write::check_names(trial.parameters.keys())?;
        if !files::exists(&place.dir) {
            make_dir(&place.dir)?;
        }
        for name in DIRS {
            make_dir(&place.dir.join(name))?;
        }
        for name in ["PG_VERSION", "global/pg_control"] {
            let from = source.join(name);
            let held = files::as_owner();
            let read = std::fs::read(&from);
            drop(held);
            let bytes = read.map_err(PostgresError::file("read the file", &from))?;
            write_file(&place.dir.join(name), &bytes)?;
        }
        for name in USUAL_FILES
            .iter()
            .filter(|name| files::exists(&source.join(name)))
        {
            let from = source.join(name);
            let to = place.dir.join(name);
            files::link(&from, &to)?;
        }
        let operators_conf = self.postgres.conf().operators_conf()?;
        let included = operators_conf
            .as_ref()
            .map(|file| syntax::settings(file, 0))
            .transpose()?;
        let mut parameters: BTreeMap<String, String> = included
            .iter()
            .flatten()
            .filter(|setting| NAME_FILES.contains(&setting.name.as_str()))
            .map(|setting| (setting.name.clone(), setting.value()))
            .collect();
        parameters.extend(trial.parameters.clone());
        let files_named = parameters
            .iter_mut()
            .filter(|(name, value)| NAME_FILES.contains(&name.as_str()) && !value.is_empty());
        for (_, value) in files_named {
            *value = self
                .postgres
                .data_dir()
                .join(&*value)
                .to_string_lossy()
                .into_owned();
        }
        let base = match operators_conf {
            Some(base) => format!("include {}\n", syntax::quote(&base.to_string_lossy())),
            None => String::new(),
        };
        let text = base + &syntax::lines(&parameters);
        write_file(&place.dir.join("postgresql.conf"), text.as_bytes())?;
        let mut tried = TriedFiles::default();
        for (parameter, name, lines, file) in [
            ("hba_file", "pg_hba.conf", &trial.hba, &mut tried.hba),
            ("ident_file", "pg_ident.conf", &trial.ident, &mut tried.ident),
        ] {
            let there = self.postgres.setup().config_dir.join(name);
            let is_there = files::exists(&there);
            // The server would not read the lines that the daemon writes.
            let is_elsewhere = parameters
                .get(parameter)
                .is_some_and(|named| !files::is_same_path(named.as_ref(), &there));
            if is_elsewhere && lines.as_ref().is_some_and(|lines| *lines != [ALLOW_LOCAL]) {
                file.is_elsewhere = true;
                continue;
            }
            let Some(lines) = lines
                .clone()
                .or_else(|| (!is_there).then(|| vec![ALLOW_LOCAL.to_owned()]))
            else {
                if !parameters.contains_key(parameter) {
                    file.text = files::read(&there)?.unwrap_or_default();
                    file.path = there;
                }
                continue;
            };
            file.text = write::lines_of(&lines);
            file.path = place.dir.join(name);
            if is_there && (file.text.contains('@') || file.text.contains("include")) {
                // The file is written beside the real one, because the files that it includes are relative to it.
                file.path = files::with_suffix(&there, &format!(".tried-{}", clock::boot_ns()));
                place.beside.push(file.path.clone());
                files::create(&file.path, &file.text, self.postgres.owner())?;
            } else {
                write_file(&file.path, file.text.as_bytes())?;
            }
        }
        Ok(tried)
    }
}

/// Nothing is flushed to disk, because the test need not survive a crash.
fn make_dir(path: &Path) -> Result<(), PostgresError> {
    let _as_owner = files::as_owner();
    let made = std::fs::DirBuilder::new().mode(0o700).create(path);
    made.map_err(PostgresError::file("create the directory", path))
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<(), PostgresError> {
    let _as_owner = files::as_owner();
    let mut options = std::fs::File::options();
    let opened = options.write(true).create_new(true).mode(0o600).open(path);
    let written = opened.and_then(|mut file| file.write_all(bytes));
    written.map_err(PostgresError::file("write the file", path))
}

/// A configuration file used in the test.
#[derive(Debug, Default)]
struct TriedFile {
    path: PathBuf,
    text: String,
    /// A parameter names another file, so an error is that of the parameter.
    is_elsewhere: bool,
}

#[derive(Debug, Default)]
pub(super) struct TriedFiles {
    hba: TriedFile,
    ident: TriedFile,
}

/// The parameters on the command line, which override every file.
fn overrides(dir: &Path, tried: &TriedFiles, whole: bool) -> Vec<(&'static str, String)> {
    let shown = dir.display().to_string();
    let mut all = vec![
        ("data_directory", shown.clone()),
        ("config_file", dir.join("postgresql.conf").display().to_string()),
        ("unix_socket_directories", shown),
        ("log_line_prefix", String::new()),
    ];
    for (name, file) in [("hba_file", &tried.hba), ("ident_file", &tried.ident)] {
        if !file.path.as_os_str().is_empty() {
            all.push((name, file.path.display().to_string()));
        }
    }
    if !whole {
        all.push(("shared_buffers", "1MB".to_owned()));
        all.push(("huge_pages", "off".to_owned()));
    }
    all
}

/// Determines the result of the test from the server's messages.
fn read(stderr: &[String], tried: &TriedFiles) -> Result<Option<Fault>, PostgresError> {
    let fatal = stderr.iter().find_map(|line| line.strip_prefix("FATAL:  "));
    let hba = errors(stderr, &tried.hba);
    let ident = errors(stderr, &tried.ident);
    match fatal {
        Some(fatal) if fatal.contains("pg_wal") => Ok(ident.map(Fault::Ident)),
        Some(fatal)
            if fatal.starts_with("could not load") && fatal.contains("hba") && !tried.hba.is_elsewhere =>
        {
            Ok(Some(Fault::Hba(hba.unwrap_or_else(|| fatal.to_owned()))))
        }
        Some(fatal) if fatal.ends_with("contains errors") => {
            // Its value may be a secret.
            let invalid = stderr.iter().find_map(|line| {
                let (name, _) = line.split_once("parameter \"")?.1.split_once('"')?;
                Some(format!(
                    "parameter {name} is invalid; pg_file_settings shows where it is set"
                ))
            });
            Ok(Some(Fault::Start(invalid.unwrap_or_else(|| fatal.to_owned()))))
        }
        Some(fatal) => Ok(Some(Fault::Start(fatal.to_owned()))),
        // Before its logging is set up, the server prints plain messages.
        None => match stderr.iter().find_map(|line| line.strip_prefix("postgres: ")) {
            Some(why) => Ok(Some(Fault::Start(why.to_owned()))),
            None => Err(Program::failed("postgres", stderr.join("; "))),
        },
    }
}

/// The errors that the server reports for this file, with their lines.
fn errors(stderr: &[String], file: &TriedFile) -> Option<String> {
    let path = format!("\"{}\"", file.path.display());
    let mut found: Vec<String> = Vec::new();
    let mut message = "";
    for line in stderr {
        let (about, where_from) = match (line.strip_prefix("LOG:  "), line.strip_prefix("CONTEXT:  ")) {
            (Some(text), _) => {
                message = text;
                (text, text)
            }
            (_, Some(text)) => (message, text),
            _ => continue,
        };
        // A rule for TLS on a server without TLS never matches, which is no error.
        if !where_from.contains(&path) || about.contains("cannot match because") {
            continue;
        }
        let number = where_from.split_once("line ").and_then(|(_, rest)| {
            rest.split(|c: char| !c.is_ascii_digit())
                .next()?
                .parse::<usize>()
                .ok()
        });
        let about = about.split(&format!(" in file {path}")).next().unwrap_or(about);
        let about = about
            .replace(&format!("configuration file {path}"), "it")
            .replace(&path, "it");
        let text = number.and_then(|number| file.text.lines().nth(number.checked_sub(1)?));
        found.push(match (number, text) {
            (Some(number), Some(text)) => match config::private_part(text) {
                Some(private) => format!("line {number}: {}", config::without_words_of(private, &about)),
                None => format!("line {number}, '{}': {about}", text.trim()),
            },
            (Some(number), None) => format!("line {number}: {about}"),
            (None, _) => about.to_owned(),
        });
    }
    found.truncate(MAX_ERRORS);
    (!found.is_empty()).then(|| found.join("; "))
}

/// The directory and files of a test; removed when dropped.
pub(super) struct TrialDir {
    pub(super) dir: PathBuf,
    beside: Vec<PathBuf>,
}

impl Drop for TrialDir {
    fn drop(&mut self) {
        // A cancelled test leaves its shared memory behind.
        shared_memory::free(&self.dir);
        let files = self.beside.iter().map(|file| files::remove_file(file));
        let all = files.chain([files::remove_tree(&self.dir)]);
        for why in all.filter_map(Result::err) {
            tracing::debug!("{why}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, text: &str) -> TriedFile {
        TriedFile {
            is_elsewhere: false,
            path: path.into(),
            text: text.to_owned(),
        }
    }

    /// The messages of PostgreSQL 15.
    #[test]
    fn server_errors_are_mapped_to_the_configuration_line() {
        let tried = TriedFiles {
            hba: file(
                "/c/hba",
                "local all all trust\nhost all all all sram\nhostssl all all all md5\nhost a b all ldap ldapbindpasswd=x\n",
            ),
            ident: file("/c/ident", "m /foo\n"),
        };
        let to_lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
        let refused = to_lines(
            "LOG:  starting PostgreSQL 15.18\n\
             LOG:  invalid authentication method \"sram\"\n\
             CONTEXT:  line 2 of configuration file \"/c/hba\"\n\
             LOG:  hostssl record cannot match because SSL is disabled\n\
             HINT:  Set ssl = on in postgresql.conf.\n\
             CONTEXT:  line 3 of configuration file \"/c/hba\"\n\
             LOG:  authentication method \"ldap\" requires argument \"ldapserver\" to be set\n\
             CONTEXT:  line 4 of configuration file \"/c/hba\"\n\
             FATAL:  could not load pg_hba.conf",
        );
        let why = "line 2, 'host all all all sram': invalid authentication method \"sram\"; line 4: \
             authentication method \"ldap\" requires argument \"ldapserver\" to be set";
        assert_eq!(read(&refused, &tried).unwrap(), Some(Fault::Hba(why.to_owned())));
        let mapped = to_lines(
            "LOG:  missing entry in file \"/c/ident\" at end of line 1\n\
             FATAL:  required WAL directory \"pg_wal\" does not exist\n\
             LOG:  startup process (PID 7) exited with exit code 1",
        );
        let why = "line 1, 'm /foo': missing entry".to_owned();
        assert_eq!(read(&mapped, &tried).unwrap(), Some(Fault::Ident(why)));
        assert_eq!(read(&mapped[1..], &tried).unwrap(), None);
        let why = "could not access file \"nolib\": No such file or directory";
        let library = [format!("FATAL:  {why}")];
        assert_eq!(
            read(&library, &tried).unwrap(),
            Some(Fault::Start(why.to_owned()))
        );
        let why = "superuser_reserved_connections (3) must be less than max_connections (3)";
        let early = [format!("postgres: {why}")];
        assert_eq!(read(&early, &tried).unwrap(), Some(Fault::Start(why.to_owned())));
        assert!(read(&[], &tried).is_err());
    }

    #[test]
    fn an_error_quotes_no_option_of_a_rule() {
        let stderr = [
            "LOG:  unknown option: hunter2",
            "CONTEXT:  line 1 of configuration file \"/hba\"",
        ];
        let found = errors(
            &stderr.map(str::to_owned),
            &file("/hba", "host a b all ldap ldapbindpw=my hunter2"),
        );
        assert_eq!(found.unwrap(), "line 1: unknown option: ********");
    }
}
