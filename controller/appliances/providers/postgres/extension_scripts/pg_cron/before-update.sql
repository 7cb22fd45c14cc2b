-- An update script would run as the superuser without the guards of this extension's creation.
DO $$ BEGIN
    RAISE 'the extension pg_cron cannot be updated' USING HINT = 'Drop it, and create it without a version.';
END $$;
