//! Checks that need the running cluster, which is reached through this node's daemon.

use super::check::Findings;
use super::check_proxy::is_in_use;
use crate::cli::client::Client;
use crate::cli::{CliError, Cluster, Target, block_on, refused};
use futures_util::future::join_all;
use matriarch_core::cluster::level;
use matriarch_core::config::Config;
use matriarch_core::health::Health;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::timeout;

/// The time limit for each response of a daemon.
const DEADLINE: Duration = Duration::from_secs(3);

/// The cluster as this node's daemon reports it.
pub(super) async fn cluster(config: &Config, env: &BTreeMap<String, String>) -> Result<Cluster, CliError> {
    let client = Client::new(&Target::of_node(&config.path, env)?);
    let found = timeout(DEADLINE, Cluster::of_client(client)).await;
    found.map_err(|_| refused!("the daemon did not respond"))?
}

/// If this node's daemon is running, reports the members that are too old for this binary. A rolling restart then ends before it
/// replaces a daemon.
pub(super) fn versions(findings: &mut Findings, config: &Config, env: &BTreeMap<String, String>) {
    if !is_in_use(&config.restapi.listen) {
        return;
    }
    let versions = block_on(Box::pin(async {
        let cluster = cluster(config, env).await?;
        let members = timeout(DEADLINE, cluster.all_members()).await;
        let members = members.map_err(|_| refused!("the daemon did not respond"))??;
        let versions = members.into_iter().map(async |member| {
            let status = timeout(DEADLINE, cluster.get_from(&member, "/patroni")).await;
            let status = status.ok().and_then(Result::ok).unwrap_or_default();
            let version = status.pointer("/matriarch/version").and_then(|it| it.as_str());
            (member.name, version.map(str::to_owned))
        });
        Ok(join_all(versions).await)
    }));
    let versions = match versions {
        Ok(versions) => versions,
        Err(why) => {
            return findings
                .notes
                .push(format!("not checked: the members' versions: {why}"));
        }
    };
    for (name, version) in versions {
        match version.as_deref().map(level::why_unsupported) {
            Some(Some(why)) => findings.errors.push(format!("member {name} {why}")),
            Some(None) => {}
            None => findings.notes.push(format!(
                "not checked: the version of {name}, which did not respond"
            )),
        }
    }
}

/// If this node's daemon is running, reports the capabilities that it has failed. They are warnings, because the file that is checked may
/// be their remedy.
pub(super) fn capabilities(findings: &mut Findings, config: &Config, env: &BTreeMap<String, String>) {
    if !is_in_use(&config.restapi.listen) {
        return;
    }
    let health = block_on(Box::pin(async {
        let mut client = Client::new(&Target::of_node(&config.path, env)?);
        let answer = timeout(DEADLINE, client.get("/status")).await;
        let answer = answer.map_err(|_| refused!("the daemon did not respond"))??;
        answer.escaped().parse::<Health>("a health report")
    }));
    // `versions` has noted a daemon that does not respond.
    let members = health.into_iter().flat_map(|health| health.members);
    let own = members
        .filter(|member| member.name == config.name)
        .flat_map(|member| member.capabilities);
    let failures: BTreeSet<String> = own.flat_map(|finding| finding.failures).collect();
    let warning = |text| format!("the running daemon reports that {text}. Hint: see `matriarch status`");
    findings.warnings.extend(failures.into_iter().map(warning));
}
