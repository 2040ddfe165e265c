-- Follows `SELECT name, reset_val FROM json_each_text(defaults of the old server)`, and returns the parameters whose default differs here.
-- Those that commonly differ between machines or versions, and do not change a query's meaning, get the old value instead. The
-- others are not set, because the session would then ignore a reload.
JOIN pg_catalog.pg_show_all_settings() ON name OPERATOR(pg_catalog.=) key
WHERE CASE
    WHEN reset_val OPERATOR(pg_catalog.=) value OR reset_val IS NULL OR value IS NULL THEN false
    WHEN name OPERATOR(pg_catalog.~) ('^(enable|jit|geqo|vacuum|log|tcp|io|scram)|parallel|_(mem|cost|timeout|buffers|compression)|'
        'effective_cache_size|_io_concurrency|_statistics_target|_flush_after|password_encryption')
        THEN pg_catalog.set_config(name, value, false) IS NULL
    ELSE true END
