-- This runs with the client's search_path, so operators are qualified too.
UNION ALL SELECT 'role', '', '' WHERE pg_catalog.current_setting('role') OPERATOR(pg_catalog.<>) 'none'
-- A login can begin with another role, and PostgreSQL does not list this parameter.
UNION ALL SELECT 'setting', 'role', 'none'
UNION ALL (
    WITH settings AS (
        SELECT name, setting, reset_val, source, context FROM pg_catalog.pg_show_all_settings()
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
-- The commit hold lists the custom parameters, also those of objects that no longer exist.
UNION ALL (
    SELECT CASE WHEN number OPERATOR(pg_catalog.>) 1024 THEN 'many' ELSE 'custom' END, name, pg_catalog.current_setting(name, true)
    FROM pg_catalog.unnest(pg_catalog.string_to_array(pg_catalog.current_setting('matriarch.custom_parameters', true), pg_catalog.chr(10)))
        WITH ORDINALITY AS listed (name, number)
    WHERE name OPERATOR(pg_catalog.<>) '' AND NOT pg_catalog.starts_with(name, 'matriarch.') LIMIT 1025)
-- It also lists the functions that the session has used, each with a transaction that precedes every later version.
UNION ALL SELECT 'changed', '', ''
    FROM pg_catalog.regexp_matches(pg_catalog.current_setting('matriarch.used_functions', true), '([0-9]+) ([0-9]+)', 'g') AS used
    WHERE COALESCE((
        SELECT pg_catalog.age(xmin) OPERATOR(pg_catalog.>=) 0
            AND pg_catalog.age(xmin) OPERATOR(pg_catalog.<=) pg_catalog.age(used[2]::pg_catalog.xid)
        FROM pg_catalog.pg_proc WHERE oid OPERATOR(pg_catalog.=) used[1]::pg_catalog.oid), true)
