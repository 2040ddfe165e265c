//! `matriarch migrate FILE`: reports what happens to each key of a Patroni node file, and writes the file for Matriarch.
//!
//! Without `--output` everything goes to standard output, the report as comments above the file: `matriarch migrate
//! patroni.yml > node.yml` gives a valid node file, once the lines under "to do" are done.

use crate::cli::{CliError, Console};
use clap::Args;
use matriarch_core::config::{self, Migration, MigrationOptions, Problem};
use nix::unistd::{Uid, User, geteuid};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{DirBuilder, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// Longest line in the list of keys, characters.
const WIDTH: usize = 100;

const MODES: [&str; 3] = ["quorum", "on", "off"];

/// Convert a Patroni configuration file and report how each key is handled
#[derive(Args, Debug)]
pub struct Migrate {
    /// Patroni configuration file
    file: PathBuf,
    /// Write the result to this file, which must not exist (default: standard output)
    #[arg(short, long)]
    output: Option<PathBuf>,
    /// Raft address of another node; repeat for each node
    #[arg(long = "partner", value_name = "HOST:PORT")]
    partners: Vec<String>,
    /// Change ttl to this many seconds
    #[arg(long, value_name = "SECONDS")]
    ttl: Option<f64>,
    /// The mode for a cluster that has none: with quorum or on, commits wait for a standby; with off, a failover can lose them
    #[arg(long, value_name = "MODE", value_parser = MODES)]
    synchronous_mode: Option<String>,
    /// Keep accepting the REST API's password from other hosts without TLS
    #[arg(long)]
    allow_plain_http: bool,
    /// Keep giving PostgreSQL's passwords to servers whose identity is not verified
    #[arg(long)]
    allow_unverified_servers: bool,
}

impl Migrate {
    /// Exits with 1 if the file has a key that Matriarch refuses.
    pub(crate) fn execute(
        self,
        env: &BTreeMap<String, String>,
        console: &mut Console<'_>,
    ) -> Result<u8, CliError> {
        let mut wishes = MigrationOptions {
            allowed: Vec::new(),
            synchronous_mode: self.synchronous_mode,
            partners: self.partners,
            ttl: self.ttl.map(|ttl| ttl.to_string()),
        };
        let undecided = config::migration(&self.file, env, &wishes)?.refused;
        // Without --output, standard output is the file.
        let may_ask = self.output.is_some() && console.is_interactive();
        for (key, is_allowed) in [
            (config::ALLOW_PLAIN_HTTP, self.allow_plain_http),
            (config::ALLOW_UNVERIFIED_SERVERS, self.allow_unverified_servers),
        ] {
            let Some(problem) = undecided.iter().find(|problem| problem.key == key) else {
                continue;
            };
            let question = format!("{key} {}.\nSet it to true?", problem.message);
            if is_allowed || (may_ask && console.confirm(&question)?) {
                wishes.allowed.push(key);
            }
        }
        let lacks_mode = undecided
            .iter()
            .any(|problem| problem.key == config::SYNCHRONOUS_MODE);
        while may_ask && lacks_mode && wishes.synchronous_mode.is_none() {
            let question = "synchronous_mode is not set, so a failover can lose the latest commits. With quorum, commits wait for a \
                standby instead.\n\
                Which mode should the cluster use (quorum, on or off)?";
            let answer = console.ask(question, Some("quorum"))?;
            if MODES.contains(&answer.as_str()) {
                wishes.synchronous_mode = Some(answer);
            }
        }
        let mut done = config::migration(&self.file, env, &wishes)?;
        done.to_do.extend(super::migrate_vip::to_do(Path::new("/")));
        let report = report(&self.file, &done);
        match &self.output {
            None => console.print_raw(&format!("{}\n{}", commented(&report), done.text))?,
            Some(output) => {
                let reader = Reader::of(&self.file, done.data_dir.as_deref());
                let next = write(output, &done.text, &reader)?;
                console.print(&format!("{report}\nWrote {}. Next: {next}\n", output.display()))?;
            }
        }
        Ok(u8::from(!done.refused.is_empty()))
    }
}

/// Owner and mode of the new file, which holds passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reader {
    uid: u32,
    gid: u32,
    mode: u32,
}

impl Reader {
    /// The owner of the data directory, as whom the daemon runs. Without data on this machine, owner and group of Patroni's
    /// file, but never all users.
    fn of(patroni: &Path, data_dir: Option<&Path>) -> Self {
        let owner = data_dir.and_then(|dir| dir.metadata().ok());
        if let Some(owner) = owner.filter(|owner| owner.uid() != 0) {
            return Self {
                uid: owner.uid(),
                gid: owner.gid(),
                mode: 0o600,
            };
        }
        patroni.metadata().map_or(
            Self {
                uid: geteuid().as_raw(),
                gid: nix::unistd::getegid().as_raw(),
                mode: 0o600,
            },
            |file| Self {
                uid: file.uid(),
                gid: file.gid(),
                mode: 0o600 | file.mode() & 0o040,
            },
        )
    }

    fn name(self) -> String {
        let user = User::from_uid(Uid::from_raw(self.uid)).ok().flatten();
        user.map_or_else(|| self.uid.to_string(), |user| user.name)
    }
}

/// Writes the file, never over an existing one, and creates its directory. Returns the command to run next.
fn write(output: &Path, text: &str, reader: &Reader) -> Result<String, CliError> {
    let refuse = |path: &Path, error: std::io::Error| {
        CliError::Refused(format!("--output: {}: {error}", path.display()))
    };
    if let Some(dir) = output.parent() {
        make(dir).map_err(|error| refuse(dir, error))?;
    }
    let written = || {
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(output)?;
        file.write_all(text.as_bytes())?;
        let given = fchown(&file, Some(reader.uid), Some(reader.gid)).is_ok();
        file.set_permissions(Permissions::from_mode(reader.mode))?;
        Ok(given)
    };
    let given = written().map_err(|error| refuse(output, error))?;
    let file = matriarch_core::text::shell_word(output.display());
    let user = reader.name();
    Ok(if !given {
        format!("as root, chown {user} {file}; then, as {user}, matriarch check {file}")
    } else if geteuid().as_raw() == reader.uid {
        format!("matriarch check {file}")
    } else {
        format!("sudo -u {user} matriarch check {file}")
    })
}

/// Creates a directory, and those above it, that the daemon's user can enter, whatever the umask is.
fn make(dir: &Path) -> std::io::Result<()> {
    if dir.as_os_str().is_empty() || dir.exists() {
        return Ok(());
    }
    if let Some(above) = dir.parent() {
        make(above)?;
    }
    DirBuilder::new().mode(0o755).create(dir)?;
    std::fs::set_permissions(dir, Permissions::from_mode(0o755))
}

fn commented(report: &str) -> String {
    report.lines().fold(String::new(), |mut text, line| {
        let _ = writeln!(text, "# {line}");
        text.replace("# \n", "#\n")
    })
}

/// The report, section by section; empty sections are left out.
fn report(file: &Path, done: &Migration) -> String {
    let mut text = format!("Migration report for {}\n", file.display());
    // The heading already names the file.
    let short = |problem: &Problem| match problem.line {
        Some(line) if Path::new(&problem.source_name) == file => Problem {
            source_name: format!("line {line}"),
            line: None,
            ..problem.clone()
        }
        .to_string(),
        _ => problem.to_string(),
    };
    let plain = |problems: &[Problem]| problems.iter().map(short).collect::<Vec<_>>();
    let obeyed = format!("Supported unchanged ({} keys)", done.obeyed.len());
    section(&mut text, &obeyed, &wrapped(&done.obeyed));
    section(&mut text, "Supported with a different effect", &done.changed);
    section(
        &mut text,
        "Ignored (can be kept or removed)",
        &plain(&done.without_effect),
    );
    section(
        &mut text,
        "Rejected (must be fixed before the node can start)",
        &plain(&done.refused),
    );
    section(&mut text, "Notes", &done.notes);
    section(&mut text, "Added", done.added.as_slice());
    section(&mut text, "To do", &done.to_do);
    text
}

fn section(text: &mut String, title: &str, lines: &[String]) {
    if lines.is_empty() {
        return;
    }
    let _ = writeln!(text, "\n{title}:");
    for line in lines.iter().flat_map(|line| line.lines()) {
        let _ = writeln!(text, "  {line}");
    }
}

fn wrapped(words: &[String]) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() + 2 <= WIDTH => {
                line.push_str(", ");
                line.push_str(word);
            }
            _ => lines.push(word.clone()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fixtures::recorded;

    fn migrated(file: &str, wishes: &MigrationOptions) -> (String, Migration) {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cli/testdata/migrate");
        let file = dir.join(file);
        let env = [("HOME".to_owned(), "/var/lib/pgsql".to_owned())].into();
        let done = config::migration(&file, &env, wishes).unwrap();
        let shown = report(&file, &done).replace(&format!("{}/", dir.display()), "");
        (shown, done)
    }

    /// Typical Patroni files: report and new file as one text.
    #[test]
    fn typical_patroni_files_are_migrated_as_recorded() {
        for (file, wishes) in [
            (
                "etcd3",
                MigrationOptions {
                    ttl: Some("2".into()),
                    ..MigrationOptions::default()
                },
            ),
            (
                "consul",
                MigrationOptions {
                    partners: vec!["10.2.0.2".into(), "10.2.0.3:2223".into()],
                    ttl: Some("3".into()),
                    allowed: vec![config::ALLOW_UNVERIFIED_SERVERS],
                    synchronous_mode: Some("quorum".into()),
                },
            ),
            ("refused", MigrationOptions::default()),
        ] {
            let (shown, done) = migrated(&format!("{file}.yml"), &wishes);
            recorded(
                &format!("src/cli/testdata/migrate/{file}.txt"),
                &format!("{}\n{}", commented(&shown), done.text),
            );
        }
    }

    /// What `check` and `migrate` say of files like those that the best-known templates make. A file that is refused for nothing
    /// but its example of a secret becomes a valid one.
    #[test]
    fn files_from_common_templates_are_checked_and_migrated() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cli/testdata/templates");
        let env = [("HOME".to_owned(), "/var/lib/postgresql".to_owned())].into();
        let files = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
        for file in files.filter(|file| file.extension().is_some_and(|end| end == "yml")) {
            let (loaded, problems) = config::load_all(&file, &env);
            let mut text = String::from("matriarch check\n\n");
            problems
                .iter()
                .for_each(|why| writeln!(text, "error: {why}").unwrap());
            let warnings = loaded.into_iter().flat_map(|loaded| loaded.warnings);
            warnings.for_each(|why| writeln!(text, "warning: {why}").unwrap());
            let wishes = MigrationOptions {
                ttl: Some("2".to_owned()),
                ..MigrationOptions::default()
            };
            let done = config::migration(&file, &env, &wishes).unwrap();
            write!(text, "\nmatriarch migrate --ttl 2\n\n{}", report(&file, &done)).unwrap();
            let name = file.file_stem().unwrap().to_str().unwrap();
            recorded(
                &format!("src/cli/testdata/templates/{name}.txt"),
                &text.replace(&format!("{}/", dir.display()), ""),
            );
            let own = tempfile::tempdir().unwrap();
            let made = own.path().join("node.yml");
            let whole = format!("{}\n{}", commented(&report(&file, &done)), done.text);
            std::fs::write(&made, whole.replace("change-me", "secret")).unwrap();
            let (loaded, mut left) = config::load_all(&made, &env);
            left.extend(loaded.into_iter().flat_map(|loaded| loaded.exposures));
            // Only the data directory shows whether the mode must be chosen.
            let is_of_file =
                |why: &&Problem| !["raft.password", config::SYNCHRONOUS_MODE].contains(&why.key.as_str());
            let refused = done.refused.iter().filter(is_of_file);
            assert_eq!(left.len(), refused.count(), "{name}: {left:?}");
        }
    }

    /// Every input is kept, and the output is a valid node file.
    #[test]
    fn the_migration_output_is_a_valid_node_file() {
        let wishes = MigrationOptions {
            allowed: vec![config::ALLOW_PLAIN_HTTP, config::ALLOW_UNVERIFIED_SERVERS],
            ..MigrationOptions::default()
        };
        let (shown, done) = migrated("etcd3.yml", &wishes);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yml");
        let text = format!("{}\n{}", commented(&shown), done.text);
        // As the first line under "to do" says.
        std::fs::write(&file, text.replace("change-me", "secret")).unwrap();
        let loaded = config::load(&file, &BTreeMap::new()).unwrap();
        assert_eq!(
            loaded.config.raft.partner_addrs,
            ["10.1.0.12:2222", "10.1.0.13:2222"]
        );
        assert_eq!(loaded.exposures, []);
        // A second run finds the section and adds nothing.
        let again = config::migration(&file, &BTreeMap::new(), &wishes).unwrap();
        assert_eq!(again.added, None);
    }

    /// The directory is created, and only the user that runs the daemon can read the file.
    #[test]
    fn the_output_file_is_private_to_the_daemon_user_and_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let patroni = dir.path().join("patroni.yml");
        let data = dir.path().join("data");
        std::fs::write(&patroni, "").unwrap();
        std::fs::set_permissions(&patroni, Permissions::from_mode(0o644)).unwrap();
        std::fs::create_dir(&data).unwrap();
        let root = geteuid().is_root();
        if root {
            std::os::unix::fs::chown(&data, Some(65_534), Some(65_534)).unwrap();
        }
        let file = dir.path().join("etc/matriarch/node.yml");
        let reader = Reader::of(&patroni, Some(&data));
        let next = write(&file, "one", &reader).unwrap();
        let made = file.metadata().unwrap();
        assert_eq!(
            (made.uid(), made.mode() & 0o777),
            (data.metadata().unwrap().uid(), 0o600)
        );
        assert_eq!(next.starts_with("sudo -u "), root, "{next}");
        let entered = file.parent().unwrap().metadata().unwrap();
        assert_eq!(entered.mode() & 0o777, 0o755);
        assert!(
            write(&file, "two", &reader)
                .unwrap_err()
                .to_string()
                .contains("--output")
        );
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "one");
        // Without data: owner and group of Patroni's file, but not all users.
        assert_eq!(Reader::of(&patroni, None).mode, 0o640);
    }

    #[test]
    fn a_mode_is_required_and_written_unless_patroni_has_saved_one() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("patroni.yml");
        let data = dir.path().display();
        let text =
            format!("scope: s\nname: n1\nbootstrap:\n  dcs:\n    ttl: 30\npostgresql:\n  data_dir: {data}\n");
        std::fs::write(&file, text).unwrap();
        // Whether the mode is missing, and whether it must be changed afterward.
        let outcome = |saved: &str, mode: Option<&str>| {
            std::fs::write(dir.path().join(config::KEPT_BY_PATRONI), saved).unwrap();
            let wishes = MigrationOptions {
                synchronous_mode: mode.map(str::to_owned),
                ..MigrationOptions::default()
            };
            let done = config::migration(&file, &BTreeMap::new(), &wishes).unwrap();
            (
                done.refused.iter().any(|why| why.key == config::SYNCHRONOUS_MODE),
                done.to_do.concat().contains("edit-config -s synchronous_mode="),
            )
        };
        assert_eq!(outcome("{}", None), (true, false));
        assert_eq!(outcome("{}", Some("off")), (false, false));
        assert_eq!(outcome("{}", Some("quorum")), (false, false));
        assert_eq!(outcome(r#"{"synchronous_mode":true}"#, None), (false, false));
        assert_eq!(
            outcome(r#"{"synchronous_mode":false}"#, Some("quorum")),
            (false, true)
        );
        for bootstrap in [
            "",
            "bootstrap:\n  initdb: [data-checksums]\n",
            "bootstrap: {dcs: {ttl: 30}}\n",
        ] {
            std::fs::write(
                &file,
                format!("scope: s\n{bootstrap}postgresql:\n  data_dir: {data}"),
            )
            .unwrap();
            assert_eq!(outcome("{}", Some("quorum")), (false, false), "{bootstrap}");
        }
    }

    /// A given `ttl` is written if the file has none, and the values that Patroni keeps beside the data are reported.
    #[test]
    fn a_requested_ttl_is_written_and_overrides_patronis_saved_value() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().display();
        let text = format!(
            "scope: s\nname: n1\nbootstrap:\n  dcs:\n    # seconds\n    loop_wait: 10\npostgresql:\n  \
             data_dir: {data}\n  listen: 10.0.0.1:5432\n"
        );
        let file = dir.path().join("patroni.yml");
        std::fs::write(&file, &text).unwrap();
        let kept = r#"{"ttl":30,"slots":{"My Slot":0}}"#;
        std::fs::write(dir.path().join(config::KEPT_BY_PATRONI), kept).unwrap();
        let migrated = |ttl: &str| {
            let wishes = MigrationOptions {
                ttl: Some(ttl.to_owned()),
                ..MigrationOptions::default()
            };
            config::migration(&file, &BTreeMap::new(), &wishes).unwrap()
        };
        let done = migrated("2");
        assert!(
            done.text
                .contains("    # seconds\n    ttl: 2\n    loop_wait: 10\n"),
            "{}",
            done.text
        );
        let notes = done.notes.join("\n");
        assert!(
            notes.contains("initial dynamic configuration is taken from")
                && notes.contains("not imported: slots.My Slot"),
            "{notes}"
        );
        assert!(!notes.contains("30"), "{notes}");
        assert!(migrated("25").text.contains("ttl: 25s\n"));
    }
}
