//! `report`: collects what a bug report needs. The daemons cannot read the journal, so each node's part is fetched with ssh.

use crate::cli::args::schedule;
use crate::cli::output::yaml;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, VERSION, refused};
use clap::Args;
use jiff::Timestamp;
use matriarch_base::clock;
use matriarch_core::config::{self, Loaded, STARS};
use matriarch_core::text::shell_word;
use std::collections::BTreeSet;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const DOCUMENTS: [&str; 7] = [
    "/status",
    "/explain",
    "/cluster",
    "/members",
    "/history",
    "/procedures",
    "/config",
];
/// The time limit of another program.
const DEADLINE: Duration = Duration::from_secs(60);
/// The most lines of a journal, and the most bytes of a log file; the newest are kept.
const MAX_LINES: &str = "50000";
const MAX_BYTES: u64 = 5 << 20;

/// Print the cluster's state, and every node's versions, masked node file and logs, for a bug report.
#[derive(Args, Debug)]
pub struct Report {
    /// The time of the problem, such as 14:05 or 2030-01-31T14:05 (default: now)
    #[arg(long, value_name = "TIME")]
    around: Option<String>,
    /// How many minutes of the logs before and after that time are included
    #[arg(long, default_value_t = 15)]
    minutes: u16,
    /// Print only the part of this node
    #[arg(long)]
    local: bool,
}

impl Report {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let now = clock::local_time();
        let around = match &self.around {
            Some(text) => schedule::read(text, &now).ok_or_else(|| {
                refused!("--around: invalid time \"{text}\". Hint: use a format such as 2030-01-31T14:05")
            })?,
            None => now,
        };
        let around = around.timestamp();
        let file = target.node_file();
        // An invalid file may be the problem that is reported.
        let (loaded, problems) = config::load_all(&file, &std::env::vars().collect());
        let mut text = section(
            &format!("matriarch {VERSION}"),
            &format!("{} minutes around {around}", self.minutes),
        );
        text += &Vec::from_iter(
            problems
                .iter()
                .map(|it| format!("invalid node file: {}: {}\n", it.source_name, it.key)),
        )
        .concat();
        if let Some(loaded) = &loaded {
            text += &self.own_part(loaded, around).await;
        }
        if !self.local {
            let (documents, hosts) = cluster_part(target, loaded.as_ref(), console).await;
            text += &documents;
            let remote = format!(
                "matriarch -c {} report --local --around {around} --minutes {}",
                shell_word(file.display()),
                self.minutes
            );
            for host in hosts {
                let arguments = [
                    "-o",
                    "BatchMode=yes",
                    "-o",
                    "ConnectTimeout=10",
                    &format!("root@{host}"),
                    &remote,
                ];
                let part = output("ssh", &arguments).await.unwrap_or_else(|why| {
                    let why = format!("the part of {host} is missing: {why}. Hint: run `{remote}` there");
                    console.note(&format!("warning: {why}"));
                    why
                });
                text += &section(&host, &part);
            }
        }
        console.note("note: PostgreSQL's messages can quote data; read the report before you share it");
        let secrets = loaded.iter().flat_map(|it| &it.secrets).flat_map(|(_, all)| all);
        console.print(&secrets.fold(text, |text, secret| text.replace(secret.reveal(), STARS)))?;
        Ok(CommandStatus::Success)
    }

    async fn own_part(&self, loaded: &Loaded, around: Timestamp) -> String {
        let (config, reach) = (&loaded.config, 60 * i64::from(self.minutes));
        let title = |what: &str| format!("{}: {what}", config.name);
        let (since, until) = (around.as_second() - reach, around.as_second() + reach);
        let range = [format!("--since=@{since}"), format!("--until=@{until}")];
        let units = [
            "matriarch".to_owned(),
            "pgbouncer".to_owned(),
            format!("matriarch@{}", config.scope),
            format!("pgbouncer-{}", config.scope),
        ];
        let units = units.map(|unit| format!("--unit={unit}.service"));
        let journal = async |selection: &[&str]| {
            let options = ["--no-pager", "--output=short-iso-precise", "--lines", MAX_LINES];
            let arguments = options
                .into_iter()
                .chain(range.iter().map(String::as_str))
                .chain(selection.iter().copied());
            output("journalctl", &Vec::from_iter(arguments))
                .await
                .map_or_else(|why| why.to_string(), |text| without_statements(&text))
        };
        let system = output("uname", &["-srm"])
            .await
            .unwrap_or_else(|why| why.to_string());
        let mut text = section(&title("system"), &system);
        // A key without a value may be a mistyped password.
        let file = yaml::block(&loaded.shown);
        let lines = file
            .split_inclusive('\n')
            .filter(|line| !line.ends_with(": null\n"));
        text += &section(&title("node file"), &String::from_iter(lines));
        text += &section(
            &title("journal"),
            &journal(&units.each_ref().map(String::as_str)).await,
        );
        text += &section(
            &title("kernel"),
            &journal(&["--priority=warning", "_TRANSPORT=kernel"]).await,
        );
        let files = config
            .log
            .dir
            .iter()
            .flat_map(|dir| dir.read_dir().into_iter().flatten().flatten());
        for entry in files.filter(|it| it.file_name().as_encoded_bytes().starts_with(b"patroni.log")) {
            if entry
                .metadata()
                .is_ok_and(|it| std::os::unix::fs::MetadataExt::mtime(&it) >= since)
            {
                let path = entry.path();
                text += &section(
                    &title(&path.display().to_string()),
                    &tail(&path).unwrap_or_else(|why| why.to_string()),
                );
            }
        }
        text
    }
}

/// The documents of the REST API, and the hosts of the other members.
async fn cluster_part(
    target: &Target,
    own: Option<&Loaded>,
    console: &mut Console<'_>,
) -> (String, BTreeSet<String>) {
    let own = own.map(|loaded| &loaded.config);
    let host = |address: &str| Some(config::address(address, Some(0)).ok()?.0);
    let mut hosts = BTreeSet::from_iter(
        own.iter()
            .flat_map(|it| &it.raft.partner_addrs)
            .filter_map(|it| host(it)),
    );
    let mut cluster = match Cluster::find(target, None, console).await {
        Ok(cluster) => cluster,
        Err(why) => return (section("cluster", &why.to_string()), hosts),
    };
    if let Ok(members) = cluster.all_members().await {
        let others = members
            .iter()
            .filter(|member| own.is_none_or(|it| it.name.as_str() != member.name));
        hosts = others
            .filter_map(|it| host(it.url.parse::<axum::http::Uri>().ok()?.authority()?.as_str()))
            .collect();
    }
    let mut text = String::new();
    for path in DOCUMENTS {
        let body = match cluster.get(path).await {
            Ok(answer) if path == "/config" => config::shown_config(&answer.document.to_string()),
            Ok(answer) => format!("{:#}", answer.document),
            Err(why) => why.to_string(),
        };
        text += &section(&format!("GET {path}"), &body);
    }
    (text, hosts)
}

/// A journal without the statements that PostgreSQL has logged, which can contain passwords. Their further lines are indented.
fn without_statements(journal: &str) -> String {
    const MARKS: [&str; 7] = [
        "STATEMENT: ",
        "QUERY: ",
        "CONTEXT: ",
        "Query Text: ",
        " statement: ",
        " execute ",
        "arameters: $",
    ];
    let (mut text, mut is_statement) = (String::new(), false);
    for line in journal.lines() {
        let message = line.split_once("]: ").map_or(line, |(_, message)| message);
        if is_statement && (message.is_empty() || message.starts_with([' ', '\t'])) {
            continue;
        }
        // PostgreSQL's errors quote parts of the statement. Unlike the daemon, it puts two spaces after the severity.
        let quoted = line
            .find("ERROR:  ")
            .and_then(|at| Some(at + line[at..].find('"')?));
        let marked = MARKS
            .iter()
            .filter_map(|mark| Some(line.find(mark)? + mark.len()));
        let end = marked.chain(quoted).min();
        is_statement = end.is_some();
        text += &end.map_or(format!("{line}\n"), |end| format!("{}{STARS}\n", &line[..end]));
    }
    text
}

fn section(title: &str, body: &str) -> String {
    format!("===== {title}\n{}\n\n", body.trim_end())
}

async fn output(program: &str, arguments: &[&str]) -> Result<String, CliError> {
    let mut command = Command::new(program);
    let run = command
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let done = tokio::time::timeout(DEADLINE, run)
        .await
        .map_err(|_| refused!("{program} timed out"))?;
    let done = done.map_err(|why| refused!("could not run {program}: {why}"))?;
    let [output, errors] = [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if done.status.success() {
        Ok(format!("{output}{errors}"))
    } else {
        Err(refused!("{program} failed: {}", errors.trim()))
    }
}

fn tail(path: &Path) -> std::io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn statements_are_left_out_of_a_journal() {
        let journal =
            "t m[1]: [7] STATEMENT:  create role a\nt m[1]:         password 'x'\nt m[1]: [7] LOG:  done\n";
        let shown = format!(
            "t m[1]: [7] STATEMENT: {}\nt m[1]: [7] LOG:  done\n",
            super::STARS
        );
        assert_eq!(super::without_statements(journal), shown);
        let error = super::without_statements("[7] ERROR:  syntax error at or near \"secret\"");
        assert_eq!(
            error,
            format!("[7] ERROR:  syntax error at or near {}\n", super::STARS)
        );
    }
}
