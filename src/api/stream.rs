//! `GET /ui/events`: server-sent events with the current facts, for a limited number of clients.
//!
//! Each client has a task that sends the newest facts at most every [`MIN_INTERVAL`] and at least every [`MAX_INTERVAL`], through
//! a queue of one event: a slow reader gets fewer events, not older ones. A client that accepts nothing for [`SEND_TIMEOUT`] is
//! disconnected. Nothing waits for these clients, and the API accepts far more connections than streams, so probes are answered
//! however many pages are open.

use super::documents::starting_document;
use super::route::Identity;
use super::ui::{self, Ui};
use axum::body::{Body, Bytes};
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use matriarch_base::clock;
use matriarch_core::cluster::Facts;
use matriarch_watch::Awaited;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{sleep, timeout};

/// Maximum number of event streams.
pub(super) const MAX_STREAMS: usize = 16;
/// Minimum time between two events.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time between two events, so that a page can tell an idle node from a dead one.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may leave an event unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(15);

/// The state of a connection, which decides how long it may last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPhase {
    /// Receiving the request or answering a probe; the general time limit applies.
    Request,
    /// Sending events; lasts until the client disconnects or the API stops.
    Streaming,
    /// Executing a request; lasts until the request is done.
    Executing,
    /// Closed at once, because too many newer connections are waiting.
    Evicted,
    /// The request is done and the answer is being sent.
    Responding,
    /// The event stream has ended; a slow client has a moment to read the rest.
    Ended,
}

impl ConnectionPhase {
    /// Whether the general time limit does not apply.
    pub(super) fn is_exempt(self) -> bool {
        matches!(self, Self::Streaming | Self::Executing)
    }
}

/// Opens event streams and limits their number.
pub(super) struct EventStreams {
    identity: Identity,
    facts: watch::Receiver<Option<Arc<Facts>>>,
    stopped: watch::Receiver<bool>,
    slots: Arc<Semaphore>,
}

impl EventStreams {
    /// All streams end when `stopped` becomes true.
    pub(super) fn new(
        identity: Identity,
        facts: watch::Receiver<Option<Arc<Facts>>>,
        stopped: watch::Receiver<bool>,
    ) -> Self {
        Self {
            identity,
            facts,
            stopped,
            slots: Arc::new(Semaphore::new(MAX_STREAMS)),
        }
    }

    /// The answer, if the path belongs to the web page. An event stream keeps its connection open.
    pub(super) fn page(
        &self,
        method: &Method,
        path: &str,
        phase: Arc<watch::Sender<ConnectionPhase>>,
    ) -> Option<Response> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return None;
        }
        match ui::find(path)? {
            Ui::Events if *method == Method::GET => Some(self.open(phase)),
            Ui::Events => None,
            Ui::File(mime, text) => {
                let headers = [
                    (header::CONTENT_TYPE, mime),
                    (header::CACHE_CONTROL, "no-cache"),
                    (header::CONTENT_SECURITY_POLICY, ui::POLICY),
                    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
                    (header::REFERRER_POLICY, "no-referrer"),
                ];
                Some((headers, text).into_response())
            }
        }
    }

    fn open(&self, phase: Arc<watch::Sender<ConnectionPhase>>) -> Response {
        let Ok(slot) = self.slots.clone().try_acquire_owned() else {
            let busy = [(header::RETRY_AFTER, "5")];
            return (
                StatusCode::SERVICE_UNAVAILABLE,
                busy,
                "too many event stream connections to this node\n",
            )
                .into_response();
        };
        let (events, mut queue) = mpsc::channel(1);
        let facts = self.facts.clone();
        let identity = self.identity.clone();
        let mut stopped = self.stopped.clone();
        phase.send_replace(ConnectionPhase::Streaming);
        tokio::spawn(async move {
            tokio::select! {
                () = send_events(events, facts, identity) => {}
                _ = stopped.when(|stopped| *stopped) => {}
            }
            phase.send_replace(ConnectionPhase::Ended);
            drop(slot);
        });
        let headers = [
            (header::CONTENT_TYPE, "text/event-stream"),
            (header::CACHE_CONTROL, "no-store"),
            // Keeps reverse proxies from buffering the events.
            (HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        // The body ends when its channel is closed.
        let body = stream::poll_fn(move |context| queue.poll_recv(context)).map(Ok::<Bytes, Infallible>);
        (headers, Body::from_stream(body)).into_response()
    }
}

/// Returns when the client has disconnected or does not read its events.
async fn send_events(
    events: mpsc::Sender<Bytes>,
    mut facts: watch::Receiver<Option<Arc<Facts>>>,
    identity: Identity,
) {
    loop {
        let known = facts.latest_and_update();
        let starting = starting_document(&identity.scope, &identity.name);
        let event = ui::event(known.as_deref(), &starting, clock::now());
        match timeout(SEND_TIMEOUT, events.send(event.into())).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) | Err(_) => return,
        }
        sleep(MIN_INTERVAL).await;
        // Without a change, or after the last sender has gone, the same facts are sent again with their new age.
        tokio::select! {
            Ok(()) = facts.changed() => {}
            () = sleep(MAX_INTERVAL.saturating_sub(MIN_INTERVAL)) => {}
        }
    }
}
