"""Keep pg_cron's scheduler out of the app's reach, and its jobs with the database's owner.

`extension_scripts/pg_cron` has the privileges, and `settings` decides whether a server starts jobs.
"""

from __future__ import annotations

from controller.appliances.providers.postgres.client import catalog_env, query

_SCHEDULER_SQL = """
SELECT NOT EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase
    WHERE datname = '{name}' AND setrole = 'postgres'::regrole) AS needs_setup \\gset
\\if :needs_setup
BEGIN;
-- The scheduler is a superuser's session in the app's database, where the app chooses the default search path.
ALTER ROLE postgres IN DATABASE {name} SET search_path = pg_catalog, pg_temp;
-- It ignores a shutdown while it waits for a standby to confirm a commit. It only writes the log of its runs.
ALTER ROLE postgres IN DATABASE {name} SET synchronous_commit = local;
COMMIT;
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'pg_cron launcher';
\\endif
"""
_ADOPT_JOBS_SQL = """
DO $$ BEGIN
    -- The lock keeps the app from putting a table of its own, with its own triggers, in the extension's place.
    PERFORM FROM pg_extension WHERE extname = 'pg_cron' FOR SHARE;
    IF FOUND THEN
        UPDATE cron.job SET username = pg_get_userbyid(datdba) FROM pg_database
        WHERE datname = current_database() AND username <> pg_get_userbyid(datdba);
    END IF;
END $$;
"""
"""A job names its role, and a rotation or a physical copy renames the owner."""


async def prepare_database(admin_env: dict[str, str], name: str) -> None:
    """Prepare an existing database of a server that has loaded pg_cron. It can be repeated. Raises `EngineFailed`."""
    await query(admin_env, _SCHEDULER_SQL.format(name=name))
    await query(catalog_env(admin_env, name), _ADOPT_JOBS_SQL)
