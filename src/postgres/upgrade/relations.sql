SELECT tableoid, oid, relowner, coalesce(relacl, acldefault((CASE relkind WHEN 'S' THEN 's' ELSE 'r' END)::"char", relowner)),
    concat_ws(' ', relrowsecurity, relforcerowsecurity, (
      SELECT string_agg(concat_ws(' ', attname, CASE WHEN relkind IN ('r', 'p', 'f') THEN format_type(atttypid, atttypmod) END, attgenerated, (
          SELECT string_agg(DISTINCT concat(grantee::regrole, privilege_type, is_grantable), ',') FROM aclexplode(attacl))), ',' ORDER BY attnum)
        FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped)),
    concat_ws(' ', relpersistence, reloptions, relreplident, relpartbound, reltablespace, relam, (
      SELECT string_agg(concat_ws(' ', attnotnull, attcollation, attidentity, attstorage, attstattarget, attoptions, adbin), ',' ORDER BY attnum)
        FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) WHERE attrelid = c.oid AND attnum > 0),
      (SELECT string_agg(inhparent::text, ',' ORDER BY inhseqno) FROM pg_inherits WHERE inhrelid = c.oid),
      (SELECT s::text FROM pg_sequence s WHERE seqrelid = c.oid))
  FROM pg_class c WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S', 'c') AND relnamespace NOT IN (TABLE ignored_schemas)
UNION ALL
-- REINDEX CONCURRENTLY changes the OID, and may leave an invalid index.
SELECT c.tableoid, oid, NULL, NULL, '', concat_ws(' ', pg_get_indexdef(oid), indisclustered, indisreplident) FROM pg_class c JOIN pg_index ON indexrelid = oid
  WHERE oid >= 16384 AND relkind = 'i' AND indisvalid AND relnamespace NOT IN (TABLE ignored_schemas)
