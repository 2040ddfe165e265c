-- The rules of pg_hba.conf as JSON (see hba.rs); NULL if the server could not load the file. A rule that can never match has an error
-- too, but is valid. The view omits quotes, so the line itself is returned as well, with its continuation lines.
-- The second column tells whether a file was modified after the last reload.
WITH rules AS MATERIALIZED (
    SELECT rule.*, row_number() OVER () AS position, coalesce(to_json(rule) ->> 'file_name', current_setting('hba_file')) AS file
    FROM pg_hba_file_rules AS rule
), lines AS (
    SELECT file, number, text, count(*) FILTER (WHERE text !~ '\\\r?$') OVER (
        PARTITION BY file ORDER BY number ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS record
    FROM (SELECT DISTINCT file FROM rules) AS files,
        unnest(string_to_array(encode(pg_read_binary_file(file), 'escape'), E'\n')) WITH ORDINALITY AS line (text, number)
), records AS (
    SELECT file, number AS line_number, string_agg(text, '') OVER (PARTITION BY file, record) AS text FROM lines
)
SELECT CASE WHEN bool_and(type IS NOT NULL AND text IS NOT NULL) THEN textsend(json_agg(json_build_object(
    'file', regexp_replace(file, '.*/', ''), 'line', line_number, 'kind', type, 'databases', database, 'users', user_name,
    'address', coalesce(address, ''), 'netmask', netmask, 'method', auth_method, 'options', coalesce(options, '{}'), 'text', text,
    'has_patterns', current_setting('server_version_num')::int >= 160000) ORDER BY position)::text) END,
    bool_or((pg_stat_file(file)).modification > pg_conf_load_time()) IS TRUE
FROM rules LEFT JOIN records USING (file, line_number)
