//! `edit-config`: changes the settings that all members share, after showing the difference.

use crate::cli::error::{CliError, Style, refused};
use crate::cli::output::yaml;
use crate::cli::{Cluster, CommandStatus, Console, Target, editor, patch};
use crate::rest_client::{ApiRequest, ApiResponse};
use axum::http::Method;
use clap::Args;
use matriarch_core::config;
use serde_json::{Map, Value};
use similar::TextDiff;
use std::path::{Path, PathBuf};
use tempfile::TempPath;

/// Unchanged lines around each change of the difference.
const CONTEXT: usize = 3;

/// Edit the dynamic configuration.
#[derive(Args, Debug)]
pub struct EditConfig {
    /// Name of the cluster
    cluster: Option<String>,
    /// Do not show the diff
    #[arg(short, long)]
    quiet: bool,
    /// Set a key, such as ttl=30 or postgresql.use_slots=true; null removes it. May be repeated
    #[arg(short, long, value_name = "KEY=YAML")]
    set: Vec<String>,
    /// Set a server parameter, such as max_connections=200. May be repeated
    #[arg(short, long, value_name = "NAME=YAML")]
    pg: Vec<String>,
    /// Merge a YAML file into the configuration; use - for standard input
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    apply: Option<PathBuf>,
    /// Replace the entire configuration with a YAML file; use - for standard input
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    replace: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl EditConfig {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let (before, tag) = settings(&mut cluster).await?;
        let (after, draft) = match self.changed(&before, console)? {
            Some(after) => (after, None),
            None => editor::edit(&show(&before))?,
        };
        if after == before {
            console.say("Not changed")?;
            return Ok(CommandStatus::Success);
        }
        if !self.quiet {
            let text = diff(&show(&before), &show(&after), console.style());
            // YAML escapes what a terminal would act on.
            console.print_raw(&text)?;
        }
        let from_input = [&self.apply, &self.replace]
            .into_iter()
            .flatten()
            .any(|file| is_input(file));
        if from_input && !self.force {
            console.say("Use --force option to apply changes")?;
            return Ok(CommandStatus::Refused);
        }
        if !self.force && !console.confirm("Apply these changes?")? {
            return Ok(CommandStatus::Refused);
        }
        if let Err(error) = self.send(&cluster, tag.as_deref(), before, after).await {
            if let Some(Ok(draft)) = draft.map(TempPath::keep) {
                console.note(&format!("note: your edits were saved in {}", draft.display()));
            }
            return Err(error);
        }
        console.say("Configuration changed")?;
        Ok(CommandStatus::Success)
    }

    /// The settings as the options change them; `None` without options: the user edits them.
    fn changed(
        &self,
        before: &Map<String, Value>,
        console: &mut Console<'_>,
    ) -> Result<Option<Map<String, Value>>, CliError> {
        if self.set.is_empty() && self.pg.is_empty() && self.apply.is_none() && self.replace.is_none() {
            return Ok(None);
        }
        let mut after = before.clone();
        if let Some(file) = &self.replace {
            let [new, old] = [read(file, console)?, after].map(|keys| Value::Object(keys).to_string());
            let whole = config::with_rotation(config::with_daemons_keys(&new, &old), &old);
            after = serde_json::from_str(&whole).map_err(|why| CliError::file(file, why))?;
        }
        if let Some(file) = &self.apply {
            after = patch::merged(&after, &read(file, console)?)?;
        }
        for assignment in &self.set {
            patch::set(&mut after, assignment)?;
        }
        for assignment in &self.pg {
            patch::set(&mut after, &format!("postgresql.parameters.{assignment}"))?;
        }
        Ok(Some(after))
    }

    /// Sends only the difference, so that a concurrent change of another key survives. The entity tag makes the node refuse
    /// if anything changed since the settings were read.
    async fn send(
        &self,
        cluster: &Cluster,
        tag: Option<&str>,
        before: Map<String, Value>,
        after: Map<String, Value>,
    ) -> Result<(), CliError> {
        let change = patch::difference(&before, &after);
        let [old, new] = [&before, &after].map(|keys| Value::Object(keys.clone()).to_string());
        // Only the daemon on this machine knows who runs this command.
        let needs_seal = !config::changed_commands(&old, &new).is_empty()
            || change.contains_key(matriarch_core::cluster::SEAL);
        // Merging takes 20 and "20" as equal, and it does not store every null.
        let whole = self.replace.is_some() || patch::merged(&before, &change)? != after;
        let (method, body) = if whole {
            (Method::PUT, Value::Object(after))
        } else {
            (Method::PATCH, Value::Object(change))
        };
        let request = ApiRequest {
            if_match: tag,
            ..ApiRequest::change(method, "/config", Some(&body))
        };
        let response = if needs_seal {
            cluster.send_nearest(&request).await?
        } else {
            cluster.send_any(None, &request).await?
        };
        match response {
            ApiResponse { status: 200, .. } => Ok(()),
            ApiResponse {
                status: 409, text, ..
            } if text.is_empty() => Err(refused!("Config modification aborted due to concurrent changes")),
            ApiResponse {
                status: 409, text, ..
            } => Err(refused!("{text}")),
            ApiResponse { status, text, .. } => Err(refused!(
                "could not change the configuration, status code={status}, ({text})"
            )),
        }
    }
}

/// The settings and their entity tag.
async fn settings(cluster: &mut Cluster) -> Result<(Map<String, Value>, Option<String>), CliError> {
    let answer = cluster.get("/config").await?;
    match answer.document {
        Value::Object(map) => Ok((map, answer.tag)),
        _ => Err(CliError::Answer {
            url: answer.url,
            what: "a configuration",
        }),
    }
}

fn is_input(file: &Path) -> bool {
    file.as_os_str() == "-"
}

fn read(file: &Path, console: &mut Console<'_>) -> Result<Map<String, Value>, CliError> {
    let source = if is_input(file) {
        "standard input".to_owned()
    } else {
        file.display().to_string()
    };
    patch::yaml_mapping(&source, &console.read(file)?)
}

fn show(settings: &Map<String, Value>) -> String {
    yaml::block(&Value::Object(settings.clone()))
}

/// The unified diff of two texts.
fn diff(before: &str, after: &str, style: Style) -> String {
    let plain = TextDiff::from_lines(before, after)
        .unified_diff()
        .context_radius(CONTEXT)
        .header("", "")
        .missing_newline_hint(false)
        .to_string();
    let coloured = |line: &str| match line.as_bytes().first() {
        _ if line.starts_with("---") || line.starts_with("+++") => style.bold(line),
        Some(b'+') => style.added(line),
        Some(b'-') => style.removed(line),
        Some(b'@') => style.hunk(line),
        _ => line.to_owned(),
    };
    plain.lines().map(|line| coloured(line) + "\n").collect()
}
