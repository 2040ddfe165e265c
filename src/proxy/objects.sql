-- The user-defined objects of this database that may change session state: a description, and the definition as SQL or PL/pgSQL,
-- which session/effects.rs reads. The definition is NULL if the code cannot be read.
WITH RECURSIVE stateful AS (
    -- Built-in functions that change session state, or run SQL that they are given as text.
    SELECT oid, prosrc FROM pg_proc
    WHERE oid < 16384 AND provolatile = 'v'
        AND proname ~ '^(set_config$|setseed$|pg_(try_)?advisory_(un)?lock|query_to_xml|ts_stat$|ts_rewrite$|'
            'pg_(backup_start|start_backup|replication_origin_session_setup|.*ical_replication_slot)$)'
), pattern AS (
    -- How a stored expression refers to one of them, or to the view pg_settings.
    SELECT ':funcid (' || string_agg(oid::text, '|') || ') |:relid ' || 'pg_settings'::regclass::oid || ' ' AS stateful
    FROM stateful
), trusted AS (
    -- The members of extensions that keep no session state other than parameters.
    SELECT member.classid, member.objid
    FROM pg_depend AS member JOIN pg_extension AS extension ON extension.oid = member.refobjid
    WHERE member.refclassid = 'pg_extension'::regclass AND member.deptype = 'e' AND extension.extname IN (
        'amcheck', 'bloom', 'btree_gin', 'btree_gist', 'citext', 'cube', 'earthdistance', 'file_fdw', 'fuzzystrmatch',
        'hstore', 'intarray', 'ltree', 'moddatetime', 'pageinspect', 'pg_buffercache', 'pg_cron', 'pg_freespacemap',
        'pg_prewarm', 'pg_stat_statements', 'pg_trgm', 'pg_visibility', 'pg_walinspect', 'pgaudit', 'pgcrypto',
        'pgrowlocks', 'pgstattuple', 'plpgsql', 'postgis', 'postgres_fdw', 'unaccent', 'uuid-ossp', 'vector')
), temporary (classid, objid) AS (
    -- The objects in temporary schemas, and their parts. The session that owns them cannot be moved.
    SELECT classid, objid FROM pg_depend
    WHERE refclassid = 'pg_namespace'::regclass
        AND refobjid = ANY (ARRAY(SELECT oid FROM pg_namespace WHERE starts_with(nspname, 'pg_temp_')))
    UNION
    SELECT part.classid, part.objid FROM temporary AS whole, LATERAL (
        SELECT classid, objid FROM pg_depend
        WHERE refclassid = whole.classid AND refobjid = whole.objid AND deptype IN ('a', 'i') OFFSET 0) AS part
), private AS (
    -- Other sessions run their code only if a permanent object, such as a trigger, refers to one of them.
    SELECT * FROM temporary WHERE NOT EXISTS (
        SELECT FROM temporary AS used, LATERAL (
            SELECT classid, objid FROM pg_depend WHERE refclassid = used.classid AND refobjid = used.objid OFFSET 0) AS referrer
        WHERE (referrer.classid, referrer.objid) NOT IN (SELECT * FROM temporary))
), expression (catalog, oid, tree) AS (
    SELECT tableoid, oid, ev_action::text || ev_qual::text FROM pg_rewrite WHERE oid >= 16384
    UNION ALL SELECT tableoid, oid, adbin::text FROM pg_attrdef
    UNION ALL SELECT tableoid, oid, conbin::text FROM pg_constraint
    UNION ALL SELECT tableoid, oid, concat(polqual, polwithcheck) FROM pg_policy
    UNION ALL SELECT tableoid, oid, tgqual::text FROM pg_trigger
    UNION ALL SELECT tableoid, oid, typdefaultbin::text FROM pg_type
    -- prosqlbody exists from PostgreSQL 14 on.
    UNION ALL SELECT tableoid, oid, concat(proargdefaults, CASE WHEN prosrc = '' THEN to_jsonb(proc) ->> 'prosqlbody' END)
        FROM pg_proc AS proc WHERE oid >= 16384
), object (catalog, oid, definition) AS (
    SELECT catalog, oid, CASE catalog
        WHEN 'pg_rewrite'::regclass THEN pg_get_ruledef(oid)
        WHEN 'pg_attrdef'::regclass THEN
            (SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef AS own WHERE own.oid = expression.oid)
        WHEN 'pg_constraint'::regclass THEN pg_get_constraintdef(oid)
        WHEN 'pg_policy'::regclass THEN
            (SELECT concat_ws(', ', pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))
             FROM pg_policy AS own WHERE own.oid = expression.oid)
        WHEN 'pg_proc'::regclass THEN pg_get_functiondef(oid)
        END
    FROM expression WHERE tree ~ (SELECT stateful FROM pattern)
    UNION ALL
    SELECT proc.tableoid, proc.oid, CASE WHEN lanname IN ('sql', 'plpgsql')
        -- That setting changes where a string ends.
        AND NOT (strpos(prosrc, '\') > 0 AND concat(proconfig) ~ 'standard_conforming_strings') THEN prosrc END
    FROM pg_proc AS proc JOIN pg_language AS language ON language.oid = proc.prolang
    WHERE proc.oid >= 16384 AND (
        lanname NOT IN ('c', 'internal')
        -- A compiled function with side effects must be declared VOLATILE. SQL cannot call one that takes `internal`.
        OR provolatile = 'v' AND prokind <> 'a' AND NOT 'internal'::regtype = ANY (proargtypes)
        OR prosrc IN (SELECT prosrc FROM stateful))
    UNION ALL
    SELECT tableoid, oid, NULL FROM pg_operator WHERE oprcode IN (SELECT oid FROM stateful)
    UNION ALL
    SELECT tableoid, oid, NULL FROM pg_cast WHERE castfunc IN (SELECT oid FROM stateful)
    UNION ALL
    SELECT 'pg_proc'::regclass, aggfnoid, NULL FROM pg_aggregate
    WHERE ARRAY[aggtransfn, aggfinalfn, aggcombinefn, aggmtransfn, aggminvtransfn, aggmfinalfn]::oid[]
        && ARRAY(SELECT oid FROM stateful)
)
SELECT pg_describe_object(catalog, oid, 0), definition FROM object
WHERE (catalog, oid) NOT IN (SELECT classid, objid FROM trusted UNION ALL SELECT * FROM private)
LIMIT $1
