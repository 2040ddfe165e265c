//! Compares whole files with the expected result: `testdata/good` contains valid files with their configuration,
//! `testdata/bad.txt` invalid ones with their messages.
//!
//! `MATRIARCH_RECORD=1 cargo test config` records the expected results; review them as a diff.

use super::*;
use std::fmt::Write;
use std::path::PathBuf;

fn testdata() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("config/testdata")
}

fn home() -> BTreeMap<String, String> {
    env(&[("HOME", "/var/lib/pgsql")])
}

fn env(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

fn compare(file: &Path, found: &str) {
    if std::env::var_os("MATRIARCH_RECORD").is_some() {
        std::fs::write(file, found).unwrap();
    }
    let expected = std::fs::read_to_string(file).unwrap_or_default();
    if expected != found {
        let at = expected
            .lines()
            .zip(found.lines())
            .take_while(|(a, b)| a == b)
            .count();
        let line = |text: &str| text.lines().nth(at).unwrap_or("<end>").to_owned();
        panic!(
            "{}:{}:\n expected {}\n found    {}\nMATRIARCH_RECORD=1 records what was found",
            file.display(),
            at + 1,
            line(&expected),
            line(found)
        );
    }
}

#[test]
fn a_witness_with_a_proxy_section_starts_without_a_proxy() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yml");
    let witness = std::fs::read_to_string(testdata().join("good/witness.yml")).unwrap();
    std::fs::write(&file, witness + "proxy: {pool_mode: transaction}\n").unwrap();
    let loaded = load(&file, &home()).unwrap();
    assert_eq!(loaded.config.proxy, None);
    assert!(
        loaded
            .warnings
            .iter()
            .any(|warning| warning.to_string().contains("runs no proxy"))
    );
}

#[test]
fn typical_node_files_are_loaded_as_recorded() {
    let mut files: Vec<PathBuf> = testdata()
        .join("good")
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.retain(|file| file.extension().is_some_and(|end| end == "yml"));
    files.sort();
    assert!(files.len() >= 6, "{files:?}");
    for file in files {
        let name = file.file_name().unwrap().to_str().unwrap();
        let loaded = load(&file, &home()).unwrap_or_else(|problems| panic!("{name}: {problems:#?}"));
        let mut text = String::new();
        for warning in &loaded.warnings {
            writeln!(text, "{}", warning.replace(file.to_str().unwrap(), name)).unwrap();
        }
        let config = Config {
            path: PathBuf::from(name),
            ..loaded.config
        };
        for note in notes(&config) {
            writeln!(text, "note: {note}").unwrap();
        }
        writeln!(text, "{config:#?}").unwrap();
        assert!(!text.contains("secret-"), "{name}: a password shows");
        compare(&file.with_extension("txt"), &text);
    }
}

/// Each case starts with `== title`; `--` separates the file from the messages. A case is merged over a valid file, and null
/// removes a key, unless the title ends with "(alone)".
#[test]
fn invalid_files_produce_the_recorded_errors() {
    let file = testdata().join("bad.txt");
    let text = std::fs::read_to_string(&file).unwrap();
    let base = std::fs::read_to_string(testdata().join("base.yml")).unwrap();
    let mut found = String::new();
    for case in text.split("== ").skip(1) {
        let (title, rest) = case.split_once('\n').unwrap();
        let (written, _) = rest.split_once("--\n").unwrap();
        let dir = tempfile::tempdir().unwrap();
        if !title.ends_with("(alone)") {
            std::fs::write(dir.path().join("1-base.yml"), &base).unwrap();
        }
        std::fs::write(dir.path().join("node.yml"), written).unwrap();
        let (loaded, problems) = load_all(dir.path(), &home());
        let mut messages: Vec<String> = problems
            .iter()
            .map(|problem| format!("error: {problem}"))
            .collect();
        messages.extend(
            loaded
                .into_iter()
                .flat_map(|loaded| loaded.warnings)
                .map(|text| format!("warning: {text}")),
        );
        let dir_text = dir.path().to_str().unwrap();
        let messages = messages
            .join("\n")
            .replace(&format!("{dir_text}/"), "")
            .replace(dir_text, "DIR");
        write!(found, "== {title}\n{written}--\n{messages}\n\n").unwrap();
    }
    compare(&file, &found);
}

#[test]
fn the_base_file_of_the_invalid_cases_is_valid() {
    let loaded = load(&testdata().join("base.yml"), &home()).unwrap();
    assert_eq!(loaded.warnings, Vec::<String>::new());
}

#[test]
fn variables_overrule_the_file() {
    let variables = env(&[
        ("PATRONI_NAME", "other"),
        ("MATRIARCH_NAME", "mine"),
        ("PATRONI_RAFT_PARTNER_ADDRS", "'127.0.0.1:7001','127.0.0.1:7002'"),
        ("PATRONI_SUPERUSER_PASSWORD", "0123"),
        ("PATRONI_REWIND_USERNAME", "rewinder"),
        ("PATRONI_RESTAPI_USERNAME", "op"),
        ("PATRONI_RESTAPI_PASSWORD", "secret-op"),
        ("PATRONI_RESTAPI_HTTP_EXTRA_HEADERS", "{X-Herd: yes}"),
        ("PATRONI_POSTGRESQL_BIN_PG_CTL", "pg_ctl-17"),
        ("PATRONI_ETCD3_HOSTS", "a:1"),
        ("PATRONI_ETCD3_USERNAME", "a"),
        ("PATRONI_SCOP", "x"),
        ("PATRONI_SCOPE", ""),
    ]);
    let loaded = load(&testdata().join("base.yml"), &variables).unwrap();
    let config = loaded.config;
    assert_eq!(config.name.as_str(), "mine");
    assert_eq!(config.scope, "herd");
    assert_eq!(config.raft.partner_addrs, ["127.0.0.1:7001", "127.0.0.1:7002"]);
    let postgresql = config.postgresql.unwrap();
    assert_eq!(postgresql.auth.superuser.password.unwrap().reveal(), "0123");
    assert_eq!(postgresql.auth.rewind.username, "rewinder");
    assert_eq!(postgresql.bin_name["pg_ctl"], "pg_ctl-17");
    assert_eq!(config.restapi.authentication.unwrap().username, "op");
    assert_eq!(config.restapi.http_extra_headers["X-Herd"], "on");
    assert_eq!(
        loaded.warnings,
        [
            "environment variable PATRONI_ETCD3_HOSTS: is no longer needed: Matriarch uses built-in Raft instead of an external DCS",
            "environment variable PATRONI_SCOP: is unknown and has no effect. Hint: did you mean PATRONI_SCOPE?",
        ]
    );
}

/// Every variable that Patroni knows, except for those of its stores, sets the same key as in Patroni.
#[test]
fn each_of_patronis_variables_is_read() {
    let text = std::fs::read_to_string(testdata().join("variables.txt")).unwrap();
    for line in text.lines().filter(|line| !line.is_empty()) {
        let (assignment, expected) = line.split_once(" -> ").unwrap();
        let (name, value) = assignment.split_once('=').unwrap();
        let written = sources::read(&testdata().join("base.yml"), &env(&[(name, value)]))
            .unwrap_or_else(|problems| panic!("{line}: {problems:?}"));
        let warnings: Vec<_> = written.warnings.iter().map(ToString::to_string).collect();
        assert_eq!(warnings, Vec::<String>::new(), "{line}");
        let (path, wanted) = expected.split_once(' ').unwrap();
        let found = written.root.at(path).map(|node| node.json().to_string());
        assert_eq!(found.as_deref(), Some(wanted), "{line}");
    }
    // A new name overrides an old one.
    let both = env(&[("PATRONI_LOGLEVEL", "DEBUG"), ("PATRONI_LOG_LEVEL", "WARNING")]);
    assert_eq!(
        load(&testdata().join("base.yml"), &both)
            .unwrap()
            .config
            .log
            .level,
        "WARNING"
    );
}

#[test]
fn a_variable_can_hold_the_whole_file() {
    let text = std::fs::read_to_string(testdata().join("base.yml")).unwrap();
    let variables = env(&[
        ("PATRONI_CONFIGURATION", &text),
        ("PATRONI_NAME", "not-considered"),
    ]);
    let loaded = load(Path::new("/nowhere.yml"), &variables).unwrap();
    assert_eq!(loaded.config.name.as_str(), "node1");
}

proptest::proptest! {
    /// A damaged file is either read or refused with a message, and never causes a panic.
    #[test]
    fn a_damaged_file_is_read_or_refused(at in 0..2_000_usize, length in 0..200_usize, text in "[-a-z0-9:{}\\[\\],&*!|>'\"#%@ \n\t]{0,12}") {
        for name in ["debian-md5.yml", "json-like.yml", "block-anchors.yml"] {
            let mut file = std::fs::read_to_string(testdata().join("good").join(name)).unwrap();
            let start = at.min(file.len());
            let end = (at + length).min(file.len());
            file.replace_range(start..end, &text);
            let variables = env(&[("MATRIARCH_CONFIGURATION", &file)]);
            if let Err(problems) = load(Path::new("/nowhere"), &variables) {
                proptest::prop_assert!(!problems.is_empty());
            }
        }
    }
}

#[test]
fn files_of_a_directory_are_merged_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let base = std::fs::read_to_string(testdata().join("base.yml")).unwrap();
    std::fs::write(dir.path().join("10-base.yml"), base).unwrap();
    std::fs::write(
        dir.path().join("20-own.yaml"),
        "name: own\npostgresql:\n  database: app\n",
    )
    .unwrap();
    std::fs::write(dir.path().join("notes.txt"), "name: no\n").unwrap();
    let config = load(dir.path(), &home()).unwrap().config;
    assert_eq!(config.name.as_str(), "own");
    let postgresql = config.postgresql.unwrap();
    assert_eq!(postgresql.database, "app");
    assert_eq!(postgresql.listen.port, 5432);
}

#[test]
fn a_secret_can_be_read_from_a_separate_file() {
    let dir = tempfile::tempdir().unwrap();
    let secret = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    secret("peers", "old one\nnew one\n");
    secret("operator", " blanks count \n");
    let node = dir.path().join("node.yml");
    let text = "scope: a\nname: b\nraft: {self_addr: '10.0.0.1:2222', partner_addrs: ['10.0.0.2:2222'], password_file: peers}\n\
                restapi: {authentication: {username: op}}\n";
    std::fs::write(&node, text).unwrap();
    let file = dir.path().join("operator").display().to_string();
    let mut env = BTreeMap::from([
        (
            "CREDENTIALS_DIRECTORY".to_owned(),
            dir.path().display().to_string(),
        ),
        ("PATRONI_RESTAPI_PASSWORD_FILE".to_owned(), file),
    ]);
    let loaded = load(&node, &env).unwrap();
    assert_eq!(
        loaded
            .warnings
            .iter()
            .filter(|line| line.contains("_file"))
            .count(),
        0
    );
    let passwords: Vec<&str> = loaded.config.raft.passwords.iter().map(Secret::reveal).collect();
    assert_eq!(passwords, ["old one", "new one"]);
    let login = loaded.config.restapi.authentication.unwrap();
    assert_eq!(login.password.reveal(), " blanks count ");
    env.remove("CREDENTIALS_DIRECTORY");
    let problems = load(&node, &env).unwrap_err();
    assert!(
        problems[0]
            .to_string()
            .contains("raft.password_file: peers: cannot be read"),
        "{}",
        problems[0]
    );
}

/// The keys with errors and the warnings of the base file with `overlay` merged over it.
fn findings(overlay: &str) -> (Vec<String>, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(testdata().join("base.yml"), dir.path().join("1.yml")).unwrap();
    std::fs::write(dir.path().join("2.yml"), overlay).unwrap();
    let (loaded, problems) = load_all(dir.path(), &home());
    let keys = problems.into_iter().map(|problem| problem.key);
    (keys.collect(), loaded.unwrap().warnings)
}

#[test]
fn the_tls_modes_of_the_proxy_are_validated() {
    assert_eq!(findings("proxy: {sslmode: required}").0, ["proxy.sslmode"]);
}

#[test]
fn a_node_without_self_addr_needs_a_rest_address() {
    let (errors, _) = findings("raft: {self_addr: null}\nrestapi: {listen: '0.0.0.0:8008'}");
    assert_eq!(errors, ["restapi.connect_address"]);
    assert!(findings("raft: {self_addr: null}").0.is_empty());
}

#[test]
fn use_unix_socket_repl_is_reported_to_have_no_effect() {
    let (_, warnings) = findings("postgresql: {use_unix_socket_repl: true}");
    assert!(
        warnings.concat().contains("use_unix_socket_repl: has no effect"),
        "{warnings:?}"
    );
}

#[test]
fn an_empty_path_is_none() {
    let dir = tempfile::tempdir().unwrap();
    let base = std::fs::read_to_string(testdata().join("base.yml")).unwrap();
    std::fs::write(dir.path().join("1.yml"), base).unwrap();
    let empty = "postgresql: {bin_dir: '', config_dir: ' ', pgpass: ''}\nrestapi: {certfile: '', cafile: ''}\nlog: {dir: ''}\n";
    std::fs::write(dir.path().join("2.yml"), empty).unwrap();
    let config = load(dir.path(), &home()).unwrap().config;
    let postgresql = config.postgresql.unwrap();
    assert_eq!(
        (postgresql.bin_dir, config.restapi.tls, config.log.dir),
        (None, None, None)
    );
    assert_eq!(postgresql.config_dir, postgresql.data_dir);
}

#[test]
fn the_configurations_we_ship_are_valid_and_agree() {
    let configs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../configs/three-nodes");
    let dir = tempfile::tempdir().unwrap();
    let load = |name: &str| {
        let text = std::fs::read_to_string(configs.join(name)).unwrap();
        let file = dir.path().join(name);
        std::fs::write(&file, &text).unwrap();
        let problems = load(&file, &home()).unwrap_err();
        assert!(
            problems
                .iter()
                .all(|problem| problem.message.contains("change-me")),
            "{problems:?}"
        );
        std::fs::write(&file, text.replace("change-me", "secret")).unwrap();
        load(&file, &home()).unwrap()
    };
    let all = [load("node1.yml"), load("node2.yml"), load("node3.yml")];
    for loaded in &all {
        assert_eq!(loaded.warnings, Vec::<String>::new());
        let notes = notes(&loaded.config);
        assert!(
            notes.len() == 1 && notes[0].starts_with("a commit is acknowledged"),
            "{notes:?}"
        );
        assert_eq!(loaded.config.bootstrap, all[0].config.bootstrap);
        for other in &all {
            let address = &other.config.raft.self_addr;
            let partner = loaded.config.raft.partner_addrs.contains(address);
            assert_eq!(partner, other.config.name != loaded.config.name);
        }
    }
}

mod effective_settings {
    use super::*;

    fn merged(dynamic: &str, local: &str) -> Effective {
        let dir = tempfile::tempdir().unwrap();
        let base = std::fs::read_to_string(testdata().join("base.yml")).unwrap();
        std::fs::write(dir.path().join("1.yml"), base).unwrap();
        std::fs::write(dir.path().join("2.yml"), format!("postgresql: {local}\n")).unwrap();
        let config = load(dir.path(), &home()).unwrap().config;
        effective(
            &config.postgresql.unwrap(),
            &config.scope,
            &settings(dynamic).unwrap(),
            15,
        )
    }

    #[test]
    fn the_command_line_has_patronis_order_and_defaults() {
        let line: Vec<String> = merged(
            r#"{"postgresql": {"parameters": {"max_connections": 101}}}"#,
            "{}",
        )
        .command_line
        .iter()
        .map(|(name, value)| format!("--{name}={value}"))
        .collect();
        assert_eq!(
            line.join(" "),
            "--listen_addresses=127.0.0.1 --port=5432 --cluster_name=herd --wal_level=replica --hot_standby=on \
             --max_connections=101 --max_wal_senders=10 --max_prepared_transactions=0 \
             --max_locks_per_transaction=64 --track_commit_timestamp=off --max_replication_slots=10 \
             --max_worker_processes=8 --wal_log_hints=on"
        );
    }

    #[test]
    fn controlled_parameters_come_from_the_cluster_and_respect_their_limits() {
        let found = merged(
            r#"{"postgresql": {"parameters": {"wal_level": "hot_standby", "max_wal_senders": 2, "hot_standby": "off",
                "max_replication_slots": "20", "wal_keep_segments": 10, "port": 1, "restart_after_crash": true}}}"#,
            "{parameters: {max_connections: 500}}",
        );
        let value = |name: &str| found.parameters.get(name).map(String::as_str);
        assert_eq!(value("wal_level"), Some("replica"));
        assert_eq!(value("max_wal_senders"), Some("10"));
        assert_eq!(value("hot_standby"), Some("on"));
        assert_eq!(value("max_replication_slots"), Some("20"));
        assert_eq!(value("max_connections"), Some("100"));
        assert_eq!(value("wal_keep_size"), Some("160MB"));
        assert_eq!(value("wal_keep_segments"), None);
        assert_eq!(value("port"), Some("5432"));
        assert_eq!(value("restart_after_crash"), Some("off"));
        assert_eq!(value("wal_retrieve_retry_interval"), Some("100ms"));
    }

    #[test]
    fn local_overrules_dynamic() {
        let found = merged(
            r#"{"postgresql": {"use_pg_rewind": true, "pg_hba": ["a"], "recovery_conf": {"restore_command": "a", "recovery_target": "b"},
                "parameters": {"work_mem": "1MB", "jit": false, "wal_retrieve_retry_interval": "2s", "transaction_timeout": 1}}}"#,
            "{use_pg_rewind: false, pg_hba: [b], parameters: {work_mem: 2MB}, recovery_conf: {archive_cleanup_command: c}}",
        );
        assert!(!found.use_pg_rewind);
        assert_eq!(found.pg_hba, Some(vec!["b".to_owned()]));
        assert_eq!(found.parameters["work_mem"], "2MB");
        assert_eq!(found.parameters["jit"], "off");
        assert_eq!(found.parameters["wal_retrieve_retry_interval"], "2s");
        assert_eq!(found.dropped, ["transaction_timeout"]);
        assert_eq!(
            found.recovery.keys().collect::<Vec<_>>(),
            ["archive_cleanup_command", "restore_command"]
        );
    }

    #[test]
    fn synchronous_standby_names_is_ignored_in_synchronous_mode() {
        let names = |mode: &str| {
            let dynamic = format!(
                r#"{{"synchronous_mode": "{mode}", "postgresql": {{"parameters": {{"synchronous_standby_names": "*"}}}}}}"#
            );
            merged(&dynamic, "{}")
                .parameters
                .remove("synchronous_standby_names")
        };
        assert_eq!(names("quorum"), None);
        assert_eq!(names("off").as_deref(), Some("*"));
    }

    #[test]
    fn pg_hba_is_not_managed_when_hba_file_is_set() {
        let found = merged("{}", "{pg_hba: [a], parameters: {hba_file: /etc/hba}}");
        assert_eq!(found.pg_hba, None);
    }
}
