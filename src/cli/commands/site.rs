//! `site`: the relation between this cluster and a standby cluster.
//!
//! `site switch` only carries tokens between the two clusters, each of which records its own half. So it can be repeated at any point.

use super::procedure;
use crate::api::bodies::{PromoteBody, RequestBody, SiteBody};
use crate::cli::client::Client;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::{Args, Subcommand};
use matriarch_base::clock;
use matriarch_core::cluster::{ClusterInfo, ClusterRole, ResultCode, SiteToken};
use matriarch_core::health::size;
use matriarch_core::procedure::site_switch::status::SiteStatus;
use serde_json::{Value, json};
use std::time::Duration;

/// Longer than a request takes to be checked and committed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(200);
/// How long the checks before a switch are repeated, ms: the clusters poll each other.
const CHECK_MS: u64 = 10_000;
/// How long each later step is repeated, ms.
const STEP_MS: u64 = 60_000;
/// A cluster follows when so many consecutive polls show it.
const STEADY_POLLS: u32 = 5;
/// A switch does not begin with more lag, bytes: clients wait while it is received.
const MOST_LAG: u64 = 16 << 20;

/// Switch between this cluster and a standby cluster, or list them.
#[derive(Args, Debug)]
pub struct SiteCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show this cluster and the clusters that it replicates with
    List,
    /// Demote this cluster and promote its standby cluster; repeat the command to continue after an interruption
    Switch(Switch),
    /// Show the token that this cluster has issued
    Token {
        /// Issue the token of a demoted cluster for the cluster with this ID
        #[arg(long, value_name = "ID")]
        to: Option<String>,
    },
    /// Invalidate a token for this cluster, and print one that promotes the demoted cluster again
    Decline {
        /// Token printed by `demote-cluster` at the other site
        token: String,
    },
    /// Stop checking whether a standby cluster has been promoted, because it no longer exists
    Forget {
        /// Its ID, as shown by `site list`
        id: String,
    },
}

#[derive(Args, Debug)]
struct Switch {
    /// The standby cluster: a configuration file for it, or its REST API addresses if it accepts this cluster's credentials
    #[arg(long, value_name = "FILE|URL")]
    to: String,
    /// Replication slot to use on the new primary (default: the standby cluster's primary_slot_name, if its `slots` lists it)
    #[arg(long)]
    primary_slot_name: Option<String>,
    /// Cancel an incomplete switch, and promote this cluster again
    #[arg(long)]
    cancel: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl SiteCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, None, console).await?;
        let token = match self.action {
            Action::Switch(switch) => {
                let mut other =
                    Cluster::of_client(Client::new(&target.resolve_other(&switch.to, console)?)).await?;
                Box::pin(switch.execute(&mut cluster, &mut other, console)).await?;
                None
            }
            Action::List => {
                let status = status(&mut cluster).await?;
                console.say(&line(&status.cluster, "this cluster"))?;
                for other in &status.others {
                    console.say(&line(
                        &other.info,
                        if other.is_reachable {
                            "reachable"
                        } else {
                            "no contact, last known state"
                        },
                    ))?;
                }
                status.token
            }
            Action::Token { to: None } => Some(status(&mut cluster).await?.token.ok_or_else(|| {
                refused!(
                    "this cluster has no unused token. Hint: after `demote-cluster`, issue one with --to ID"
                )
            })?),
            Action::Token { to: Some(id) } => Some(post(&cluster, "/site", SiteBody::Issue(id)).await?),
            Action::Decline { token } => Some(post(&cluster, "/site", SiteBody::Decline(token)).await?),
            Action::Forget { id } => {
                console.say(&format!(
                    "Success: {}",
                    post(&cluster, "/site", SiteBody::Forget(id)).await?
                ))?;
                None
            }
        };
        if let Some(token) = token {
            console.say(&format!(
                "At the other site: matriarch promote-cluster --token {token}"
            ))?;
        }
        Ok(CommandStatus::Success)
    }
}

fn line(info: &ClusterInfo, note: &str) -> String {
    let servers: Vec<String> = info.servers.iter().map(ToString::to_string).collect();
    let role = format!("{:?}", info.role).to_lowercase();
    format!(
        "{}  {}  {role}  {}  ({note})",
        info.id,
        info.name,
        servers.join(",")
    )
}

impl Switch {
    async fn execute(
        &self,
        here: &mut Cluster,
        there: &mut Cluster,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let own = status(here).await?.cluster;
        let other = status(there).await?.cluster;
        if own.id == other.id {
            return Err(refused!(
                "--to names this cluster. Hint: run the command at the primary cluster, and name the standby cluster"
            ));
        }
        if here
            .system_id()
            .zip(there.system_id())
            .is_some_and(|(one, other)| one != other)
        {
            return Err(refused!(
                "{other} has another system identifier, so it is not a standby of this cluster"
            ));
        }
        let is_demoting = !here
            .get("/config")
            .await?
            .document
            .pointer("/standby_cluster/host")
            .is_none_or(Value::is_null);
        let has_begun = own.role != ClusterRole::Primary || is_demoting;
        match (has_begun, other.role == ClusterRole::Primary, self.cancel) {
            (false, true, _) => return Err(refused!("{other} is not a standby cluster")),
            (true, true, true) => {
                return Err(refused!(
                    "{other} has already been promoted. Hint: switch back from there"
                ));
            }
            (true, true, false) => {
                console.say(&format!(
                    "No change is made: {other} has already been promoted. To promote this cluster, \
                     run the command there."
                ))?;
                return verify(there, here, console).await;
            }
            (false, false, true) => return verify(here, there, console).await,
            (false, false, false) => {
                repeat(CHECK_MS, async || check(here, there).await).await?;
                super::site_switch::warn_of_gap(here, console).await?;
            }
            (true, false, _) => {}
        }
        // An invalid request shows whether the credentials are accepted.
        let invalid = SiteBody::Issue(String::new()).to_json();
        let request = ApiRequest::change(Method::POST, "/site", Some(&invalid));
        let reply = there.send_any(None, &request).await?;
        if reply.status != 400 {
            return Err(refused!(
                "{other} does not accept changes: {}. Hint: give --to a file with its REST API credentials",
                reply.text
            ));
        }
        let next = if self.cancel { &own } else { &other };
        let effect = if has_begun {
            ""
        } else {
            "This stops the primary, disconnects all sessions and empties unlogged tables. Clients must then be directed to the \
             other site.\n"
        };
        if !self.force && !console.confirm(&format!("{effect}Make {next} the primary cluster?"))? {
            return Err(CliError::Aborted);
        }
        if !has_begun {
            self.demote(here, there, &other, console).await?;
        }
        self.hand_over(here, there, &other, console).await.map_err(|why| {
            CliError::Unknown(format!(
                "{why}\n\
                 The site switch is incomplete; both clusters might be read-only. Hint: repeat this command; with --cancel, it \
                 makes this cluster the primary cluster again"
            ))
        })?;
        if self.cancel {
            verify(here, there, console).await
        } else {
            verify(there, here, console).await
        }
    }

    async fn demote(
        &self,
        here: &mut Cluster,
        there: &mut Cluster,
        other: &ClusterInfo,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let config = there.get("/config").await?.document;
        let is_listed = |slot: &&str| config.pointer(&format!("/slots/{slot}")).is_some();
        let used = config
            .pointer("/standby_cluster/primary_slot_name")
            .and_then(Value::as_str);
        let slot = self.primary_slot_name.as_deref().or(used.filter(is_listed));
        if let Some(slot) = slot.filter(|slot| !is_listed(slot)) {
            return Err(refused!(
                "{other} would not create replication slot \"{slot}\". Hint: add it to `slots` there"
            ));
        }
        let address = other
            .address()
            .ok_or_else(|| refused!("{other} has no member with data"))?;
        let section = crate::api::object([
            json!({"host": address.host, "port": address.port, "primary_slot_name": slot}),
        ]);
        console.say("Demoting this cluster. If this command is interrupted, repeat it.")?;
        let request = (Method::PATCH, "/config", &json!({"standby_cluster": section}));
        procedure::run(here, request, |status| status.token.is_some(), console)
            .await
            .map(drop)
    }

    /// Carries the token to the cluster that is to be promoted.
    async fn hand_over(
        &self,
        here: &mut Cluster,
        there: &mut Cluster,
        other: &ClusterInfo,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let token = repeat(STEP_MS, async || {
            post(here, "/site", SiteBody::Issue(other.id.to_string())).await
        })
        .await?;
        let generation = |token: &str| token.parse::<SiteToken>().ok().map(|token| token.generation);
        let (next, token) = if self.cancel {
            (
                here,
                repeat(STEP_MS, async || {
                    post(there, "/site", SiteBody::Decline(token.clone())).await
                })
                .await?,
            )
        } else if status(there).await?.token.as_deref().and_then(generation) > generation(&token) {
            return Err(refused!(
                "{other} has declined the token, so the switch can only be canceled"
            ));
        } else {
            (there, token)
        };
        console.say(&format!(
            "Promoting {} with token {token}",
            status(next).await?.cluster
        ))?;
        repeat(STEP_MS, async || match status(next).await?.cluster.role {
            // The response to an earlier attempt was lost.
            ClusterRole::Primary => Ok(()),
            _ => post(next, "/promote-cluster", PromoteBody::Token(token.clone()))
                .await
                .map(drop),
        })
        .await
    }
}

/// Checks that the standby cluster can take over at once, and that this one will be able to follow it.
async fn check(here: &mut Cluster, there: &mut Cluster) -> Result<(), CliError> {
    let own = status(here).await?;
    let other = status(there).await?;
    for (one, peer) in [(&other, &own), (&own, &other)] {
        if let Some(why) = &one.obstacle {
            return Err(refused!("{} is not ready: {why}", one.cluster));
        }
        if !one
            .others
            .iter()
            .any(|known| known.info.id == peer.cluster.id && known.is_reachable)
        {
            return Err(refused!(
                "{} has no replication connection to {}. Hint: run `matriarch status` at both sites",
                one.cluster,
                peer.cluster
            ));
        }
    }
    there.refresh().await?;
    if super::strict::blocks_after_promotion(there).await? {
        return Err(refused!(
            "{} would accept no writes, because synchronous_mode_strict is on there and none of its other members streams. Hint: bring \
             one back, or run `matriarch edit-config -s synchronous_mode_strict_suspended=true` there",
            other.cluster
        ));
    }
    match other.lag {
        None => Err(refused!(
            "{} is not streaming from the primary. Hint: run `matriarch status` there",
            other.cluster
        )),
        Some(lag) if lag > MOST_LAG => Err(refused!(
            "{} is {} behind. Hint: try again when it has caught up",
            other.cluster,
            size(lag)
        )),
        Some(_) => Ok(()),
    }
}

/// Waits until one cluster accepts writes and the other follows it.
async fn verify(
    primary: &mut Cluster,
    standby: &mut Cluster,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let unverified =
        |why: CliError| CliError::Unknown(format!("the site switch could not be verified: {why}"));
    let promoted = repeat(STEP_MS, async || {
        let info = status(primary).await?.cluster;
        let found = primary.get("/primary").await;
        found
            .map(|_| info.clone())
            .map_err(|_| refused!("{info} does not accept writes yet. Hint: run `matriarch explain` there"))
    });
    let promoted = promoted.await.map_err(unverified)?;
    console.say(&format!("Progress: {promoted} accepts writes"))?;
    let mut streak = 0;
    let follower = repeat(STEP_MS, async || {
        let SiteStatus {
            cluster, lag, others, ..
        } = status(standby).await?;
        let follows = lag.is_some()
            && others
                .iter()
                .any(|other| other.info.id == promoted.id && other.is_reachable);
        // A WAL receiver that is about to be refused is briefly shown as streaming.
        streak = if follows { streak + 1 } else { 0 };
        if streak >= STEADY_POLLS {
            Ok(cluster)
        } else {
            Err(refused!(
                "{cluster} does not follow the new primary yet. Hint: run `matriarch status` there"
            ))
        }
    });
    let follower = follower.await.map_err(unverified)?;
    console.say(&format!(
        "Success: {promoted} is the primary cluster, and {follower} follows it"
    ))
}

/// Repeats an attempt until it succeeds; returns its last error after the given time.
async fn repeat<T>(
    patience_ms: u64,
    mut attempt: impl AsyncFnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let began = clock::now();
    loop {
        let result = attempt().await;
        let waited_ms = clock::now().since(began);
        if result.is_ok() || waited_ms >= patience_ms {
            return result;
        }
        tokio::time::sleep(POLL.max(Duration::from_millis(waited_ms / 20))).await;
    }
}

async fn status(cluster: &mut Cluster) -> Result<SiteStatus, CliError> {
    cluster.get("/site").await?.parse("the status of the site")
}

async fn post(cluster: &Cluster, path: &str, body: impl RequestBody) -> Result<String, CliError> {
    let body = body.to_json();
    let reply = cluster
        .send_any(
            None,
            &ApiRequest::change(Method::POST, path, Some(&body)).within(REQUEST_TIMEOUT),
        )
        .await?;
    match (reply.status, reply.outcome) {
        (200 | 202, _) => Ok(reply.text),
        (_, Some(ResultCode::Unknown)) => Err(CliError::Unknown(reply.text)),
        _ => Err(CliError::Refused(reply.text)),
    }
}
