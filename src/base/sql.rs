//! The settings of every session that Matriarch or one of its programs opens, and how the daemon recognizes the proxy's.
//!
//! The configuration files, a role and the owner of a database can all set defaults. Options in the startup packet override them all, and
//! outlast a reload. Two kinds of parameters are left alone: those that are measured in these sessions, such as `synchronous_commit`,
//! and those that a subscription's two ends must agree on, such as `lc_monetary`.
//!
//! No parameter overrides the locale of a database, so a statement that sorts text or changes its case names `COLLATE "C"`.

/// The `application_name` with which a proxy reads what it must ask the old primary about its sessions.
pub const SCAN_APPLICATION: &str = "matriarch proxy scan";

/// The `application_name` of one connection of each proxy whose sessions have left the old primary.
pub const DRAINED_APPLICATION: &str = "matriarch proxy drained";

/// The beginning of a proxy's query without whose result a session would be ended. Many run at once and end together, so they count as
/// progress while they run.
pub const AWAITED_QUERY: &str = "/* matriarch: session state */ ";

/// A parameter that the daemon writes whether or not its extension is loaded. It belongs to the server, never to a session.
pub const EXTENSION_SLOTS: &str = "pg_failover_slots.standby_slot_names";

/// Completes the settings of a session whose server's version was unknown at login: older servers reject these parameters.
pub const DISABLE_TIMEOUTS: &str = "SELECT pg_catalog.set_config('idle_session_timeout', '0', false) \
    WHERE pg_catalog.current_setting('idle_session_timeout', true) <> '0'; \
    SELECT pg_catalog.set_config('transaction_timeout', '0', false) WHERE pg_catalog.current_setting('transaction_timeout', true) <> '0'";

/// Undoes whatever else the owner of the session's database has set, including parameters that this table does not know.
pub const IGNORE_DATABASE_SETTINGS: &str = "SELECT pg_catalog.set_config(name, boot_val, false) FROM pg_catalog.pg_show_all_settings() \
    WHERE EXISTS (SELECT FROM pg_catalog.pg_db_role_setting WHERE setrole = 0) AND source = 'database' AND context = 'user' \
    AND name NOT IN ('synchronous_commit', 'password_encryption', 'lc_monetary')";

/// The database in which Matriarch's sessions work while their own is unusable. Only a superuser can change it. A session there makes
/// `CREATE DATABASE` wait, so none is kept.
pub const DETOUR: &str = "template1";

/// Whether a login has failed with this SQLSTATE because its database accepts no connections or does not exist.
pub fn is_closed_or_missing(code: &str) -> bool {
    matches!(code, "55000" | "3D000")
}

/// Makes a session exchange text as it is stored. Shared catalogs and configuration files have no single encoding, so a conversion can
/// fail on any name, and changes those that a login compares byte by byte.
pub const NO_CONVERSION: &str = "SET client_encoding = SQL_ASCII";

/// The rights of the role that logs in. A server rejects a login that sets more than its role may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rights {
    /// The replication role and the rewind role.
    Ordinary,
    /// The superuser.
    Superuser,
}

/// What any role may set in every supported version.
const ORDINARY: &[(&str, &str)] = &[
    // No user's function, operator or library may run with our rights.
    ("role", "none"),
    ("search_path", "pg_catalog"),
    ("local_preload_libraries", ""),
    // A standby may have to be rewound before a restarted primary admits clients.
    ("matriarch.early_login", "on"),
    // The callers enforce their own deadlines.
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("exit_on_error", "off"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_deferrable", "off"),
    // How statements are read, and values written. GMT is the one zone that needs no file.
    ("standard_conforming_strings", "on"),
    ("array_nulls", "on"),
    ("transform_null_equals", "off"),
    ("quote_all_identifiers", "off"),
    ("row_security", "on"),
    ("DateStyle", "ISO,MDY"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "GMT"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("client_min_messages", "warning"),
    // How they are run.
    ("work_mem", "4MB"),
    ("temp_tablespaces", ""),
    ("default_tablespace", ""),
    ("default_table_access_method", "heap"),
    ("jit", "off"),
    ("max_parallel_workers_per_gather", "0"),
    ("plan_cache_mode", "auto"),
    ("geqo", "off"),
    ("seq_page_cost", "1"),
    ("random_page_cost", "4"),
    ("cpu_tuple_cost", "0.01"),
    ("cpu_index_tuple_cost", "0.005"),
    ("cpu_operator_cost", "0.0025"),
    ("from_collapse_limit", "8"),
    ("join_collapse_limit", "8"),
    ("enable_bitmapscan", "on"),
    ("enable_hashagg", "on"),
    ("enable_hashjoin", "on"),
    ("enable_indexscan", "on"),
    ("enable_material", "on"),
    ("enable_mergejoin", "on"),
    ("enable_nestloop", "on"),
    ("enable_seqscan", "on"),
    ("enable_sort", "on"),
    ("debug_print_parse", "off"),
    ("debug_print_rewritten", "off"),
    ("debug_print_plan", "off"),
];

/// What only a superuser may set. A server accepts the parameters of an extension that it has not loaded.
const SUPERUSER: &[(&str, &str)] = &[
    // A library that cannot be loaded must not lock out the daemon, which repairs that of the commit hold.
    ("session_preload_libraries", ""),
    ("temp_file_limit", "-1"),
    ("lc_messages", "C"),
    // Several statements a second would fill the log and the statistics. Errors are still logged.
    ("log_min_messages", "warning"),
    ("log_statement", "none"),
    ("log_duration", "off"),
    ("log_min_duration_statement", "-1"),
    ("log_min_duration_sample", "-1"),
    ("log_transaction_sample_rate", "0"),
    ("log_statement_stats", "off"),
    ("log_parser_stats", "off"),
    ("log_planner_stats", "off"),
    ("log_executor_stats", "off"),
    ("auto_explain.log_min_duration", "-1"),
    ("pg_stat_statements.track", "none"),
];

/// The parameters of later versions, each with the first major version that has it.
const NEWER: [(u32, Rights, &str, &str); 3] = [
    (14, Rights::Ordinary, "idle_session_timeout", "0"),
    (17, Rights::Ordinary, "transaction_timeout", "0"),
    (17, Rights::Superuser, "event_triggers", "off"),
];

impl Rights {
    /// The settings of a session with a server of this major version; with `None`, those that every version accepts.
    pub fn settings(self, major: Option<u32>) -> Vec<(&'static str, &'static str)> {
        let is_superuser = self == Self::Superuser;
        let mut all = ORDINARY.to_vec();
        if is_superuser {
            all.extend(SUPERUSER);
        }
        for (since, needed, name, value) in NEWER {
            let is_permitted = is_superuser || needed == Self::Ordinary;
            if is_permitted && major.is_some_and(|major| major >= since) {
                all.push((name, value));
            }
        }
        all
    }

    /// The same as the `options` of a connection, or as `PGOPTIONS`.
    pub fn options(self, major: Option<u32>) -> String {
        options(self.settings(major))
    }

    /// The same with another value for one parameter; `None` leaves it as it is configured for clients.
    pub fn options_with(self, major: Option<u32>, name: &str, value: Option<&str>) -> String {
        let others = self
            .settings(major)
            .into_iter()
            .filter(|(other, _)| *other != name);
        options(others.chain(value.map(|value| (name, value))))
    }
}

fn options<'a>(settings: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let option = |(name, value): (&str, &str)| {
        format!("-c {name}={}", value.replace('\\', "\\\\").replace(' ', "\\ "))
    };
    Vec::from_iter(settings.into_iter().map(option)).join(" ")
}
