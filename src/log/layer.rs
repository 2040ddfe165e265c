//! The `tracing` layer: turns events into [`Record`]s and puts them into the queue.

use super::writer::Command;
use matriarch_base::clock;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::Context;

/// A longer message is cut; it may quote a whole request.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// A log record.
#[derive(Clone, Debug)]
pub(super) struct Record {
    /// Milliseconds since 1970.
    pub(super) at_ms: u64,
    pub(super) level: Level,
    /// The module that logged it, such as `matriarch.node.agent`.
    pub(super) name: String,
    pub(super) file: &'static str,
    pub(super) line: u32,
    pub(super) thread: String,
    pub(super) message: String,
    /// The event's fields, apart from the message.
    pub(super) fields: Vec<(&'static str, String)>,
}

pub(super) struct Layer {
    pub(super) queue: SyncSender<Command>,
    /// Number of records dropped because the queue was full.
    pub(super) dropped: Arc<AtomicU64>,
}

impl<S: Subscriber> tracing_subscriber::Layer<S> for Layer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let mut record = Record {
            at_ms: clock::wall_ms(),
            level: *metadata.level(),
            name: super::logger_name(metadata.target()),
            file: metadata.file().unwrap_or_default(),
            line: metadata.line().unwrap_or(0),
            thread: std::thread::current().name().unwrap_or_default().to_owned(),
            message: String::new(),
            fields: Vec::new(),
        };
        event.record(&mut record);
        record.message = matriarch_core::text::shortened(record.message, MAX_MESSAGE_BYTES);
        if self.queue.try_send(Command::Record(Box::new(record))).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Visit for Record {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            name => self.fields.push((name, format!("{value:?}"))),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            name => self.fields.push((name, value.to_owned())),
        }
    }
}
