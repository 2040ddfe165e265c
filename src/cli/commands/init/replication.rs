//! The replication settings of a new cluster, and the operator's choice where no default is right.

use super::NewCluster;
use crate::cli::{CliError, Console, refused};
use matriarch_core::decide::sync_defaults::{MODE, REDUNDANT, STRICT, SUSPENDED};

const TWO_NODES: &str = "with two data nodes, commits either wait while one of them is down, or are acknowledged by the other alone and \
    lost if that one fails too";

/// Completes the options with the operator's answers.
pub(super) fn choose(
    new: &mut NewCluster,
    data_nodes: usize,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if new.from_backup.is_some() {
        // A single node suspends strict mode by itself.
        if data_nodes > 1 && !new.suspend_strict {
            console.note(&format!(
                "note: with {STRICT}, WRITES WILL WAIT after the restore until a standby has been cloned. It is on if the lost cluster \
                 had it, and by default with three data nodes. Hint: --suspend-strict accepts commits that only the primary has until then"
            ));
            new.suspend_strict = console.is_interactive() && console.confirm("Accept such commits?")?;
        }
    } else if data_nodes == 2 && new.strict.is_none() {
        if !console.is_interactive() {
            return Err(refused!(
                "--strict is required: {TWO_NODES}. Hint: specify --strict yes to wait, or --strict no to stay available"
            ));
        }
        console.say(&format!("Choose {STRICT}: {TWO_NODES}."))?;
        while new.strict.is_none() {
            new.strict = match console
                .ask("Should commits wait? (yes or no)", None)?
                .to_ascii_lowercase()
                .as_str()
            {
                "y" | "yes" => Some(true),
                "n" | "no" => Some(false),
                _ => None,
            };
        }
    }
    Ok(())
}

/// The lines of `bootstrap.dcs`.
pub(super) fn lines(new: &NewCluster, data_nodes: usize, data_sites: usize) -> String {
    let strict = match new.strict {
        None if data_nodes >= REDUNDANT => Some(true),
        chosen => chosen,
    };
    let mut lines =
        format!("    {MODE}: quorum    # commits wait for one standby, so a failover loses none of them\n");
    match strict {
        Some(true) => lines += &format!("    {STRICT}: true    # they also wait while there is no standby\n"),
        Some(false) => {
            lines +=
                &format!("    {STRICT}: false   # while there is no standby, only the primary has them\n")
        }
        None => {}
    }
    if new.suspend_strict || (strict == Some(true) && data_nodes == 1) {
        lines += &format!("    {SUSPENDED}: true   # until the first standby has caught up\n");
    }
    if data_sites == 2 && strict == Some(true) {
        // With remote_only, the loss of either site would stop writes.
        lines += "    synchronous_cross_site: prefer_remote   # that standby is at another site, while there is one\n";
    } else if data_sites >= 2 {
        lines += "    synchronous_cross_site: remote_only   # that standby is at another site\n";
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_core::cluster::CrossSite::{Any, PreferRemote, RemoteOnly};
    use matriarch_core::cluster::SyncMode;

    #[test]
    fn strict_mode_is_generated_only_where_it_is_chosen_or_survives_a_failure() {
        for (nodes, sites, strict, expected) in [
            (3, 0, None, (true, false, Any)),
            (3, 0, Some(false), (false, false, Any)),
            (2, 0, Some(true), (true, false, Any)),
            (1, 0, None, (false, false, Any)),
            (1, 0, Some(true), (false, true, Any)),
            (4, 2, None, (true, false, PreferRemote)),
            (3, 3, None, (true, false, RemoteOnly)),
        ] {
            let new = NewCluster {
                strict,
                ..NewCluster::default()
            };
            let keys = crate::cli::patch::yaml_mapping("init", &lines(&new, nodes, sites)).unwrap();
            let it = matriarch_core::config::settings(&serde_json::to_string(&keys).unwrap()).unwrap();
            assert_eq!(it.synchronous_mode, SyncMode::Quorum);
            let found = (
                it.synchronous_mode_strict,
                it.is_strict_suspended,
                it.synchronous_cross_site,
            );
            assert_eq!(found, expected, "{nodes} nodes at {sites} sites");
        }
    }
}
