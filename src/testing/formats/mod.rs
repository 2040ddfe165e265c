//! Test support: freezes the JSON formats that two releases exchange or read from each other's files (docs/design.md, section 12).
//!
//! `testdata/NAME.txt` has one line for each field and each variant that a type can contain:
//!
//! ```text
//! $.members{}.info.level u16        a field of a struct in a map
//! $.primacy::Held.epoch u64         a field of a variant
//! $.slots list, optional            a field that may be missing
//! $.slots[] string                  its elements
//! ```
//!
//! Lines are never changed or removed. `MATRIARCH_RECORD=1 cargo test --workspace --lib frozen` adds those of a compatible change.

mod levels;
mod tracer;

pub use levels::Levels;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The kind of value at each path.
type Shape = BTreeMap<String, String>;

/// The end of the kind of a field that a reader does not require.
const OPTIONAL: &str = ", optional";

/// Optional fields and variants that no supported release writes. Their names must not be used again.
const RETIRED: [&str; 8] = [
    "$::options.move_sessions::always",
    "$::options.asker.owner",
    "$::options.asker.socket",
    "$.routes.behind",
    "$.monitoring.pool",
    "$::status.pool",
    "$::options.pool",
    "$::routes.behind",
];

/// The codes of conditions that are no longer raised. Every reader takes an unknown code for `other`, so they need no variant.
const RETIRED_CODES: [&str; 6] = [
    "configuration-invalid",
    "hba-invalid",
    "hba-mismatch",
    "library-missing",
    "replication-login-failed",
    "tls-file-unusable",
];

/// Fails if `T` does not have the format that is recorded under this name.
pub fn assert_frozen<T: DeserializeOwned>(name: &str) {
    let file = file(name);
    let mut recorded = read(&file);
    let added = additions(&file, &recorded, tracer::shape::<T>());
    if !added.is_empty() {
        recorded.extend(added);
        write(&file, &recorded);
    }
}

fn file(name: &str) -> String {
    format!("{}/formats/testdata/{name}.txt", env!("CARGO_MANIFEST_DIR"))
}

fn read(file: &str) -> Shape {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(path, kind)| (path.into(), kind.into())).collect()
}

fn write(file: &str, shape: &Shape) {
    let lines = shape.iter().map(|(path, kind)| format!("{path} {kind}\n"));
    std::fs::write(file, lines.collect::<String>()).unwrap();
}

/// The lines to record. Fails if the change is incompatible, or if there are some and recording was not asked for.
fn additions(file: &str, recorded: &Shape, mut present: Shape) -> Shape {
    let breaks = incompatibilities(recorded, &present);
    assert!(
        breaks.is_empty(),
        "{file}: this change breaks other releases:\n{}",
        breaks.join("\n")
    );
    present.retain(|path, _| !recorded.contains_key(path));
    assert!(
        present.is_empty() || std::env::var_os("MATRIARCH_RECORD").is_some(),
        "{file} lacks {:?}. An older release cannot read a new variant: see docs/design.md, section 12. MATRIARCH_RECORD=1 adds them.",
        present.keys()
    );
    present
}

/// Why values of the `recorded` shape and of the `present` one cannot be read as the other.
fn incompatibilities(recorded: &Shape, present: &Shape) -> Vec<String> {
    let changed = recorded
        .iter()
        .filter_map(|(path, kind)| match present.get(path) {
            None if RETIRED
                .iter()
                .any(|field| path == field || path.starts_with(&format!("{field}."))) =>
            {
                None
            }
            None if path
                .split_once(".code::")
                .is_some_and(|(_, code)| RETIRED_CODES.contains(&code)) =>
            {
                None
            }
            None => Some(format!("{path} was removed or renamed")),
            Some(now) if now == kind || now.strip_suffix(OPTIONAL) == Some(kind) => None,
            Some(now) => Some(format!("{path} was \"{kind}\" and is \"{now}\"")),
        });
    let required = present.iter().filter_map(|(path, kind)| {
        let (parent, field) = path.rsplit_once('.')?;
        let is_field = field
            .chars()
            .all(|letter| letter.is_alphanumeric() || letter == '_');
        (is_field
            && recorded.contains_key(parent)
            && !recorded.contains_key(path)
            && !kind.ends_with(OPTIONAL))
        .then(|| format!("{path} is new and has no default"))
    });
    changed.chain(required).collect()
}

#[allow(dead_code, reason = "only the shapes of these types are used")]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Deserialize)]
    enum Role {
        Primary { epoch: u64 },
        Standby,
    }

    #[derive(Deserialize)]
    struct Old {
        roles: Vec<Role>,
        lag: Option<u32>,
    }

    fn compared<New: DeserializeOwned>() -> Vec<String> {
        incompatibilities(&tracer::shape::<Old>(), &tracer::shape::<New>())
    }

    #[test]
    fn a_field_may_be_added_only_with_a_default() {
        #[derive(Deserialize)]
        struct New {
            roles: Vec<Role>,
            lag: Option<u32>,
            #[serde(default)]
            allowed: bool,
            whole: Option<Old>,
            refused: bool,
        }
        assert_eq!(compared::<New>(), ["$.refused is new and has no default"]);
    }

    #[test]
    fn nothing_may_be_renamed_or_change_its_type() {
        #[derive(Deserialize)]
        enum Renamed {
            Primary { epoch: u32 },
            Replica,
        }
        #[derive(Deserialize)]
        struct New {
            roles: Vec<Renamed>,
            lag: u32,
        }
        let expected = [
            "$.lag was \"nullable u32, optional\" and is \"u32\"",
            "$.roles[]::Primary.epoch was \"u64\" and is \"u32\"",
            "$.roles[]::Standby was removed or renamed",
        ];
        assert_eq!(compared::<New>(), expected);
    }
}
