//! Checks whether a PgBouncer responds, can authenticate clients, and keeps none waiting.
//!
//! It has its own connections, because `PAUSE` occupies the console that executes it.

use super::console::{CONSOLE_DATABASE, Console};
use super::states::{Health, Publisher};
use super::{FactsReceiver, WarnOnce, current_status};
use matriarch_base::clock;
use matriarch_core::config::{Pgbouncer, SocketAddress};
use std::io;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(1);
/// A client that waits this long is reported. It is also the time limit of a check: PgBouncer has one thread, which thousands of logins
/// can occupy for seconds.
const LONG_WAIT: Duration = Duration::from_secs(5);
/// A failure is reported when it has lasted this long, ms, so that a restart of PgBouncer does not move the virtual IP.
const CONFIRM_MS: u64 = 2_000;
/// What a client's login needs: PgBouncer's own login through the proxy, and the function of `auth_query`.
const AUTH_QUERY: &str = "SELECT FROM matriarch_pgbouncer.get_auth('')";

/// Runs until it is dropped.
pub(super) async fn run(
    section: Pgbouncer,
    address: SocketAddress,
    mut facts: FactsReceiver,
    publisher: Publisher,
) {
    let mut monitor = Monitor {
        section,
        address,
        console: None,
        client: None,
    };
    let mut failing_since = None;
    let mut warnings = WarnOnce::default();
    loop {
        let begun = clock::now();
        let has_primary = current_status(&mut facts).is_some_and(|status| status.open_primary().is_some());
        let health = monitor.check(has_primary).await;
        if let Health::Down(why) = &health {
            if clock::now().since(*failing_since.get_or_insert(begun)) >= CONFIRM_MS {
                warnings.warn(format!(
                    "notify.pgbouncer: PgBouncer at {} {why}",
                    monitor.address
                ));
                publisher.update(|instance| instance.health = health);
            }
        } else {
            failing_since = None;
            warnings.clear();
            publisher.update(|instance| instance.health = health);
        }
        sleep(INTERVAL).await;
    }
}

struct Monitor {
    section: Pgbouncer,
    address: SocketAddress,
    console: Option<Console>,
    /// A connection to the database of `auth_query`.
    client: Option<Console>,
}

impl Monitor {
    async fn check(&mut self, has_primary: bool) -> Health {
        let limit_s = LONG_WAIT.as_secs();
        match timeout(LONG_WAIT, self.waits()).await {
            Err(_) => return Health::Down(format!("has not responded for {limit_s} s")),
            Ok(Err(why)) => return Health::Down(format!("is not running or refuses the daemon: {why}")),
            Ok(Ok((clients, longest_s))) if longest_s >= limit_s => {
                let noun = if clients == 1 { "client" } else { "clients" };
                return Health::Waiting(format!(
                    "keeps {clients} {noun} waiting for a server connection, for up to {longest_s} s"
                ));
            }
            Ok(Ok(_)) => {}
        }
        if !(self.section.auth_query && has_primary) {
            return Health::Up;
        }
        match timeout(LONG_WAIT, self.run_auth_query()).await {
            Err(_) => Health::Waiting(format!("keeps logins waiting for more than {limit_s} s")),
            Ok(Err(why)) => Health::Down(format!(
                "cannot authenticate clients: {why}. Hint: check PgBouncer's log, this member's proxy, and the role and the function \
                 described in docs/how-to/set-up-pgbouncer.md"
            )),
            Ok(Ok(())) => Health::Up,
        }
    }

    /// The number of waiting clients, and the longest wait in seconds.
    async fn waits(&mut self) -> io::Result<(u64, u64)> {
        let console =
            Console::reuse(&mut self.console, &self.section, &self.address, CONSOLE_DATABASE).await?;
        let pools = console.pools().await?;
        self.console = Some(console);
        Ok((pools.waiting_clients, pools.longest_wait_s))
    }

    async fn run_auth_query(&mut self) -> io::Result<()> {
        let client = Console::reuse(
            &mut self.client,
            &self.section,
            &self.address,
            Pgbouncer::AUTH_DATABASE,
        )
        .await?;
        client
            .execute(&[AUTH_QUERY.to_owned()])
            .await?
            .map_err(io::Error::other)?;
        self.client = Some(client);
        Ok(())
    }
}
