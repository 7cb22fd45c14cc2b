-- Give pg_cron to the database's owner, and to no other role. This also runs after CREATE EXTENSION IF NOT EXISTS.
SET LOCAL search_path = pg_catalog, pg_temp;
DO $$ DECLARE member regprocedure; BEGIN
    IF NOT EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase
        WHERE datname = current_database() AND setrole = 'postgres'::regrole)
    THEN
        RAISE 'the server is still preparing pg_cron' USING HINT = 'Try again in a moment.';
    END IF;
    IF to_regproc('cron.confine_job') IS NOT NULL THEN
        RETURN;
    END IF;

    -- A restore copies rows into these tables, which row security forbids. The trigger takes its place: whatever a row
    -- says, its job runs as the owner and in this database.
    CREATE FUNCTION cron.confine_job() RETURNS trigger LANGUAGE plpgsql AS $body$ BEGIN
        SELECT datname, pg_get_userbyid(datdba) INTO STRICT NEW.database, NEW.username
        FROM pg_database WHERE datname = current_database();
        RETURN NEW;
    END $body$;
    ALTER EXTENSION pg_cron ADD FUNCTION cron.confine_job();
    CREATE TRIGGER confine_job BEFORE INSERT OR UPDATE ON cron.job FOR EACH ROW EXECUTE FUNCTION cron.confine_job();
    ALTER TABLE cron.job DISABLE ROW LEVEL SECURITY;
    ALTER TABLE cron.job_run_details DISABLE ROW LEVEL SECURITY;

    -- The functions run statements as the superuser, and would look up their operators in the caller's search path.
    FOR member IN SELECT oid FROM pg_proc WHERE pronamespace = 'cron'::regnamespace LOOP
        EXECUTE format('ALTER FUNCTION %s SET search_path = pg_catalog, pg_temp', member);
    END LOOP;

    GRANT USAGE ON SCHEMA cron TO pg_database_owner;
    GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA cron TO pg_database_owner;
    GRANT ALL ON ALL SEQUENCES IN SCHEMA cron TO pg_database_owner;
    GRANT EXECUTE ON FUNCTION cron.alter_job TO pg_database_owner;
END $$;
