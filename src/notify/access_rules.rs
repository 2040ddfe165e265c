//! Keeps PgBouncer's `auth_hba_file` in step with the member's pg_hba.conf.

use super::console::{CONSOLE_DATABASE, Console, with_deadline};
use super::states::Publisher;
use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use matriarch_core::config::{Pgbouncer, SocketAddress};
use matriarch_postgres::Postgres;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL: Duration = Duration::from_secs(1);
/// How often the server is asked which file it uses, ms.
const LOCATE_MS: u64 = 60_000;
/// The rules for the clients follow this line of the shipped file.
const CLIENTS: &str = "# Clients.\n";

/// The task for one PgBouncer.
pub(super) struct AccessRules {
    section: Pgbouncer,
    address: SocketAddress,
    postgres: Postgres,
    /// The server's pg_hba.conf, and when that was found out.
    source: Option<(PathBuf, Moment)>,
    /// What PgBouncer has loaded.
    loaded: Option<String>,
}

impl AccessRules {
    pub(super) fn new(section: &Pgbouncer, address: &SocketAddress, postgres: &Postgres) -> Self {
        Self {
            section: section.clone(),
            address: address.clone(),
            postgres: postgres.clone(),
            source: None,
            loaded: None,
        }
    }

    /// Never returns.
    pub(super) async fn run(mut self, file: PathBuf, publisher: Publisher) {
        loop {
            let why = self.update(&file).await.err().map(|why| why.to_string());
            publisher.update(|instance| instance.stale_rules = why);
            tokio::time::sleep(POLL).await;
        }
    }

    /// While the member has no data, the last rules stay.
    async fn update(&mut self, file: &Path) -> io::Result<()> {
        let conf = self.postgres.conf();
        if self
            .source
            .as_ref()
            .is_none_or(|(_, at)| clock::now().since(*at) >= LOCATE_MS)
        {
            let found = conf.hba_file().await.ok().flatten();
            let known = self.source.take().map(|(path, _)| path);
            self.source = found.or(known).map(|path| (path, clock::now()));
        }
        let Some((source, _)) = &self.source else {
            return Ok(());
        };
        let Some(rules) = conf
            .pooler_rules(source.clone())
            .await
            .map_err(io::Error::other)?
        else {
            return Ok(());
        };
        let shipped = include_str!("../../configs/pgbouncer-hba.conf");
        let text = format!(
            "{}{CLIENTS}{rules}",
            shipped.split(CLIENTS).next().unwrap_or_default()
        );
        if tokio::fs::read_to_string(file).await.ok().as_ref() != Some(&text) {
            self.loaded = None;
            let (path, text) = (file.to_owned(), text.clone());
            let written =
                tokio::task::spawn_blocking(move || super::pgbouncer::replace(&path, &text)).await?;
            written.map_err(|why| io::Error::other(format!("could not write {}: {why}", file.display())))?;
        }
        if self.loaded.as_ref() != Some(&text) {
            let reload = async {
                let console =
                    Console::reuse(&mut None, &self.section, &self.address, CONSOLE_DATABASE).await?;
                console.execute(&["RELOAD".to_owned()]).await
            };
            with_deadline(reload).await?.map_err(io::Error::other)?;
            tracing::info!(
                "PgBouncer at {} has loaded the rules of pg_hba.conf",
                self.address
            );
            self.loaded = Some(text);
        }
        Ok(())
    }
}
