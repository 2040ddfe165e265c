-- The function of PgBouncer's auth_query. Matriarch creates it in a new cluster. In an existing one, create the role pgbouncer_auth and
-- run this file as a superuser in the database postgres; see docs/how-to/set-up-pgbouncer.md.
BEGIN;
SET LOCAL search_path = pg_catalog, pg_temp;
-- An existing schema could belong to another role.
DROP SCHEMA IF EXISTS matriarch_pgbouncer CASCADE;
CREATE SCHEMA matriarch_pgbouncer;
-- For a role that is unknown or must not log in, it returns a name that no role can have and a verifier that no password matches. Without
-- a row, PgBouncer would reveal which roles exist, and would treat a role that it has seen before as one with an empty password.
CREATE FUNCTION matriarch_pgbouncer.get_auth(text) RETURNS TABLE (username text, verifier text)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT coalesce(client.rolname::text, 'pg_refused'), coalesce(client.rolpassword, decoy.verifier)
    FROM (
        -- Like a real one, the salt is constant for a name and cannot be predicted.
        SELECT concat('SCRAM-SHA-256$', coalesce(current_setting('scram_iterations', true), '4096'), ':',
            encode(substr(sha256(textsend(concat($1, max(rolpassword)))), 1, 16), 'base64'),
            '$', repeat('A', 43), '=:', repeat('A', 43), '=')
        FROM pg_authid WHERE rolname = 'pgbouncer_auth') AS decoy (verifier)
    LEFT JOIN pg_authid AS client ON client.rolname = $1::name AND client.rolname::text = $1
        AND client.rolcanlogin AND starts_with(client.rolpassword, 'SCRAM-SHA-256$')
        AND (client.rolvaliduntil IS NULL OR client.rolvaliduntil > now())
        AND NOT EXISTS (
            SELECT FROM pg_authid AS other
            WHERE pg_has_role(client.oid, other.oid, 'MEMBER') AND (
                other.rolsuper OR other.rolreplication
                -- The rewind role, and PgBouncer's own.
                OR has_function_privilege(other.oid, 'pg_read_binary_file(text)', 'EXECUTE')
                OR has_function_privilege(other.oid, 'matriarch_pgbouncer.get_auth(text)', 'EXECUTE')))
$$;
-- Default privileges may have granted it to further roles.
DO $$
DECLARE
    other regrole;
BEGIN
    FOR other IN SELECT grantee FROM pg_proc, aclexplode(proacl)
        WHERE oid = 'matriarch_pgbouncer.get_auth(text)'::regprocedure AND grantee NOT IN (0, proowner)
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION matriarch_pgbouncer.get_auth(text) FROM %s', other);
    END LOOP;
END
$$;
REVOKE ALL ON FUNCTION matriarch_pgbouncer.get_auth(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION matriarch_pgbouncer.get_auth(text) TO pgbouncer_auth;
GRANT USAGE ON SCHEMA matriarch_pgbouncer TO pgbouncer_auth;
GRANT CONNECT ON DATABASE postgres TO pgbouncer_auth;
COMMIT;
