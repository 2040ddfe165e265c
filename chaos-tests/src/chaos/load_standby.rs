//! Clients that read on one node while it is a standby.

use crate::chaos::history::{Call, OperationOutcome, StandbyRead, Total};
use crate::chaos::load::{self, ClientGroup};
use crate::chaos::session::{Destination, Failure, Session};
use matriarch_base::clock::boot_ns;
use std::time::Duration;
use tokio_postgres::Statement;

/// Pause between two reads.
const PACE: Duration = Duration::from_millis(100);
/// The newest lists.
const LISTS: &str = "SELECT k, v FROM lists WHERE pg_is_in_recovery() ORDER BY k DESC LIMIT 5";
/// The total balance.
const TOTAL: &str = "SELECT sum(balance)::bigint FROM accounts WHERE pg_is_in_recovery()";

/// Runs a client until its group is stopped.
pub async fn client(group: ClientGroup, number: u32, node: usize) {
    load::reconnect_loop(&group, Destination::Node(node), |session| {
        let group = group.clone();
        async move {
            // A failed read needs no record.
            let _ = work(&group, number, &session).await;
        }
    })
    .await;
}

async fn work(group: &ClientGroup, number: u32, session: &Session) -> Result<(), Failure> {
    let lists = session.prepare(LISTS).await?;
    let total = session.prepare(TOTAL).await?;
    while group.is_running() {
        read(group, session.call(number), session, &lists, &total).await?;
        tokio::time::sleep(PACE).await;
    }
    Ok(())
}

async fn read(
    group: &ClientGroup,
    mut call: Call,
    session: &Session,
    lists: &Statement,
    total: &Statement,
) -> Result<(), Failure> {
    let lists: Vec<(i64, Vec<i64>)> = session
        .rows(lists, &[])
        .await?
        .iter()
        .map(|row| (row.get(0), row.get(1)))
        .collect();
    let sum: Option<i64> = session.rows(total, &[]).await?[0].get(0);
    call.end = boot_ns();
    call.outcome = OperationOutcome::Ok;
    let mut history = group.history.lock().unwrap();
    if let Some(sum) = sum {
        history.totals.push(Total {
            call: call.clone(),
            sum,
            on_standby: true,
        });
    }
    if !lists.is_empty() {
        history.standby_reads.push(StandbyRead { call, lists });
    }
    Ok(())
}
