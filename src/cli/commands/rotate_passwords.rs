//! `rotate-passwords`: gives the roles that Matriarch uses new passwords. The daemons do the work; this command begins, confirms and ends it.

use crate::cli::secrets::secret;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::Args;
use matriarch_base::clock;
use matriarch_core::cluster::{Assessment, Capability, Code, PasswordRotation, RotationStage};
use matriarch_core::config;
use matriarch_core::health::{Health, MemberHealth};
use serde_json::{Value, json};
use std::time::Duration;

const SALT_BYTES: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the members may take to get ready, and to complete the rotation, ms.
const READY_MS: u64 = 15_000;
const DONE_MS: u64 = 120_000;
/// How long a member takes to report that its PgBouncer or its proxy cannot log in, ms.
const NOTICE_MS: u64 = 5_000;

/// Give the superuser, the replication and rewind roles and PgBouncer's role new passwords, and write them into all node files.
#[derive(Args, Debug)]
pub struct RotatePasswords {
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// What a member has yet to do.
#[derive(Debug, PartialEq, Eq)]
enum Lack {
    Awaited(String),
    Failed(String),
}

impl RotatePasswords {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, None, console).await?;
        cluster.require_current()?;
        // That one is complete or nearly so, if a former run was interrupted.
        let mut rotation = recorded(&mut cluster).await?.0.filter(|it| it.is_confirmed);
        if rotation.is_none() {
            console.say("Every other program that logs in as the superuser, or as the replication or rewind role, will need the new password.")?;
            if !self.force && !console.confirm("Rotate the passwords?")? {
                return Ok(CommandStatus::Refused);
            }
        } else {
            console.say("Completing an earlier rotation; run this command again for yet other passwords")?;
        }
        let rotation = rotation.get_or_insert_with(|| PasswordRotation {
            salt: secret(SALT_BYTES),
            is_confirmed: false,
        });
        if !rotation.is_confirmed {
            set(&mut cluster, None, Some(rotation)).await?;
            if let Some(why) = wait(&mut cluster, rotation).await? {
                set(&mut cluster, Some(rotation), None).await?;
                return Err(refused!("no password was changed: {why}"));
            }
            let ready = rotation.clone();
            rotation.is_confirmed = true;
            set(&mut cluster, Some(&ready), Some(rotation)).await?;
        }
        console.say("The members are changing their passwords")?;
        if let Some(why) = wait(&mut cluster, rotation).await? {
            return Err(CliError::Unknown(format!(
                "the rotation is not complete: {why}. Hint: the daemons continue; correct the cause, and run this command again"
            )));
        }
        set(&mut cluster, Some(rotation), None).await?;
        console.say("Success: the new passwords are in the node files of all members")?;
        Ok(CommandStatus::Success)
    }
}

/// The rotation in the cluster's configuration, and the tag of that configuration.
async fn recorded(cluster: &mut Cluster) -> Result<(Option<PasswordRotation>, Option<String>), CliError> {
    let answer = cluster.get("/config").await?;
    let settings = config::settings(&answer.document.to_string())?;
    Ok((settings.postgresql.rotation, answer.tag))
}

fn taken_over() -> CliError {
    refused!("another run of this command has taken over the rotation. Hint: see the result of that run")
}

/// Replaces this run's record `ours` with `rotation`. Another run's is replaced only at the beginning, and only if it is not confirmed.
async fn set(
    cluster: &mut Cluster,
    ours: Option<&PasswordRotation>,
    rotation: Option<&PasswordRotation>,
) -> Result<(), CliError> {
    let (present, tag) = recorded(cluster).await?;
    let is_foreign = match ours {
        Some(_) => present.as_ref() != ours && (present.is_some() || rotation.is_some()),
        None => present.is_some_and(|it| it.is_confirmed),
    };
    if is_foreign {
        return Err(taken_over());
    }
    let value = rotation.map_or(
        Value::Null,
        |it| json!({"salt": it.salt, "confirmed": it.is_confirmed}),
    );
    let body = json!({"postgresql": {"password_rotation": value}});
    let request = ApiRequest {
        if_match: tag.as_deref(),
        ..ApiRequest::change(Method::PATCH, "/config", Some(&body))
    };
    let reply = cluster.send_nearest(&request).await?;
    if reply.status == 200 {
        Ok(())
    } else {
        Err(refused!("could not record the rotation: {}", reply.text))
    }
}

/// Waits until every member is ready, or after the confirmation until it is done. Returns why one is not.
async fn wait(cluster: &mut Cluster, rotation: &PasswordRotation) -> Result<Option<String>, CliError> {
    let until = clock::now().plus(if rotation.is_confirmed { DONE_MS } else { READY_MS });
    let mut rehearsed_at = None;
    loop {
        if recorded(cluster).await?.0.as_ref() != Some(rotation) {
            return Err(taken_over());
        }
        let health: Health = cluster.get("/status").await?.escaped().parse("a health report")?;
        let members = Vec::from_iter(health.members.iter().filter(|it| it.role != "witness"));
        let mut found = members.iter().find_map(|member| lack(member, &members, rotation));
        if found.is_none() && rotation.is_confirmed {
            if rehearsed_at.is_none() {
                rehearsed_at = Some(clock::now());
                for member in cluster.members() {
                    let _ = cluster
                        .send(&member, &ApiRequest::change(Method::POST, "/rehearse", None))
                        .await;
                }
            }
            let since_ms = rehearsed_at.map_or(0, |at| clock::now().since(at));
            found = members.iter().find_map(|member| unproven(member, since_ms));
            let down = health
                .conditions
                .iter()
                .find(|it| [Code::PgbouncerDown, Code::ProxyDown].contains(&it.code));
            found = found.or(down.map(|it| Lack::Awaited(it.message.clone())));
        }
        match found {
            None => return Ok(None),
            Some(Lack::Failed(why)) if !rotation.is_confirmed => return Ok(Some(why)),
            Some(Lack::Failed(why) | Lack::Awaited(why)) if clock::now() > until => return Ok(Some(why)),
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

fn lack(member: &MemberHealth, all: &[&MemberHealth], rotation: &PasswordRotation) -> Option<Lack> {
    let name = &member.name;
    let status = |of: &MemberHealth| of.rotation.clone().filter(|it| it.id == rotation.id());
    let Some(own) = status(member) else {
        return Some(Lack::Awaited(format!(
            "{name} does not take part. Hint: check that it runs, and has the postgresql.settings_key of the others"
        )));
    };
    let mut others = all
        .iter()
        .filter_map(|it| status(it))
        .filter(|it| it.error.is_none());
    if let Some(why) = &own.error {
        Some(Lack::Failed(format!("{name}: {why}")))
    } else if others.any(|other| other.digest != own.digest) {
        let why = "the members have different roles, or a different first postgresql.settings_key";
        Some(Lack::Failed(why.to_owned()))
    } else {
        let is_awaited = rotation.is_confirmed && own.stage != RotationStage::Done;
        is_awaited.then(|| Lack::Awaited(format!("{name} still uses the old passwords")))
    }
}

/// Whether the others have not logged in to this member in the last `since_ms`. That shows that its server has the new passwords too.
fn unproven(member: &MemberHealth, since_ms: u64) -> Option<Lack> {
    let found = member
        .capabilities
        .iter()
        .find(|it| it.capability == Capability::BeSource);
    let is_proven =
        found.is_some_and(|it| it.result == Assessment::Passed && it.age_ms.is_some_and(|ms| ms <= since_ms));
    let why = || {
        format!(
            "the others have not logged in to {}. Hint: see `matriarch status`",
            member.name
        )
    };
    (!is_proven || since_ms < NOTICE_MS).then(|| Lack::Awaited(why()))
}
