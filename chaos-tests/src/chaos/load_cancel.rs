//! A driver that gives a statement 300 ms and then sends a cancel request, as drivers with a timeout do.

use crate::chaos::history::OperationOutcome;
use crate::chaos::load::{self, ClientGroup};
use crate::chaos::rng::Rng;
use crate::chaos::session::{Destination, Session};
use crate::writer::{Outcome, Write};
use matriarch_base::clock::boot_ns;
use std::time::Duration;
use tokio_postgres::{NoTls, Statement};

/// The statement timeout.
const WAIT_LIMIT: Duration = Duration::from_millis(300);
/// Pause between two rows.
const PACE: Duration = Duration::from_millis(10);
/// Its rows' writer.
const WRITER: i32 = 50;

/// Runs a client until its group is stopped.
pub async fn client(group: ClientGroup, number: u32) {
    let mut rng = Rng::new(u64::from(number));
    load::reconnect_loop(&group, Destination::Primary, |session| {
        let mut rng = Rng::new(rng.next_u64());
        let group = group.clone();
        async move { work(&group, &session, &mut rng).await }
    })
    .await;
}

async fn work(group: &ClientGroup, session: &Session, rng: &mut Rng) {
    // The sleep sometimes exceeds the timeout, so that statements are canceled even without a wait for a standby.
    let text = concat!(
        "INSERT INTO writer_rows SELECT $1, $2 FROM pg_sleep($3) RETURNING ",
        crate::writer::timeline!()
    );
    let Ok(insert) = session.prepare(text).await else {
        return;
    };
    while group.is_running() {
        let sleep = if rng.one_in(20) { 0.29 } else { 0.0 };
        let (write, operation_outcome) = insert_one(group, session, &insert, sleep).await;
        group.history.lock().unwrap().rows.push(write);
        if operation_outcome == OperationOutcome::Unknown || session.client.is_closed() {
            return;
        }
        tokio::time::sleep(PACE).await;
    }
}

async fn insert_one(
    group: &ClientGroup,
    session: &Session,
    insert: &Statement,
    sleep: f64,
) -> (Write, OperationOutcome) {
    let seq = group.number();
    let sent = boot_ns();
    let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 3] = [&WRITER, &seq, &sleep];
    let mut answer = std::pin::pin!(session.rows(insert, &parameters));
    let in_time = tokio::time::timeout(WAIT_LIMIT, &mut answer).await;
    let answer = match in_time {
        Ok(answer) => answer,
        Err(_) => {
            let cancel = session.client.cancel_token();
            // A cancel request that does not arrive changes nothing: the answer is still waited for.
            let _ = tokio::time::timeout(Duration::from_secs(1), cancel.cancel_query(NoTls)).await;
            answer.await
        }
    };
    let (outcome, operation_outcome) = match &answer {
        Ok(rows) => (
            Outcome::Acked {
                timeline: rows[0].get(0),
            },
            OperationOutcome::Ok,
        ),
        Err(failure) => match failure.of_commit() {
            OperationOutcome::Failed => (Outcome::Refused, OperationOutcome::Failed),
            operation_outcome => (Outcome::Unknown, operation_outcome),
        },
    };
    let write = Write {
        writer: WRITER,
        server: None,
        seq,
        node: session.node,
        sent,
        ended: boot_ns(),
        outcome,
    };
    (write, operation_outcome)
}
