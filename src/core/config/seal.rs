//! Lets the owner of a member set commands, libraries and access rules for all nodes, although they have `dynamic_commands: false`
//! (`docs/design.md`, section 8).
//!
//! ```text
//!  edit-config at the Unix socket -> the protected entries, a serial number and their HMAC -> the dynamic configuration
//!                                                         each node: verify -> keep the newest in a file -> apply
//! ```
//!
//! The *protected entries* are those below `postgresql` that are not on the allow list.

use super::commands::{is_allowed_parameter, is_allowed_path};
use super::model::Config;
use super::problem::Invalid;
use super::secret::Secret;
use crate::cluster::{SEAL, Settings};
use hmac::{Hmac, KeyInit, Mac};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// The section with the protected entries.
pub(super) const SECTION: &str = "postgresql";
/// Its key for the record of `rotate-passwords`.
pub(super) const ROTATION: &str = "password_rotation";

/// The values that are not objects, by their paths below [`SECTION`].
type Entries = BTreeMap<Vec<String>, Value>;

/// A version of the protected entries that the holder of a key has sealed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sealed {
    /// A later version has a higher one.
    serial: u64,
    entries: Entries,
}

impl Sealed {
    /// Whether it may replace `other`. An older version is a replay.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.serial >= other.serial && self != other
    }

    /// Identifies the entries without a key; empty if nothing was ever sealed.
    pub fn digest(&self) -> String {
        if *self == Self::default() {
            return String::new();
        }
        digest(&self.entries)
    }

    /// Adds the entries to settings from which [`without_commands`](super::without_commands) has removed them.
    pub fn add_to(&self, settings: &mut Settings) {
        let config = with_entries(json!({}), &self.entries);
        // They were checked before they were sealed.
        let Ok(trusted) = super::settings(&config.to_string()) else {
            return;
        };
        let (to, from) = (&mut settings.postgresql, trusted.postgresql);
        let is_protected = |(name, _): &(String, String)| !is_allowed_parameter(name);
        to.parameters
            .extend(from.parameters.into_iter().filter(is_protected));
        to.recovery_conf
            .extend(from.recovery_conf.into_iter().filter(is_protected));
        (to.pg_hba, to.pg_ident, to.rotation) = (from.pg_hba, from.pg_ident, from.rotation);
        let detached_repo = to.shared.detached_repo;
        to.shared = from.shared;
        to.shared.detached_repo = detached_repo;
    }

    /// The keys whose values in this dynamic configuration are not those of this version. In one that was never sealed, all are ignored.
    pub fn differences(&self, config: &str) -> Vec<String> {
        let config = parsed(config);
        if config.get(SEAL).is_none() && *self == Self::default() {
            return Vec::new();
        }
        let found = entries(&config);
        changed(&self.entries, &found)
            .map(|path| path.join("."))
            .collect()
    }
}

/// The keys of a cluster. The first one seals, and any verifies.
#[derive(Clone, Debug)]
pub struct SealKeys {
    scope: String,
    secrets: Vec<Secret>,
}

impl SealKeys {
    /// The version in a dynamic configuration, if its seal is valid.
    pub fn verify(&self, config: &str) -> Option<Sealed> {
        let config = parsed(config);
        let (serial, digits) = config.get(SEAL)?.as_str()?.split_once(':')?;
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let tag: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        let found = Sealed {
            serial: serial.parse().ok()?,
            entries: entries(&config),
        };
        let mut all = self.secrets.iter().filter_map(|secret| self.mac(secret, &found));
        all.any(|mac| mac.verify_slice(&tag).is_ok()).then_some(found)
    }

    /// A text from which [`Self::verify`] returns this version.
    pub fn text(&self, version: &Sealed) -> String {
        self.seal(json!({}), version)
    }

    /// The configuration `new`, which an owner has made of `current`, sealed; `None` if it changes no protected entry. Only those changes are
    /// added to `in_force`, so that no entry takes effect which someone else has put there. A change of the seal itself asks for a seal of all entries.
    ///
    /// # Errors
    /// This node has verified no version, although there is one, so the other entries would be lost.
    pub fn amend(
        &self,
        in_force: &Sealed,
        current: &str,
        new: &str,
        wall_ms: u64,
    ) -> Result<Option<String>, Invalid> {
        let is_verified = *in_force != Sealed::default() || self.verify(current).is_some();
        let (current, new) = (parsed(current), parsed(new));
        let (before, after) = (entries(&current), entries(&new));
        let mut next = in_force.clone();
        // The time keeps the numbers rising if the newest version is lost with the Raft log.
        next.serial = in_force.serial.saturating_add(1).max(wall_ms);
        if current.get(SEAL) != new.get(SEAL) {
            next.entries = after;
        } else if before == after {
            return Ok(None);
        } else if current.get(SEAL).is_some() && !is_verified {
            return Err(Invalid::new(
                "this node's postgresql.settings_key does not verify settings_seal. Hint: use another node, or correct the key",
            ));
        } else {
            for path in changed(&before, &after) {
                match after.get(path) {
                    Some(value) => next.entries.insert(path.clone(), value.clone()),
                    None => next.entries.remove(path),
                };
            }
        }
        Ok(Some(self.seal(new, &next)))
    }

    fn seal(&self, config: Value, version: &Sealed) -> String {
        let mut config = with_entries(config, &version.entries);
        let version = Sealed {
            serial: version.serial,
            entries: entries(&config),
        };
        let mac = self.secrets.first().and_then(|secret| self.mac(secret, &version));
        if let Some((keys, mac)) = config.as_object_mut().zip(mac) {
            keys.insert(
                SEAL.to_owned(),
                format!("{}:{}", version.serial, digits(mac)).into(),
            );
        }
        config.to_string()
    }

    fn mac(&self, secret: &Secret, version: &Sealed) -> Option<Hmac<Sha256>> {
        mac(
            secret,
            json!([SEAL, self.scope, version.serial, Vec::from_iter(&version.entries)]),
        )
    }

    /// Hexadecimal digits that only the holders of the first key can compute.
    pub(super) fn derive(&self, purpose: &[&str]) -> String {
        let mac = self
            .secrets
            .first()
            .and_then(|secret| mac(secret, json!(["derived", self.scope, purpose])));
        mac.map(digits).unwrap_or_default()
    }
}

fn mac(secret: &Secret, mut message: Value) -> Option<Hmac<Sha256>> {
    message.sort_all_objects();
    let mut mac = Hmac::new_from_slice(secret.reveal().as_bytes()).ok()?;
    mac.update(message.to_string().as_bytes());
    Some(mac)
}

fn digits(mac: Hmac<Sha256>) -> String {
    hexadecimal(&mac.finalize().into_bytes())
}

fn digest(entries: &Entries) -> String {
    let mut message = json!(Vec::from_iter(entries));
    message.sort_all_objects();
    hexadecimal(&Sha256::digest(message.to_string()))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Config {
    /// `None` unless this node takes protected entries only with a seal.
    pub fn seal_keys(&self) -> Option<SealKeys> {
        let section = self.postgresql.as_ref()?;
        (!section.dynamic_commands && !section.settings_keys.is_empty()).then(|| SealKeys {
            scope: self.scope.clone(),
            secrets: section.settings_keys.clone(),
        })
    }

    /// The first dynamic configuration of a cluster, from `config`. Unless that has a valid seal, its protected entries are replaced by those
    /// of `bootstrap.dcs`; a server that `is_adopted` gets none, and so keeps its own rules and commands.
    pub fn sealed_first(&self, config: String, is_adopted: bool) -> String {
        let Some(keys) = self.seal_keys().filter(|keys| keys.verify(&config).is_none()) else {
            return config;
        };
        let mut first = Sealed::default();
        if !is_adopted {
            first.entries = entries(&parsed(&self.bootstrap.dcs));
        }
        keys.seal(parsed(&config), &first)
    }

    /// As [`Self::sealed_first`], for the configuration of a lost cluster, whose key may be lost too. Its protected entries are kept if its
    /// primary had verified them: `verified` is their [`Sealed::digest`]. The access rules are those of `bootstrap.dcs`, for the new network.
    pub fn sealed_from_backup(&self, config: String, verified: &str) -> String {
        let mut former = entries(&parsed(&config));
        let keys = match self.seal_keys() {
            Some(keys) if keys.verify(&config).is_none() && digest(&former) == verified => keys,
            _ => return self.sealed_first(config, false),
        };
        former.retain(|path, _| {
            !matches!(
                path.first().map(String::as_str),
                Some("pg_hba" | "pg_ident" | ROTATION)
            )
        });
        let mut first = Sealed {
            serial: 0,
            entries: entries(&parsed(&self.bootstrap.dcs)),
        };
        first.entries.extend(former);
        keys.seal(parsed(&config), &first)
    }
}

/// The keys that only a sealed request may change, and that differ between these dynamic configurations.
pub fn changed_under_seal(current: &str, new: &str) -> Vec<String> {
    let (current, new) = (parsed(current), parsed(new));
    let mut keys = Vec::new();
    if current.get(SEAL).is_some() {
        let (before, after) = (entries(&current), entries(&new));
        keys.extend(changed(&before, &after).map(|path| format!("{SECTION}.{}", path.join("."))));
    }
    keys.extend((current.get(SEAL) != new.get(SEAL)).then(|| SEAL.to_owned()));
    keys
}

fn parsed(config: &str) -> Value {
    Value::Object(serde_json::from_str(config).unwrap_or_default())
}

fn changed<'a>(before: &'a Entries, after: &'a Entries) -> impl Iterator<Item = &'a Vec<String>> {
    let paths = BTreeSet::from_iter(before.keys().chain(after.keys()));
    paths
        .into_iter()
        .filter(|path| before.get(*path) != after.get(*path))
}

fn entries(config: &Value) -> Entries {
    let mut found = Entries::new();
    let mut open = Vec::from_iter(config.get(SECTION).map(|section| (Vec::<String>::new(), section)));
    while let Some((path, value)) = open.pop() {
        match value {
            Value::Object(keys) => {
                open.extend(
                    keys.iter()
                        .map(|(name, value)| ([&path[..], std::slice::from_ref(name)].concat(), value)),
                );
            }
            Value::Null => {}
            _ if path.is_empty() || is_allowed_path(&format!("{SECTION}.{}", path.join("."))) => {}
            _ => drop(found.insert(path, value.clone())),
        }
    }
    found
}

/// The configuration with exactly these protected entries.
fn with_entries(mut config: Value, wanted: &Entries) -> Value {
    let present = entries(&config);
    for path in changed(&present, wanted) {
        let Some((name, parents)) = path.split_last() else {
            continue;
        };
        let parents = [SECTION].into_iter().chain(parents.iter().map(String::as_str));
        let parent = parents.fold(config.as_object_mut(), |keys, name| child(keys?, name));
        match (parent, wanted.get(path)) {
            (Some(keys), Some(value)) => drop(keys.insert(name.clone(), value.clone())),
            (Some(keys), None) => drop(keys.shift_remove(name)),
            (None, _) => {}
        }
    }
    config
}

/// The object under this key, which replaces any other value.
pub(super) fn child<'a>(keys: &'a mut Map<String, Value>, name: &str) -> Option<&'a mut Map<String, Value>> {
    let value = keys.entry(name).or_insert(Value::Null);
    if !value.is_object() {
        *value = json!({});
    }
    value.as_object_mut()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{amended, settings, without_commands};

    const RULES: &str = r#"{"postgresql": {"pg_hba": ["local all all peer"]}}"#;
    const LIBRARY: &str = r#"{"postgresql": {"parameters": {"shared_preload_libraries": "a"}}}"#;

    fn keys(scope: &str, secrets: &[&str]) -> SealKeys {
        SealKeys {
            scope: scope.to_owned(),
            secrets: secrets.iter().map(|it| Secret::new((*it).to_owned())).collect(),
        }
    }

    fn edit(config: &str, change: &str) -> String {
        amended(config, change, false).unwrap().unwrap()
    }

    /// The configuration after an owner's change, and its version.
    fn sealed(in_force: &Sealed, config: &str, change: &str) -> (String, Sealed) {
        let keys = keys("c", &["k"]);
        let text = keys
            .amend(in_force, config, &edit(config, change), 0)
            .unwrap()
            .unwrap();
        let version = keys.verify(&text).unwrap();
        (text, version)
    }

    #[test]
    fn a_seal_covers_every_protected_entry_and_nothing_else() {
        let (config, version) = sealed(&Sealed::default(), r#"{"ttl": 2}"#, RULES);
        let ours = keys("c", &["new", "k"]);
        let harmless = edit(
            &config,
            r#"{"ttl": 3, "postgresql": {"parameters": {"work_mem": "8MB"}}}"#,
        );
        assert_eq!(ours.verify(&harmless).as_ref(), Some(&version));
        assert_eq!(changed_under_seal(&config, &harmless), [""; 0]);
        assert_eq!(ours.amend(&version, &config, &harmless, 0), Ok(None));
        assert_eq!(ours.verify(&ours.text(&version)).as_ref(), Some(&version));
        for change in [
            LIBRARY,
            r#"{"postgresql": {"pg_hba": null}}"#,
            r#"{"postgresql": {"callbacks": {"on_reload": "/bin/x"}}}"#,
            r#"{"postgresql": null}"#,
            r#"{"settings_seal": null}"#,
        ] {
            let forged = edit(&config, change);
            assert_eq!(ours.verify(&forged), None, "{change}");
            assert_eq!(changed_under_seal(&config, &forged).len(), 1, "{change}");
        }
        assert_eq!(ours.verify(&config.replace("\"1:", "\"2:")), None);
        assert_eq!(keys("c", &["other"]).verify(&config), None);
        assert_eq!(keys("other", &["k"]).verify(&config), None);
    }

    #[test]
    fn another_key_seals_only_on_request_and_then_keeps_every_entry() {
        let (config, _) = sealed(&Sealed::default(), "{}", RULES);
        let other = keys("c", &["other"]);
        let amend = |change| other.amend(&Sealed::default(), &config, &edit(&config, change), 0);
        assert!(amend(LIBRARY).is_err());
        let renewed = amend(r#"{"settings_seal": "new"}"#).unwrap().unwrap();
        assert_eq!(other.verify(&renewed).unwrap().differences(&config), [""; 0]);
    }

    #[test]
    fn an_older_version_is_a_replay() {
        let (first, old) = sealed(&Sealed::default(), "{}", RULES);
        let (_, new) = sealed(&old, &first, LIBRARY);
        assert!(new.supersedes(&old) && !old.supersedes(&new));
        assert_eq!(new.differences(&first), ["parameters.shared_preload_libraries"]);
        assert_eq!(old.differences("{}"), ["pg_hba"]);
    }

    #[test]
    fn an_owner_seals_only_their_own_changes() {
        let (config, version) = sealed(&Sealed::default(), "{}", RULES);
        let planted = edit(
            &config,
            r#"{"postgresql": {"pg_hba": null, "callbacks": {"on_stop": "/bin/planted"}}}"#,
        );
        let (config, version) = sealed(
            &version,
            &planted,
            r#"{"postgresql": {"callbacks": {"on_start": "/bin/x"}}}"#,
        );
        assert!(
            !config.contains("planted") && config.contains("pg_hba"),
            "{config}"
        );
        let mut in_force = settings(&edit(&config, LIBRARY)).unwrap();
        without_commands(&mut in_force);
        version.add_to(&mut in_force);
        assert_eq!(in_force, settings(&config).unwrap());
    }
}
