-- A dump has the custom rows of spatial_ref_sys, and the app's role restores it.
SET LOCAL search_path = pg_catalog, pg_temp;
DO $$ BEGIN
    EXECUTE (SELECT format('GRANT INSERT, UPDATE, DELETE ON %s.spatial_ref_sys TO pg_database_owner',
        extnamespace::regnamespace) FROM pg_extension WHERE extname = 'postgis');
END $$;
