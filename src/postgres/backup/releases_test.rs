//! The backups that each release has taken are listed whole.

use super::*;
use matriarch_core::cluster::RestoredCopy;

#[test]
fn the_backups_of_every_release_are_read() {
    let dir = tempfile::tempdir().unwrap();
    for (version, dir) in matriarch_testing::releases(dir.path()) {
        let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
        let json = |name| serde_json::from_str::<Value>(&read(name)).unwrap();
        let stanza = parse_stanza(&json("pgbackrest-info.json")[0], &BTreeSet::new(), None).unwrap();
        assert_eq!(stanza.bad_annotations(), [], "{version}");
        assert_eq!(json("matriarch.json")["system_id"], stanza.system_id.to_string());
        let [(full, true), (last, true)] = &stanza.backups[..] else {
            panic!("{version} has taken two backups");
        };
        assert_eq!((full.kind.as_str(), last.kind.as_str()), ("full", "incr"));
        assert_eq!(
            (last.timeline, &last.tablespaces),
            (Timeline(3), &Some(BTreeSet::new()))
        );

        let (configuration, label) = stanza.saved.configuration.unwrap().unwrap();
        assert_eq!(
            serde_json::from_str::<Value>(&configuration).unwrap(),
            json("config.json")
        );
        assert_eq!(label, last.label);
        match stanza.saved.parameters.unwrap() {
            Some(saved) => assert!(saved.has_no_libraries && saved.values["shared_buffers"] == "16MB"),
            None => assert_eq!(version, "0.9.0"),
        }

        let copy: RestoredCopy = serde_json::from_str(&read("complete.json")).unwrap();
        assert_eq!((&copy.backup, copy.fork.timeline), (&last.label, Timeline(4)));
    }
}
