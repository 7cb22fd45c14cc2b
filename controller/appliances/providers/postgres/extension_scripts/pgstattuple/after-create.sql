-- Its functions return only counts and sizes, and cannot open the tables of another database.
SET LOCAL search_path = pg_catalog, pg_temp;
DO $$ DECLARE member regprocedure; BEGIN
    FOR member IN SELECT oid FROM pg_proc WHERE probin = '$libdir/pgstattuple' LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO pg_database_owner', member);
    END LOOP;
END $$;
