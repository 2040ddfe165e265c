//! A pgBackRest repository that all nodes share, and that can be made to be slow, hang or fail.

use super::Error;
use super::server::run_as_postgres;
use crate::addresses::POSTGRES_PORT;
use crate::cluster::chown_to_postgres;
use crate::node::Node;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// How the repository behaves for the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It answers at once.
    Normal,
    /// Every `archive-push` takes 4 s longer.
    Slow,
    /// No command returns until the condition changes.
    Hung,
    /// Every command fails at once.
    Failing,
}

/// The repository.
#[derive(Clone)]
pub struct Archive {
    dir: PathBuf,
    pgbackrest: PathBuf,
}

impl Archive {
    /// The pgBackRest executable: `PGBACKREST`, else the one in `PATH`.
    pub fn executable() -> Option<PathBuf> {
        if let Some(path) = std::env::var_os("PGBACKREST") {
            return Some(path.into());
        }
        let path = std::env::var_os("PATH")?;
        let mut candidates = std::env::split_paths(&path).map(|dir| dir.join("pgbackrest"));
        candidates.find(|candidate| candidate.is_file())
    }

    /// Creates an empty repository below `parent`, and the script through which the nodes run `pgbackrest`.
    pub fn new(parent: &Path, pgbackrest: PathBuf) -> Result<Self, Error> {
        let archive = Self {
            dir: parent.join("archive"),
            pgbackrest,
        };
        fs::create_dir(&archive.dir)?;
        chown_to_postgres(&archive.dir);
        fs::create_dir(archive.dir.join("repository"))?;
        chown_to_postgres(&archive.dir.join("repository"));
        let script = format!(
            "#!/bin/sh\n\
             if [ -e {dir}/failing ]; then exit 1; fi\n\
             if [ -e {dir}/hung ]; then echo >>{dir}/delayed; fi\n\
             while [ -e {dir}/hung ]; do sleep 0.2; done\n\
             case \"$*\" in *archive-push*) if [ -e {dir}/slow ]; then echo >>{dir}/delayed; sleep 4; fi ;; esac\n\
             exec {} \"$@\"\n",
            archive.pgbackrest.display(),
            dir = archive.dir.display()
        );
        let path = archive.dir.join("pgbackrest");
        fs::write(&path, script)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(archive)
    }

    /// Writes the `pgbackrest.conf` of the server in `dir/data`, and returns the options that select it.
    fn configure(&self, dir: &Path) -> Result<[String; 2], Error> {
        let text = format!(
            "[global]\nrepo1-path={}/repository\nlock-path={dir}/pgbackrest-lock\nlog-level-file=off\nlog-level-console=warn\n\
             compress-type=lz4\nrepo1-bundle=y\nstart-fast=y\n\n\
             [main]\npg1-path={dir}/data\npg1-port={POSTGRES_PORT}\npg1-socket-path={dir}/socket\n",
            self.dir.display(),
            dir = dir.display()
        );
        fs::write(dir.join("pgbackrest.conf"), text)?;
        Ok(options(dir))
    }

    /// Configures pgBackRest on a node, and returns its `archive_command` and its `restore_command`.
    pub fn commands(&self, node: &Node) -> Result<(String, String), Error> {
        let options = self.configure(&node.dir)?.join(" ");
        let program = format!("{}/pgbackrest {options}", self.dir.display());
        Ok((
            format!("{program} archive-push %p"),
            format!("{program} archive-get %f \"%p\""),
        ))
    }

    /// The `backup` section of a node file that uses this repository, with intervals of minutes.
    pub fn section(&self) -> serde_json::Value {
        serde_json::json!({
            "repository": self.dir.join("repository"),
            "binary": self.dir.join("pgbackrest"),
            "stanza": "main",
            "interval": "5min",
            "full_interval": "15min",
            "test_interval": "15min",
        })
    }

    fn run(&self, dir: &Path, arguments: &[&str]) -> Result<(), Error> {
        let [config, stanza] = options(dir);
        run_as_postgres(&self.pgbackrest, &[&[&config[..], &stanza], arguments].concat()).map(drop)
    }

    /// Initializes the repository from the primary.
    pub fn create_stanza(&self, primary: &Node) -> Result<(), Error> {
        self.run(&primary.dir, &["stanza-create"])
    }

    /// Begins a new series for the major version of the primary in the node directory `dir`.
    pub fn upgrade_stanza(&self, dir: &Path) -> Result<(), Error> {
        self.run(dir, &["stanza-upgrade"])
    }

    /// Takes a full backup of the primary in the node directory `dir`. A run takes only one of each major version.
    pub fn back_up(&self, dir: &Path) -> Result<(), Error> {
        self.run(dir, &["--type=full", "--archive-timeout=180", "backup"])
    }

    /// Restores the backup into `dir/data`, as an operator would: no target and no timeline are given. `dir` is replaced.
    pub fn restore(&self, dir: &Path) -> Result<(), Error> {
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        fs::create_dir(dir)?;
        chown_to_postgres(dir);
        self.configure(dir)?;
        self.run(dir, &["--archive-mode=off", "restore"])
    }

    /// Every archived WAL segment and history file, sorted by name.
    pub fn files(&self) -> Result<Vec<PathBuf>, Error> {
        let mut files = Vec::new();
        let mut dirs = vec![self.dir.join("repository/archive/main")];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    dirs.push(entry.path());
                } else if entry.file_name().as_encoded_bytes().starts_with(b"0") {
                    files.push(entry.path());
                }
            }
        }
        files.sort();
        Ok(files)
    }

    /// Changes how the repository behaves.
    pub fn set(&self, condition: Condition) -> Result<(), Error> {
        for (marker, when) in [
            ("slow", Condition::Slow),
            ("hung", Condition::Hung),
            ("failing", Condition::Failing),
        ] {
            let path = self.dir.join(marker);
            if when == condition {
                fs::write(path, "")?;
            } else if path.exists() {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// How many commands have been delayed since the repository was created.
    pub fn delayed(&self) -> u64 {
        fs::metadata(self.dir.join("delayed")).map_or(0, |file| file.len())
    }
}

fn options(dir: &Path) -> [String; 2] {
    [
        format!("--config={}/pgbackrest.conf", dir.display()),
        "--stanza=main".to_owned(),
    ]
}
