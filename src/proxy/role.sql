-- For the role $1 and the database $2: the stored password, whether it is a superuser, and the texts that a `Profile` digests.
SELECT role.rolpassword, coalesce(role.rolsuper, false),
    concat(defaults.settings, (
        -- The server's settings that change query results and are not reported.
        SELECT string_agg(current_setting(name), ' ')
        FROM unnest(ARRAY['bytea_output', 'extra_float_digits', 'default_text_search_config',
            'lc_monetary', 'lc_numeric', 'lc_time', 'session_replication_role', 'timezone_abbreviations', 'transform_null_equals',
            'xmlbinary', 'xmloption']) AS name)),
    defaults.tuning,
    concat_ws(' ', role.oid, role.rolsuper)
FROM (SELECT $1::text AS name, $2::text AS database) AS asked
LEFT JOIN pg_authid AS role ON role.rolname = asked.name
LEFT JOIN pg_database AS database ON database.datname = asked.database,
LATERAL (
    SELECT (array_agg(entry) FILTER (WHERE NOT is_tuning))::text AS settings, (array_agg(entry) FILTER (WHERE is_tuning))::text AS tuning
    FROM (
        SELECT entry, entry ~ '^((log_|track_|enable_|jit|max_parallel_|effective_|auto_explain\.|pgaudit\.)\w*|\w+_(timeout|mem|cost))=' AS is_tuning
        FROM pg_db_role_setting, unnest(setconfig) AS entry
        WHERE setrole IN (0, role.oid) AND setdatabase IN (0, database.oid)
            -- PostgreSQL ignores a default role that the user may not assume.
            AND (entry NOT LIKE 'role=%' OR pg_has_role(role.oid, to_regrole(quote_ident(substr(entry, 6)))::oid,
                CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END) IS NOT FALSE)
        ORDER BY setdatabase, setrole, entry) AS entries) AS defaults
