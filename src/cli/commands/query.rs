//! `query`: runs SQL on a member, with the user and password of libpq's environment.

use super::dsn::MemberChoice;
use crate::api::dumps;
use crate::cli::args::watch::WatchOptions;
use crate::cli::output::console::{Console, local_time};
use crate::cli::output::rows::{Format, cell};
use crate::cli::output::table::Table;
use crate::cli::output::yaml;
use crate::cli::sql::{self, Rows};
use crate::cli::{CliError, Cluster, CommandStatus, Group, Target, refused};
use clap::Args;
use serde_json::{Map, Value, json};
use std::path::PathBuf;
use tokio::time::sleep;

/// Run SQL on a member. The cluster options `-c` and `-d` must precede the command.
#[derive(Args, Debug)]
pub struct Query {
    /// Name of the cluster
    cluster: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Tsv)]
    format: Format,
    /// Read the SQL from a file; use - for standard input
    #[arg(short, long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    file: Option<PathBuf>,
    /// SQL to run
    #[arg(short, long, value_name = "SQL")]
    command: Option<String>,
    /// Database user (default: PGUSER, or the operating system user)
    #[arg(short = 'U', long, value_name = "NAME")]
    username: Option<String>,
    /// Prompt for the password instead of using PGPASSWORD or the password file
    #[arg(long)]
    password: bool,
    /// Database name (default: PGDATABASE, or the user name)
    #[arg(short, long, value_name = "NAME")]
    dbname: Option<String>,
    /// Column delimiter for the tsv format
    #[arg(long, value_name = "TEXT", default_value = "\t", hide_default_value = true)]
    delimiter: String,
    #[command(flatten)]
    which: MemberChoice,
    #[command(flatten)]
    watching: WatchOptions,
    #[command(flatten)]
    group: Group,
}

impl Query {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        self.which.check()?;
        let statement = self.statement(console)?;
        let mut login = sql::Login::from_env(self.username.clone(), self.dbname.clone());
        if self.password {
            login.password = Some(console.ask_secretly("Password")?);
        }
        loop {
            // Another member may have the role since the last run.
            let cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
            let done = self.once(&cluster, &statement, &login, console).await?;
            match self.watching.period() {
                Some(period) => sleep(period).await,
                None => return Ok(done),
            }
        }
    }

    fn statement(&self, console: &mut Console<'_>) -> Result<String, CliError> {
        match (&self.command, &self.file) {
            (Some(_), Some(_)) => Err(refused!("--file and --command are mutually exclusive options")),
            (None, None) => Err(refused!("You need to specify either --command or --file")),
            (Some(statement), None) => Ok(statement.clone()),
            (None, Some(file)) => console.read(file),
        }
    }

    /// Runs the statement once. An error of PostgreSQL is printed as a row, as patronictl does.
    async fn once(
        &self,
        cluster: &Cluster,
        statement: &str,
        login: &sql::Login,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let answer = match self.which.find(cluster) {
            Some(member) => sql::run(&member, login, statement).await,
            None => {
                let wanted = match (&self.which.member, self.which.role) {
                    (Some(name), _) => format!("member {name}"),
                    (None, Some(role)) => format!("role {role}"),
                    (None, None) => "role leader".to_owned(),
                };
                Err(refused!("No connection to {wanted} is available"))
            }
        };
        match answer {
            Ok(rows) => {
                let text = self.shown(&rows);
                // A program gets the exact values.
                if self.format == Format::Tsv && !console.is_terminal {
                    console.print_raw(&text)?;
                } else {
                    console.print(&text)?;
                }
                Ok(CommandStatus::Success)
            }
            Err(reason) => {
                let row = vec![local_time(0).into(), format!("ERROR, SQLSTATE: {reason}").into()];
                let failure = Rows {
                    columns: Vec::new(),
                    rows: vec![row],
                };
                console.print(&self.shown(&failure))?;
                Ok(CommandStatus::Refused)
            }
        }
    }

    fn shown(&self, answer: &Rows) -> String {
        match self.format {
            Format::Tsv => delimited(answer, &self.delimiter),
            Format::Pretty => table(answer),
            Format::Json => dumps(&objects(answer)) + "\n",
            Format::Yaml | Format::Yml => yaml::block(&objects(answer)) + "\n",
        }
    }
}

/// Tab-separated values as Python writes them: scripts compare with `True` and `None`.
fn delimited(answer: &Rows, delimiter: &str) -> String {
    let word = |value: &Value| match value {
        Value::Null => "None".to_owned(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let mut text = String::new();
    if !answer.columns.is_empty() {
        text.push_str(&(answer.columns.join(delimiter) + "\n"));
    }
    for row in &answer.rows {
        let words: Vec<String> = row.iter().map(word).collect();
        text.push_str(&(words.join(delimiter) + "\n"));
    }
    text
}

fn table(answer: &Rows) -> String {
    let is_number = |at: usize| {
        let mut values = answer.rows.iter().filter_map(|row| row.get(at));
        values.all(|value| value.is_number() || value.is_null())
    };
    let width = answer.rows.first().map_or(answer.columns.len(), Vec::len);
    let heading = |at: usize| answer.columns.get(at).cloned().unwrap_or_default();
    let shown = |value: &Value| {
        if value.is_null() {
            String::new()
        } else {
            cell(value)
        }
    };
    Table {
        title: None,
        columns: (0..width).map(|at| (heading(at), is_number(at))).collect(),
        rows: answer
            .rows
            .iter()
            .map(|row| row.iter().map(shown).collect())
            .collect(),
    }
    .render()
}

fn objects(answer: &Rows) -> Value {
    if answer.columns.is_empty() {
        return json!(answer.rows);
    }
    let object = |row: &Vec<Value>| {
        let pairs = answer.columns.iter().cloned().zip(row.iter().cloned());
        Value::Object(pairs.collect::<Map<_, _>>())
    };
    answer.rows.iter().map(object).collect()
}
