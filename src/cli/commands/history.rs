//! `history`: the timelines that ended, where, by which rule, and the next primary.

use crate::cli::output::rows::{Column, Format, ResultTable};
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target};
use clap::Args;
use serde_json::Value;

/// Show the timeline history of failovers and switchovers.
#[derive(Args, Debug)]
pub struct History {
    /// Name of the cluster
    cluster: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

impl History {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let answer = cluster.get("/history").await?;
        let rows = answer.document.as_array().ok_or(CliError::Answer {
            url: answer.url,
            what: "a timeline history",
        })?;
        console.print(&history_sheet(rows).render(self.format))?;
        Ok(CommandStatus::Success)
    }
}

/// The table of the `/history` document.
pub(crate) fn history_sheet(rows: &[Value]) -> ResultTable {
    let columns = vec![
        Column::right("TL"),
        Column::right("LSN"),
        Column::left("Reason"),
        Column::left("Timestamp"),
        Column::left("New Leader"),
    ];
    let whole = |row: &Value| {
        let mut cells = row.as_array().cloned().unwrap_or_default();
        cells.resize(columns.len(), "".into());
        cells
    };
    ResultTable {
        title: None,
        rows: rows.iter().map(whole).collect(),
        columns,
    }
}
