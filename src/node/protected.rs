//! Keeps the newest protected settings that this node has verified, so that a Raft leader can neither remove them nor bring back older ones.

use matriarch_base::durable;
use matriarch_core::cluster::Settings;
use matriarch_core::config::{self, Config, SealKeys, Sealed};
use matriarch_watch::Latest;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The file in the Raft directory. It is a copy of a part of the dynamic configuration, so an invalid one counts as missing.
const FILE: &str = "protected-settings.json";

/// What a node with `postgresql.dynamic_commands: false` takes from the dynamic configuration.
#[derive(Clone)]
pub struct ProtectedSettings {
    keys: Option<SealKeys>,
    file: PathBuf,
    in_force: watch::Sender<Arc<Sealed>>,
}

impl ProtectedSettings {
    /// `None` if the node takes everything. Blocking.
    pub fn open(config: &Config) -> Option<Self> {
        if config.postgresql.as_ref()?.dynamic_commands {
            return None;
        }
        let (keys, file) = (config.seal_keys(), config.raft.data_dir.join(FILE));
        let kept = std::fs::read_to_string(&file).ok();
        let kept = keys
            .as_ref()
            .zip(kept)
            .and_then(|(keys, text)| keys.verify(&text));
        Some(Self {
            keys,
            file,
            in_force: watch::Sender::new(Arc::new(kept.unwrap_or_default())),
        })
    }

    /// Reduces `settings`, which were read from `config`, to what is allowed or sealed. Blocking.
    pub(super) fn restrict(&self, settings: &mut Settings, config: &str) {
        let verified = self
            .keys
            .as_ref()
            .and_then(|keys| Some((keys, keys.verify(config)?)));
        if let Some((keys, version)) = verified.filter(|(_, it)| it.supersedes(&self.in_force.latest())) {
            if let Err(why) = durable::replace(&self.file, keys.text(&version).as_bytes()) {
                tracing::warn!("could not write {}: {why}", self.file.display());
            }
            self.in_force.send_replace(Arc::new(version));
        }
        let in_force = self.in_force.latest();
        config::without_commands(settings);
        in_force.add_to(settings);
        settings.unverified = in_force.differences(config);
        settings.sealed_digest = in_force.digest();
        let is_sealed = *in_force != Sealed::default();
        for key in config::changed_commands("{}", config) {
            if !(is_sealed && config::can_be_sealed(&key)) {
                tracing::warn!(
                    "dynamic configuration: {key} is ignored while postgresql.dynamic_commands is false"
                );
            }
        }
    }

    /// As [`SealKeys::amend`]; `None` also without a key.
    ///
    /// # Errors
    /// As there.
    pub fn seal(&self, current: &str, new: &str, wall_ms: u64) -> Result<Option<String>, config::Invalid> {
        let amend = |keys: &SealKeys| keys.amend(&self.in_force.latest(), current, new, wall_ms);
        self.keys.as_ref().map_or(Ok(None), amend)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_replay_nor_a_removal_takes_effect_even_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "scope: c\nname: n\nrestapi: {{listen: '127.0.0.1:8008'}}\nraft: {{self_addr: '127.0.0.1:2222', data_dir: '{}'}}\n\
             postgresql:\n  listen: 127.0.0.1:5432\n  data_dir: /d\n  dynamic_commands: false\n  settings_key: {}\n  \
             authentication: {{superuser: {{username: a}}, replication: {{username: b}}}}\n",
            dir.path().display(),
            "k".repeat(32)
        );
        let env = [("MATRIARCH_CONFIGURATION".to_owned(), text)].into();
        let node = config::load(std::path::Path::new(""), &env).unwrap().config;
        let rules = |rule: &str| format!(r#"{{"postgresql": {{"pg_hba": ["{rule}"]}}}}"#);
        let apply = |protected: &ProtectedSettings, config: &str| {
            let mut settings = config::settings(config).unwrap();
            protected.restrict(&mut settings, config);
            (
                settings.postgresql.pg_hba.unwrap_or_default().concat(),
                settings.unverified.concat(),
            )
        };
        let protected = ProtectedSettings::open(&node).unwrap();
        assert_eq!(
            apply(&protected, &rules("unsealed")),
            (String::new(), String::new())
        );
        let old = protected.seal("{}", &rules("old"), 0).unwrap().unwrap();
        assert_eq!(apply(&protected, &old).0, "old");
        let new = protected.seal(&old, &rules("new"), 0).unwrap().unwrap();
        assert_eq!(apply(&protected, &new), ("new".to_owned(), String::new()));
        let restarted = ProtectedSettings::open(&node).unwrap();
        for forged in [&old, "{}", &new.replace("new", "forged")] {
            assert_eq!(
                apply(&restarted, forged),
                ("new".to_owned(), "pg_hba".to_owned()),
                "{forged}"
            );
        }
    }
}
