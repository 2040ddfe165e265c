//! Access to a watch channel by copy instead of by lock.
//!
//! tokio's `borrow` returns a read lock that lives until the end of the statement or block. If the thread borrows again
//! meanwhile, it waits behind a writer that waits for the first lock: a deadlock. A copy avoids that; `clippy.toml`
//! forbids the locking methods everywhere else.
#![allow(clippy::disallowed_methods, reason = "here the lock ends with the call")]

use std::future::Future;
use tokio::sync::watch::{Receiver, Sender, error::RecvError};

/// Reads either end of a watch channel.
pub trait Latest<T> {
    /// Returns a copy of the current value.
    fn latest(&self) -> T;
}

impl<T: Clone> Latest<T> for Sender<T> {
    fn latest(&self) -> T {
        self.borrow().clone()
    }
}

impl<T: Clone> Latest<T> for Receiver<T> {
    fn latest(&self) -> T {
        self.borrow().clone()
    }
}

/// Waits on the receiving end of a watch channel.
pub trait Awaited<T> {
    /// Returns a copy of the current value and marks it as seen.
    fn latest_and_update(&mut self) -> T;

    /// Waits until `holds` is true for the current value or a later one, and returns that value.
    ///
    /// # Errors
    /// The sender was dropped.
    fn when(
        &mut self,
        holds: impl FnMut(&T) -> bool + Send,
    ) -> impl Future<Output = Result<T, RecvError>> + Send;
}

impl<T: Clone + Send + Sync> Awaited<T> for Receiver<T> {
    fn latest_and_update(&mut self) -> T {
        self.borrow_and_update().clone()
    }

    async fn when(&mut self, holds: impl FnMut(&T) -> bool + Send) -> Result<T, RecvError> {
        self.wait_for(holds).await.map(|found| found.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::watch;

    #[test]
    fn latest_does_not_block_a_writer_between_two_reads_in_one_statement() {
        let (sender, seen) = watch::channel(1);
        let write = || std::thread::spawn(move || sender.send_replace(2)).join().unwrap();
        assert_eq!((seen.latest(), write(), seen.latest()), (1, 1, 2));
    }
}
