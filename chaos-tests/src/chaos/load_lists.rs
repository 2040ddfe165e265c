//! Clients whose serializable transactions append to several lists and read them.

use crate::chaos::history::{Call, ListTxn, OperationOutcome, Step};
use crate::chaos::load::{self, ClientGroup};
use crate::chaos::rng::Rng;
use crate::chaos::session::{Destination, Failure, STAMP, Session};
use matriarch_base::clock::boot_ns;
use std::time::Duration;
use tokio_postgres::Statement;

/// The lists.
pub const TABLE: &str = "CREATE TABLE IF NOT EXISTS lists (k bigint PRIMARY KEY, v bigint[] NOT NULL)";
/// Lists in use at a time.
const ACTIVE: u64 = 4;
/// After this many numbers the next lists are used, so that none becomes long.
const PER_LIST: i64 = 400;
/// Pause between two transactions.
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

struct Statements {
    append: Statement,
    read: Statement,
    stamp: Statement,
}

async fn work(group: &ClientGroup, number: u32, session: &Session, rng: &mut Rng) {
    let Ok(statements) = prepare(session).await else {
        return;
    };
    while group.is_running() {
        let txn = transact(group, number, session, &statements, rng).await;
        let outcome = txn.call.outcome;
        let steps = txn.steps.len();
        let is_broken = session.client.is_closed() || outcome == OperationOutcome::Unknown;
        group.history.lock().unwrap().lists.push(txn);
        if is_broken {
            return;
        }
        if outcome == OperationOutcome::Failed && session.run("ROLLBACK").await.is_err() {
            return;
        }
        // Back off from a server that refuses everything.
        tokio::time::sleep(if steps == 0 { PACE * 5 } else { PACE }).await;
    }
}

async fn prepare(session: &Session) -> Result<Statements, Failure> {
    Ok(Statements {
        append: session
            .prepare(
                "INSERT INTO lists VALUES ($1, ARRAY[$2::bigint]) \
                 ON CONFLICT (k) DO UPDATE SET v = lists.v || excluded.v",
            )
            .await?,
        read: session.prepare("SELECT v FROM lists WHERE k = $1").await?,
        stamp: session.prepare(&format!("SELECT {STAMP}")).await?,
    })
}

async fn transact(
    group: &ClientGroup,
    number: u32,
    session: &Session,
    statements: &Statements,
    rng: &mut Rng,
) -> ListTxn {
    let mut call = session.call(number);
    let mut steps = Vec::new();
    let done = fill(group, session, statements, rng, &mut call, &mut steps).await;
    if done.is_ok() {
        call.outcome = match session.run("COMMIT").await {
            Ok(()) => OperationOutcome::Ok,
            Err(failure) => failure.of_commit(),
        };
    }
    call.end = boot_ns();
    ListTxn { call, steps }
}

/// Everything up to the commit. What fails here has certainly not been committed.
async fn fill(
    group: &ClientGroup,
    session: &Session,
    statements: &Statements,
    rng: &mut Rng,
    call: &mut Call,
    steps: &mut Vec<Step>,
) -> Result<(), Failure> {
    session.run("BEGIN ISOLATION LEVEL SERIALIZABLE").await?;
    for _ in 0..rng.between(1, 4) {
        let value = group.number();
        let key = value / PER_LIST * 10 + i64::try_from(rng.below(ACTIVE)).unwrap();
        if rng.one_in(2) {
            steps.push(Step::Append(key, value));
            session.rows(&statements.append, &[&key, &value]).await?;
        } else {
            let rows = session.rows(&statements.read, &[&key]).await?;
            let seen = rows.first().map_or_else(Vec::new, |row| row.get(0));
            steps.push(Step::Read(key, seen));
        }
    }
    let stamp = session.rows(&statements.stamp, &[]).await?;
    call.timeline = stamp[0].get(0);
    call.lsn = stamp[0].get(1);
    Ok(())
}
