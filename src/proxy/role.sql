-- For the role $1 and the database $2: the stored password, whether it is a superuser, the roles that it is a member of, and the defaults
-- of a new session. Then the time at which this backend, or the postmaster before it, last reloaded the configuration, and whether
-- a default may hide warnings.
SELECT role.rolpassword, role.rolsuper,
    ARRAY(WITH RECURSIVE granted (oid) AS (
            SELECT role.oid UNION SELECT roleid FROM pg_auth_members, granted WHERE member = granted.oid)
        SELECT textsend(pg_get_userbyid(oid)) FROM granted WHERE oid IS NOT NULL),
    sha256(textsend(ARRAY(SELECT entry FROM pg_db_role_setting, unnest(setconfig) AS entry
        WHERE setrole IN (0, role.oid) AND setdatabase IN (0, database.oid)
            -- PostgreSQL ignores a default role that the user may not assume.
            AND (entry NOT LIKE 'role=%' OR pg_has_role(role.oid, to_regrole(quote_ident(substr(entry, 6)))::oid,
                CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END) IS NOT FALSE)
        ORDER BY setdatabase, setrole, entry)::text)),
    pg_conf_load_time()
FROM (SELECT $1::name AS name, $2::name AS database) AS asked
LEFT JOIN pg_authid AS role ON role.rolname = asked.name
LEFT JOIN pg_database AS database ON database.datname = asked.database
