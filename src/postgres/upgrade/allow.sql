SET lock_timeout = '5s';
DO $d$
BEGIN
  -- Whoever owns the schema could have the superuser run what is in it.
  IF EXISTS (SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = nspowner WHERE nspname = 'matriarch_upgrade' AND NOT rolsuper) THEN
    RAISE EXCEPTION 'the schema matriarch_upgrade of the database % belongs to somebody else: drop it', current_database();
  END IF;
END
$d$;
DO $d$
DECLARE
  part record;
BEGIN
  IF to_regclass('matriarch_upgrade.identities') IS NOT NULL THEN
    FOR part IN SELECT name, was FROM matriarch_upgrade.identities WHERE to_regclass(name) IS NOT NULL LOOP
      EXECUTE format('ALTER TABLE %s REPLICA IDENTITY %s', part.name, CASE part.was WHEN 'n' THEN 'NOTHING' ELSE 'DEFAULT' END);
    END LOOP;
  END IF;
END
$d$;
DROP EVENT TRIGGER IF EXISTS matriarch_upgrade_ddl;
DROP EVENT TRIGGER IF EXISTS matriarch_upgrade_drop;
DROP PUBLICATION IF EXISTS matriarch_upgrade;
DROP SCHEMA IF EXISTS matriarch_upgrade CASCADE;
