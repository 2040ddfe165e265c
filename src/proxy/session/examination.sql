-- This runs with the client's search_path, so operators are qualified too.
UNION ALL SELECT CASE WHEN context OPERATOR(pg_catalog.=) 'superuser'
        AND NOT (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname OPERATOR(pg_catalog.=) session_user)
    THEN 'privileged' ELSE 'setting' END, name, setting FROM pg_catalog.pg_settings
    WHERE source OPERATOR(pg_catalog.=) 'session' AND name OPERATOR(pg_catalog.!~) '^transaction_'
UNION ALL SELECT CASE WHEN from_sql THEN 'prepared' ELSE 'statement' END, name, '' FROM pg_catalog.pg_prepared_statements
    WHERE name OPERATOR(pg_catalog.<>) 'matriarch_examination'
UNION ALL SELECT 'locks', '', '' FROM pg_catalog.pg_locks
    WHERE locktype OPERATOR(pg_catalog.=) 'advisory' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()
UNION ALL SELECT 'temporary', '', '' FROM pg_catalog.pg_depend
    WHERE refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass
        AND refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema()
UNION ALL SELECT 'listens', '', '' FROM pg_catalog.pg_listening_channels()
UNION ALL SELECT 'cursor', '', '' FROM pg_catalog.pg_cursors WHERE is_holdable
