//! `--watch` and `-W`: commands that repeat.

use clap::Args;
use matriarch_core::config::Invalid;
use std::time::Duration;

/// Interval of `-W`, seconds.
const OFTEN_S: f64 = 2.0;

/// Options of a command that can be watched.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct WatchOptions {
    /// Repeat the command at this interval, in seconds
    #[arg(short, long, value_name = "SECONDS", value_parser = seconds)]
    watch: Option<f64>,
    /// Repeat the command every 2 seconds
    #[arg(short = 'W')]
    watch_often: bool,
}

impl WatchOptions {
    /// Time until the next run; `None` runs once.
    pub(crate) fn period(&self) -> Option<Duration> {
        let seconds = self.watch.or(self.watch_often.then_some(OFTEN_S));
        Duration::try_from_secs_f64(seconds?).ok()
    }
}

fn seconds(text: &str) -> Result<f64, Invalid> {
    match text.parse::<f64>() {
        Ok(value) if (0.1..=86_400.0).contains(&value) => Ok(value),
        _ => Err(Invalid::new("must be a number of seconds between 0.1 and 86400")),
    }
}
