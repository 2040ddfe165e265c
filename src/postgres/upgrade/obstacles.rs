//! The obstacles to an upgrade or its cutover: a table of queries, each with its message.

use super::{Contents, Database, OperatorFiles, SHORT, UpgradeData, in_each};
use crate::conf::syntax;
use crate::run::{Binaries, Program};
use crate::{PostgresError, files, tablespaces};
use matriarch_core::config::is_unknown_to;
use std::collections::BTreeSet;
use std::path::Path;

/// The obstacles to an upgrade, and what an operator should know beforehand; one message each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Obstacles {
    /// Why it cannot begin.
    pub blocks: Vec<String>,
    /// What it does not preserve, or puts at risk; each with the name by which an operator consents.
    pub consents: Vec<(&'static str, String)>,
    /// What else is different during it, or afterwards.
    pub notes: Vec<String>,
    /// The libraries that the server loads, as `LOAD` would name them.
    pub libraries: BTreeSet<String>,
    /// The extensions of its databases, with their versions.
    pub extensions: BTreeSet<(String, String)>,
    /// The application names of what streams physical WAL from it, except standby clusters.
    pub followers: Vec<String>,
    /// About how long pg_upgrade takes, ms.
    pub upgrade_ms: u64,
}

impl Obstacles {
    /// The consent to the end of physical replication for what is not a member.
    pub const FOLLOWERS: &str = "physical-replication";
}

/// What follows from a finding.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Severity {
    /// It is reported to the operator.
    Note,
    /// The upgrade begins only if the operator accepts it by this name.
    Consent(&'static str),
    /// The upgrade does not begin.
    Block,
    /// The same; it may also arise later, and then stops the cutover.
    Stop,
}

/// A query that finds names, and the sentence in which they replace `{}`.
struct Check {
    weight: Severity,
    /// Whether it concerns an upgrade in place, too.
    in_place: bool,
    query: &'static str,
    sentence: &'static str,
}

/// Asked once.
const OF_SERVER: [Check; 15] = [
    Check {
        weight: Severity::Consent("built-in-privileges"),
        in_place: true,
        query: "SELECT format('%s in %s', member::regrole, roleid::regrole) FROM (SELECT * FROM pg_auth_members WHERE member < 16384 \
            AND member <> 10 \
            AND roleid < 16384) a FULL JOIN (SELECT 'pg_monitor'::regrole::oid, unnest('{pg_read_all_settings, pg_read_all_stats, \
            pg_stat_scan_tables}'::regrole[])::oid) d (member, roleid) USING (member, roleid) WHERE a.member IS NULL OR d.member IS NULL",
        sentence: "memberships between predefined roles were granted or revoked ({}). Hint: after an in-place upgrade, repeat that",
    },
    Check {
        weight: Severity::Consent(Obstacles::FOLLOWERS),
        in_place: true,
        query: "SELECT regexp_replace(left(application_name, -6), '(.)@[^@]*$', E'\\\\1') FROM pg_stat_replication \
            WHERE application_name LIKE '% (far)'",
        sentence: "a standby cluster (leader {}) streams from this server, and receives no WAL after the cutover. Hint: install the new \
            version on its nodes, and after the cutover run `matriarch reinit CLUSTER LEADER` there (docs/reference/upgrades.md)",
    },
    Check {
        weight: Severity::Note,
        in_place: true,
        query: "SELECT current_setting(name) FROM pg_catalog.pg_show_all_settings() WHERE name = 'recovery_min_apply_delay' \
            AND setting <> '0'",
        sentence: "recovery_min_apply_delay is {}; the upgrade brings this delayed standby up to date, and an in-place \
         upgrade reinitializes it",
    },
    Check {
        weight: Severity::Consent("replication-origins"),
        in_place: true,
        query: "SELECT roname FROM pg_replication_origin WHERE roname !~ '^pg_[0-9]'",
        sentence: "the replication origins {} are not carried over. Hint: note their progress, and re-create them after the upgrade",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT setting FROM pg_catalog.pg_show_all_settings() WHERE name = 'wal_level' AND setting <> 'logical'",
        sentence: "wal_level is {}, but must be logical. Hint: run `matriarch edit-config -s \
         postgresql.parameters.wal_level=logical`, then `matriarch restart --rolling`",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT format('%s to %s', name, used + needed) FROM (SELECT count(*) FROM pg_database WHERE datallowconn) d (needed), \
            (VALUES ('max_replication_slots', (SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'physical')), \
            ('max_wal_senders', (SELECT count(*) FROM pg_stat_replication))) s (name, used) \
            WHERE current_setting(name)::int < used + needed",
        sentence: "each database needs its own replication slot and WAL sender. Hint: raise {}",
    },
    Check {
        weight: Severity::Stop,
        in_place: false,
        query: "SELECT item FROM pg_db_role_setting, unnest(setconfig) AS item WHERE setrole IN (0, 10) \
            AND item ~* '^(array_nulls=(f|n|of|0)|xmloption=d)' UNION SELECT name || '=' || setting FROM pg_catalog.pg_show_all_settings() \
            WHERE (name, setting) IN (('array_nulls', 'off'), ('xmloption', 'document'))",
        sentence: "the setting {} changes how replicated values are read. Hint: set it only for the roles that need it, or use --in-place",
    },
    // The initial copy of a subscription reads its rows in the worker's client_encoding.
    Check {
        weight: Severity::Stop,
        in_place: false,
        query: "SELECT DISTINCT format('%s for database %I', value, datname) FROM pg_database d \
            JOIN pg_db_role_setting ON setrole IN (0, 10) AND setdatabase IN (0, d.oid), unnest(setconfig) AS item, split_part(item, '=', \
            2) AS value \
            WHERE item ~* '^client_encoding=' AND datallowconn AND encoding <> 0 AND pg_char_to_encoding(value) NOT IN (0, encoding)",
        sentence: "client_encoding is set to {}, which would make logical replication convert text incorrectly. Hint: reset it for the \
            database and the superuser, and set it for the applications' roles instead; or use --in-place",
    },
    Check {
        weight: Severity::Note,
        in_place: false,
        query: "SELECT setting FROM pg_catalog.pg_show_all_settings() WHERE name = 'shared_preload_libraries' AND setting <> ''",
        sentence: "the libraries {} are loaded only by the version that clients use, so their background workers run once. Jobs that \
            change the schema, such as partition maintenance, fail until `matriarch upgrade finish`",
    },
    Check {
        weight: Severity::Block,
        in_place: true,
        query: "SELECT rolname FROM pg_roles WHERE oid = 10 AND rolname <> current_user",
        sentence: "postgresql.authentication.superuser.username: pg_upgrade needs the role that created the database cluster, {}",
    },
    Check {
        weight: Severity::Block,
        in_place: true,
        query: "SELECT datname FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'",
        sentence: "pg_upgrade cannot connect to databases {}. Hint: run ALTER DATABASE ... ALLOW_CONNECTIONS true",
    },
    Check {
        weight: Severity::Stop,
        in_place: true,
        query: "SELECT gid FROM pg_prepared_xacts",
        sentence: "there are prepared transactions ({}). Hint: commit them or roll them back",
    },
    Check {
        weight: Severity::Stop,
        in_place: false,
        query: "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary \
            AND slot_name NOT LIKE 'matriarch\\_upgrade\\_%' AND current_setting('server_version_num')::int >= 170000",
        sentence: "the subscribers of the logical replication slots {} would miss rows. Hint: use --in-place, which carries the slots over \
            if their subscribers have received everything",
    },
    Check {
        weight: Severity::Stop,
        in_place: true,
        query: "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary \
            AND slot_name NOT LIKE 'matriarch\\_upgrade\\_%' AND current_setting('server_version_num')::int < 170000",
        sentence: "the subscribers of the logical replication slots {} would miss rows. Hint: drop the slots; after the upgrade, \
            re-create them and resynchronize their subscribers",
    },
    Check {
        weight: Severity::Note,
        in_place: true,
        query: "SELECT setting FROM pg_catalog.pg_show_all_settings() WHERE name = 'archive_mode' AND setting <> 'off' \
            AND current_setting('archive_command') <> '/bin/true'",
        sentence: "archive_mode is {}: an earlier backup cannot be recovered past a cutover or rollback. \
            Hint: unless the node files have a backup section, take \
            a base backup immediately after each",
    },
];

/// Asked in every database.
const OF_DATABASE: [Check; 21] = [
    // A superuser writes the relations that are copied at a cutover, its own tables, and before version 16 all others.
    Check {
        weight: Severity::Consent("superuser-functions"),
        in_place: false,
        query: concat!(
            "WITH written AS (SELECT oid, relowner FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'm') \
             AND relpersistence = 'p' \
             AND (relkind = 'm' OR relowner IN (SELECT oid FROM pg_roles WHERE rolsuper) OR oid IN (SELECT oid FROM (",
            include_str!("tables.sql"),
            ") t WHERE is_copied) OR current_setting('server_version_num')::int < 160000 OR ",
            include_str!("needs_superuser.sql"),
            "))\n",
            include_str!("unsafe_functions.sql")
        ),
        sentence: "functions in indexes, constraints or generated columns that the upgrade or its rollback may run as a superuser, so that \
            their owners could take over the server: {}. Hint: if you do not trust those roles, use --in-place",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT pg_describe_object(tableoid, oid, 0) FROM pg_constraint WHERE NOT convalidated AND contype IN ('c', 'n') \
            AND coalesce(to_jsonb(pg_constraint)->>'conenforced', 'true') = 'true' \
            AND conrelid NOT IN (SELECT oid FROM pg_class WHERE relkind = 'f' OR relpersistence <> 'p')",
        sentence: "NOT VALID constraints, whose violating rows could not be copied for a rollback ({}). Hint: validate or drop them, \
            or use --in-place",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT DISTINCT conrelid::regclass FROM pg_constraint JOIN pg_class own ON own.oid = conrelid JOIN pg_class other \
            ON other.oid = confrelid WHERE own.relpersistence = 'u' AND other.relpersistence = 'p'",
        sentence: "unlogged tables with a foreign key to a permanent table, whose TRUNCATE could then not be replicated ({}). Hint: drop \
            the keys, run ALTER TABLE ... SET LOGGED, or use --in-place",
    },
    Check {
        weight: Severity::Consent("invalid-indexes"),
        in_place: true,
        query: "SELECT indexrelid::regclass FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE relkind = 'i' AND NOT indisvalid",
        sentence: "invalid indexes, which pg_upgrade omits: {}. Hint: rebuild or drop them",
    },
    Check {
        weight: Severity::Consent("extension-owners"),
        in_place: true,
        query: "SELECT extname FROM pg_extension JOIN pg_roles r ON r.oid = extowner WHERE NOT rolsuper",
        sentence: "extensions of ordinary roles, which the superuser will own in the new version: {}",
    },
    Check {
        weight: Severity::Block,
        in_place: true,
        query: "SELECT pg_describe_object(class, id, 0) FROM (SELECT tableoid, oid FROM pg_proc WHERE pronamespace = 11 \
            UNION ALL SELECT tableoid, oid FROM pg_operator WHERE oprnamespace = 11 \
            UNION ALL SELECT tableoid, oid FROM pg_class WHERE relnamespace IN (SELECT oid FROM pg_namespace \
            WHERE nspname = 'information_schema' AND oid < 16384)) o (class, id) WHERE id >= 16384 \
            AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = (class, id) AND deptype IN ('e', 'i')) \
            UNION SELECT 'text search configuration ' || mapcfg::regconfig FROM pg_ts_config_map WHERE mapcfg < 16384 AND mapdict >= 16384",
        sentence: "additions to system schemas, which pg_upgrade discards ({}). Hint: create them in another schema instead",
    },
    Check {
        weight: Severity::Consent("built-in-privileges"),
        in_place: true,
        query: "SELECT nspname::text FROM pg_namespace WHERE nspname = 'information_schema' \
            AND NOT has_schema_privilege('public', oid, 'USAGE') \
            UNION SELECT oid::regclass::text FROM pg_class WHERE relnamespace = to_regnamespace('information_schema') \
            AND relacl IS NOT NULL AND NOT has_table_privilege('public', oid, 'SELECT')",
        sentence: "revoked privileges on {}, which the new version grants to all roles again. \
            Hint: repeat the REVOKE after `matriarch upgrade finish`",
    },
    Check {
        weight: Severity::Stop,
        in_place: false,
        query: "SELECT count(*) FROM pg_largeobject_metadata HAVING count(*) > 0",
        sentence: "{} large objects, which logical replication does not replicate. Hint: move them into a bytea column, or use \
         --in-place",
    },
    Check {
        weight: Severity::Block,
        in_place: true,
        query: "SELECT subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database() \
            AND subname <> 'matriarch_upgrade'",
        sentence: "subscriptions ({}). Hint: drop them; after the upgrade, re-create them and resynchronize their tables",
    },
    Check {
        weight: Severity::Block,
        in_place: true,
        query: "SELECT format('%s.%I', attrelid::regclass, attname) FROM pg_attribute JOIN pg_class c ON c.oid = attrelid \
            WHERE c.oid >= 16384 AND relkind IN ('r', 'm') AND atttypid = ANY ('{regcollation, regconfig, regdictionary, regnamespace, \
            regoper, regoperator, regproc, regprocedure}'::regtype[])",
        sentence: "columns of a reg* type that pg_upgrade does not support ({}). Hint: change them to text",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT format('%I on %s', tgname, tgrelid::regclass) FROM pg_trigger WHERE tgenabled IN ('A', 'R')",
        sentence: "triggers that also fire for replicated rows and would run twice ({}). Hint: change them with ALTER TABLE ... \
         ENABLE TRIGGER",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT quote_ident(evtname) FROM pg_event_trigger WHERE evtenabled IN ('A', 'R') AND evtname !~ '^matriarch_upgrade'",
        sentence: "event triggers that would fire for the upgrade's own commands ({}). Hint: change them with ALTER EVENT TRIGGER \
         ... ENABLE, without ALWAYS or REPLICA; or use --in-place",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT format('%I on %s', rulename, ev_class::regclass) FROM pg_rewrite WHERE ev_enabled IN ('A', 'R')",
        sentence: "rules that would also apply while a table is copied ({}). Hint: change them with ALTER TABLE ... ENABLE RULE",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: "SELECT extname FROM pg_extension WHERE extname IN ('citus', 'timescaledb')",
        sentence: "the extension {}, which creates tables by itself. Hint: use --in-place",
    },
    Check {
        weight: Severity::Block,
        in_place: false,
        query: concat!(
            "SELECT name FROM (SELECT name, pg_table_size(oid) AS size, sum(pg_table_size(oid)) OVER (ORDER BY pg_table_size(oid), \
             oid) AS total FROM (",
            include_str!("tables.sql"),
            ") t WHERE is_copied) sized WHERE total > 16 * 2^20"
        ),
        sentence: "tables whose rows logical replication cannot identify exactly, and which are too large (over 16 MB together) to be \
            copied during the cutover: {}. Hint: add a primary key without generated columns, or use --in-place",
    },
    Check {
        weight: Severity::Note,
        in_place: false,
        query: concat!(
            "SELECT name FROM (",
            include_str!("tables.sql"),
            ") t WHERE is_copied"
        ),
        sentence: "tables whose rows logical replication cannot identify exactly, and which are copied while clients are paused: {}. \
            Hint: add a primary key to those that grow",
    },
    Check {
        weight: Severity::Note,
        in_place: false,
        query: "SELECT format('%s.%I', attrelid::regclass, attname) FROM pg_attribute JOIN pg_class c ON c.oid = attrelid \
            WHERE c.oid >= 16384 AND relkind = 'r' AND atttypid = 'pg_lsn'::regtype",
        sentence: "columns of type pg_lsn ({}); the WAL position can decrease at a cutover or rollback",
    },
    // The output function omits the declaration, which a cast to text returns. So a comparison of the rows does not notice either.
    Check {
        weight: Severity::Consent("xml-declarations"),
        in_place: false,
        query: "WITH RECURSIVE parts (whole, part) AS (SELECT oid, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END FROM pg_type \
            UNION ALL SELECT reltype, atttypid FROM pg_class c JOIN pg_attribute ON attrelid = c.oid WHERE c.oid >= 16384 AND attnum > 0), \
            types (oid) AS (SELECT 'xml'::regtype::oid UNION SELECT whole FROM parts JOIN types ON part = types.oid) \
            SELECT format('%s.%I', attrelid::regclass, attname) FROM pg_attribute JOIN pg_class c ON c.oid = attrelid \
            WHERE c.oid >= 16384 AND relkind IN ('r', 'm') AND relpersistence = 'p' AND atttypid IN (SELECT oid FROM types)",
        sentence: "columns with XML values, which can lose their declaration (<?xml ...?>) when they are replicated or copied: {}. \
            Hint: use --in-place",
    },
    Check {
        weight: Severity::Consent("unlogged-rows"),
        in_place: false,
        query: "SELECT oid::regclass FROM pg_class WHERE relpersistence = 'u' AND relkind IN ('r', 'p')",
        sentence: "unlogged tables, which a cutover or rollback empties: {}. \
            Hint: to keep their rows, run ALTER TABLE ... SET LOGGED first",
    },
    Check {
        weight: Severity::Note,
        in_place: false,
        query: "SELECT oid::regclass FROM pg_class WHERE relkind = 'm'",
        sentence: "materialized views, whose rows are copied before a cutover if they differ between the versions: {}",
    },
    Check {
        weight: Severity::Note,
        in_place: false,
        query: concat!(
            "SELECT name FROM (",
            include_str!("tables.sql"),
            ") t WHERE relkind = 'r' AND NOT has_key AND NOT is_copied"
        ),
        sentence: "tables without a primary key, on which UPDATE and DELETE are slower during the upgrade: {}",
    },
];

/// From this version on, maintenance commands run with a search path that has only the system catalogs.
const SAFE_SEARCH_PATH: u32 = 17;
const FOLLOWERS: &str = "SELECT application_name FROM pg_stat_replication JOIN pg_stat_activity USING (pid, application_name) \
     WHERE datid IS NULL AND pg_stat_replication.state NOT IN ('backup', 'startup') AND application_name NOT LIKE '% (far)'";
const LIBRARIES: &str = "SELECT probin FROM pg_proc WHERE probin IS NOT NULL AND oid >= 16384 \
     UNION SELECT btrim(unnest(string_to_array(setting, ',')), ' \"') \
     FROM (SELECT setting FROM pg_catalog.pg_show_all_settings() WHERE name = 'shared_preload_libraries' UNION {session}) AS lists";
/// What pg_upgrade takes for a database, ms: it restores the schema, object by object. Rounded up from `make bench-upgrade`.
const UPGRADE_MS: &str = "SELECT 1000 + 3 * (SELECT count(*) FROM pg_class WHERE oid >= 16384) \
     + (SELECT count(*) FROM pg_proc WHERE oid >= 16384) + (SELECT count(*) / 4 FROM pg_largeobject_metadata)";

impl Contents {
    /// The obstacles to an upgrade to this version in the databases of this server.
    pub async fn obstacles(&self, to: u32, in_place: bool) -> Result<Obstacles, PostgresError> {
        let databases = self.databases().await?;
        let applies = |check: &Check| check.in_place || !in_place;
        let mut found = Obstacles::default();
        found.blocks.extend(self.unnamed_database().await?);
        for (weight, text) in self.find(&databases, applies).await? {
            match weight {
                Severity::Note => found.notes.push(text),
                Severity::Consent(name) => found.consents.push((name, text)),
                Severity::Block | Severity::Stop => found.blocks.push(text),
            }
        }
        let set = self
            .session
            .run_sql(
                None,
                "read the server parameters",
                "SELECT DISTINCT lower(name COLLATE \"C\") FROM pg_file_settings",
                SHORT,
            )
            .await?;
        for name in set.concat().iter().filter(|name| is_unknown_to(name, to)) {
            let text = format!("PostgreSQL {to} has no parameter {name}; it will be omitted");
            found.consents.push(("removed-parameters", text));
        }
        found.followers = self
            .session
            .run_sql(None, "list the replication connections", FOLLOWERS, SHORT)
            .await?
            .concat();
        let is_primary = !self.session.probe().await?.in_recovery;
        let libraries = LIBRARIES.replace("{session}", crate::commit_hold::OPERATORS_LIBRARIES);
        for (_, name) in &databases {
            found.libraries.extend(
                self.column(name, "list the required libraries", &libraries)
                    .await?,
            );
            let extensions = self
                .session
                .run_sql(
                    Some(name),
                    "list the extensions",
                    "SELECT extname, extversion FROM pg_extension",
                    SHORT,
                )
                .await?;
            found.extensions.extend(
                extensions
                    .into_iter()
                    .filter_map(|row| <[String; 2]>::try_from(row).ok().map(Into::into)),
            );
            if is_primary && (!in_place || to >= SAFE_SEARCH_PATH) {
                for object in self.depend_on_search_path(name, to >= SAFE_SEARCH_PATH).await? {
                    let list = if in_place {
                        &mut found.notes
                    } else {
                        &mut found.blocks
                    };
                    list.push(format!(
            "in database {name}, {object} depends on the search path, which is empty in logical replication and, from PostgreSQL 17 on, in \
             REFRESH, REINDEX and ANALYZE. Hint: qualify the name in the function, or run ALTER FUNCTION ... SET search_path"
        ));
                }
            }
            found.upgrade_ms += self
                .column(name, "count the database objects", UPGRADE_MS)
                .await?
                .concat()
                .parse()
                .unwrap_or(0);
        }
        Ok(found)
    }

    /// What has arisen since the upgrade began, and would be left behind.
    pub async fn left_behind(&self, databases: &[Database]) -> Result<Option<String>, PostgresError> {
        if let Some(why) = self.unnamed_database().await? {
            return Ok(Some(why));
        }
        let found = self
            .find(databases, |check| check.weight == Severity::Stop)
            .await?;
        Ok(found.into_iter().next().map(|(_, text)| text))
    }

    async fn find(
        &self,
        databases: &[Database],
        applies: impl Fn(&Check) -> bool + Sync,
    ) -> Result<Vec<(Severity, String)>, PostgresError> {
        let mut places = vec![(None, OF_SERVER.as_slice())];
        for (_, name) in databases {
            places.push((Some(name.as_str()), OF_DATABASE.as_slice()));
        }
        let applies = &applies;
        let found = in_each(&places, |(database, checks)| async move {
            let database = *database;
            let mut found = Vec::new();
            let checks: Vec<&Check> = checks.iter().filter(|check| applies(check)).collect();
            let names: Vec<String> = checks
                .iter()
                .map(|check| {
                    format!(
                        "(SELECT array_to_string((array_agg(x::text ORDER BY x::text))[:20], ', ') || CASE WHEN count(*) > 20 \
                         THEN format(' and %s more', count(*) - 20) ELSE '' END FROM ({}) q (x))",
                        check.query
                    )
                })
                .collect();
            let sql = format!("SELECT {}", names.join(", "));
            let what = "run the upgrade checks";
            let row = match database {
                Some(database) => self.column(database, what, &sql).await?,
                None => self.shared_rows(what, &sql).await?.concat(),
            };
            let subject = database
                .map(|name| format!("database {name} has "))
                .unwrap_or_default();
            for (check, names) in checks.iter().zip(row).filter(|(_, names)| !names.is_empty()) {
                found.push((
                    check.weight,
                    format!("{subject}{}", check.sentence.replace("{}", &names)),
                ));
            }
            Ok(found)
        });
        Ok(found.await?.concat())
    }
}

impl UpgradeData {
    /// Adds the obstacles among this node's files and binaries. Blocking.
    pub fn add_obstacles(&self, to: u32, found: &mut Obstacles) -> Result<(), PostgresError> {
        let dir = self.postgres.setup().real_data_dir();
        for (_, place) in tablespaces(&dir)
            .iter()
            .filter(|(_, place)| Path::new(place).starts_with(&dir))
        {
            found.blocks.push(format!(
                "the tablespace in {place} is inside the data directory. Hint: move its tables to \
                 another tablespace, and drop it"
            ));
        }
        found
            .blocks
            .extend(OperatorFiles(self.postgres.clone()).refused_by(to)?);
        let binaries = Binaries {
            dir: self.bin_dir_of(to)?,
            ..self.postgres.binaries().clone()
        };
        for name in [
            "pg_upgrade",
            "pg_ctl",
            "pg_dump",
            "pg_dumpall",
            "pg_resetwal",
            "pg_restore",
            "psql",
        ] {
            if !binaries.path(name).is_file() {
                found
                    .blocks
                    .push(format!("could not find {name} in {}", binaries.dir.display()));
            }
        }
        let places = binaries
            .output(
                Program::new("pg_config", SHORT)
                    .arg("--sharedir")
                    .arg("--pkglibdir"),
            )
            .unwrap_or_default();
        let Some((share, lib)) = places.trim().split_once('\n') else {
            found.notes.push(format!(
                "could not find pg_config in {}, so extensions are not checked",
                binaries.dir.display()
            ));
            return Ok(());
        };
        for (name, version) in &found.extensions {
            let Some(control) = files::read(Path::new(&format!("{share}/extension/{name}.control")))? else {
                found.blocks.push(format!(
                    "the extension {name} is not installed for PostgreSQL {to}"
                ));
                continue;
            };
            if let Some(newest) = syntax::values(&control)
                .get("default_version")
                .filter(|newest| *newest != version)
            {
                found.notes.push(format!(
                    "the extension {name} stays at version {version}; PostgreSQL {to} comes with {newest}. Hint: after `matriarch upgrade \
                     finish`, read its release notes and run ALTER EXTENSION ... UPDATE"
                ));
            }
        }
        for name in &found.libraries {
            let path = Path::new(lib).join(name.trim_start_matches("$libdir/"));
            if !path.exists() && !files::with_suffix(&path, ".so").exists() {
                found.blocks.push(format!(
                    "the library {name} is not installed for PostgreSQL {to}, in {lib}"
                ));
            }
        }
        Ok(())
    }
}
