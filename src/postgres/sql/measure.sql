-- Values that change at any time. The `_waits` arrays identify what is waiting now; the caller measures how long the same entries stay.
WITH activity AS (SELECT * FROM pg_stat_activity WHERE backend_type = 'client backend'),
  queue AS (SELECT name FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' AND NOT pg_is_in_recovery())
SELECT json_build_object(
  'connections', json_build_object('used', (SELECT count(*) FROM activity), 'limit', greatest(0, current_setting('max_connections')::int
    - current_setting('superuser_reserved_connections')::int - coalesce(current_setting('reserved_connections', true)::int, 0))),
  'oldest_transaction_ms', (SELECT greatest(0, 1000 * extract(epoch FROM now() - min(xact_start)))::bigint FROM activity
    WHERE application_name NOT IN ('matriarch', 'matriarch proxy')),
  'wal_senders', json_build_object('used', (SELECT count(*) FROM pg_stat_replication), 'limit', current_setting('max_wal_senders')::int),
  'slots', json_build_object('used', (SELECT count(*) FROM pg_replication_slots), 'limit', current_setting('max_replication_slots')::int),
  'xid_age', (SELECT greatest(0, max(age(datfrozenxid)), max(mxid_age(datminmxid))) FROM pg_database WHERE datconnlimit <> -2),
  'archiver', (SELECT json_build_object('pending', (SELECT count(*) FROM queue), 'last', last_archived_wal,
      'failed', CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity') THEN last_failed_wal END)
    FROM pg_stat_archiver WHERE current_setting('archive_mode') <> 'off'
      AND (current_setting('archive_command') <> '/bin/true' OR current_setting('archive_library', true) <> '')),
  'lost_slots', ARRAY(SELECT slot_name FROM pg_replication_slots s
    WHERE wal_status = 'lost' OR to_jsonb(s) ->> 'invalidation_reason' IS NOT NULL ORDER BY 1 LIMIT 5),
  'inactive_slot', (SELECT json_build_array(slot_name, greatest(0,
      CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END - restart_lsn)::bigint)
    FROM pg_replication_slots WHERE NOT active AND restart_lsn IS NOT NULL ORDER BY restart_lsn LIMIT 1),
  'weak_commits', ARRAY(SELECT format('%s (%s)', coalesce(nullif(concat_ws(' in ', 'role ' || rolname, 'database ' || datname), ''), 'all roles'), value)
    FROM pg_db_role_setting CROSS JOIN unnest(setconfig) AS item CROSS JOIN lower(split_part(item COLLATE "C", '=', 2)) AS value
      LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase
    WHERE split_part(item, '=', 1) = 'synchronous_commit' AND value NOT IN ('on', 'remote_apply', 'true', 'yes', '1') ORDER BY 1 LIMIT 5),
  -- A single read-only database may be intended. The database postgres counts only if there is no other.
  'is_read_only', (SELECT bool_and(coalesce((SELECT split_part(item COLLATE "C", '=', 2) ~* '^(on|t|y|1)' FROM pg_db_role_setting, unnest(setconfig) AS item
      WHERE setrole = 0 AND setdatabase IN (0, d.oid) AND split_part(item, '=', 1) = 'default_transaction_read_only'
      ORDER BY setdatabase DESC LIMIT 1), false))
    FROM pg_database d WHERE datallowconn AND NOT datistemplate GROUP BY datname = 'postgres' ORDER BY datname = 'postgres' LIMIT 1) IS TRUE,
  'delays_replay', current_setting('recovery_min_apply_delay') <> '0',
  'commit_waits', ARRAY(SELECT DISTINCT CASE WHEN wait_event = 'SyncRep' THEN concat(pid, query_start) ELSE pg_current_wal_flush_lsn()::text END
    FROM activity WHERE lower(wait_event COLLATE "C") IN ('syncrep', 'walwrite', 'walsync') AND NOT pg_is_in_recovery()),
  'replay_waits', ARRAY(SELECT pg_last_wal_replay_lsn()::text FROM pg_stat_wal_receiver
    WHERE status = 'streaming' AND flushed_lsn > pg_last_wal_replay_lsn() AND current_setting('recovery_min_apply_delay') = '0'),
  'archive_waits', ARRAY(SELECT concat(name, last_archived_wal) FROM queue, pg_stat_archiver ORDER BY name COLLATE "C" LIMIT 1),
  'generation', concat(pg_conf_load_time(), (SELECT sum(xmin::text::bigint) FROM pg_authid WHERE rolreplication)))
