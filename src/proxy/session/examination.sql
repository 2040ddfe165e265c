-- This runs with the client's search_path, so operators are qualified too.
UNION ALL SELECT 'role', '', '' WHERE pg_catalog.current_setting('role') OPERATOR(pg_catalog.<>) 'none'
UNION ALL (
    WITH settings AS (
        SELECT name, setting, reset_val, source, context FROM pg_catalog.pg_settings
        WHERE name OPERATOR(pg_catalog.<>) ALL ('{transaction_isolation, transaction_read_only, transaction_deferrable}'))
    SELECT 'setting', name, setting FROM settings WHERE source OPERATOR(pg_catalog.=) 'session'
    UNION ALL SELECT 'defaults', '', pg_catalog.json_object_agg(name, reset_val)::pg_catalog.text FROM settings
        -- These are restored from what the server has reported to the client.
        WHERE name OPERATOR(pg_catalog.<>) ALL ('{application_name, client_encoding, DateStyle, IntervalStyle, TimeZone}')
            AND context OPERATOR(pg_catalog.=) 'user'
            OR name OPERATOR(pg_catalog.=) ANY ('{session_replication_role, lo_compat_privileges}'))
UNION ALL SELECT CASE WHEN from_sql THEN 'prepared' ELSE 'statement' END, name, '' FROM pg_catalog.pg_prepared_statements
    WHERE name OPERATOR(pg_catalog.<>) 'matriarch_examination'
UNION ALL SELECT 'locks', '', '' FROM pg_catalog.pg_locks
    WHERE locktype OPERATOR(pg_catalog.=) 'advisory' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()
UNION ALL SELECT 'temporary', '', '' FROM pg_catalog.pg_depend
    WHERE refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass
        AND refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema()
UNION ALL SELECT 'listens', '', '' FROM pg_catalog.pg_listening_channels()
UNION ALL SELECT 'cursor', '', '' FROM pg_catalog.pg_cursors WHERE is_holdable
