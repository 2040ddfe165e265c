//! Clients that read a register and set it if it still holds what they read.

use crate::chaos::history::{OperationOutcome, RegisterOp};
use crate::chaos::load::{self, ClientGroup};
use crate::chaos::rng::Rng;
use crate::chaos::session::{Destination, STAMP, Session};
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// The registers.
pub const TABLE: &str = "CREATE TABLE IF NOT EXISTS registers (k bigint PRIMARY KEY, v bigint, version bigint); \
     INSERT INTO registers SELECT k, 0, 0 FROM generate_series(0, 2) AS k ON CONFLICT DO NOTHING";
/// How many there are.
const REGISTERS: u64 = 3;
/// Pause between two operations.
const PACE: Duration = Duration::from_millis(15);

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
    let read = format!("SELECT v, version, {STAMP} FROM registers WHERE k = $1");
    let set = format!(
        "UPDATE registers SET v = $2, version = version + 1 WHERE k = $1 AND v = $3 \
         RETURNING v, version, {STAMP}"
    );
    let (Ok(read), Ok(set)) = (session.prepare(&read).await, session.prepare(&set).await) else {
        return;
    };
    let mut last = 0;
    while group.is_running() {
        let key = i64::try_from(rng.below(REGISTERS)).unwrap();
        let wrote = (!rng.one_in(3)).then(|| group.number());
        let expected: i64 = last;
        let mut call = session.call(number);
        let answer = match &wrote {
            None => session.rows(&read, &[&key]).await,
            Some(value) => session.rows(&set, &[&key, value, &expected]).await,
        };
        let mut observed = None;
        call.outcome = match &answer {
            Ok(rows) => {
                if let Some(row) = rows.first() {
                    observed = Some((row.get(0), row.get(1)));
                    call.timeline = row.get(2);
                    call.lsn = row.get(3);
                }
                OperationOutcome::Ok
            }
            Err(failure) => failure.of_commit(),
        };
        call.end = boot_ns();
        let outcome = call.outcome;
        let op = RegisterOp {
            call,
            key,
            wrote,
            observed,
        };
        // The next comparison is with a register of the same number only by chance: some must fail.
        last = observed.map_or(last, |(value, _)| value);
        group.history.lock().unwrap().registers.push(op);
        if outcome == OperationOutcome::Unknown || session.client.is_closed() {
            return;
        }
        let pause = if outcome == OperationOutcome::Failed {
            PACE * 4
        } else {
            PACE
        };
        tokio::time::sleep(pause).await;
    }
}
