//! Runs openraft's conformance suite for storage on this crate's store.

use std::sync::Arc;

use matriarch_storage::{Options, Store};
use openraft::StorageError;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::machine::{Halt, Machine};
use crate::status::Lead;
use crate::store::log::LogStore;
use crate::store::machine::StateMachine;
use crate::types::{Runtime, SnapshotMeta, StoredMembership, TypeConfig};
use crate::wire::stored::LogIdBytes;

struct Nothing;

impl Machine for Nothing {
    fn apply(&mut self, _lead: Lead, _command: &[u8]) -> Result<Vec<u8>, Halt> {
        Ok(Vec::new())
    }

    fn snapshot(&self) -> Vec<u8> {
        b"nothing".to_vec()
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), Halt> {
        assert_eq!(bytes, b"nothing");
        Ok(())
    }
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(dir.path(), "suite", Options::default()).unwrap());
        let machine = StateMachine::load(Box::new(Nothing), store.clone()).unwrap();
        Ok((dir, LogStore::new(store), machine))
    }
}

/// openraft builds a snapshot in a task of its own, which can be overtaken by the installation of the leader's.
#[tokio::test]
async fn a_snapshot_whose_build_ends_late_does_not_replace_an_installed_one() {
    let (dir, log, mut machine) = Builder.build().await.unwrap();
    let meta = |index| SnapshotMeta {
        last_log_id: Some(
            LogIdBytes {
                term: 1,
                node: 1,
                index,
            }
            .into(),
        ),
        last_membership: StoredMembership::default(),
    };
    machine
        .install_snapshot(&meta(100), b"nothing".to_vec())
        .await
        .unwrap();
    let mut late = machine.get_snapshot_builder().await;
    machine
        .install_snapshot(&meta(5_000), b"nothing".to_vec())
        .await
        .unwrap();
    late.build_snapshot().await.unwrap();
    assert_eq!(
        machine.get_current_snapshot().await.unwrap().unwrap().meta,
        meta(5_000)
    );

    // The log up to the installed snapshot is gone, so a restart must begin there.
    drop((log, machine, late));
    let store = Arc::new(Store::open(dir.path(), "suite", Options::default()).unwrap());
    let mut restarted = StateMachine::load(Box::new(Nothing), store).unwrap();
    assert_eq!(
        restarted.applied_state().await.unwrap().0,
        meta(5_000).last_log_id
    );
}

#[test]
fn our_store_passes_openrafts_suite() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let seeded = Runtime::scope(1, Suite::test_all(Builder));
    runtime.block_on(seeded).unwrap();
}
