//! Compares everything in the databases of two versions that is not a row of a published table, and carries over what can be.
//!
//! Two versions print the same definition differently. So names, owners, privileges and columns are compared between the servers, and
//! every definition with a record that its own server made when the two were known to be equal: before and after pg_upgrade.

use super::{Contents, NAME, NEUTRAL, QUIET, SHORT, in_each, unquoted};
use crate::PostgresError;
use crate::private::server::PrivateServer;
use std::collections::BTreeMap;
use std::fmt::Write;

/// What is neither upgraded nor the same on two servers, for use in the filters of [`CATALOGS`].
const IGNORED: &str = "WITH ignored_schemas AS (SELECT oid FROM pg_namespace \
    WHERE nspname ~ '^(pg_|information_schema$|matriarch_upgrade$)'), \
     ignored_tables AS (SELECT oid FROM pg_class WHERE relnamespace IN (TABLE ignored_schemas))";
/// The catalogs besides pg_class: name, column of the owner, privileges, and the rows that pg_upgrade preserves one by one.
const CATALOGS: [(&str, &str, &str, &str); 26] = [
    ("pg_cast", "NULL", "NULL", "true"),
    (
        "pg_collation",
        "collowner",
        "NULL",
        "collnamespace NOT IN (TABLE ignored_schemas)",
    ),
    (
        "pg_constraint",
        "NULL",
        "NULL",
        "connamespace NOT IN (TABLE ignored_schemas) AND contype <> 'n' AND conparentid = 0 AND conislocal",
    ),
    (
        "pg_conversion",
        "conowner",
        "NULL",
        "connamespace NOT IN (TABLE ignored_schemas)",
    ),
    ("pg_default_acl", "NULL", "defaclacl", "true"),
    (
        "pg_event_trigger",
        "evtowner",
        "NULL",
        "evtname !~ '^matriarch_upgrade'",
    ),
    // pg_upgrade does not preserve the owner of an extension.
    ("pg_extension", "NULL", "NULL", "extname <> 'plpgsql'"),
    (
        "pg_foreign_data_wrapper",
        "fdwowner",
        "coalesce(fdwacl, acldefault('F', fdwowner))",
        "true",
    ),
    (
        "pg_foreign_server",
        "srvowner",
        "coalesce(srvacl, acldefault('S', srvowner))",
        "true",
    ),
    (
        "pg_language",
        "lanowner",
        "coalesce(lanacl, acldefault('l', lanowner))",
        "lanname <> 'plpgsql'",
    ),
    (
        "pg_namespace",
        "nspowner",
        "coalesce(nspacl, acldefault('n', nspowner))",
        "oid NOT IN (TABLE ignored_schemas)",
    ),
    (
        "pg_opclass",
        "opcowner",
        "NULL",
        "opcnamespace NOT IN (TABLE ignored_schemas)",
    ),
    (
        "pg_operator",
        "oprowner",
        "NULL",
        "oprnamespace NOT IN (TABLE ignored_schemas) AND oprcode <> 0",
    ),
    (
        "pg_opfamily",
        "opfowner",
        "NULL",
        "opfnamespace NOT IN (TABLE ignored_schemas)",
    ),
    (
        "pg_policy",
        "NULL",
        "NULL",
        "polrelid NOT IN (TABLE ignored_tables)",
    ),
    (
        "pg_proc",
        "proowner",
        "coalesce(proacl, acldefault('f', proowner))",
        "pronamespace NOT IN (TABLE ignored_schemas)",
    ),
    ("pg_publication", "pubowner", "NULL", "true"),
    (
        "pg_publication_rel",
        "NULL",
        "NULL",
        "prrelid NOT IN (TABLE ignored_tables)",
    ),
    (
        "pg_rewrite",
        "NULL",
        "NULL",
        "ev_class NOT IN (TABLE ignored_tables)",
    ),
    (
        "pg_statistic_ext",
        "stxowner",
        "NULL",
        "stxrelid NOT IN (TABLE ignored_tables)",
    ),
    (
        "pg_tablespace",
        "spcowner",
        "coalesce(spcacl, acldefault('t', spcowner))",
        "true",
    ),
    (
        "pg_trigger",
        "NULL",
        "NULL",
        "tgrelid NOT IN (TABLE ignored_tables) AND NOT tgisinternal AND tgparentid = 0",
    ),
    (
        "pg_ts_config",
        "cfgowner",
        "NULL",
        "cfgnamespace NOT IN (TABLE ignored_schemas)",
    ),
    (
        "pg_ts_dict",
        "dictowner",
        "NULL",
        "dictnamespace NOT IN (TABLE ignored_schemas)",
    ),
    (
        "pg_type",
        "typowner",
        "coalesce(typacl, acldefault('T', typowner))",
        "typnamespace NOT IN (TABLE ignored_schemas) AND typisdefined",
    ),
    ("pg_user_mapping", "NULL", "NULL", "true"),
];
/// The other catalogs that contribute to an object, each with the rows that matter.
const PARTS: [(&str, &str); 8] = [
    ("pg_class", "oid >= 16384 AND relpersistence <> 't'"),
    (
        "pg_attribute",
        "attrelid >= 16384 AND attnum > 0 AND attrelid NOT IN (TABLE ignored_tables)",
    ),
    ("pg_attrdef", "adrelid NOT IN (TABLE ignored_tables)"),
    (
        "pg_index",
        "indexrelid >= 16384 AND indrelid NOT IN (TABLE ignored_tables)",
    ),
    ("pg_inherits", "inhrelid NOT IN (TABLE ignored_tables)"),
    ("pg_sequence", "seqrelid NOT IN (TABLE ignored_tables)"),
    ("pg_enum", "true"),
    ("pg_description", "objoid >= 16384"),
];
/// The objects that initdb has not created, and the schema public.
const IS_USERS: &str = "(oid >= 16384 OR oid = 2200)";
/// The materialized views. A refresh always updates the row in pg_class.
const VIEWS: &str =
    "SELECT oid::regclass, relispopulated, xmin FROM pg_class WHERE relkind = 'm' ORDER BY oid";
const DATABASES: &str = "SELECT datname FROM pg_database WHERE datallowconn ORDER BY datname COLLATE \"C\"";
/// How many differences an error names.
const NAMED: usize = 5;

/// A query for the objects of a database: kind, identity, owner, privileges, columns, and a hash of the rest.
fn objects() -> String {
    let mut all = include_str!("relations.sql").to_owned();
    for (catalog, owner, privileges, filter) in CATALOGS {
        let _ = write!(
            all,
            " UNION ALL SELECT tableoid, oid, {owner}, {privileges}, '', (to_jsonb(x) - ARRAY['{owner}', 'conindid', 'extowner', \
             'defaclacl', \
             'fdwacl', 'srvacl', 'lanacl', 'nspacl', 'proacl', 'spcacl', 'typacl'])::text FROM {catalog} x WHERE {IS_USERS} AND {filter}"
        );
    }
    // Array types and the like belong to another object, and newer versions have more of them. MAINTAIN exists from version 17 on.
    format!(
        "{IGNORED} SELECT named.type, named.identity, owner::regrole, (SELECT string_agg(DISTINCT concat(grantee::regrole, ' ', \
         privilege_type, ' ', is_grantable), ',') FROM aclexplode(nullif(acl, '{{}}')) WHERE privilege_type <> 'MAINTAIN'), columns, \
           encode(substr(sha256(convert_to(concat(definition, (SELECT string_agg(enumlabel, ',' ORDER BY enumsortorder) FROM pg_enum \
           WHERE enumtypid = id), (SELECT string_agg(description, ',' ORDER BY objsubid) FROM pg_description \
           WHERE (classoid, objoid) = (class, id))), 'SQL_ASCII')), 1, 9), 'base64') AS hash \
         FROM ({all}) AS objects (class, id, owner, acl, columns, definition), pg_identify_object(class, id, 0) AS named \
         WHERE class NOT IN ('pg_type'::regclass, 'pg_proc'::regclass, 'pg_cast'::regclass) \
           OR NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (class, id, 'i'))"
    )
}

/// A statement that records the definitions in the comment of an event trigger, where standbys have it and the other version does not.
pub(super) fn record() -> String {
    format!(
        "{NEUTRAL}; DO $d$ BEGIN EXECUTE format('COMMENT ON EVENT TRIGGER {NAME}_ddl IS %L', \
         (SELECT json_object_agg(type || ' ' || identity, hash) FROM ({}) o)); END $d$",
        objects()
    )
}

/// A cheap query whose result changes with every committed change of an object.
fn version() -> String {
    let catalogs = CATALOGS.map(|(catalog, _, _, filter)| (catalog, format!("{IS_USERS} AND {filter}")));
    let parts = PARTS.map(|(catalog, filter)| (catalog, filter.to_owned()));
    let rows = catalogs
        .into_iter()
        .chain(parts)
        .map(|(catalog, filter)| format!("SELECT xmin FROM {catalog} WHERE {filter}"));
    let rows: Vec<String> = rows.collect();
    format!(
        "{IGNORED} SELECT count(*) || ' ' || sum(hashtextextended(xmin::text, 0)) FROM ({}) AS versions",
        rows.join(" UNION ALL ")
    )
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Object {
    /// Its kind and identity as SQL.
    quoted: String,
    /// As SQL; empty if it has none of its own.
    owner: String,
    privileges: String,
    columns: String,
    /// Comparable only with an earlier one of the same server.
    definition: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct View {
    name: String,
    is_populated: bool,
    /// The transaction that refreshed it last.
    refreshed_by: String,
}

/// The objects of one database on one server at one moment.
#[derive(Clone, Debug, Default)]
struct Schema {
    database: String,
    /// The result of [`version`], read before the rest.
    version: String,
    /// By kind and identity, as in `table public.orders`.
    objects: BTreeMap<String, Object>,
    views: Vec<View>,
}

impl Schema {
    /// The schema with these rows of [`objects`].
    fn new(database: &str, rows: Vec<Vec<String>>) -> Self {
        let object = |row: Vec<String>| {
            let [kind, identity, owner, privileges, columns, definition] = row.try_into().ok()?;
            let object = Object {
                quoted: format!("{kind} {identity}"),
                owner,
                privileges,
                columns: unquoted(&columns),
                definition,
            };
            Some((unquoted(&object.quoted), object))
        };
        Self {
            database: database.to_owned(),
            objects: rows.into_iter().filter_map(object).collect(),
            ..Self::default()
        }
    }

    /// Each difference from the same database in another version, as a sentence. `majors` are the versions of the two.
    fn differences(&self, other: &Self, majors: (u32, u32)) -> Vec<String> {
        let mut found = Vec::new();
        for (one, another, major) in [(self, other, majors.0), (other, self, majors.1)] {
            let only = one
                .objects
                .keys()
                .filter(|name| !another.objects.contains_key(*name));
            found.extend(only.map(|name| format!("{name} exists only in PostgreSQL {major}")));
        }
        for (name, ours) in &self.objects {
            found.extend(match other.objects.get(name) {
                Some(theirs) if theirs.owner != ours.owner => Some(format!(
                    "{name} is owned by {} in PostgreSQL {}, but by {} in PostgreSQL {}",
                    unquoted(&ours.owner),
                    majors.0,
                    unquoted(&theirs.owner),
                    majors.1
                )),
                Some(theirs) if theirs.privileges != ours.privileges => {
                    Some(format!("the privileges on {name} differ"))
                }
                Some(theirs) if theirs.columns != ours.columns => Some(format!(
                    "the columns of {name}, their privileges or its row security differ"
                )),
                _ => None,
            });
        }
        found
    }

    /// The objects whose definition is not the recorded one.
    fn redefined<'a>(&'a self, record: &'a BTreeMap<String, String>) -> impl Iterator<Item = &'a String> {
        let is_changed = |(_, object): &(&String, &Object)| {
            record
                .get(&object.quoted)
                .is_some_and(|was| *was != object.definition)
        };
        self.objects.iter().filter(is_changed).map(|(name, _)| name)
    }

    /// An object that is not as it was in an earlier state of the same server.
    fn change_since(&self, earlier: &Self) -> Option<String> {
        let mut names = self.objects.keys().chain(earlier.objects.keys());
        let object = names.find(|name| self.objects.get(*name) != earlier.objects.get(*name));
        let view = || self.views.iter().find(|view| !earlier.views.contains(view));
        let change = object.map(|name| format!("{name} was changed"));
        change.or_else(|| Some(format!("materialized view {} was refreshed", view()?.name)))
    }

    /// The statements that give the objects of `other` their owners here.
    fn owners_for(&self, other: &Self) -> Vec<String> {
        let differs = |(name, ours): &(&String, &Object)| {
            other
                .objects
                .get(*name)
                .is_some_and(|theirs| theirs.owner != ours.owner)
        };
        let alter = |(_, ours): (&String, &Object)| {
            let name = &ours.quoted;
            let kinds = [
                ("composite type ", "type "),
                ("statistics object ", "statistics "),
                ("foreign-data ", "foreign data "),
            ];
            let renamed = kinds
                .iter()
                .find_map(|(from, to)| Some(format!("{to}{}", name.strip_prefix(from)?)));
            format!(
                "ALTER {} OWNER TO {}",
                renamed.as_ref().unwrap_or(name),
                ours.owner
            )
        };
        self.objects.iter().filter(differs).map(alter).collect()
    }
}

/// The objects of all databases of a server at the moment when they were found equal to the other version's.
#[derive(Clone, Debug)]
pub struct Schemas(Vec<Schema>);

impl Contents {
    /// The objects of every database, template1 included.
    pub async fn schemas(&self) -> Result<Schemas, PostgresError> {
        let mut all = Vec::new();
        for name in self
            .session
            .run_sql(None, "list the databases", DATABASES, SHORT)
            .await?
            .concat()
        {
            all.push(self.schema(&name).await?);
        }
        Ok(Schemas(all))
    }

    async fn schema(&self, database: &str) -> Result<Schema, PostgresError> {
        let read = async |sql: String| {
            self.session
                .run_long_sql(Some(database), "read the schema", &sql)
                .await
        };
        let view = |row: Vec<String>| {
            let [name, is_populated, refreshed_by] = row.try_into().ok()?;
            Some(View {
                name,
                is_populated: is_populated == "t",
                refreshed_by,
            })
        };
        let version = read(version()).await?.concat().concat();
        let schema = Schema::new(database, read(format!("{NEUTRAL}; {}", objects())).await?);
        let views = read(VIEWS.to_owned()).await?;
        Ok(Schema {
            version,
            views: views.into_iter().filter_map(view).collect(),
            ..schema
        })
    }

    /// Gives the objects of this target instance the owners that they have in `wanted`, because REASSIGN OWNED fires no event trigger.
    /// What fails here is found by the comparison. Returns its objects afterwards.
    pub async fn adopt_owners(&self, wanted: &Schemas) -> Result<Schemas, PostgresError> {
        let present = self.schemas().await?;
        let mut is_changed = false;
        for (ours, theirs) in present.pairs(wanted) {
            for step in theirs.owners_for(ours) {
                is_changed = true;
                match self
                    .session
                    .run_sql(
                        Some(&ours.database),
                        "change an owner",
                        &format!("{QUIET}; {step}"),
                        SHORT,
                    )
                    .await
                {
                    // A sequence follows its table.
                    Err(why @ PostgresError::Refused { .. }) => tracing::debug!("{step}: {why}"),
                    done => drop(done?),
                }
            }
        }
        if is_changed {
            self.schemas().await
        } else {
            Ok(present)
        }
    }

    /// Gives the materialized views of this target instance the rows that `primary` has.
    pub async fn adopt_views(&self, primary: &Self, wanted: &Schemas) -> Result<(), PostgresError> {
        for Schema { database, views, .. } in &wanted.0 {
            for View {
                name, is_populated, ..
            } in views
            {
                if let Err(why) = self.adopt_view(primary, database, name, *is_populated).await {
                    return Err(PostgresError::Misconfigured(format!(
                        "materialized view {name} in database {database} would be stale: {why}"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Fails unless the objects of this server, `ours`, are those of `other`, and neither has redefined one. `majors` are their versions.
    pub async fn require_equal(
        &self,
        ours: &Schemas,
        other: &Self,
        theirs: &Schemas,
        majors: (u32, u32),
    ) -> Result<(), PostgresError> {
        let mut found = ours.differences(theirs, majors);
        for (one, another) in ours.pairs(theirs) {
            if one.database == "template1" {
                continue;
            }
            let mut differences = Vec::new();
            for (server, schema, major) in [(self, one, majors.0), (other, another, majors.1)] {
                let sql = format!(
                    "SELECT obj_description(oid, 'pg_event_trigger') FROM pg_event_trigger WHERE evtname = '{NAME}_ddl'"
                );
                match serde_json::from_str(
                    &server
                        .column(&schema.database, "read the recorded schema", &sql)
                        .await?
                        .concat(),
                ) {
                    Ok(record) => differences.extend(
                        schema
                            .redefined(&record)
                            .map(|name| format!("{name} was changed in PostgreSQL {major}")),
                    ),
                    Err(_) => differences.push(format!(
                        "the event trigger {NAME}_ddl was changed or dropped in PostgreSQL {major}"
                    )),
                }
            }
            found.extend(
                differences
                    .into_iter()
                    .map(|why| format!("in database {}, {why}", one.database)),
            );
        }
        if found.is_empty() {
            return Ok(());
        }
        Err(PostgresError::Misconfigured(format!(
            "the schemas of the two versions differ: {}. Hint: undo the change (see Troubleshooting in \
             docs/reference/upgrades.md)",
            listed(found)
        )))
    }

    /// What has changed on this server since it had these objects. A database is read again only if one of its catalogs was written.
    pub async fn change_since(&self, earlier: &Schemas) -> Result<Option<String>, PostgresError> {
        let sql = &version();
        let changes = in_each(&earlier.0, |schema| async move {
            if self
                .column(&schema.database, "check the schema for changes", sql)
                .await?
                .concat()
                == schema.version
            {
                return Ok(None);
            }
            let change = self.schema(&schema.database).await?.change_since(schema);
            Ok(change.map(|change| format!("in database {}, {change}", schema.database)))
        });
        Ok(changes.await?.into_iter().flatten().next())
    }
}

/// The first differences as one sentence.
fn listed(mut found: Vec<String>) -> String {
    let more = found.len().saturating_sub(NAMED);
    found.truncate(NAMED);
    found.extend((more > 0).then(|| format!("and {more} more")));
    found.join("; ")
}

impl PrivateServer {
    /// The objects of every database.
    pub(super) async fn schemas(&self) -> Result<Schemas, PostgresError> {
        let sql = format!("{NEUTRAL}; {}", objects());
        let mut all = Vec::new();
        for name in self.rows("template1", DATABASES).await?.concat() {
            all.push(Schema::new(&name, self.rows(&name, &sql).await?));
        }
        Ok(Schemas(all))
    }
}

impl Schemas {
    /// Fails unless the result of a rehearsal, `upgraded`, has these objects. `majors` are the two versions.
    pub fn require_preserved(&self, upgraded: &Self, majors: (u32, u32)) -> Result<(), PostgresError> {
        match self.differences(upgraded, majors) {
            found if found.is_empty() => Ok(()),
            found => Err(PostgresError::Misconfigured(format!(
                "pg_upgrade did not preserve the schema: {}. Hint: drop these objects, and re-create \
                 them after the upgrade",
                listed(found)
            ))),
        }
    }

    /// Each difference from another version, as a sentence.
    fn differences(&self, other: &Self, majors: (u32, u32)) -> Vec<String> {
        let mut found = Vec::new();
        for (one, another, major) in [(self, other, majors.0), (other, self, majors.1)] {
            let only = one
                .0
                .iter()
                .filter(|schema| another.0.iter().all(|known| known.database != schema.database));
            found.extend(only.map(|schema| {
                format!(
                    "database {} exists or accepts connections only in PostgreSQL {major}",
                    schema.database
                )
            }));
        }
        for (one, another) in self.pairs(other) {
            let differences = one.differences(another, majors).into_iter();
            found.extend(differences.map(|why| format!("in database {}, {why}", one.database)));
        }
        found
    }

    /// The databases that both have.
    fn pairs<'a>(&'a self, other: &'a Self) -> Vec<(&'a Schema, &'a Schema)> {
        let pair = |ours: &'a Schema| {
            Some((
                ours,
                other.0.iter().find(|theirs| theirs.database == ours.database)?,
            ))
        };
        self.0.iter().filter_map(pair).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line is `kind identity|owner|privileges|definition`.
    fn schema(lines: &[&str]) -> Schema {
        let object = |line: &&str| {
            let [name, owner, privileges, definition] = line
                .split('|')
                .map(str::to_owned)
                .collect::<Vec<_>>()
                .try_into()
                .unwrap();
            (
                name.clone(),
                Object {
                    quoted: name,
                    owner,
                    privileges,
                    columns: String::new(),
                    definition,
                },
            )
        };
        Schema {
            objects: lines.iter().map(object).collect(),
            ..Schema::default()
        }
    }

    #[test]
    fn versions_are_compared_by_everything_but_the_text_of_definitions() {
        let old = schema(&[
            "view v|a|r|old text",
            "table t|a|r|",
            "table u|a|r|",
            "composite type c|b||",
            "index i|||",
        ]);
        let new = schema(&[
            "view v|a|r|new text",
            "table t|a|rw|",
            "table u|a|r|",
            "composite type c|a||",
        ]);
        let expected = [
            "index i exists only in PostgreSQL 15",
            "composite type c is owned by b in PostgreSQL 15, but by a in PostgreSQL 18",
            "the privileges on table t differ",
        ];
        assert_eq!(old.differences(&new, (15, 18)), expected);
        assert_eq!(old.owners_for(&new), ["ALTER type c OWNER TO b"]);
    }

    #[test]
    fn a_server_is_compared_with_its_own_past_by_definitions_too() {
        let before = schema(&["view v|a|r|1"]);
        let mut after = schema(&["view v|a|r|2"]);
        assert_eq!(after.change_since(&before).as_deref(), Some("view v was changed"));
        assert_eq!(
            after
                .redefined(&[("view v".to_owned(), "1".to_owned())].into())
                .count(),
            1
        );
        after.objects.clone_from(&before.objects);
        assert_eq!(after.change_since(&before), None);
        after.views.push(View {
            name: "m".to_owned(),
            is_populated: true,
            refreshed_by: "9".to_owned(),
        });
        assert_eq!(
            after.change_since(&before).as_deref(),
            Some("materialized view m was refreshed")
        );
    }
}
