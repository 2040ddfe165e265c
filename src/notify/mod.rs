//! Notifies load balancers and poolers, HAProxy and PgBouncer, of a change of primary at once.
//!
//! ```text
//!   Facts (watch) --> picture: who serves writers, who certainly does not, is a pause requested
//!                        |-- haproxy    `set server BACKEND/MEMBER health up|down` on the runtime socket, one task each
//!                        |-- pgbouncer  PAUSE, RESUME, RELOAD on the admin console, one task each --+--> this node's report
//!                        |-- access_rules  PgBouncer's rules, from pg_hba.conf ---------------------+
//!                        `-- monitor    whether PgBouncer works and keeps up -----------------------'
//! ```
//!
//! Both still find the primary by themselves: HAProxy by its health checks, PgBouncer by its configured host. A notification is
//! only faster, and if it is lost or was wrong, their own checks correct it. So nothing here makes decisions, and a server's
//! administrative state (`maint`, `drain`), which belongs to the operator, is never touched.
//!
//! - Only a planned stop of the primary waits for one of these tasks, for a bounded time (`docs/design.md`, "Pooling").
//! - Each task uses only the newest facts, every exchange has a deadline, and a failed notification is
//!   sent again after a second, with the state as it is then.
//! - This node is reported down as soon as its gate closes, others when it is agreed that they are not the primary. The primary
//!   is reported up once its gate is open, by itself and by every node that has received its report of that.
//! - A node that has had no contact with the group for one `ttl` reports only its own state.
//! - A paused pooler is resumed when the primary serves again, when the stop is canceled, or after `MAX_PAUSE_MS`. If the
//!   daemon is killed in between, a marker file beside the Raft log makes it resume the pooler at its next start.

mod access_rules;
mod console;
mod haproxy;
mod monitor;
mod pgbouncer;
mod states;
mod topology;

pub use console::pgbouncer_setting;
pub use states::PgbouncerStates;

use crate::log::WarnOnce;
use access_rules::AccessRules;
use futures_util::future::OptionFuture;
use haproxy::HaproxyClient;
use matriarch_base::clock;
use matriarch_core::cluster::Facts;
use matriarch_core::config::{Config, SocketAddress};
use matriarch_postgres::Postgres;
use matriarch_watch::{Awaited, Latest};
use pgbouncer::PgbouncerClient;
use states::Publisher;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use topology::WriterStatus;

/// How often the status is evaluated if the facts do not change: a lease ends without an event.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after a failed notification.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type FactsReceiver = watch::Receiver<Option<Arc<Facts>>>;

/// Starts a task for each configured HAProxy and PgBouncer; the tasks end soon after `stopped` becomes true.
pub fn start(
    config: &watch::Receiver<Arc<Config>>,
    postgres: Option<&Postgres>,
    facts: &FactsReceiver,
    stopped: &watch::Receiver<bool>,
) -> (Vec<JoinHandle<()>>, watch::Receiver<PgbouncerStates>) {
    let notify = config.latest().notify.clone();
    let balancers = notify.haproxy.iter().flat_map(HaproxyClient::from_config);
    let mut tasks: Vec<_> = balancers
        .map(|balancer| tokio::spawn(balancer.run(facts.clone(), stopped.clone())))
        .collect();
    let (sender, states) = watch::channel(PgbouncerStates::default());
    for address in notify.pgbouncer.iter().flat_map(|section| &section.addresses) {
        let pooler = Pooler {
            publisher: Publisher::new(&sender, address),
            address: address.clone(),
            postgres: postgres.cloned(),
            facts: facts.clone(),
            stopped: stopped.clone(),
        };
        tasks.push(tokio::spawn(pooler.run(config.clone())));
    }
    (tasks, states)
}

/// The work for one PgBouncer.
struct Pooler {
    publisher: Publisher,
    address: SocketAddress,
    postgres: Option<Postgres>,
    facts: FactsReceiver,
    stopped: watch::Receiver<bool>,
}

impl Pooler {
    /// Begins again with each new password, like a daemon that has restarted.
    async fn run(self, mut config: watch::Receiver<Arc<Config>>) {
        loop {
            let current = config.latest();
            let Some(section) = &current.notify.pgbouncer else {
                return;
            };
            let (address, publisher) = (&self.address, &self.publisher);
            let client = PgbouncerClient::new(section, address, &current.raft.data_dir, publisher.clone());
            let rules = match (&self.postgres, &section.hba_file) {
                (Some(postgres), Some(file)) if section.auth_query => {
                    Some(AccessRules::new(section, address, postgres).run(file.clone(), publisher.clone()))
                }
                _ => None,
            };
            tokio::select! {
                () = client.run(self.facts.clone(), self.stopped.clone()) => return,
                () = monitor::run(section.clone(), address.clone(), self.facts.clone(), publisher.clone()) => return,
                Some(()) = OptionFuture::from(rules) => return,
                Ok(_) = config.when(|new| new.notify != current.notify) => {}
            }
        }
    }
}

/// The status by the newest facts, if there are any.
fn current_status(facts: &mut FactsReceiver) -> Option<WriterStatus> {
    let known = facts.latest_and_update();
    known.map(|facts| WriterStatus::of(&facts, clock::now()))
}

/// Waits for new facts, for [`POLL_INTERVAL`] at most. Returns whether the daemon is stopping.
async fn wait(facts: &mut FactsReceiver, stopped: &mut watch::Receiver<bool>) -> bool {
    // If the channel is closed, the daemon is about to end; its last facts are valid until the lease ends.
    tokio::select! {
        // Timing out is the normal case.
        Ok(()) = facts.changed() => false,
        () = tokio::time::sleep(POLL_INTERVAL) => false,
        gone = stopped.changed() => gone.is_err() || stopped.latest(),
    }
}
