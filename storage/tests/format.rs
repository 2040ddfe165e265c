//! A store that an earlier release wrote stays readable, including the files of sled.
//!
//! `testdata/store-N.txt` holds the files of one store with format N: lines of a path, an offset, and the bytes there in hexadecimal. Other
//! bytes are zero. These files never change; `MATRIARCH_RECORD=1` creates a missing one.
#![allow(clippy::unwrap_used, reason = "a test ends with its message")]

use matriarch_storage::{Log, Meta, Options, Store};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/testdata/store-1.txt");
const KEYS: [Meta; 4] = [Meta::Vote, Meta::Committed, Meta::Node, Meta::Formation];
/// The number of bytes in a line.
const LINE: usize = 48;

/// The last one is stored in several pieces.
fn entries() -> Vec<(u64, Vec<u8>)> {
    vec![
        (1, b"purged".to_vec()),
        (2, b"kept".to_vec()),
        (3, [vec![0; 9_000], vec![1]].concat()),
    ]
}

fn write(dir: &Path) {
    let store = Store::open(dir, "demo", Options::default()).unwrap();
    store.append(entries(), Box::new(Result::unwrap));
    for key in KEYS {
        store.put(key, format!("{key:?}").into_bytes()).unwrap();
    }
    store.save_snapshot(b"head", b"state").unwrap();
    store.purge_to(1, b"pointer".to_vec()).unwrap();
    store.sync().unwrap();
}

fn dump(root: &Path, dir: &Path) -> String {
    let mut text = String::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.strip_prefix(root).unwrap().display();
        if path.is_dir() {
            text += &dump(root, &path);
        } else if !path.ends_with("reserve") {
            let bytes = fs::read(&path).unwrap();
            for (at, chunk) in (0..).step_by(LINE).zip(bytes.chunks(LINE)) {
                if at + LINE >= bytes.len() || chunk.iter().any(|byte| *byte != 0) {
                    let hex: String = chunk.iter().map(|byte| format!("{byte:02x}")).collect();
                    text += &format!("{name} {at} {hex}\n");
                }
            }
        }
    }
    text
}

#[test]
fn a_store_of_the_first_release_is_read() {
    if std::env::var_os("MATRIARCH_RECORD").is_some() && !Path::new(RECORDED).exists() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path());
        fs::write(RECORDED, dump(dir.path(), dir.path())).unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    for line in fs::read_to_string(RECORDED).unwrap().lines() {
        let [name, at, hex] = Vec::from_iter(line.split(' ')).try_into().unwrap();
        let bytes = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = fs::File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)
            .unwrap();
        file.write_all_at(&Vec::from_iter(bytes), at.parse().unwrap())
            .unwrap();
    }
    let store = Store::open(dir.path(), "demo", Options::default()).unwrap();
    assert_eq!(store.read(2, 4, usize::MAX).unwrap(), entries().split_off(1));
    for key in KEYS {
        assert_eq!(store.get(key).unwrap(), Some(format!("{key:?}").into_bytes()));
    }
    assert_eq!(store.get(Meta::Purged).unwrap().unwrap(), b"pointer");
    let snapshot = store.load_snapshot().unwrap().unwrap();
    assert_eq!(snapshot, (b"head".to_vec(), b"state".to_vec()));
}
