//! Keeps the [`Effects`] of one database current while its connections change hands.

use crate::clock;
use crate::cluster::{Epoch, Moment};
use crate::proxy::session::Effects;
use crate::proxy::state::{ProxyState, lock};
use crate::proxy::superuser::{self, Scan, ScanError};
use std::sync::{Arc, Mutex};

/// A scan is repeated after this multiple of its duration, within these bounds in milliseconds. Until twice that age, other
/// sessions do not wait for the repetition.
const INTERVAL: (u64, u64, u64) = (100, 1_000, 15_000);

#[derive(Clone)]
struct Scanned {
    effects: Arc<Effects>,
    /// The epoch, and the number of known changes, when it began.
    of: (Epoch, u64),
    at: Moment,
    interval_ms: u64,
}

/// The number of known changes of objects, and the last scan.
#[derive(Default)]
pub(super) struct Objects(Mutex<(u64, Option<Scanned>)>);

impl Objects {
    /// Records that an object was created or changed.
    pub(super) fn invalidate(&self) {
        lock(&self.0).0 += 1;
    }

    /// The last result, unless it is outdated or older than so many intervals.
    pub(super) fn recent(&self, epoch: Epoch, intervals: u64) -> Option<Arc<Effects>> {
        let (changes, last) = &*lock(&self.0);
        let last = last.as_ref()?;
        (last.of >= (epoch, *changes) && clock::now().since(last.at) < intervals * last.interval_ms)
            .then(|| last.effects.clone())
    }

    /// The current effects.
    pub(super) async fn effects(
        &self,
        proxy: &ProxyState,
        scan: &Scan,
        pins_unknown: bool,
    ) -> Result<Arc<Effects>, ScanError> {
        let _turn = match (proxy.pools.scanning.try_lock(), self.recent(scan.epoch, 2)) {
            (Ok(turn), _) => turn,
            (Err(_), Some(effects)) => return Ok(effects),
            (Err(_), None) => proxy.pools.scanning.lock().await,
        };
        if let Some(effects) = self.recent(scan.epoch, 1) {
            return Ok(effects);
        }
        let ((changes, last), begun) = (lock(&self.0).clone(), clock::now());
        let mut effects = match (superuser::scan(proxy, scan, false).await, last) {
            (Ok(effects), _) => effects,
            // An overloaded server must not pin every session. Only the names of new custom parameters are missed.
            (Err(_), Some(last)) if last.of == (scan.epoch, changes) && !last.effects.is_hidden() => {
                let mut effects = Effects::clone(&last.effects);
                effects.assume_listed();
                effects
            }
            (Err(ScanError::Failed), _) => superuser::unread_effects(),
            (Err(why), _) => return Err(why),
        };
        if effects.is_hidden() && pins_unknown {
            proxy.note_once(format!(
                "sessions in database \"{}\" cannot be pooled: {} may change session state that cannot be read back. Sessions beyond \
                 proxy.max_pinned_connections can be terminated. Other objects may also prevent pooling. Hint: setting \
                 proxy.pin_on_unknown_code to false enables pooling, but state created by such objects in any database can then be \
                 lost or passed to another session",
                scan.database,
                effects.object().escape_debug()
            ));
        } else if effects.is_hidden() {
            effects.assume_listed();
        }
        let (effects, at) = (Arc::new(effects), clock::now());
        let interval_ms = (at.since(begun) * INTERVAL.0).clamp(INTERVAL.1, INTERVAL.2);
        lock(&self.0).1 = Some(Scanned {
            effects: effects.clone(),
            of: (scan.epoch, changes),
            at,
            interval_ms,
        });
        Ok(effects)
    }
}
