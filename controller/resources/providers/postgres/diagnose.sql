-- The report of `flynn pg diagnose`. An empty table means that the check found nothing.
\pset footer off
\pset title 'Connections of this login'
SELECT count(*) AS open, max(rolconnlimit) AS "limit"
FROM pg_stat_activity JOIN pg_roles ON rolname = usename WHERE usename = session_user;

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
