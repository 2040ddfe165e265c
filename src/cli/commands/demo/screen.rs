//! The demo's output: instructions once, then a block rewritten in place, or plain lines without a terminal.

use super::daemons::{DaemonProcess, Daemons, Pids};
use super::setup::{DemoNode, Workspace, name_of};
use super::status::{ClusterView, Member};
use crate::cli::output::member_table::{Members, titled};
use crate::cli::output::rows::Format;
use crate::cli::writer::WriteStats;
use matriarch_base::clock;
use std::collections::VecDeque;
use std::io::{IsTerminal, Write};

/// Number of events on the screen.
const EVENTS: usize = 5;
/// A border, the heading, a border, three members, a border.
const TABLE_LINES: usize = 7;

/// The state that one update shows.
pub(super) struct Frame<'a> {
    pub(crate) view: &'a ClusterView,
    pub(super) daemons: &'a Daemons,
    pub(crate) writes: WriteStats,
}

/// The screen and the state it showed last.
#[derive(Default)]
pub(super) struct Screen {
    is_terminal: bool,
    drawn: Vec<String>,
    events: VecDeque<String>,
    table: Vec<Member>,
    interruptions: u64,
    suggested: Pids,
}

impl Screen {
    pub(crate) fn new() -> Self {
        Self {
            is_terminal: std::io::stdout().is_terminal(),
            ..Self::default()
        }
    }

    /// Prints once how to connect and what to try, so that it can be copied.
    pub(super) fn introduce(&self, workspace: &Workspace) {
        let hosts: Vec<String> = workspace
            .nodes
            .iter()
            .map(|node| format!("{}:{}", node.address, node.proxy))
            .collect();
        let exe = std::env::current_exe()
            .map_or_else(|_| "matriarch".to_owned(), |path| path.display().to_string());
        let first = workspace.nodes.first();
        let rest = first.map(DemoNode::url).unwrap_or_default();
        let (secret, file) = first
            .map(|node| (node.secret.clone(), node.node_file().display().to_string()))
            .unwrap_or_default();
        let backups = if workspace.has_backups {
            format!(
                "Drop a table and get it back, once `{exe} -c {file} status` shows the first backup:
  in psql: CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id;
  in psql: DROP TABLE orders;
  {exe} -c {file} restore find
  {exe} -c {file} restore --to TARGET     (from that list; add --side-copy to leave the cluster as it is)"
            )
        } else {
            "Backups and restores are not shown, because no pgBackRest that supports this PostgreSQL is installed.".to_owned()
        };
        say(&format!(
            "
The three-node cluster is running. A client commits a row every few milliseconds into table demo.

Connect to the current primary, through any of the proxies:
  psql \"postgresql://postgres:{secret}@{}/postgres\"
View the cluster in a browser:
  {rest}/ui
Or from another terminal:
  {exe} -c {file} list
  {exe} -c {file} explain
  curl -s {rest}/cluster
Logs:
  {}/node*/matriarch.log

{backups}

Simulate failures from another terminal; the commands below always show the current process IDs.
  Kill the primary's PostgreSQL: writes resume within about half a second.
  Kill or stop its daemon:       the guard stops PostgreSQL when the 2 s lease expires, and another node is promoted.
                                 The demo restarts a killed daemon after 3 s, as systemd would.
  Kill its whole node:           another node is promoted, and the old primary rejoins as a replica.
  Kill a replica:                writes continue, through another proxy if necessary.
Ctrl-C stops everything and removes {}.
",
            hosts.join(","),
            workspace.dir.display(),
            workspace.dir.display(),
        ));
    }

    /// Records an event with the time of day.
    pub(crate) fn event(&mut self, what: String) {
        let line = format!("{}  {what}", clock::local_time().strftime("%H:%M:%S"));
        if !self.is_terminal {
            say(&line);
        }
        if self.events.len() == EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(line);
    }

    /// Shows the present state: rewrites changed lines on a terminal, else prints changes.
    pub(super) fn draw(&mut self, frame: &Frame<'_>) {
        self.notice(frame);
        if self.is_terminal {
            let lines = self.block(frame);
            self.rewrite(lines);
            return;
        }
        let (primary, replica) = kill_targets(frame);
        if primary.is_complete() && replica.is_complete() && primary != self.suggested {
            self.suggested = primary;
            suggestions(primary, replica).iter().for_each(|line| say(line));
        }
    }

    /// Turns differences from the previous update into events.
    fn notice(&mut self, frame: &Frame<'_>) {
        if frame.writes.interruptions > self.interruptions
            && let Some((ms, port)) = &frame.writes.last_interruption
        {
            self.interruptions = frame.writes.interruptions;
            self.event(format!(
                "writes were interrupted for {} s and resumed on {}",
                seconds(*ms),
                name_of(*port)
            ));
        }
        // If no node answers, the last table remains the one to compare with.
        if frame.view.members.is_empty() {
            return;
        }
        let changes: Vec<String> = frame
            .view
            .members
            .iter()
            .filter(|member| !self.table.contains(member))
            .map(|member| {
                // As in the table; an unreachable member has no timeline.
                let mut change = format!("{} is {}, {}", member.name, titled(&member.role), member.state);
                if !member.timeline.is_empty() {
                    change.push_str(&format!(", timeline {}", member.timeline));
                }
                change
            })
            .collect();
        self.table = frame.view.members.to_vec();
        changes.into_iter().for_each(|change| self.event(change));
    }

    fn block(&self, frame: &Frame<'_>) -> Vec<String> {
        let table = Members {
            name: "demo",
            cluster: &frame.view.cluster,
            witnesses: &[],
        };
        let text = table.render(frame.view.system_id.as_deref(), false, Format::Pretty);
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        // The block keeps its height while the table is shorter.
        lines.resize(lines.len().max(TABLE_LINES), String::new());
        lines.push(String::new());
        let (primary, replica) = kill_targets(frame);
        lines.extend(suggestions(primary, replica));
        lines.push(String::new());
        lines.push(writes_line(&frame.writes));
        lines.push(String::new());
        lines.extend((0..EVENTS).map(|i| {
            self.events
                .get(i)
                .map_or(String::new(), |event| format!("  {event}"))
        }));
        lines
    }

    /// Writes only changed lines, so that text selected elsewhere stays selected.
    fn rewrite(&mut self, lines: Vec<String>) {
        let mut out = String::from("\x1b[?7l");
        if self.drawn.len() != lines.len() {
            // The old block is erased: a notice below the table changes the height.
            if !self.drawn.is_empty() {
                out.push_str(&format!("\x1b[{}A\r\x1b[J", self.drawn.len()));
            }
            self.drawn = vec![String::new(); lines.len()];
            out.push_str(&"\n".repeat(lines.len()));
        }
        for (i, (new, old)) in lines.iter().zip(&self.drawn).enumerate() {
            if new != old {
                let up = lines.len() - i;
                out.push_str(&format!("\x1b[{up}A\r\x1b[K{new}\r\x1b[{up}B"));
            }
        }
        out.push_str("\x1b[?7h");
        self.drawn = lines;
        let mut stdout = std::io::stdout();
        // A closed terminal sends SIGHUP, which ends the demo.
        let _ = stdout.write_all(out.as_bytes()).and_then(|()| stdout.flush());
    }
}

/// Prints a line. A closed terminal or pipe must not keep the demo from cleaning up.
pub(crate) fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints an error line.
pub(crate) fn print_error(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Process ids of the primary and of one replica.
fn kill_targets(frame: &Frame<'_>) -> (Pids, Pids) {
    let of = |is_wanted: fn(&Member) -> bool| {
        let member = frame.view.members.iter().find(|member| is_wanted(member));
        let process = frame
            .daemons
            .processes
            .iter()
            .find(|process| member.is_some_and(|member| member.name == process.node.name));
        process.map(DaemonProcess::pids).unwrap_or_default()
    };
    (
        of(Member::is_primary),
        of(|member| !member.is_primary() && member.state == "streaming"),
    )
}

/// Commands to copy, for the present primary and one replica.
fn suggestions(primary: Pids, replica: Pids) -> Vec<String> {
    let mut lines = Vec::new();
    let mut suggest = |what: &str, pids: &[Option<i32>], why: &str| {
        let known: Option<Vec<String>> = pids.iter().map(|pid| pid.map(|pid| pid.to_string())).collect();
        lines.push(match known {
            Some(pids) => format!("  {:<40} # {why}", format!("{what} {}", pids.join(" "))),
            None => format!("  {:<40} # {why}: not all processes are running", ""),
        });
    };
    let Pids {
        daemon,
        guard,
        proxy,
        postmaster,
    } = primary;
    suggest("kill -9", &[postmaster], "the primary's PostgreSQL");
    suggest("kill -9", &[daemon], "its daemon");
    suggest("kill -9", &[daemon, guard, proxy, postmaster], "its whole node");
    suggest(
        "kill -STOP",
        &[daemon],
        "freeze its daemon; resume it with kill -CONT",
    );
    suggest(
        "kill -9",
        &[replica.daemon, replica.guard, replica.proxy, replica.postmaster],
        "a replica's whole node",
    );
    lines
}

fn writes_line(stats: &WriteStats) -> String {
    let Some((_, port)) = stats.last else {
        return "  no row committed yet".to_owned();
    };
    let node = name_of(port);
    let last_interruption = stats
        .last_interruption
        .as_ref()
        .map_or("none yet".to_owned(), |(ms, _)| format!("{} s", seconds(*ms)));
    match stats.since_last_ms() {
        gap if gap >= 200 => {
            format!(
                "  {} rows committed; no commit for {}.{} s",
                stats.rows,
                gap / 1_000,
                gap % 1_000 / 100
            )
        }
        _ => format!(
            "  {} rows committed, now on {node}; last interruption: {last_interruption}",
            stats.rows
        ),
    }
}

fn seconds(ms: u64) -> String {
    format!("{}.{:02}", ms / 1000, ms % 1000 / 10)
}
