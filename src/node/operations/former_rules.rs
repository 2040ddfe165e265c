//! Keeps a cluster that is created from a backup from admitting clients that the former one rejected.

use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{Failure, Settings, transient};
use matriarch_core::config::{AccessRules, Config, PG_HBA, PG_IDENT, PROXY_ACCESS};
use matriarch_postgres::ClientRules;
use std::path::Path;

/// The file in the Raft directory that shows the former rules. They may contain passwords, so no message does.
const FILE: &str = "former-rules.yml";

/// The access file of the PgBouncer of `init`, which is beside the node file.
const POOLER_RULES: &str = "pgbouncer-hba.conf";

/// The rules of this node's own files.
fn own_rules(config: &Config) -> Result<AccessRules, Failure> {
    let mut all = config.access_rules();
    // Without PgBouncer, nobody is admitted through it.
    let pooler = match config.notify.generated_pgbouncer() {
        // They follow from the server's.
        Some(section) if section.hba_file.is_some() => return Ok(all),
        Some(_) => read(&config.path.with_file_name(POOLER_RULES))?,
        None => None,
    };
    all.insert(POOLER_RULES.to_owned(), pooler.unwrap_or_default());
    Ok(all)
}

/// The rules that apply with `settings`. Those of a file that the daemon writes are taken from the file if it has been edited.
pub(in crate::node) fn rules_in_force(
    ops: &PostgresOps,
    settings: &Settings,
) -> Result<AccessRules, Failure> {
    let mut all = with_shared(own_rules(&ops.settings.config)?, settings);
    let effective = ops.effective(settings);
    let section = &ops.settings.section;
    for (key, file, written) in [
        (PG_HBA, "pg_hba.conf", &effective.pg_hba),
        (PG_IDENT, "pg_ident.conf", &effective.pg_ident),
    ] {
        if written.is_some()
            && let Some(found) = read(&section.config_dir.join(file))?
            && read(&section.data_dir.join(format!("{file}.backup")))?.is_some_and(|last| last != found)
        {
            all.insert(key.to_owned(), found);
        }
    }
    Ok(all)
}

/// The lines of a file that are rules; `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Vec<String>>, Failure> {
    match std::fs::read(path) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            let lines = text.lines().map(str::trim);
            let rules = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
            Ok(Some(rules.map(str::to_owned).collect()))
        }
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(why) => Err(transient!("could not read {}: {why}", path.display())),
    }
}

/// The rules that apply with the dynamic configuration `settings`, given those of a node file.
pub(super) fn with_shared(own: AccessRules, settings: &Settings) -> AccessRules {
    let shared = &settings.postgresql;
    let shared = [(PG_HBA, &shared.pg_hba), (PG_IDENT, &shared.pg_ident)];
    let shared = shared
        .into_iter()
        .filter_map(|(key, lines)| Some((key.to_owned(), lines.clone()?)));
    shared.chain(own).collect()
}

/// Fails if this node would use other rules than `former`, unless its file allows that.
pub(super) fn require_kept(
    ops: &PostgresOps,
    settings: &Settings,
    mut former: AccessRules,
) -> Result<(), Failure> {
    let config = &ops.settings.config;
    let mut new = own_rules(config)?;
    if ops.settings.section.dynamic_commands || config.seal_keys().is_some() {
        new = with_shared(new, settings);
    }
    if config.proxy.is_none() {
        former.remove(PROXY_ACCESS);
    }
    if config.notify.generated_pgbouncer().is_none() {
        former.remove(POOLER_RULES);
    }
    // These were narrowed by hand if they differ from those that `init` wrote.
    if !new.contains_key(POOLER_RULES) {
        new.extend(
            read(&config.path.with_file_name(POOLER_RULES))?.map(|lines| (POOLER_RULES.to_owned(), lines)),
        );
    }
    former.retain(|key, lines| !new.get(key).is_some_and(|new| ClientRules::are_same(lines, new)));
    if former.is_empty() || config.bootstrap.from_backup_replace_rules {
        return Ok(());
    }
    let mut text = String::new();
    for (key, lines) in &former {
        text += &format!("{key}:\n");
        for line in lines {
            text += &format!("  - {}\n", serde_json::Value::from(line.as_str()));
        }
    }
    let path = config.raft.data_dir.join(FILE);
    let file = path.display();
    matriarch_base::durable::replace(&path, text.as_bytes())
        .map_err(|why| transient!("could not write {file}: {why}"))?;
    Err(transient!(
        "bootstrap.from_backup: the former cluster had other rules in {}, so this one could admit clients that it rejected. \
         Hint: copy the rules from {file} on {} into the files of all nodes (under bootstrap.dcs, if `matriarch init` wrote them there), or set bootstrap.from_backup_replace_rules: true; \
         then restart the daemons",
        Vec::from_iter(former.into_keys()).join(" and "),
        config.name
    ))
}
