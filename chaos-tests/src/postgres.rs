//! The PostgreSQL server of one node: its processes, faults, and SQL access.

use crate::addresses::POSTGRES_PORT;
use crate::node_file::PASSWORD;
use crate::processes::{self, Process};
use nix::sys::signal::Signal;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;
use tokio_postgres::NoTls;

/// Time limit for a statement of the harness: ten times what the slowest takes.
const SQL_DEADLINE: Duration = Duration::from_secs(15);

/// A server, whether it runs or not.
pub struct Postgres {
    ip: Ipv4Addr,
    pub(crate) data_dir: PathBuf,
}

impl Postgres {
    pub(crate) fn new(ip: Ipv4Addr, data_dir: PathBuf) -> Self {
        Self { ip, data_dir }
    }

    /// Every live PostgreSQL process of the data directory, the postmaster included.
    pub fn processes(&self) -> Vec<Process> {
        let works_there = |process: &Process| process.cwd.as_ref() == Some(&self.data_dir);
        let all = processes::of(&self.data_dir).into_iter();
        all.filter(works_there).collect()
    }

    /// Process id of the checkpointer, which must be running.
    pub fn checkpointer_pid(&self) -> i32 {
        let mut all = self.processes().into_iter();
        let found = all.find(|process| process.title().contains("checkpointer"));
        found.expect("a checkpointer is running").pid
    }

    /// Process id of the postmaster: its title is a command line, not a job, and its parent is not PostgreSQL.
    pub fn postmaster_pid(&self) -> Option<i32> {
        let all = self.processes();
        let is_child = |process: &Process| all.iter().any(|other| other.pid == process.parent);
        all.iter()
            .find(|process| process.program() == "postgres" && process.args.len() > 1 && !is_child(process))
            .map(|process| process.pid)
    }

    /// Kills only the postmaster, and leaves its children running.
    pub fn kill_postmaster(&self) {
        processes::kill_now(self.postmaster_pid().expect("a postmaster runs"));
    }

    /// Stops every process with SIGSTOP: connections are made, and nothing is answered.
    pub fn freeze(&self) -> Vec<i32> {
        let postmaster = self.postmaster_pid().expect("a postmaster runs");
        // The parent first: it could replace a stopped child.
        processes::freeze(postmaster);
        processes::freeze_all(self.processes().iter().map(|process| process.pid))
    }

    /// Freezes the WAL senders, so that no standby receives more WAL.
    pub fn freeze_senders(&self) {
        let mut senders = self.processes();
        senders.retain(|process| process.title().contains("walsender"));
        processes::freeze_all(senders.iter().map(|sender| sender.pid));
    }

    /// Freezes the WAL receiver, so that this standby receives no more WAL. Returns its process id.
    pub fn freeze_receiver(&self) -> i32 {
        let is_receiver = |process: &Process| process.title().contains("walreceiver");
        let deadline = matriarch_base::clock::boot_ns() + 10_000_000_000;
        loop {
            // A receiver may be exiting because the primary has changed; wait for the next one.
            if let Some(receiver) = self.processes().into_iter().find(is_receiver) {
                processes::send(receiver.pid, Signal::SIGSTOP);
                if processes::await_stopped(receiver.pid) {
                    return receiver.pid;
                }
            }
            assert!(
                matriarch_base::clock::boot_ns() < deadline,
                "no WAL receiver runs in {}",
                self.data_dir.display()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Terminates a frozen WAL receiver before it can read the data in its socket.
    pub fn discard_receiver(&self, pid: i32) {
        processes::send(pid, Signal::SIGTERM);
        processes::send(pid, Signal::SIGCONT);
    }

    /// Stops replication to this standby by configuring a slot that does not exist. Lasts until its daemon rewrites the configuration.
    pub async fn cut_stream(&self) {
        for statement in [
            "ALTER SYSTEM SET primary_slot_name = 'of_nobody'",
            "SELECT pg_reload_conf()",
        ] {
            self.sql(statement).await.expect("a standby takes settings");
        }
        let deadline = matriarch_base::clock::boot_ns() + 10_000_000_000;
        while self
            .sql("SELECT count(*) FROM pg_stat_wal_receiver")
            .await
            .as_deref()
            != Ok("0")
        {
            assert!(
                matriarch_base::clock::boot_ns() < deadline,
                "the WAL receiver does not end"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// First column of the first row of a query.
    pub async fn sql(&self, statement: &str) -> Result<String, String> {
        let work = async {
            let (client, connection) = self.client_config().connect(NoTls).await?;
            let driver = tokio::spawn(connection);
            let rows = client.simple_query(statement).await;
            driver.abort();
            rows
        };
        let messages = match tokio::time::timeout(SQL_DEADLINE, work).await {
            Ok(Ok(messages)) => messages,
            Ok(Err(error)) => return Err(crate::writer::describe(&error)),
            Err(_) => return Err(format!("no answer within {SQL_DEADLINE:?}")),
        };
        let first = messages.iter().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        Ok(first.unwrap_or_default())
    }

    /// How a client connects as superuser.
    pub fn client_config(&self) -> tokio_postgres::Config {
        let mut config = tokio_postgres::Config::new();
        config
            .host(self.ip.to_string())
            .port(POSTGRES_PORT)
            .user("postgres")
            .password(PASSWORD)
            .dbname("postgres")
            .application_name("judge");
        config
    }
}
