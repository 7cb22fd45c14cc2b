-- The extension's script runs as the superuser, and finds its own objects by the name of a schema that the app owns.
-- A second session could rename schemas or replace a required extension meanwhile, and so have its own code run.
--
-- The table locks hold back new changes. DDL releases its table locks before it commits, so the row locks wait for
-- changes that are under way. They need a current snapshot to find all rows.
SET LOCAL search_path = pg_catalog, pg_temp;
DO $$ BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'this extension can only be created at the isolation level READ COMMITTED';
    END IF;
    LOCK TABLE pg_namespace, pg_extension IN SHARE ROW EXCLUSIVE MODE;
    PERFORM FROM pg_namespace FOR SHARE;
    PERFORM FROM pg_extension FOR SHARE;
END $$;
