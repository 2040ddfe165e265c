//! Backups with pgBackRest: the repository, and copies that are restored from it.

mod copy;
mod repository;

pub use copy::BackupCopy;
pub use repository::{Repository, Stanza};
