//! Observes and promotes a standby that accepts no connections although its data is consistent.
//!
//! PostgreSQL does not open a standby that starts during a transaction with more than 64 subtransactions until that has ended. Such a
//! standby streams and replays like any other, which only its files and processes show.

use crate::server::processes::children_of_kind;
use crate::server::title::Kind;
use crate::{Postgres, PostgresError, Probe, files};
use matriarch_base::proc::Process;
use matriarch_core::cluster::{Lsn, WalEnd};

impl Postgres {
    /// What a probe of this starting postmaster would show of its WAL. `None` unless it is a standby that has exhausted the WAL on its
    /// disk once, and that needs no other WAL to be consistent. `near` is the last result.
    pub async fn probe_unopened(
        &self,
        postmaster: i32,
        near: Option<Lsn>,
    ) -> Result<Option<Probe>, PostgresError> {
        let is_receiving = !children_of_kind(postmaster, Kind::WalReceiver).is_empty();
        let startup = children_of_kind(postmaster, Kind::Startup).pop_first();
        let scheduling = startup.and_then(|(pid, _)| Process::of(pid).scheduling());
        let is_asleep = scheduling.is_some_and(|found| found.state == 'S');
        if near.is_none() && !is_receiving && !is_asleep {
            return Ok(None);
        }
        let control = self.control().await?;
        let Some(lsn) = control.consistent_at else {
            return Ok(None);
        };
        let timeline = control.recovery_timeline;
        let Some(end) = self.wal().end(near.or(Some(lsn))).await? else {
            return Ok(None);
        };
        Ok((end >= WalEnd { timeline, lsn }).then(|| Probe {
            in_recovery: true,
            timeline: Some(end.timeline),
            received: Some(end.lsn),
            wal_receiver: is_receiving.then(|| "streaming".to_owned()),
            ..Probe::default()
        }))
    }

    /// Makes the standby end its recovery when its postmaster receives SIGUSR1. A start withdraws the request.
    pub async fn request_promotion(&self) -> Result<(), PostgresError> {
        self.blocking(|postgres| files::create(&postgres.data_dir().join("promote"), "", postgres.owner()))
            .await
    }
}
