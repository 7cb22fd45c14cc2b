-- The report of `flynn pg diagnose`. An empty table means that the check found nothing.
\pset footer off
\pset title 'Connections'
WITH usage (scope, open, "limit", advice) AS (
    SELECT 'login ' || rolname, count(pid), rolconnlimit, 'shrink the connection pools of the app'
    FROM pg_roles LEFT JOIN pg_stat_activity ON usename = rolname
    WHERE rolname || '_dump' = session_user GROUP BY rolname, rolconnlimit
    UNION ALL
    SELECT 'server (all apps)', sum(numbackends) - 1,
        current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
            - current_setting('reserved_connections')::int,
        'shrink the pools of all apps, or move one with `flynn pg fork --dedicated`'
    FROM pg_stat_database
)
SELECT scope, open, "limit", CASE
    WHEN open >= "limit" THEN 'new connections are refused; ' || advice
    WHEN open >= "limit" * 0.9 THEN 'close to the limit; ' || advice END AS problem
FROM usage;

\pset title 'Transactions open for more than a minute'
SELECT pid, state, date_trunc('second', now() - xact_start) AS age, left(query, 60) AS query
FROM pg_stat_activity WHERE datname = current_database() AND now() - xact_start > '1 minute' ORDER BY xact_start;

\pset title 'Queries waiting for a lock'
SELECT pid, pg_blocking_pids(pid) AS blocked_by, left(query, 60) AS query
FROM pg_stat_activity WHERE datname = current_database() AND pg_blocking_pids(pid) <> '{}';

\pset title 'Tables with more than 20% dead rows'
SELECT relid::regclass AS "table", n_live_tup AS live, n_dead_tup AS dead, last_autovacuum
FROM pg_stat_user_tables WHERE n_dead_tup > greatest(10000, n_live_tup / 4) ORDER BY n_dead_tup DESC;

\pset title 'Indexes above 1 MB that are unused since the last failover, and invalid indexes'
SELECT indexrelid::regclass AS index, pg_size_pretty(pg_relation_size(indexrelid)) AS size, indisvalid AS is_valid
FROM pg_stat_user_indexes JOIN pg_index USING (indexrelid)
WHERE NOT indisvalid OR (idx_scan = 0 AND NOT indisunique AND pg_relation_size(indexrelid) > 1048576);

\pset title 'Sequences that have used more than 75% of their range'
SELECT format('%I.%I', schemaname, sequencename) AS sequence, last_value, max_value
FROM pg_sequences WHERE increment_by > 0 AND last_value > max_value * 0.75;

\pset title 'Size and cache'
SELECT pg_size_pretty(pg_database_size(datid)) AS size,
    round(100.0 * blks_hit / nullif(blks_hit + blks_read, 0), 1) AS cache_hit_percent
FROM pg_stat_database WHERE datname = current_database();
