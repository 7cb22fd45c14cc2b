-- Print a line `CAUSE|DATABASE` for each reason that writes fail. DATABASE is empty if all of them are affected.
--
-- A commit would make an idle server archive a 16 MiB segment at every archive_timeout. A snapshot of the running
-- transactions is a WAL record that does not count as activity (XLOG_MARK_UNIMPORTANT). Like a commit, it must be
-- inserted, flushed and confirmed by a synchronous standby.
SET statement_timeout = '5s';
DO $$ DECLARE written pg_lsn := pg_log_standby_snapshot(); cause text; BEGIN
    FOR attempt IN 1..16 LOOP
        PERFORM pg_sleep(0.25);
        cause := CASE
            WHEN pg_current_wal_flush_lsn() < written THEN 'timeout'
            WHEN current_setting('synchronous_standby_names') <> '' AND NOT EXISTS (
                SELECT FROM pg_stat_get_wal_senders() WHERE sync_state IN ('sync', 'quorum') AND flush_lsn >= written
            ) THEN 'no-standby'
            ELSE '' END;
        EXIT WHEN cause = '';
    END LOOP;
    PERFORM set_config('flynn.cause', cause, false);
END $$;

WITH sessions AS (
    SELECT datid, usesysid FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
)
SELECT current_setting('flynn.cause'), '' WHERE current_setting('flynn.cause') <> ''
UNION ALL
-- The server assigns no more transaction IDs when three million are left before the wraparound.
SELECT 'read-only', '' FROM pg_database
HAVING current_setting('transaction_read_only')::bool OR max(age(datfrozenxid)) >= 2147483647 - 3000000
UNION ALL
SELECT 'connections', '' FROM sessions HAVING count(*) >= current_setting('max_connections')::int
    - current_setting('superuser_reserved_connections')::int - current_setting('reserved_connections')::int
UNION ALL
SELECT 'connections', datname FROM sessions JOIN pg_authid r ON r.oid = usesysid JOIN pg_database d ON d.oid = datid
WHERE rolconnlimit > 0 AND NOT rolbypassrls GROUP BY datname, rolname, rolconnlimit HAVING count(*) >= rolconnlimit
UNION ALL
SELECT CASE datconnlimit WHEN 0 THEN 'closed' ELSE 'connections' END, datname FROM pg_database d
WHERE datconnlimit >= 0 AND datconnlimit <= (SELECT count(*) FROM sessions WHERE datid = d.oid)
UNION ALL
-- A login's setting for one database overrides its general one, which overrides that of the database. The app logs in
-- as the owner, except in release 0.3.0.
SELECT DISTINCT 'read-only', datname FROM (
    SELECT DISTINCT ON (d.oid, r.oid) datname, setting
    FROM pg_database d JOIN pg_authid o ON o.oid = datdba
    JOIN pg_authid r ON substring(r.rolname FROM '^db_[0-9a-f]+') = datname::text
    JOIN pg_db_role_setting ON setdatabase IN (0, d.oid) AND setrole IN (0, r.oid), unnest(setconfig) setting
    WHERE r.rolcanlogin AND NOT r.rolbypassrls AND (r.oid = o.oid OR NOT o.rolcanlogin)
        AND starts_with(setting, 'default_transaction_read_only=')
    ORDER BY d.oid, r.oid, setrole DESC, setdatabase DESC
) effective WHERE setting ~* '=(on|t|y|1)';
