//! Damages a running cluster at random. The victims come from its directories and catalogs, not from a list of known faults.

use crate::{Node, TestCluster};
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The table whose pages may be damaged.
pub const TABLE: &str = "payload";
/// Directories whose files no start reads.
const OPAQUE: [&str; 3] = ["pg_subtrans", "socket", "reserve.inodes"];

/// A seeded source of choices (SplitMix64).
pub struct Dice(pub u64);

impl Dice {
    /// A number below `limit`.
    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % limit as u64).unwrap()
    }

    fn pick<'a, T>(&mut self, all: &'a [T]) -> &'a T {
        &all[self.below(all.len())]
    }
}

/// What was done.
pub struct Damage {
    /// For the report.
    pub description: String,
    /// Nothing that exists was changed, so a warning must be followed by a failure.
    pub may_be_harmless: bool,
}

/// Does one kind of damage to one member, or to all.
pub async fn inflict(cluster: &TestCluster, primary: usize, dice: &mut Dice) -> Damage {
    let victims = match dice.below(4) {
        3 => Vec::from_iter(&cluster.nodes),
        // Counted from the primary, so that a seed means the same whichever member that is.
        offset => vec![&cluster.nodes[(primary + offset) % cluster.nodes.len()]],
    };
    let place = match victims[..] {
        [one] if one.name == cluster.nodes[primary].name => "the primary",
        [_] => "a standby",
        _ => "all members",
    };
    let (what, may_be_harmless) = match dice.below(20) {
        0 => ("nothing".to_owned(), true),
        1 => (page(&victims, dice).await, false),
        2..5 => (role(cluster, dice).await, false),
        5..9 => (setting(&victims, dice).await, false),
        _ => file(&victims, dice),
    };
    Damage {
        description: format!("{what}, on {place}"),
        may_be_harmless,
    }
}

/// Flips one bit in a page of [`TABLE`] on disk.
pub async fn flip_bit(node: &Node, at: u64) {
    let sql = format!("SELECT pg_relation_filepath('{TABLE}')");
    node.postgres.sql("CHECKPOINT").await.unwrap();
    let path = node.data_dir().join(node.postgres.sql(&sql).await.unwrap());
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

async fn page(victims: &[&Node], dice: &mut Dice) -> String {
    let at = dice.below(4 * 8_192) as u64;
    for node in victims {
        flip_bit(node, at).await;
    }
    format!("a bit of byte {at} of a table")
}

async fn role(cluster: &TestCluster, dice: &mut Dice) -> String {
    let roles =
        "SELECT string_agg(quote_ident(rolname), ' ' ORDER BY rolname) FROM pg_roles WHERE rolname !~ '^pg_'";
    let roles = cluster.sql(roles).await;
    let role = *dice.pick(&Vec::from_iter(roles.split(' ')));
    let statements = [
        "ALTER ROLE {} NOLOGIN",
        "ALTER ROLE {} NOREPLICATION",
        "ALTER ROLE {} NOSUPERUSER",
        "ALTER ROLE {} PASSWORD 'another'",
        "ALTER ROLE {} VALID UNTIL 'yesterday'",
        "ALTER ROLE {} CONNECTION LIMIT 0",
        "ALTER ROLE {} RENAME TO renamed",
        "ALTER ROLE {} SET session_preload_libraries = missing",
        "ALTER ROLE {} SET temp_file_limit = 0",
        "DROP OWNED BY {0}; DROP ROLE {0}",
        "REVOKE ALL ON ALL FUNCTIONS IN SCHEMA pg_catalog FROM {}",
        "REVOKE ALL ON DATABASE postgres FROM PUBLIC, {}",
        "REVOKE ALL ON SCHEMA pg_catalog FROM PUBLIC, {}",
    ];
    let statement = dice.pick(&statements).replace("{}", role).replace("{0}", role);
    let primary = cluster.primary().await.expect("a primary");
    let outcome = cluster.nodes[primary].postgres.sql(&statement).await;
    format!("{statement}{}", if outcome.is_ok() { "" } else { " (refused)" })
}

async fn setting(victims: &[&Node], dice: &mut Dice) -> String {
    // Each line has a name and the values to choose from.
    const CHOICES: &str = "SELECT string_agg(concat_ws('|', name, CASE vartype \
        WHEN 'bool' THEN (NOT setting::bool)::text WHEN 'enum' THEN array_to_string(enumvals, '|') \
        WHEN 'string' THEN '/missing/file|missing' ELSE min_val || '|' || max_val END), chr(10) ORDER BY name) \
        FROM pg_show_all_settings() WHERE context <> 'internal' AND ";
    // Those that the server reads at its start are few, and matter the most.
    let among = *dice.pick(&["context = 'postmaster'", "context = 'sighup'", "true"]);
    let choices = victims[0]
        .postgres
        .sql(&format!("{CHOICES}{among}"))
        .await
        .unwrap();
    let line = *dice.pick(&Vec::from_iter(choices.lines()));
    let (name, values) = line.split_once('|').unwrap();
    let statement = format!(
        "ALTER SYSTEM SET {name} = '{}'",
        dice.pick(&Vec::from_iter(values.split('|')))
    );
    for node in victims {
        if node.postgres.sql(&statement).await.is_err() {
            return format!("{statement} (refused)");
        }
    }
    for node in victims {
        drop(node.postgres.sql("SELECT pg_reload_conf()").await);
    }
    statement
}

fn file(victims: &[&Node], dice: &mut Dice) -> (String, bool) {
    let root = &victims[0].dir;
    let mut all = Vec::new();
    list(root, &mut all);
    let relative = dice.pick(&all).strip_prefix(root).unwrap().to_owned();
    let action = *dice.pick(&[
        "delete",
        "empty",
        "corrupt",
        "chown",
        "chmod 0",
        "chmod a+rwx",
        "add beside",
    ]);
    let noise = Vec::from_iter((0..64).map(|_| u8::try_from(dice.below(256)).unwrap()));
    let stray = *dice.pick(&[
        "stray",
        "root's stray",
        "root's directory",
        "backup_label",
        "recovery.conf",
        "recovery.signal",
        "0.conf",
    ]);
    for node in victims {
        let path = node.dir.join(&relative);
        if path.exists() {
            change(&path, action, &noise, stray)
                .unwrap_or_else(|why| panic!("{action} {}: {why}", path.display()));
        }
    }
    match action {
        "add beside" => (format!("add {}", relative.with_file_name(stray).display()), true),
        _ => (format!("{action} {}", relative.display()), false),
    }
}

/// The files and directories below `dir`, in a fixed order. The directories of the data, the WAL and Raft are not victims as a whole.
fn list(dir: &Path, all: &mut Vec<PathBuf>) {
    let mut entries = Vec::from_iter(dir.read_dir().unwrap().map(|entry| entry.unwrap().path()));
    entries.sort();
    for path in entries {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let is_socket = !path.is_file() && !path.is_dir();
        if is_socket
            || path.extension().is_some_and(|it| it == "log")
            || ["base", "global"].contains(&&*name)
            || (dir.ends_with("pg_wal") && !name.ends_with(".history"))
        {
            continue;
        }
        if !["data", "raft", "pg_wal"].contains(&&*name) {
            all.push(path.clone());
        }
        if path.is_dir() && !OPAQUE.contains(&&*name) {
            list(&path, all);
        }
    }
}

fn change(path: &Path, action: &str, noise: &[u8], stray: &str) -> std::io::Result<()> {
    let meta = path.metadata()?;
    // A library that is mapped must not be changed in place.
    let replace = |to: &Path, bytes: &[u8], owner: &fs::Metadata| {
        if to.extension().is_some_and(|it| it == "so") {
            fs::remove_file(to)?;
        }
        fs::write(to, bytes)?;
        std::os::unix::fs::chown(to, Some(owner.uid()), Some(owner.gid()))
    };
    match (action, meta.is_dir()) {
        ("delete", false) => fs::remove_file(path),
        ("delete" | "empty" | "corrupt", true) => fs::remove_dir_all(path),
        ("empty", false) => replace(path, &[], &meta),
        ("corrupt", false) => {
            let mut bytes = fs::read(path)?;
            let middle = bytes.len() / 2;
            bytes.splice(
                middle..bytes.len().min(middle + noise.len()),
                noise.iter().copied(),
            );
            replace(path, &bytes, &meta)
        }
        ("chown", _) => std::os::unix::fs::chown(path, Some(0), Some(0)),
        ("chmod 0", _) => fs::set_permissions(path, fs::Permissions::from_mode(0o0)),
        ("chmod a+rwx", _) => fs::set_permissions(path, fs::Permissions::from_mode(0o777)),
        _ if stray.ends_with("directory") => {
            fs::create_dir(path.with_file_name(stray))?;
            fs::write(path.with_file_name(stray).join("file"), noise)
        }
        _ if stray.starts_with("root") => {
            fs::write(path.with_file_name(stray), noise)?;
            fs::set_permissions(path.with_file_name(stray), fs::Permissions::from_mode(0o600))
        }
        _ => replace(&path.with_file_name(stray), noise, &meta),
    }
}
