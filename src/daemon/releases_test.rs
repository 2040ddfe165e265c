//! The Raft directory that each release has written opens, and holds what that release's own API reported.

use crate::node::ledger::Ledger;
use crate::node::machine::Replica;
use matriarch_core::cluster::{RestorePhase, State, Timeline, Work};
use matriarch_core::config;
use matriarch_raft::StartError;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

/// The state after the snapshot and all later entries, as a recovery reads it before it asks for confirmation.
fn replayed(dir: &Path) -> Arc<State> {
    let file = dir.join("node.yml");
    let text = format!(
        "scope: demo\nname: node1\nrestapi: {{listen: '127.90.0.1:8008'}}\nraft:\n  self_addr: 127.90.0.1:2222\n  \
         partner_addrs: ['127.90.0.2:2222', '127.90.0.3:2222']\n  data_dir: {}/raft\n",
        dir.display()
    );
    std::fs::write(&file, text).unwrap();
    let config = config::load(&file, &BTreeMap::new()).unwrap().config;
    let (publish, state) = watch::channel(Arc::default());
    let machine = Replica::new(publish, watch::channel(Arc::default()).0, None);
    let settings = super::raft_settings(&config, false, true);
    let outcome = matriarch_raft::recover(&settings, Box::new(machine), |found, _| {
        Err(found.given_up.len().to_string())
    });
    std::assert_matches!(&outcome, Err(StartError::Declined(others)) if others == "2");
    matriarch_watch::Latest::latest(&state)
}

#[test]
fn the_raft_directory_of_every_release_opens() {
    let dir = tempfile::tempdir().unwrap();
    for (version, dir) in matriarch_testing::releases(dir.path()) {
        eprintln!("version {version}");
        let json = |name| serde_json::from_slice::<Value>(&std::fs::read(dir.join(name)).unwrap()).unwrap();
        let state = replayed(&dir);
        assert_eq!(json("procedures.json")["revision"], state.revision.0);
        assert_eq!(
            serde_json::from_str::<Value>(&state.config).unwrap(),
            json("config.json")
        );
        assert_eq!(
            config::settings(&state.config).unwrap().postgresql.parameters["work_mem"],
            "7MB"
        );

        let members = json("cluster.json")["members"].as_array().unwrap().clone();
        assert_eq!((state.members.len(), members.len()), (3, 3));
        let leader = members.iter().find(|member| member["role"] == "leader").unwrap();
        assert_eq!(leader["name"], state.primacy.holder().unwrap().as_str());
        assert_eq!((state.timelines.len(), state.timeline()), (2, Some(Timeline(3))));
        for (promotion, line) in state
            .timelines
            .iter()
            .zip(json("history.json").as_array().unwrap())
        {
            assert!(
                line[1] == promotion.switch.0 && line[4] == promotion.member.as_str(),
                "{line}"
            );
        }

        let ids = state.procedures.iter().map(|procedure| procedure.id.0);
        let listed = json("procedures.json")["procedures"].as_array().unwrap().clone();
        assert!(ids.eq(listed.iter().map(|procedure| procedure["id"].as_u64().unwrap())));
        let Some(Work::Restore(restore)) = state.running().next().map(|procedure| &procedure.work) else {
            panic!("the restore is not running");
        };
        assert_eq!(restore.phase, RestorePhase::Ready);
        assert_eq!(
            json("complete.json")["backup"],
            restore.copy.as_ref().unwrap().backup
        );

        let (_, ledger) = Ledger::open(&dir.join("raft")).unwrap();
        assert_eq!(json("raft/node.json")["used"], ledger.used.0);
        assert_eq!(
            (ledger.system_id, ledger.reached),
            (state.system_id, state.timeline())
        );
        assert_eq!(
            ledger.incarnation,
            state.members[&"node1".into()].info.incarnation
        );
    }
}
