//! Spare connections for times when the server accepts no login: the superuser's password was changed but the node file was
//! not, or all connections are in use. A failover then needs no login.

use super::connections::{Connection, OpenConnection};
use super::session::{STATEMENT_TIMEOUT, with_timeout};
use crate::{Connections, PostgresError};
use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use std::sync::{Arc, PoisonError};

/// For this long after a rejected login, in milliseconds, the spare connections are used at once: each attempt adds a line
/// to the server's log.
const REFUSED_MS: u64 = 1_000;

/// The kind of statement that a connection is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Short statements.
    Short,
    /// A checkpoint, which would block other statements on the connection.
    Long,
}

/// The spare connections, and the error of the last login if it was rejected.
#[derive(Default)]
pub(super) struct SpareConnections {
    short: Option<Arc<Connection>>,
    long: Option<Arc<Connection>>,
    refused: Option<(String, Moment)>,
}

impl SpareConnections {
    /// Adds a connection and drops the oldest; returns whether there are two now.
    fn add(&mut self, connection: Arc<Connection>) -> bool {
        let older = self.short.replace(connection);
        self.long = older.filter(|connection| !connection.is_closed());
        self.long.is_some()
    }

    fn slot(&mut self, of: Purpose) -> &mut Option<Arc<Connection>> {
        match of {
            Purpose::Short => &mut self.short,
            Purpose::Long => &mut self.long,
        }
    }
}

impl Connections {
    fn with_spares<T>(&self, work: impl FnOnce(&mut SpareConnections) -> T) -> T {
        work(&mut self.spares.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// A spare connection that is open, preferably the one that runs no checkpoint.
    pub(super) fn any_spare(&self) -> Option<Arc<Connection>> {
        let all = self.with_spares(|spares| [spares.short.clone(), spares.long.clone()]);
        all.into_iter().flatten().find(|spare| !spare.is_closed())
    }

    /// The server's message if it rejected the last login.
    pub fn refused(&self) -> Option<String> {
        self.with_spares(|spares| spares.refused.as_ref().map(|(why, _)| why.clone()))
    }

    /// A connection for this purpose: a new one, or else the spare one, which others may use at the same time.
    pub(super) async fn connect_for(&self, of: Purpose) -> Result<OpenConnection, PostgresError> {
        if self.reused.is_some() {
            let open = || async { Ok(self.log_in().await?.client) };
            return self.reuse("", open).await.map(OpenConnection::spare);
        }
        let now = clock::now();
        let spare = |spares: &mut SpareConnections| {
            spares
                .slot(of)
                .clone()
                .filter(|connection| !connection.is_closed())
                .map(OpenConnection::spare)
        };
        let recent = self.with_spares(|spares| {
            let refused = spares.refused.as_ref();
            let recent = refused.is_some_and(|(_, at)| now.since(*at) < REFUSED_MS);
            if recent { spare(spares) } else { None }
        });
        if let Some(live) = recent {
            return Ok(live);
        }
        match self.log_in().await {
            Err(why @ PostgresError::LogIn { .. }) => self.with_spares(spare).ok_or(why),
            answer => answer,
        }
    }

    /// The spare connection for long statements, or a new one if there is none. Periodic statements then cause no logins.
    pub(super) async fn spare_or_new(&self) -> Result<Arc<Connection>, PostgresError> {
        match self
            .with_spares(|spares| spares.long.clone())
            .filter(|connection| self.is_usable(connection))
        {
            Some(spare) => Ok(spare),
            None => Ok(self.connect_for(Purpose::Long).await?.client),
        }
    }

    /// Opens new connections in place of the older spare ones, and records whether the login works. Call it from time to
    /// time while the server is healthy.
    pub async fn renew_spares(&self) {
        loop {
            match with_timeout("logging in", STATEMENT_TIMEOUT, self.log_in()).await {
                Ok(live) if live.client.is_detour => return,
                Ok(live) => {
                    if self.with_spares(|spares| spares.add(live.client)) {
                        return;
                    }
                }
                // The existing connections are kept: they may be the last.
                Err(why) => {
                    tracing::debug!("{why}");
                    return;
                }
            }
        }
    }

    /// Closes the spare connections until they are next renewed, unless logins are being rejected.
    pub fn close_spares(&self) {
        self.with_spares(|spares| {
            if spares.refused.is_none() {
                *spares = SpareConnections::default();
            }
        });
    }

    /// Opens a new connection and records whether the server rejects the login.
    pub(super) async fn log_in(&self) -> Result<OpenConnection, PostgresError> {
        let answer = self.connect_new().await;
        let refused = match &answer {
            Ok(_) => None,
            Err(why @ PostgresError::LogIn { .. }) => Some(why.to_string()),
            // Other errors do not show whether a login would be accepted.
            Err(_) => return answer,
        };
        let news = self.with_spares(|spares| {
            let before = spares.refused.take();
            let news = before.is_some() != refused.is_some();
            spares.refused = refused.clone().map(|why| (why, clock::now()));
            news
        });
        match refused {
            Some(why) if news => {
                tracing::error!("{why}; using the existing connections while they remain open")
            }
            None if news => tracing::info!("login to the local PostgreSQL server succeeds again"),
            _ => {}
        }
        answer
    }
}
