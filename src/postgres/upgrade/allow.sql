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
