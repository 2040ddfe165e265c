//! The passwords of a rotation, and the node file that has them (`docs/design.md`, "Rotating the passwords").

use super::model::Config;
use super::notify::Pgbouncer;
use super::problem::Invalid;
use super::secret::Secret;
use super::template::NodeTemplate;
use std::collections::BTreeMap;

/// The length of a new password, in hexadecimal digits.
const DIGITS: usize = 48;
const PGBOUNCER_KEY: &str = "notify.pgbouncer.password";

/// The new passwords of one node. Every node with the same key derives the same ones.
#[derive(Clone, Debug)]
pub struct NewPasswords {
    /// By the role's name.
    pub by_role: BTreeMap<String, Secret>,
    /// Equal on nodes that have derived the same passwords. It reveals none.
    pub digest: String,
}

impl Config {
    /// The roles that have a password: its key, the role's name, and the password.
    fn passwords(&self) -> Vec<(String, &str, &Secret)> {
        let mut all = Vec::new();
        if let Some(auth) = self.postgresql.as_ref().map(|section| &section.auth) {
            for (role, login) in [
                ("superuser", &auth.superuser),
                ("replication", &auth.replication),
                ("rewind", &auth.rewind),
            ] {
                let key = format!("postgresql.authentication.{role}.password");
                all.extend(
                    login
                        .password
                        .as_ref()
                        .map(|it| (key, login.username.as_str(), it)),
                );
            }
        }
        let pooler = self
            .notify
            .generated_pgbouncer()
            .and_then(|it| it.password.as_ref());
        all.extend(pooler.map(|it| (PGBOUNCER_KEY.to_owned(), Pgbouncer::AUTH_USER, it)));
        all
    }

    /// The passwords of the rotation with this salt.
    ///
    /// # Errors
    /// This node has no key.
    pub fn new_passwords(&self, salt: &str) -> Result<NewPasswords, Invalid> {
        let keys = self.seal_keys();
        let keys = keys.ok_or(Invalid::new(
            "it needs postgresql.settings_key, and dynamic_commands: false",
        ))?;
        let derive = |purpose: &[&str]| String::from_iter(keys.derive(purpose).chars().take(DIGITS));
        let roles = self.passwords().into_iter().map(|(_, role, _)| role);
        let by_role = roles.map(|role| (role.to_owned(), Secret::new(derive(&["password", salt, role]))));
        let by_role = BTreeMap::from_iter(by_role);
        let names = by_role.keys().map(String::as_str);
        let digest = derive(&Vec::from_iter(["digest", salt].into_iter().chain(names)));
        Ok(NewPasswords { by_role, digest })
    }

    /// Whether these are its passwords.
    pub fn has_passwords(&self, new: &NewPasswords) -> bool {
        let mut all = self.passwords().into_iter();
        all.all(|(_, role, password)| new.by_role.get(role) == Some(password))
    }

    /// `text`, which is this node's file, with the new passwords.
    ///
    /// # Errors
    /// A password is not written there in a plain way.
    pub fn with_passwords(&self, text: &str, new: &NewPasswords) -> Result<String, Invalid> {
        let invalid = || {
            Invalid(format!(
                "the passwords in {} cannot be replaced. Hint: write each on a line of its own, as `matriarch init` does",
                self.path.display()
            ))
        };
        let file = NodeTemplate::parse(&self.path, text).map_err(|_| {
            Invalid(format!(
                "{} is invalid. Hint: run `matriarch check`",
                self.path.display()
            ))
        })?;
        let values = self.passwords().into_iter().filter(|(key, ..)| file.has(key));
        let values = values.filter_map(|(key, role, _)| Some((key, new.by_role.get(role)?.reveal())));
        file.with_values(&values.collect()).ok_or_else(invalid)
    }
}

impl NewPasswords {
    /// PgBouncer's `auth_file` with the new password of its role; `None` if there is none.
    pub fn pgbouncer_users(&self, text: &str) -> Option<String> {
        let name = format!("\"{}\"", Pgbouncer::AUTH_USER);
        let own = format!("{name} \"{}\"", self.by_role.get(Pgbouncer::AUTH_USER)?.reveal());
        let others = text.lines().filter(|line| !line.trim_start().starts_with(&name));
        Some(
            others
                .chain([own.as_str()])
                .flat_map(|line| [line, "\n"])
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "scope: c\r\nname: n\r\nrestapi: {listen: '127.0.0.1:8008'}\r\nraft: {self_addr: '127.0.0.1:2222', data_dir: /r}\r\n\
        postgresql:\r\n  listen: 127.0.0.1:5432\r\n  data_dir: /d\r\n  dynamic_commands: false\r\n  settings_key: kkkkkkkkkkkkkkkkkkkkkk\r\n  \
        authentication:\r\n    superuser:\r\n      username: postgres\r\n      password: 'postgres'  # not postgres\r\n    \
        replication: {username: a, password: a}\r\n";

    fn config(text: &str) -> Config {
        let env = [("MATRIARCH_CONFIGURATION".to_owned(), text.to_owned())].into();
        super::super::load(std::path::Path::new(""), &env).unwrap().config
    }

    #[test]
    fn only_the_passwords_of_the_file_change() {
        let old = config(FILE);
        let new = old.new_passwords("salt").unwrap();
        let text = old.with_passwords(FILE, &new).unwrap();
        assert!(!old.has_passwords(&new) && config(&text).has_passwords(&new));
        let restored = new.by_role.iter();
        assert_eq!(
            restored.fold(text, |text, (role, it)| text.replace(it.reveal(), role)),
            FILE
        );
        let escaped = FILE.replace("'postgres'", "'post''gres'");
        assert!(config(&escaped).with_passwords(&escaped, &new).is_err());
    }

    #[test]
    fn the_passwords_depend_on_the_salt_the_key_and_the_role() {
        let of = |text: &str, salt| {
            Vec::from_iter(config(text).new_passwords(salt).unwrap().by_role.into_values())
        };
        let all = [of(FILE, "a"), of(FILE, "b"), of(&FILE.replace("kk", "xx"), "a")].concat();
        assert_eq!(
            std::collections::BTreeSet::from_iter(all.iter().map(Secret::reveal)).len(),
            6
        );
    }
}
