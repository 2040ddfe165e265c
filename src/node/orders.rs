//! Requests of operators to this node: a bounded queue into the node loop, with a response to each.

use super::core::Seen;
use super::postgres_ops::PostgresOps;
use crate::cluster::{Done, NodeOrder, Settings};
use crate::config::{self, Config, NewParameters, Renewal};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Capacity of the queue; more concurrent requests are a mistake.
const WAITING: usize = 16;
/// Timeout of a response. A restart and the comparison of two versions take longer, and have their own deadlines.
const ANSWERED: Duration = Duration::from_secs(600);

/// A request with the channel for its response.
pub struct PendingOrder {
    /// The request.
    pub order: NodeOrder,
    /// The channel for the response.
    pub answer: oneshot::Sender<Done>,
}

/// The sending end of the queue, for the REST API; clones share it.
#[derive(Clone)]
pub struct NodeOrders(mpsc::Sender<PendingOrder>);

/// Creates the queue.
pub fn channel() -> (NodeOrders, mpsc::Receiver<PendingOrder>) {
    let (sender, receiver) = mpsc::channel(WAITING);
    (NodeOrders(sender), receiver)
}

impl NodeOrders {
    /// Sends a request to the node loop and waits for its response.
    pub async fn ask(&self, order: NodeOrder) -> Done {
        let (answer, mut answered) = oneshot::channel();
        let is_long = matches!(order, NodeOrder::Restart { .. } | NodeOrder::CompareVersions);
        if self.0.try_send(PendingOrder { order, answer }).is_err() {
            return Done::text(503, "this node is busy or stopping, try again");
        }
        let said = match is_long {
            true => (&mut answered).await.ok(),
            false => tokio::time::timeout(ANSWERED, &mut answered)
                .await
                .ok()
                .and_then(Result::ok),
        };
        let silent = "this node did not answer, it is unknown whether anything was done";
        said.unwrap_or_else(|| Done::text(503, silent))
    }
}

/// Checks a change of the dynamic configuration against this node's timings and its PostgreSQL, so that an unusable change
/// is refused before it is agreed on.
pub(super) async fn vet(seen: Seen, ops: Option<PostgresOps>, change: String, whole: bool) -> Done {
    let old = &seen.settings;
    let found = match suitable(&seen.config, &seen.state.config, old, &change, whole) {
        Ok(found) => found,
        Err(why) => return Done::text(422, why),
    };
    for line in &found.parameters.idle {
        tracing::warn!("{line}");
    }
    let (Some(ops), Some(new)) = (ops, &found.new) else {
        return Done::text(200, "");
    };
    let (before, mut after) = (ops.effective(old), ops.effective(new));
    // Also checked if this node's file overrides it: that of another node may not.
    let (files, were) = (&new.postgresql, &old.postgresql);
    if files.pg_hba != were.pg_hba && files.pg_hba.is_some() {
        after.pg_hba.clone_from(&files.pg_hba);
    }
    if files.pg_ident != were.pg_ident && files.pg_ident.is_some() {
        after.pg_ident.clone_from(&files.pg_ident);
    }
    let refused = ops.filter.refuses(&found.parameters.fresh, &before, &after).await;
    match refused.is_empty() {
        true => Done::text(200, ""),
        false => Done::text(422, refused.join("; ")),
    }
}

/// Reads the node file again. A file that is invalid, or with which PostgreSQL would not start, changes nothing; the status
/// code is Patroni's in any case.
pub(super) async fn reload(seen: Seen, ops: Option<PostgresOps>, renewal: Arc<Renewal>) -> Done {
    let reader = renewal.clone();
    let read = tokio::task::spawn_blocking(move || reader.read()).await;
    let outcome = match read {
        Err(why) => Err(vec![why.to_string()]),
        Ok(Err(problems)) => Err(problems.iter().map(ToString::to_string).collect()),
        Ok(Ok(loaded)) => match ops {
            Some(ops) => ops
                .refuses_file(&loaded.config, &seen.settings)
                .await
                .map(|()| loaded),
            None => Ok(loaded),
        },
    };
    match outcome {
        Ok(loaded) => {
            renewal.take(loaded);
            Done::text(202, "reload scheduled")
        }
        Err(problems) => {
            for problem in &problems {
                tracing::error!("not reloaded: {problem}");
            }
            Done::text(202, format!("not reloaded: {}", problems.join("; ")))
        }
    }
}

/// The effect of a change, as far as a node can tell without its PostgreSQL.
#[derive(Default)]
struct Suitable {
    parameters: NewParameters,
    /// The resulting settings; `None` if nothing changes, or if the leader refuses the change anyway.
    new: Option<Settings>,
}

/// Computes the effect of a change, or what is wrong with it. Errors that the leader reports anyway are left to it.
fn suitable(
    config: &Config,
    current: &str,
    old: &Settings,
    change: &str,
    whole: bool,
) -> Result<Suitable, String> {
    let text = match config::amended(current, change, whole) {
        Ok(Some(text)) => text,
        _ => return Ok(Suitable::default()),
    };
    let takes_commands = config
        .postgresql
        .as_ref()
        .is_none_or(|section| section.dynamic_commands);
    let commands = config::changed_commands(current, &text);
    if !takes_commands && !commands.is_empty() {
        let keys = commands.join(", ");
        return Err(format!(
            "{keys} cannot be set through the API while postgresql.dynamic_commands is false. Hint: use the node files"
        ));
    }
    let Ok(new) = config::settings(&text) else {
        return Ok(Suitable::default());
    };
    config::check_ttl(&config.raft, &new).map_err(|why| format!("dynamic configuration: ttl: {why}"))?;
    let parameters = config::new_parameters(old, &new).map_err(|wrong| wrong.join("; "))?;
    Ok(Suitable {
        parameters,
        new: Some(new),
    })
}
