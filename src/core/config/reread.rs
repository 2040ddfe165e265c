//! Decides which changes of a node file take effect on reload, and which need a restart of the daemon.

use super::model::{Config, PemFile};

/// A reloaded configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct ReloadedConfig {
    /// The new values, but the old ones of keys that need a restart.
    pub config: Config,
    /// The changed keys that need a restart, in the order of the file.
    pub needs_restart: Vec<&'static str>,
}

/// Applies what can change while the daemon runs. The node's identity, the directories of its log and its data, and its addresses
/// cannot: the group, the guard and a running PostgreSQL rely on them.
pub fn reread(old: &Config, mut new: Config) -> ReloadedConfig {
    let mut needs_restart = Vec::new();
    let mut fixed = FixedKeys(&mut needs_restart);
    fixed.restore("name", &old.name, &mut new.name);
    fixed.restore("scope", &old.scope, &mut new.scope);
    // Peers can change the password at run time, because the old one stays valid meanwhile.
    let passwords = std::mem::replace(&mut new.raft.passwords, old.raft.passwords.clone());
    // The partners' hosts are admitted or refused at once; only the search for a group needs the restart.
    let partners = new.raft.partner_addrs.clone();
    fixed.restore("raft", &old.raft, &mut new.raft);
    new.raft.passwords = passwords;
    new.raft.partner_addrs = partners;
    let is_raft = |file: &PemFile| file.key.starts_with("raft.");
    new.pem_files.retain(|file| !is_raft(file));
    new.pem_files
        .splice(..0, old.pem_files.iter().filter(|file| is_raft(file)).cloned());
    match (&old.postgresql, &mut new.postgresql) {
        (Some(old), Some(new)) => {
            fixed.restore("postgresql.listen", &old.listen, &mut new.listen);
            if new.config_dir == new.data_dir {
                // `config_dir` is not configured and follows `data_dir`.
                new.config_dir.clone_from(&old.config_dir);
            }
            fixed.restore("postgresql.data_dir", &old.data_dir, &mut new.data_dir);
            fixed.restore("postgresql.config_dir", &old.config_dir, &mut new.config_dir);
            fixed.restore("postgresql.bin_dir", &old.bin_dir, &mut new.bin_dir);
            fixed.restore("postgresql.bin_name", &old.bin_name, &mut new.bin_name);
            fixed.restore(
                "postgresql.dynamic_commands",
                &old.dynamic_commands,
                &mut new.dynamic_commands,
            );
            fixed.restore(
                "postgresql.settings_key",
                &old.settings_keys,
                &mut new.settings_keys,
            );
        }
        (None, None) => {}
        _ => fixed.restore("postgresql", &old.postgresql, &mut new.postgresql),
    }
    fixed.restore("vip", &old.vip, &mut new.vip);
    let password = old.notify.pgbouncer.as_ref().zip(new.notify.pgbouncer.as_mut());
    let password = password.map(|(old, new)| std::mem::replace(&mut new.password, old.password.clone()));
    fixed.restore("notify", &old.notify, &mut new.notify);
    if let Some((section, password)) = new.notify.pgbouncer.as_mut().zip(password) {
        section.password = password;
    }
    ReloadedConfig {
        config: new,
        needs_restart,
    }
}

struct FixedKeys<'a>(&'a mut Vec<&'static str>);

impl FixedKeys<'_> {
    fn restore<T: PartialEq + Clone>(&mut self, key: &'static str, old: &T, new: &mut T) {
        if old != new {
            new.clone_from(old);
            self.0.push(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    const FILE: &str = "scope: demo\nname: n1\nrestapi:\n  listen: 127.0.0.1:8008\nraft:\n  self_addr: 127.0.0.1:2222\n  \
         partner_addrs: ['127.0.0.1:2223', '127.0.0.1:2224']\n  data_dir: /r\npostgresql:\n  listen: 127.0.0.1:5532\n  \
         data_dir: /d\n  authentication:\n    superuser: {username: postgres}\n    replication: {username: repl}\n  \
         parameters:\n    work_mem: 4MB\n";

    fn config(text: &str) -> Config {
        let env = BTreeMap::from([("MATRIARCH_CONFIGURATION".to_owned(), text.to_owned())]);
        super::super::load(std::path::Path::new(""), &env).unwrap().config
    }

    #[test]
    fn reloadable_keys_are_applied_and_the_others_are_reported() {
        let old = config(FILE);
        let text = FILE
            .replace("4MB", "8MB")
            .replace("data_dir: /d", "data_dir: /elsewhere")
            .replace("data_dir: /r", "data_dir: /s")
            .replace(":2223", ":2229")
            + "tags: {nofailover: true}\n";
        let reread = reread(&old, config(&text));
        assert_eq!(reread.needs_restart, ["raft", "postgresql.data_dir"]);
        assert!(reread.config.tags.nofailover);
        let section = reread.config.postgresql.unwrap();
        assert_eq!(section.parameters["work_mem"], "8MB");
        assert_eq!(section.data_dir, std::path::Path::new("/d"));
        assert_eq!(reread.config.raft.data_dir, old.raft.data_dir);
        assert!(reread.config.raft.partner_addrs.concat().contains(":2229"));
    }

    /// Changes the keys of the table one at a time.
    #[test]
    fn the_key_table_marks_the_keys_that_need_a_restart() {
        use super::super::keys::{self, Presence, Support};
        use super::super::reader::Reader;
        use super::super::value::{Place, Value};
        let rows: Vec<_> = keys::all()
            .filter(|(_, key)| key.support == Support::Used)
            .collect();
        let read = |changed: &str| {
            let mut root = Place::of("everything").node(Value::Null);
            for (path, key) in &rows {
                let (Presence::Default(text) | Presence::Required(text) | Presence::Optional(text)) =
                    key.presence;
                let text = match key.kind {
                    _ if path != changed => text.to_owned(),
                    keys::Kind::Choice(words) => {
                        words.iter().find(|word| **word != text).unwrap().to_string()
                    }
                    keys::Kind::Flag => (text == "false").to_string(),
                    _ if text.contains(['0', '2', '5']) => text.replacen(['0', '2', '5'], "1", 1),
                    _ => text.replacen(['a', 'e', 'g'], "x", 1),
                };
                let document =
                    super::super::yaml::parse(&"everything".into(), &format!("value: {text}\n")).unwrap();
                root.set(path, document.root.at("value").unwrap().clone());
            }
            super::super::node_file::read(
                &mut Reader::new(root, ""),
                std::path::Path::new("everything"),
                &BTreeMap::new(),
            )
        };
        let old = read("");
        let differs = |(path, key): &&(String, &keys::Key)| {
            reread(&old, read(path)).needs_restart.is_empty() == key.needs_restart
        };
        let wrong: Vec<_> = rows.iter().filter(differs).map(|(path, _)| path).collect();
        assert!(wrong.is_empty(), "the table and `reread` disagree: {wrong:?}");
    }

    #[test]
    fn raft_certificate_paths_in_use_are_kept_on_reload() {
        let with = |name: &str| {
            let raft = format!("data_dir: /r\n  certfile: /{name}\n  keyfile: /k\n  cafile: /ca");
            config(&(FILE.replace("data_dir: /r", &raft) + &format!("ctl: {{cacert: /{name}}}\n")))
        };
        let files = reread(&with("old"), with("new")).config.pem_files;
        let paths: Vec<_> = files.iter().map(|file| file.path.to_str().unwrap()).collect();
        assert_eq!(paths, ["/old", "/k", "/ca", "/new"]);
    }

    #[test]
    fn a_node_does_not_become_a_witness_by_an_edit() {
        let old = config(FILE);
        let witness: String = FILE.split("postgresql:").next().unwrap().to_owned();
        let reread = reread(&old, config(&witness));
        assert_eq!(reread.needs_restart, ["postgresql"]);
        assert_eq!(reread.config, old);
    }
}
