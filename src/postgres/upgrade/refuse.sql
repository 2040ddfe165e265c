CREATE TABLE IF NOT EXISTS matriarch_upgrade.identities (name text PRIMARY KEY, was text NOT NULL);
CREATE OR REPLACE FUNCTION matriarch_upgrade.refuse() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $f$
DECLARE
  what text;
BEGIN
  IF current_setting('application_name') LIKE 'matriarch%' AND (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = session_user) THEN
    RETURN;
  END IF;
  IF tg_event = 'sql_drop' THEN
    SELECT object_identity INTO what FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary LIMIT 1;
  ELSE
    SELECT coalesce(object_identity, command_tag) INTO what FROM pg_event_trigger_ddl_commands()
      WHERE left(coalesce(schema_name, ''), 3) <> 'pg_' AND command_tag NOT IN ('REFRESH MATERIALIZED VIEW', 'REINDEX') LIMIT 1;
  END IF;
  IF what IS NOT NULL THEN
    RAISE EXCEPTION 'cannot change % while a major upgrade is in progress', what
      USING ERRCODE = 'object_not_in_prerequisite_state', HINT = 'Schema changes are allowed again after "matriarch upgrade finish".';
  END IF;
END
$f$;
DO $d$
DECLARE
  part record;
BEGIN
  IF NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'matriarch_upgrade_ddl') THEN
    CREATE EVENT TRIGGER matriarch_upgrade_ddl ON ddl_command_end EXECUTE FUNCTION matriarch_upgrade.refuse();
    CREATE EVENT TRIGGER matriarch_upgrade_drop ON sql_drop EXECUTE FUNCTION matriarch_upgrade.refuse();
  END IF;
  -- A published table without a key refuses UPDATE and DELETE unless whole rows identify it.
  FOR part IN SELECT c.oid::regclass::text AS name, c.relreplident AS was FROM pg_class c
    WHERE c.relkind IN ('r', 'p') AND c.relpersistence = 'p' AND c.oid >= 16384
      AND c.relnamespace::regnamespace::text NOT IN ('information_schema', 'matriarch_upgrade')
      AND (c.relreplident = 'n'
           OR c.relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary AND i.indimmediate))
  LOOP
    EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', part.name);
    INSERT INTO matriarch_upgrade.identities VALUES (part.name, part.was) ON CONFLICT DO NOTHING;
  END LOOP;
  IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = 'matriarch_upgrade') THEN
    CREATE PUBLICATION matriarch_upgrade FOR ALL TABLES;
  END IF;
END
$d$;
