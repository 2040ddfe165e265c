//! Clients that transfer money between accounts, and sometimes read the total balance.

use crate::chaos::history::{Call, OperationOutcome, Total, Transfer};
use crate::chaos::load::{self, ClientGroup};
use crate::chaos::rng::Rng;
use crate::chaos::session::{Destination, Failure, STAMP, Session};
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// Accounts and the ledger.
pub const TABLE: &str = "CREATE TABLE IF NOT EXISTS accounts (id bigint PRIMARY KEY, balance bigint NOT NULL); \
     CREATE TABLE IF NOT EXISTS ledger (id bigint, source bigint, target bigint, amount bigint); \
     INSERT INTO accounts SELECT n, 100 FROM generate_series(1, 8) AS n ON CONFLICT DO NOTHING";
/// The sum of all balances.
pub const TOTAL_BALANCE: i64 = 800;
/// Accounts.
const ACCOUNTS: u64 = 8;
/// Pause between two operations.
const PACE: Duration = Duration::from_millis(20);

/// Runs a client until its group is stopped.
pub async fn client(group: ClientGroup, number: u32, destination: Destination) {
    let mut rng = Rng::new(u64::from(number));
    load::reconnect_loop(&group, destination, |session| {
        let mut rng = Rng::new(rng.next_u64());
        let group = group.clone();
        async move { work(&group, number, &session, &mut rng).await }
    })
    .await;
}

async fn work(group: &ClientGroup, number: u32, session: &Session, rng: &mut Rng) {
    while group.is_running() {
        let outcome = if rng.one_in(5) {
            count(group, number, session).await
        } else {
            transfer(group, number, session, rng).await
        };
        if outcome == OperationOutcome::Unknown || session.client.is_closed() {
            return;
        }
        if outcome == OperationOutcome::Failed && session.run("ROLLBACK").await.is_err() {
            return;
        }
        tokio::time::sleep(PACE).await;
    }
}

async fn count(group: &ClientGroup, number: u32, session: &Session) -> OperationOutcome {
    let mut call = session.call(number);
    let Ok(statement) = session.prepare("SELECT sum(balance)::bigint FROM accounts").await else {
        return OperationOutcome::Failed;
    };
    let Ok(rows) = session.rows(&statement, &[]).await else {
        return OperationOutcome::Failed;
    };
    call.end = boot_ns();
    call.outcome = OperationOutcome::Ok;
    let total = Total {
        call,
        sum: rows[0].get(0),
        on_standby: false,
    };
    group.history.lock().unwrap().totals.push(total);
    OperationOutcome::Ok
}

async fn transfer(group: &ClientGroup, number: u32, session: &Session, rng: &mut Rng) -> OperationOutcome {
    let mut call = session.call(number);
    let id = group.number();
    if fill(session, rng, id, &mut call).await.is_ok() {
        call.outcome = match session.run("COMMIT").await {
            Ok(()) => OperationOutcome::Ok,
            Err(failure) => failure.of_commit(),
        };
    }
    call.end = boot_ns();
    let outcome = call.outcome;
    group
        .history
        .lock()
        .unwrap()
        .transfers
        .push(Transfer { call, id });
    outcome
}

/// Everything up to the commit. Accounts are locked in a fixed order to avoid deadlocks.
async fn fill(session: &Session, rng: &mut Rng, id: i64, call: &mut Call) -> Result<(), Failure> {
    let source = rng.between(1, ACCOUNTS);
    let target = 1 + (source + rng.below(ACCOUNTS - 1)) % ACCOUNTS;
    let amount = rng.between(1, 9);
    let change = |account: u64| {
        let sign = if account == source { '-' } else { '+' };
        format!("UPDATE accounts SET balance = balance {sign} {amount} WHERE id = {account}")
    };
    session.run("BEGIN").await?;
    session.run(&change(source.min(target))).await?;
    session.run(&change(source.max(target))).await?;
    session
        .run(&format!(
            "INSERT INTO ledger VALUES ({id}, {source}, {target}, {amount})"
        ))
        .await?;
    let stamp = session.prepare(&format!("SELECT {STAMP}")).await?;
    let rows = session.rows(&stamp, &[]).await?;
    call.timeline = rows[0].get(0);
    call.lsn = rows[0].get(1);
    Ok(())
}
