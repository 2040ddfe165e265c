//! `postgresql.callbacks`: runs the operator's scripts when the state of the local PostgreSQL changes.
//!
//! Nothing waits for a callback. One runs at a time: a newer one ends it with all its processes, because its arguments
//! are outdated. `on_reload` runs beside the others, because it changes nothing.

use super::postgres_ops::PostgresOps;
use matriarch_core::cluster::Role;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Timeout of a callback.
const TIMEOUT: Duration = Duration::from_secs(3_600);

/// Time that a stopping daemon waits for the last callback.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The running callbacks.
#[derive(Default)]
pub(super) struct Callbacks {
    running: Option<JoinHandle<()>>,
    reloading: Option<JoinHandle<()>>,
}

impl Callbacks {
    /// Runs the operator's script for this action, if there is one.
    pub(super) fn run(&mut self, workers: &Handle, ops: &PostgresOps, action: &'static str, role: Role) {
        let Some(line) = ops.scripts().callback(action) else {
            return;
        };
        let ops = ops.clone();
        let args = [action.to_owned(), role.word().to_owned()];
        let task = workers.spawn(async move {
            if let Err(why) = ops.scripts().run_callback(&line, args, TIMEOUT).await {
                tracing::warn!("callback {action} failed: {why}");
            }
        });
        let slot = if action == "on_reload" {
            &mut self.reloading
        } else {
            &mut self.running
        };
        if let Some(older) = slot.replace(task) {
            older.abort();
        }
    }

    /// Lets the running callback finish before the daemon exits, within a time limit.
    pub(super) async fn finish(&mut self) {
        if let Some(task) = self.running.take() {
            let abort = task.abort_handle();
            if tokio::time::timeout(EXIT_TIMEOUT, task).await.is_err() {
                abort.abort();
            }
        }
    }
}

impl Drop for Callbacks {
    fn drop(&mut self) {
        for task in [&self.running, &self.reloading].into_iter().flatten() {
            task.abort();
        }
    }
}
