//! Requests of operators that are handled beside the node loop: a reload, and the validation of a configuration change or a new binary.

use super::postgres_ops::PostgresOps;
use super::settings_filter::Scope;
use crate::leader::SEAL_HINT;
use crate::renewal::Renewal;
use matriarch_core::cluster::{Failure, Refusal, RequestResult, ResultCode, Settings, permanent, refusal};
use matriarch_core::config::{self, Config, NewParameters};
use matriarch_core::node::Observation;
use std::sync::Arc;
use std::time::Duration;

/// Time limit of `matriarch check`, which includes a trial start of PostgreSQL.
const CHECK_DEADLINE: Duration = Duration::from_secs(60);

/// Checks a change of the dynamic configuration against this node's timings and its PostgreSQL, so that an unusable change
/// is refused before it is agreed on.
pub(super) async fn validate(
    observed: Observation,
    ops: Option<PostgresOps>,
    change: String,
    whole: bool,
) -> RequestResult {
    let old = &observed.settings;
    let found = match change_effect(&observed.config, &observed.state.config, old, &change, whole) {
        Ok(found) => found,
        Err(refusal) => return refusal.into(),
    };
    for line in &found.parameters.idle {
        tracing::warn!("{line}");
    }
    let (Some(ops), Some(new)) = (ops, &found.new) else {
        return RequestResult::text(ResultCode::Done, "");
    };
    let before = ops.effective(old);
    let mut after = ops.effective(new);
    // Also checked if this node's file overrides it: that of another node may not.
    let files = &new.postgresql;
    let old_files = &old.postgresql;
    if files.pg_hba != old_files.pg_hba && files.pg_hba.is_some() {
        after.pg_hba.clone_from(&files.pg_hba);
    }
    if files.pg_ident != old_files.pg_ident && files.pg_ident.is_some() {
        after.pg_ident.clone_from(&files.pg_ident);
    }
    let refused = ops
        .filter
        .refuses(&found.parameters.fresh, &before, &after, Scope::Cluster)
        .await;
    if refused.is_empty() {
        RequestResult::text(ResultCode::Done, "")
    } else {
        RequestResult::text(ResultCode::Unsuitable, refused.join("; "))
    }
}

/// Reads the node file again. A file that is invalid, or with which PostgreSQL would not start, changes nothing; the status
/// code is Patroni's in any case.
pub(super) async fn reload(
    observed: Observation,
    ops: Option<PostgresOps>,
    renewal: Arc<Renewal>,
) -> RequestResult {
    let reader = renewal.clone();
    let read = tokio::task::spawn_blocking(move || reader.read()).await;
    let outcome = match read {
        Err(why) => Err(vec![why.to_string()]),
        Ok(Err(problems)) => Err(problems.iter().map(ToString::to_string).collect()),
        Ok(Ok(loaded)) => match ops {
            Some(ops) => ops
                .refuses_file(&loaded.config, &observed.settings)
                .await
                .map(|()| loaded),
            None => Ok(loaded),
        },
    };
    match outcome {
        Ok(loaded) => {
            renewal.take(loaded);
            RequestResult::text(ResultCode::Accepted, "reload scheduled")
        }
        Err(problems) => {
            for problem in &problems {
                tracing::error!("could not reload the configuration: {problem}");
            }
            refusal!(
                NotReloaded,
                "could not reload the configuration: {}",
                problems.join("; ")
            )
            .into()
        }
    }
}

/// What a switchover from this node would lose: one line for each database with unlogged tables, and for each in which the proxies cannot
/// move sessions.
pub(super) async fn check_switchover(observed: Observation, ops: Option<PostgresOps>) -> RequestResult {
    let Some(ops) = ops else {
        return refusal!(Unsuitable, "this node has no PostgreSQL").into();
    };
    let mut lines = unlogged_tables(&ops.session).await;
    let mut reports = observed.answer.digest.iter();
    if observed.config.proxy.is_some() || reports.any(|aged| aged.report.proxy.is_some()) {
        lines.extend(crate::proxy_control::move_obstacles(&ops.session).await);
    }
    RequestResult::text(ResultCode::Done, lines.join("\n"))
}

async fn unlogged_tables(session: &matriarch_postgres::Session) -> Vec<String> {
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(8);
    let mut lines = Vec::new();
    let reading = async {
        for database in session.all_databases().await.ok()? {
            let Ok((names, count)) = Box::pin(session.unlogged_tables(&database.to_string())).await else {
                lines.push(matriarch_core::text::one_line(&format!(
                    "could not check database \"{database}\" for unlogged tables, which a switchover empties"
                )));
                continue;
            };
            if count == 0 {
                continue;
            }
            let more = match count - names.len() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            lines.push(matriarch_core::text::one_line(&format!(
                "a switchover empties the unlogged tables of database \"{database}\": {}{more}. Hint: to keep their rows, run \
                 ALTER TABLE ... SET LOGGED first",
                names.join(", ")
            )));
        }
        Some(())
    };
    if tokio::time::timeout(TIMEOUT, reading).await != Ok(Some(())) {
        lines.push(
            "not all databases could be checked for unlogged tables, which a switchover empties".to_owned(),
        );
    }
    lines
}

/// Runs `matriarch check` with the installed binary, so that the daemon is not replaced by one that cannot start.
pub(super) async fn check_binary(config: &Config) -> Result<(), Failure> {
    let binary = matriarch_base::helper::installed_binary().map_err(Failure::permanent)?;
    let mut command = tokio::process::Command::new(binary);
    command
        .arg("check")
        .args(Some(&config.path).filter(|path| !path.as_os_str().is_empty()));
    let why = match tokio::time::timeout(CHECK_DEADLINE, command.kill_on_drop(true).output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => {
            let text = [output.stdout, output.stderr].concat();
            String::from_utf8_lossy(&text)
                .lines()
                .next()
                .map_or(output.status.to_string(), str::to_owned)
        }
        Ok(Err(why)) => why.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    Err(permanent!(
        "the daemon was not replaced, because `{} check` failed: {why}",
        binary.display()
    ))
}

/// The effect of a change, as far as a node can tell without its PostgreSQL.
#[derive(Default)]
struct ChangeEffect {
    parameters: NewParameters,
    /// The resulting settings; `None` if nothing changes, or if the leader refuses the change anyway.
    new: Option<Settings>,
}

/// Computes the effect of a change, or what is wrong with it. Errors that the leader reports anyway are left to it.
fn change_effect(
    config: &Config,
    current: &str,
    old: &Settings,
    change: &str,
    whole: bool,
) -> Result<ChangeEffect, Refusal> {
    let text = match config::amended(current, change, whole) {
        Ok(Some(text)) => text,
        _ => return Ok(ChangeEffect::default()),
    };
    let takes_commands = config
        .postgresql
        .as_ref()
        .is_none_or(|section| section.dynamic_commands);
    let mut commands = config::changed_commands(current, &text);
    let keys = config.seal_keys();
    if keys.as_ref().is_some_and(|keys| keys.verify(&text).is_some()) {
        commands.retain(|key| !config::can_be_sealed(key));
    }
    if !takes_commands && !commands.is_empty() {
        let hint = match (commands.iter().all(|key| config::can_be_sealed(key)), keys) {
            (true, Some(_)) => SEAL_HINT,
            (true, None) => "use the node files, or set postgresql.settings_key",
            (false, _) => "use the node files",
        };
        let keys = commands.join(", ");
        return Err(refusal!(
            Unsuitable,
            "{keys} cannot be set through the API while postgresql.dynamic_commands is false. Hint: {hint}"
        ));
    }
    let Ok(new) = config::settings(&text) else {
        return Ok(ChangeEffect::default());
    };
    // A host that is already set must not block other changes.
    let unlisted = config.unlisted_upstream(&new);
    if let Some(why) = unlisted.filter(|why| config.unlisted_upstream(old).as_ref() != Some(why)) {
        return Err(refusal!(Unsuitable, "{why}"));
    }
    config::check_ttl(&config.raft, &new)
        .map_err(|why| refusal!(Unsuitable, "dynamic configuration: ttl: {why}"))?;
    let parameters =
        config::new_parameters(old, &new).map_err(|wrong| refusal!(Unsuitable, "{}", wrong.join("; ")))?;
    Ok(ChangeEffect {
        parameters,
        new: Some(new),
    })
}
