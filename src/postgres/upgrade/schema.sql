SET lock_timeout = '5s';
CREATE SCHEMA IF NOT EXISTS matriarch_upgrade;
DO $d$
BEGIN
  -- Whoever owns the schema could have the superuser run what is in it.
  IF EXISTS (SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = nspowner WHERE nspname = 'matriarch_upgrade' AND NOT rolsuper) THEN
    RAISE EXCEPTION 'schema matriarch_upgrade in database % is not owned by a superuser. Hint: drop it', current_database();
  END IF;
END
$d$;
