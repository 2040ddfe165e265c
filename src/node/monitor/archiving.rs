//! Determines whether this member archives WAL as primary, and whether it should (`docs/design.md`, section 10).

use matriarch_base::durable;
use matriarch_core::cluster::Archiving;
use matriarch_core::config::archive_method;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The file in the Raft directory that exists if the cluster has archived WAL. It holds what this node's configuration said then.
const FILE: &str = "archiving-seen";

/// What the state is derived from.
#[derive(Clone, PartialEq)]
pub(super) struct Situation {
    pub(super) raft_dir: PathBuf,
    pub(super) data_dir: PathBuf,
    /// The parameters of the node file and the dynamic configuration, and those of the server.
    pub(super) configured: BTreeMap<String, String>,
    pub(super) actual: BTreeMap<String, String>,
    /// The state that the primary has reported, which may be this member; [`Archiving::Off`] in a standby cluster.
    pub(super) of_primary: Option<Archiving>,
    pub(super) is_primary: bool,
}

impl Situation {
    /// Determines the state, and updates the file; blocking.
    pub(super) fn assess(&self) -> io::Result<Archiving> {
        let file = self.raft_dir.join(FILE);
        let seen = match std::fs::read_to_string(&file) {
            Err(why) if why.kind() == ErrorKind::NotFound => None,
            contents => Some(contents?),
        };
        let is_configured = archive_method(&self.configured).is_some();
        let mode = self.configured.get("archive_mode").map_or("", String::as_str);
        let intent = format!("{mode} {is_configured}\n");
        let is_unchanged = seen.as_ref() == Some(&intent);
        let own = match archive_method(&self.actual) {
            Some(("archive_command", command)) if !has_program(command, &self.data_dir)? => {
                Archiving::ProgramMissing
            }
            Some(_) => Archiving::On,
            None if is_unchanged => Archiving::Ceased,
            None => Archiving::Off,
        };
        match if self.is_primary {
            Some(own)
        } else {
            self.of_primary
        } {
            Some(Archiving::Off) => durable::remove(&file)?,
            // A configuration that turns archiving off is not recorded, although it takes effect only later.
            Some(_) if !is_unchanged && (seen.is_none() || is_configured) => {
                durable::replace(&file, intent.as_bytes())?
            }
            _ => {}
        }
        Ok(own)
    }
}

/// Whether the shell finds the first word of a command. A word that needs expansion is assumed to be found.
fn has_program(command: &str, dir: &Path) -> io::Result<bool> {
    let word = command.split_whitespace().next().unwrap_or_default();
    if !word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
    {
        return Ok(true);
    }
    let script = r#"case $0 in */*) test -x "$0" ;; *) command -v "$0" ;; esac"#;
    let mut shell = Command::new("/bin/sh");
    shell
        .args(["-c", script, word])
        .current_dir(dir)
        .stdin(Stdio::null());
    Ok(shell.output()?.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archiving_has_ceased_unless_the_configuration_has_turned_it_off() {
        use Archiving::{Ceased, Off, On, ProgramMissing};
        let dir = tempfile::tempdir().unwrap();
        let parameters = |command: &str| {
            BTreeMap::from(
                [("archive_mode", "on"), ("archive_command", command)]
                    .map(|(name, value)| (name.into(), value.into())),
            )
        };
        for (step, configured, actual, other_primary, expected) in [
            ("a new cluster", "/bin/true", "/bin/true", None, Off),
            ("ALTER SYSTEM elsewhere", "/bin/true", "/bin/true", Some(On), Off),
            ("the promotion", "/bin/true", "/bin/true", None, Ceased),
            ("a wrong repair", "nowhere %p", "nowhere %p", None, ProgramMissing),
            ("the repair", "cp %p /a", "cp %p /a", None, On),
            ("ALTER SYSTEM here", "cp %p /a", "true", None, Ceased),
            ("turned off, before the reload", "/bin/true", "cp %p /a", None, On),
            ("after the reload", "/bin/true", "/bin/true", None, Off),
        ] {
            let situation = Situation {
                raft_dir: dir.path().into(),
                data_dir: dir.path().into(),
                configured: parameters(configured),
                actual: parameters(actual),
                of_primary: other_primary,
                is_primary: other_primary.is_none(),
            };
            assert_eq!(situation.assess().unwrap(), expected, "{step}");
        }
    }
}
