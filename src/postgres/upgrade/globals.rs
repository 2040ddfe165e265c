//! Roles and what they may do with each database, which a major upgrade carries over by themselves: logical replication knows only rows.

use super::{Contents, NEUTRAL, SHORT, unquoted};
use crate::PostgresError;
use crate::sql::session::with_timeout;
use std::collections::{BTreeMap, BTreeSet};

/// Every role, membership, setting and comment: a name, and the statements that create it, give it its present form, and remove it.
/// Whatever a client could have chosen is quoted. `OPTIONS` is what a membership has from version 16 on.
///
/// The privileges on an object are replaced as a whole: `REVOKE` removes only what the current role has granted, and what depends on that.
/// They are granted by their original grantors, in the order of the ACL, so a grant option precedes its use. The rows without
/// statements list the resulting privileges, for verification. The members of a role are replaced in the same way; `depth` is the
/// number of admin options between the bootstrap superuser and a grantor. Memberships that a newer initdb adds are left alone.
const GLOBALS: &str = r"
WITH RECURSIVE admins (roleid, grantor, depth) AS (
  SELECT DISTINCT roleid, 10::oid, 0 FROM pg_auth_members
  UNION SELECT roleid, member, depth + 1 FROM admins JOIN pg_auth_members USING (roleid, grantor) WHERE admin_option AND depth < 32),
memberships AS (
  SELECT g.rolname AS role, m.rolname AS member, OPTIONS AS options, GRANTOR AS granted_by, min(depth) AS depth,
    string_agg(format('REVOKE %I FROM %I%s CASCADE', g.rolname, m.rolname, ' GRANTED BY ' || quote_ident(b.rolname)), '; ') AS revocation
  FROM pg_auth_members a LEFT JOIN (SELECT roleid, grantor, min(depth) AS depth FROM admins GROUP BY 1, 2) AS depths USING (roleid, grantor)
    JOIN pg_roles g ON g.oid = a.roleid JOIN pg_roles m ON m.oid = a.member LEFT JOIN pg_roles b ON b.oid = a.grantor
  WHERE NOT (OMITTED) AND (coalesce((to_jsonb(a)->>'oid')::oid >= 16384, true) OR m.rolname !~ '^pg_'
    OR g.rolname IN ('pg_read_all_settings', 'pg_read_all_stats', 'pg_stat_scan_tables'))
  GROUP BY 1, 2, 4),
privileges AS (
  SELECT *, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS who,
    CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END AS grant_option
  FROM (SELECT format('DATABASE %I', datname), datdba, coalesce(datacl, acldefault('d', datdba)) FROM pg_database WHERE datallowconn
      PARAMETERS) AS objects (object, owner, acl),
    aclexplode(acl) WITH ORDINALITY AS items (grantor, grantee, privilege_type, is_grantable, item)
  WHERE grantee <> 10 OR object ~ '^DATABASE')
SELECT 'role ' || rolname, format('CREATE ROLE %I', rolname),
  format('ALTER ROLE %I %s %s %s %s %s %s %s CONNECTION LIMIT %s PASSWORD %L', rolname,
    CASE WHEN rolsuper THEN 'SUPERUSER' ELSE 'NOSUPERUSER' END, CASE WHEN rolinherit THEN 'INHERIT' ELSE 'NOINHERIT' END,
    CASE WHEN rolcreaterole THEN 'CREATEROLE' ELSE 'NOCREATEROLE' END, CASE WHEN rolcreatedb THEN 'CREATEDB' ELSE 'NOCREATEDB' END,
    CASE WHEN rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END, CASE WHEN rolreplication THEN 'REPLICATION' ELSE 'NOREPLICATION' END,
    CASE WHEN rolbypassrls THEN 'BYPASSRLS' ELSE 'NOBYPASSRLS' END, rolconnlimit, rolpassword),
  format('DROP ROLE %I', rolname)
  FROM pg_authid WHERE rolname !~ '^pg_'
UNION ALL
SELECT format('with VALID UNTIL of %I', rolname), '', format('ALTER ROLE %I VALID UNTIL %L', rolname,
    coalesce(to_char(rolvaliduntil AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00 BC'), '-infinity')),
  format('ALTER ROLE %I VALID UNTIL ''infinity''', rolname)
  FROM pg_authid WHERE rolname !~ '^pg_' AND rolvaliduntil <> 'infinity'
UNION ALL
SELECT format('to ROLE %I', role), '',
  string_agg(format('GRANT %I TO %I%s%s', role, member, options, granted_by), '; '
    ORDER BY CASE WHEN granted_by <> '' THEN depth END, member, granted_by),
  string_agg(revocation, '; ')
  FROM memberships GROUP BY role
UNION ALL
SELECT format('membership of %I in %I%s%s', member, role, options, granted_by), '', '', '' FROM memberships
UNION ALL
SELECT format('the database %I', datname), '',
  format('ALTER DATABASE %1$I OWNER TO %2$s; ALTER DATABASE %1$I CONNECTION LIMIT %3$s IS_TEMPLATE %4$s',
    datname, datdba::regrole, datconnlimit, datistemplate::text), ''
  FROM pg_database WHERE datallowconn
UNION ALL
SELECT 'to ' || object, '',
  string_agg(format(CASE WHEN grantor = owner THEN '%2$s' ELSE 'SET LOCAL ROLE %s; %s; RESET ROLE' END, grantor::regrole,
      format('GRANT %s ON %s TO %s%s', privilege_type, object, who, grant_option)),
    '; ' ORDER BY CASE WHEN grantor = owner THEN 0 ELSE item END, who, privilege_type),
  format('REVOKE ALL ON %s FROM %s CASCADE', object, string_agg(DISTINCT who, ', '))
  FROM privileges GROUP BY object
UNION ALL
SELECT format('privilege %s ON %s TO %s%s', privilege_type, object, who, max(grant_option)), '', '', ''
  FROM privileges GROUP BY privilege_type, object, who
UNION ALL
SELECT format('with %s %s', place, name), '',
  CASE WHEN name IN ('local_preload_libraries', 'search_path', 'session_preload_libraries', 'temp_tablespaces')
    THEN format('SELECT pg_catalog.set_config(%L, %L, true); ALTER %s SET %s FROM CURRENT', name, value, place, quoted)
    ELSE format('ALTER %s SET %s TO %L', place, quoted, value) END,
  format('ALTER %s RESET %s', place, quoted)
  FROM (SELECT split_part(item, '=', 1) AS name, substr(item, strpos(item, '=') + 1) AS value,
      (SELECT string_agg(quote_ident(part), '.') FROM unnest(string_to_array(split_part(item, '=', 1), '.')) AS part) AS quoted,
      CASE WHEN setrole = 0 AND setdatabase = 0 THEN 'ROLE ALL' WHEN setrole = 0 THEN format('DATABASE %I', datname)
        WHEN setdatabase = 0 THEN format('ROLE %I', rolname) ELSE format('ROLE %I IN DATABASE %I', rolname, datname) END AS place
    FROM pg_db_role_setting CROSS JOIN unnest(setconfig) AS item
      LEFT JOIN pg_database d ON d.oid = setdatabase LEFT JOIN pg_roles r ON r.oid = setrole) AS settings
UNION ALL
SELECT 'with comment on ' || object, '', format('COMMENT ON %s IS %L', object, description), format('COMMENT ON %s IS NULL', object)
  FROM pg_shdescription JOIN (SELECT tableoid, oid, format('ROLE %I', rolname) FROM pg_authid WHERE rolname !~ '^pg_'
      UNION ALL SELECT tableoid, oid, format('DATABASE %I', datname) FROM pg_database WHERE datallowconn
      UNION ALL SELECT tableoid, oid, format('TABLESPACE %I', spcname) FROM pg_tablespace) AS shared (class, id, object)
    ON (class, id) = (classoid, objoid)
";
/// Privileges on parameters, which exist from version 15 on and belong to the bootstrap superuser.
const PARAMETERS: &str = "UNION ALL SELECT 'PARAMETER ' || (SELECT string_agg(quote_ident(part), '.') \
                          FROM unnest(string_to_array(parname, '.')) AS part), 10, paracl FROM pg_parameter_acl";
/// Before version 16, INHERIT belongs to the role, and SET always holds. They cannot be granted there, but are compared as a comment.
const ADMIN: &str = "format('%s /* INHERIT %s, SET %s */', CASE WHEN bool_or(a.admin_option) THEN ' WITH ADMIN OPTION' END, \
                     bool_or(coalesce((to_jsonb(a)->>'inherit_option')::bool, m.rolinherit)), \
                     bool_or(coalesce((to_jsonb(a)->>'set_option')::bool, true)))";
/// The membership that the creator of a role gets from version 16 on. Before that, CREATEROLE itself confers as much.
const OF_CREATOR: &str =
    r#"m.rolcreaterole AND to_jsonb(a) @> '{"inherit_option": false, "set_option": false}'"#;
const ALL_OPTIONS: &str = "format(' WITH ADMIN %s, INHERIT %s, SET %s', bool_or(a.admin_option)::text, \
                           bool_or(a.inherit_option)::text, bool_or(a.set_option)::text)";
/// From version 16 on, only its grantor can revoke a membership. Before that the grantor has no effect, and pg_upgrade discards it.
const GRANTOR: &str = "' GRANTED BY ' || quote_ident(b.rolname)";

/// The statements for one role, membership or setting.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Global {
    create: String,
    set: String,
    remove: String,
}

/// Roles with their passwords, memberships and settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Globals(BTreeMap<String, Global>);

impl Globals {
    /// The statements that turn `present` into these. Roles come first, and go last.
    fn differences<'a>(&'a self, present: &'a Self) -> Vec<&'a str> {
        let mut revocations = Vec::new();
        let mut first = Vec::new();
        let mut last = Vec::new();
        // Before any role is altered: CASCADE does not reach the grants of a role that has become a superuser.
        for (name, known) in present.0.iter().filter(|(name, _)| is_grant(name)) {
            let differs = self.0.get(name).is_none_or(|wanted| wanted.set != known.set);
            revocations.extend(differs.then_some(known.remove.as_str()));
        }
        for (name, wanted) in &self.0 {
            let known = present.0.get(name);
            let create = known.is_none().then_some(wanted.create.as_str());
            let set = known.is_none_or(|known| known.set != wanted.set);
            let is_role = name.starts_with("role ");
            let steps = if is_role { &mut first } else { &mut last };
            steps.extend(create.into_iter().chain(set.then_some(wanted.set.as_str())));
        }
        let gone = present
            .0
            .iter()
            .filter(|(name, _)| !self.0.contains_key(*name) && !is_grant(name));
        // `role` sorts before `the`, `to` and `with`.
        last.extend(gone.rev().map(|(_, global)| global.remove.as_str()));
        [revocations, first, last]
            .into_iter()
            .flatten()
            .filter(|step| !step.is_empty())
            .collect()
    }

    /// What only one of the two has, or has in another form. The order of grants does not matter.
    fn mismatch<'a>(&'a self, other: &'a Self) -> Option<&'a String> {
        let set = |globals: &'a Self, name: &String| globals.0.get(name).map(|global| &global.set);
        let mut names = self.0.keys().chain(other.0.keys());
        names.find(|name| !is_grant(name) && set(self, name) != set(other, name))
    }
}

/// Whether this is the name of all privileges on an object, or of all members of a role.
fn is_grant(name: &str) -> bool {
    name.starts_with("to ")
}

impl Contents {
    async fn globals(&self, older: u32) -> Result<Globals, PostgresError> {
        let (options, grantor, omitted) = if older >= 16 {
            (ALL_OPTIONS, GRANTOR, "false")
        } else {
            (ADMIN, "''::text", OF_CREATOR)
        };
        let parameters = if older >= 15 { PARAMETERS } else { "" };
        let sql = format!("{NEUTRAL}; {GLOBALS}")
            .replace("OPTIONS", options)
            .replace("GRANTOR", grantor)
            .replace("OMITTED", omitted)
            .replace("PARAMETERS", parameters);
        let rows = self.shared_rows("list the roles", &sql).await?;
        let global = |row: Vec<String>| {
            let [name, create, set, remove] = <[String; 4]>::try_from(row).ok()?;
            Some((name, Global { create, set, remove }))
        };
        Ok(Globals(rows.into_iter().filter_map(global).collect()))
    }

    /// The names of the roles by their OIDs, which pg_upgrade preserves.
    async fn role_names(&self) -> Result<BTreeMap<String, String>, PostgresError> {
        let sql = format!(
            "{NEUTRAL}; SELECT oid::text, quote_ident(rolname) FROM pg_authid WHERE rolname !~ '^pg_'"
        );
        let rows = self.shared_rows("list the roles", &sql).await?;
        Ok(rows
            .into_iter()
            .filter_map(|row| <[String; 2]>::try_from(row).ok().map(Into::into))
            .collect())
    }

    /// Creates the roles that only another server has, so that they can own objects here.
    /// Returns whether there were any.
    pub async fn create_roles_of(&self, other: &Self) -> Result<bool, PostgresError> {
        let (ours, theirs) = tokio::try_join!(self.role_names(), other.role_names())?;
        // Roles are matched by name, and the privileges on tables are not copied: they would pass to another role.
        for (oid, old) in &ours {
            if let Some(new) = theirs.get(oid).filter(|new| *new != old) {
                return Err(PostgresError::Misconfigured(format!(
                    "role {} was renamed to {} during the upgrade. Hint: rename it back until \
                     `matriarch upgrade finish`",
                    unquoted(old),
                    unquoted(new)
                )));
            }
        }
        let known: BTreeSet<&String> = ours.values().collect();
        let steps: Vec<String> = theirs
            .values()
            .filter(|name| !known.contains(name))
            .map(|name| format!("CREATE ROLE {name}"))
            .collect();
        if !steps.is_empty() {
            self.shared_rows("create the new roles", &steps.join("; "))
                .await?;
        }
        Ok(!steps.is_empty())
    }

    /// Gives the server the roles of another one; `older` is the lower of their major versions.
    pub async fn adopt_globals(&self, other: &Self, older: u32) -> Result<(), PostgresError> {
        self.create_roles_of(other).await?;
        let (present, wanted) = tokio::try_join!(self.globals(older), other.globals(older))?;
        let steps = wanted.differences(&present);
        if steps.is_empty() {
            return Ok(());
        }
        let work = async {
            let connections = &self.session.connections;
            let live = connections.connect_to(&connections.database()).await?;
            live.run_secret("apply the role changes", &steps.join("; ")).await
        };
        with_timeout("copying roles to the other version", SHORT, work).await?;
        match wanted.mismatch(&self.globals(older).await?) {
            Some(name) => Err(PostgresError::Misconfigured(format!(
                "the roles and their settings differ between the versions: {}. Hint: undo that change, \
                 or repeat it as a superuser with options that both versions have",
                unquoted(name.trim_start_matches("with "))
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn globals(all: &[(&str, &str)]) -> Globals {
        let global = |(name, set): &(&str, &str)| {
            let create = name.strip_prefix("role ").map(|name| format!("create {name}"));
            let global = Global {
                create: create.unwrap_or_default(),
                set: format!("set {name} {set}"),
                remove: format!("remove {name}"),
            };
            ((*name).to_owned(), global)
        };
        Globals(all.iter().map(global).collect())
    }

    #[test]
    fn only_differences_are_carried_out() {
        let old = globals(&[
            ("role a", "1"),
            ("role b", "2"),
            ("to a b", ""),
            ("to b c", "1"),
            ("role same", ""),
        ]);
        let new = globals(&[
            ("role b", "1"),
            ("role c", "1"),
            ("with c", ""),
            ("to b c", "2"),
            ("role same", ""),
        ]);
        let steps = [
            "remove to b c",
            "create a",
            "set role a 1",
            "set role b 2",
            "set to a b ",
            "set to b c 1",
            "remove with c",
            "remove role c",
        ];
        assert_eq!(old.differences(&new), steps);
        assert!(old.differences(&old).is_empty());
    }
}
