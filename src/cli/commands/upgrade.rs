//! `upgrade check|start|status|switch|back|finish`: the next major version of PostgreSQL, and a way back.

use crate::cli::args::program_name::CommandStatus;
use crate::cli::args::target::Target;
use crate::cli::cluster::{Cluster, Member};
use crate::cli::document::{array, flag, text};
use crate::cli::error::CliError;
use crate::cli::output::console::Console;
use crate::clock;
use crate::cluster::Moment;
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::time::Duration;

/// Timeout of a request: comparing all rows takes long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const POLL: Duration = Duration::from_millis(300);
/// How long a switch may take until this command gives up waiting, ms.
const SWITCH_MS: u64 = 120_000;
/// How long `start` waits for a member that fails or does not answer, ms.
const TROUBLE_MS: u64 = 120_000;
const BACK_UP: &str = "Make a full backup now: those of the other version cannot be continued.";

/// Upgrade PostgreSQL to another major version, in about a second, with a way back.
#[derive(Args, Debug)]
pub struct UpgradeCommand {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Say what stands in the way; changes nothing
    Check {
        /// The major version
        #[arg(long, value_name = "VERSION")]
        to: u32,
        /// For an upgrade in place
        #[arg(long)]
        in_place: bool,
    },
    /// Give every node a second server of the new version, which follows the present one
    Start {
        /// The major version
        #[arg(long, value_name = "VERSION")]
        to: u32,
        /// TCP port of the second servers; the one after the primary's when left out
        #[arg(long)]
        port: Option<u16>,
        /// Do not wait until they follow
        #[arg(long)]
        no_wait: bool,
        /// Without second servers: stop the primary, upgrade with hard links, start; there is no way back afterwards
        #[arg(long, conflicts_with = "port")]
        in_place: bool,
        /// Ask nothing
        #[arg(long)]
        force: bool,
    },
    /// Say how far it is
    Status {
        /// Compare all rows of both versions, too
        #[arg(long)]
        verify: bool,
    },
    /// Have the new version take over; clients wait for about a second
    Switch {
        /// Compare all rows first
        #[arg(long)]
        verify: bool,
        /// Ask nothing
        #[arg(long)]
        force: bool,
    },
    /// Have the old version take over again, with every row written since
    Back {
        /// Compare all rows first
        #[arg(long)]
        verify: bool,
        /// Ask nothing
        #[arg(long)]
        force: bool,
    },
    /// Stop the second servers: before the switch this gives the upgrade up, afterwards there is no way back
    Finish {
        /// Ask nothing
        #[arg(long)]
        force: bool,
    },
}

impl UpgradeCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, None, console).await?;
        let present = cluster.get("/upgrade").await?.document;
        match self.what {
            What::Check { to, in_place } => check(&cluster, to, in_place, console).await,
            What::Start {
                to,
                port,
                no_wait,
                in_place,
                force,
            } => {
                if !matches!(text(&present, "state"), "none" | "failed") {
                    return Err(CliError::Refused(
                        "an upgrade is under way already; `matriarch upgrade finish` ends it".to_owned(),
                    ));
                }
                if check(&cluster, to, in_place, console).await? != CommandStatus::Success {
                    return Ok(CommandStatus::Refused);
                }
                if in_place
                    && !force
                    && !console.confirm("Do you want to stop the primary and upgrade it now?")?
                {
                    return unchanged(console);
                }
                let body = json!({"action": "start", "to": to, "port": port, "in_place": in_place});
                match order(&cluster, &body, console).await? {
                    true if !no_wait => await_ready(&mut cluster, to, console).await,
                    done => Ok(CommandStatus::from_success(done)),
                }
            }
            What::Status { verify } => {
                status(&cluster, console).await?;
                Ok(CommandStatus::from_success(
                    !verify || compare(&cluster, console).await?,
                ))
            }
            What::Switch { verify, force } | What::Back { verify, force } => {
                let (action, question) = match self.what {
                    What::Back { .. } => ("back", "Do you want to return to the old version?"),
                    _ => ("switch", "Do you want the second servers to take over?"),
                };
                if verify && !compare(&cluster, console).await? {
                    return Ok(CommandStatus::Refused);
                }
                if !force && !console.confirm(question)? {
                    return unchanged(console);
                }
                change(&mut cluster, action, console).await
            }
            What::Finish { force } => {
                let question = match flag(&present, "way_back") {
                    true => "Do you want to stop the old version? There is no way back from that.",
                    false => "Do you want to end the upgrade, and stay with the version that clients use?",
                };
                if !force && !console.confirm(question)? {
                    return unchanged(console);
                }
                let done = order(&cluster, &json!({"action": "finish"}), console).await?;
                if done && flag(&present, "way_back") {
                    console.say("The old data is kept for a day beside each data directory, with the suffix .retired.")?;
                    console.say(BACK_UP)?;
                }
                Ok(CommandStatus::from_success(done))
            }
        }
    }
}

fn unchanged(console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
    console.say("Nothing was changed.")?;
    Ok(CommandStatus::Refused)
}

fn request(body: &Value) -> ApiRequest<'_> {
    ApiRequest {
        method: Method::POST,
        body: Some(body),
        request_timeout: REQUEST_TIMEOUT,
        ..ApiRequest::get("/upgrade")
    }
}

/// Gives an order to the cluster, and prints the answer; returns whether it was obeyed.
async fn order(cluster: &Cluster, body: &Value, console: &mut Console<'_>) -> Result<bool, CliError> {
    let reply = cluster.send_any(None, &request(body)).await?;
    let done = reply.status == 200;
    let word = if done { "Success" } else { "Failed" };
    console.say(&format!("{word}: {}", reply.text))?;
    Ok(done)
}

/// Sentences, each with the members that say it.
type Findings = Vec<(String, Vec<String>)>;

/// Prints what every node says against an upgrade.
async fn check(
    cluster: &Cluster,
    to: u32,
    in_place: bool,
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    let body = json!({"action": "check", "to": to, "in_place": in_place});
    let mut seconds = None;
    let (mut blocks, mut notes): (Findings, Findings) = (Vec::new(), Vec::new());
    for member in cluster.members() {
        let said = cluster.send(&member, &request(&body)).await;
        let found: Value = match said {
            Ok(reply) if reply.status == 200 => serde_json::from_str(&reply.text).unwrap_or_default(),
            Ok(reply) => json!({"blocks": [reply.text]}),
            Err(error) => json!({"blocks": [format!("it does not answer ({})", error.reason())]}),
        };
        seconds = seconds.max(found.get("seconds").and_then(Value::as_u64));
        for (list, key) in [(&mut blocks, "blocks"), (&mut notes, "notes")] {
            for line in array(&found, key).iter().filter_map(Value::as_str) {
                match list.iter_mut().find(|(known, _)| known == line) {
                    Some((_, members)) => members.push(member.name.clone()),
                    None => list.push((line.to_owned(), vec![member.name.clone()])),
                }
            }
        }
    }
    for (word, list) in [("note", &notes), ("in the way", &blocks)] {
        for (line, members) in list {
            console.say(&format!("{word}: {}: {line}", members.join(", ")))?;
        }
    }
    if blocks.is_empty() {
        console.say(&format!("Nothing stands in the way of PostgreSQL {to}."))?;
    }
    if let Some(seconds) = seconds.filter(|_| blocks.is_empty()) {
        console.say(&format!(
            "The cost: no primary for about {seconds} s, by the number of databases and tables; the standbys can be read until the last second.\n\
             The way back: until PostgreSQL {to} starts, any failure leaves the old version as it was. After that there is only your backup."
        ))?;
    }
    Ok(CommandStatus::from_success(blocks.is_empty()))
}

/// What each member says of the upgrade.
async fn reports(cluster: &Cluster) -> Vec<(Member, Option<Value>)> {
    let mut all = Vec::new();
    for member in cluster.members() {
        let said = cluster.get_from(&member, "/upgrade").await.ok();
        all.push((member, said));
    }
    all
}

fn activity(said: Option<&Value>) -> String {
    let Some(said) = said else {
        return "does not answer".to_owned();
    };
    let here = said.get("here").unwrap_or(&Value::Null);
    let mut line = match text(here, "activity") {
        "" => "nothing to do now",
        activity => activity,
    }
    .to_owned();
    if let Some(lag) = here.get("lag").and_then(Value::as_u64) {
        line.push_str(&format!(", {lag} bytes behind"));
    }
    match text(here, "trouble") {
        "" => line,
        why => format!("{line}; it failed, and is tried again: {why}"),
    }
}

async fn status(cluster: &Cluster, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
    let all = reports(cluster).await;
    let Some(first) = all.iter().find_map(|(_, said)| said.as_ref()) else {
        return Err(CliError::Refused("no member answers".to_owned()));
    };
    if text(first, "state") == "none" {
        console.say("No upgrade is under way.")?;
        return Ok(CommandStatus::Success);
    }
    let number = |key: &str| first.get(key).map(ToString::to_string).unwrap_or_default();
    let (serving, second, trouble) = (number("serving"), number("second"), text(first, "trouble"));
    console.say(&match text(first, "state") {
        "failed" => format!("Clients use PostgreSQL {serving}; the upgrade in place has failed, and nothing was changed: {trouble}"),
        "concluding" => format!("Clients use PostgreSQL {serving}; the upgrade in place ends by itself"),
        _ if flag(first, "in_place") => format!("PostgreSQL {serving} is upgraded to {second} in place; `matriarch upgrade finish` gives that up"),
        _ => format!("Clients use PostgreSQL {serving}; the second servers are of {second}, at port {}", number("port")),
    })?;
    for (member, said) in &all {
        console.say(&format!(" {}: {}", member.name, activity(said.as_ref())))?;
    }
    if flag(first, "in_place") {
        return Ok(CommandStatus::Success);
    }
    let last = match (text(first, "state"), text(first, "waits_for")) {
        ("switching", _) => "The servers are changing places.".to_owned(),
        (_, "") if flag(first, "way_back") => {
            "Ready: `matriarch upgrade back` returns to the old version, `matriarch upgrade finish` stops it."
                .to_owned()
        }
        (_, "") => "Ready: `matriarch upgrade switch` has clients wait for about a second.".to_owned(),
        (_, why) => format!("Not ready: {why}."),
    };
    console.say(&last)?;
    if !trouble.is_empty() {
        console.say(&format!(
            "The last switch failed, and nothing was changed: {trouble}"
        ))?;
    }
    console
        .say("Lasting changes of the schema are refused meanwhile; a new database would stop the switch.")?;
    Ok(CommandStatus::Success)
}

/// Ends the wait for an upgrade that gets nowhere. One that is only slow has the daemons' deadlines.
#[derive(Default)]
struct Patience(Option<(String, Moment)>);

impl Patience {
    fn check(&mut self, all: &[(Member, Option<Value>)]) -> Result<(), CliError> {
        let fails = |said: &Value| said.pointer("/here/trouble").is_some_and(Value::is_string);
        let stuck = all.iter().find(|(_, said)| said.as_ref().is_none_or(fails));
        let Some((member, said)) = stuck else {
            self.0 = None;
            return Ok(());
        };
        self.0.take_if(|(name, _)| *name != member.name);
        let (name, since) = self.0.get_or_insert((member.name.clone(), clock::now()));
        if clock::now().since(*since) < TROUBLE_MS {
            return Ok(());
        }
        Err(CliError::Refused(format!(
            "waited {} s for {name} ({}); the upgrade goes on, see `matriarch upgrade status`",
            TROUBLE_MS / 1_000,
            activity(said.as_ref())
        )))
    }
}

/// Shows the progress until the second servers follow, or an upgrade in place is over.
async fn await_ready(
    cluster: &mut Cluster,
    to: u32,
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    let (spinner, mut told) = (console.spinner("beginning"), Vec::new());
    let mut patience = Patience::default();
    let last = loop {
        let all = reports(cluster).await;
        patience.check(&all)?;
        let lines = all
            .iter()
            .map(|(member, said)| format!("{}: {}", member.name, activity(said.as_ref())));
        let lines: Vec<String> = lines
            .filter(|line| !line.ends_with("nothing to do now"))
            .collect();
        for line in &lines {
            let step = match line.contains("it failed") {
                true => line,
                false => line.split(&[',', '('][..]).next().unwrap_or_default().trim(),
            };
            if !told.iter().any(|known| known == step) {
                spinner.suspend(|| console.say(line))?;
                told.push(step.to_owned());
            }
        }
        let busiest = lines
            .iter()
            .max_by_key(|line| (line.contains('%'), line.contains("step")));
        spinner.show(busiest.map_or("", String::as_str));
        // A node that has not heard of the beginning yet must not be taken for its end.
        let mut answers = all.into_iter().filter_map(|(_, said)| said);
        match answers.next() {
            Some(said) if text(&said, "state") == "ready" => break said,
            Some(said)
                if matches!(text(&said, "state"), "none" | "failed")
                    && answers.all(|other| other.get("state") == said.get("state")) =>
            {
                break said;
            }
            _ => tokio::time::sleep(POLL).await,
        }
    };
    drop(spinner);
    match text(&last, "state") {
        "ready" => console.say("Ready: `matriarch upgrade switch` has clients wait for about a second.")?,
        "failed" => {
            console.say(&format!(
                "Failed, nothing was changed: {}",
                text(&last, "trouble")
            ))?;
            return Ok(CommandStatus::Refused);
        }
        _ if serving(cluster).await == Some(u64::from(to)) => {
            console.say(&format!("Clients use PostgreSQL {to} now.\n{BACK_UP}"))?
        }
        _ => return Err(CliError::Refused("the upgrade was given up".to_owned())),
    }
    Ok(CommandStatus::Success)
}

/// The newest major version that a member runs.
async fn serving(cluster: &Cluster) -> Option<u64> {
    let mut newest = None;
    for member in cluster.members() {
        let said = cluster.get_from(&member, "/patroni").await.unwrap_or_default();
        newest = newest.max(said.get("server_version").and_then(Value::as_u64));
    }
    newest.map(|version| version / 10_000)
}

/// Compares all rows of both versions; returns whether they are the same.
async fn compare(cluster: &Cluster, console: &mut Console<'_>) -> Result<bool, CliError> {
    let Some(primary) = cluster.leader() else {
        return Err(CliError::Refused("This cluster has no leader".to_owned()));
    };
    let body = json!({"action": "compare"});
    let reply = {
        let _spinner = console.spinner("comparing all rows");
        cluster.send(&primary, &request(&body)).await
    };
    let reply = reply.map_err(|error| CliError::Refused(error.reason()))?;
    let found: Value = serde_json::from_str(&reply.text).unwrap_or_default();
    if reply.status != 200 {
        console.say(&format!("Failed: {}", reply.text))?;
        return Ok(false);
    }
    let differ: Vec<&str> = array(&found, "differ").iter().filter_map(Value::as_str).collect();
    if differ.is_empty() {
        let tables = found.get("tables").map(ToString::to_string).unwrap_or_default();
        console.say(&format!(
            "All {tables} tables have the same rows in both versions."
        ))?;
        return Ok(true);
    }
    console.say(&format!(
        "The two versions are not known to be the same:\n {}",
        differ.join("\n ")
    ))?;
    Ok(false)
}

/// Has the servers change places, and waits until it is done.
async fn change(
    cluster: &mut Cluster,
    action: &str,
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    if !order(cluster, &json!({"action": action}), console).await? {
        return Ok(CommandStatus::Refused);
    }
    let begun = clock::now();
    let back = action == "back";
    while clock::now().since(begun) < SWITCH_MS {
        let said = cluster
            .get("/upgrade")
            .await
            .map(|answer| answer.document)
            .unwrap_or_default();
        if !flag(&said, "switching")
            && text(&said, "state") != "switching"
            && !text(&said, "state").is_empty()
        {
            if flag(&said, "way_back") != back {
                let number = said.get("serving").map(ToString::to_string).unwrap_or_default();
                console.say(&format!("Clients use PostgreSQL {number} now."))?;
                return Ok(CommandStatus::Success);
            }
            console.say(&format!(
                "Failed, nothing was changed: {}",
                text(&said, "trouble")
            ))?;
            return Ok(CommandStatus::Refused);
        }
        tokio::time::sleep(POLL).await;
    }
    console.say("It takes longer than expected; `matriarch upgrade status` says how it goes on.")?;
    Ok(CommandStatus::Refused)
}
