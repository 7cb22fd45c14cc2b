"""The read-only login of a database.

The role `reader_DATABASE` has the privileges, and each login is a member of it. The names must not start with that of
the database, because `roles` gives all such roles the owner's privileges. `pg_read_all_data` would be simpler, but it
includes the password hashes of the whole server.

All values that are inserted into statements are generated.
"""

from __future__ import annotations

from controller.appliances.providers.postgres.client import catalog_env, query
from controller.model.resources import READER_CONNECTIONS_MAX, READER_PREFIX, Database, Login

_REVOKE_SQL = """
SET lock_timeout = '2s';
-- Without its group, a login has no privileges, and cannot reconnect to lock its own row.
SELECT format('REVOKE {group} FROM %I', rolname) FROM pg_roles WHERE starts_with(rolname, '{group}_')
    AND rolname <> '{kept}' AND rolcanlogin \\gexec
SELECT pg_terminate_backend(pid, 2000) FROM pg_stat_activity
WHERE starts_with(usename, '{group}_') AND usename <> '{kept}';
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', rolname) FROM pg_roles WHERE starts_with(rolname, '{group}_')
    AND rolname <> '{kept}' AND rolcanlogin \\gexec
"""
_IS_ENABLED_SQL = "SELECT rolcanlogin FROM pg_roles WHERE rolname = '{user}'"
_GROUP_SQL = """
-- pg_hba.conf requires this membership. It passes on no privileges.
SELECT 'CREATE ROLE {group}', 'GRANT {name} TO {group} WITH INHERIT FALSE, SET FALSE'
WHERE to_regrole('{group}') IS NULL \\gexec
"""
_GRANT_SQL = """
DO $$ DECLARE statement text; owner regrole := datdba FROM pg_database WHERE datname = '{name}'; BEGIN
    GRANT CONNECT ON DATABASE {name} TO {group};
    -- The rest is done once, so that the app can change it.
    IF EXISTS (SELECT FROM pg_default_acl, aclexplode(defaclacl) WHERE grantee = '{group}'::regrole) THEN
        RETURN;
    END IF;
    FOR statement IN
        SELECT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s %s', owner, change) FROM unnest(ARRAY[
            'GRANT USAGE ON SCHEMAS TO {group}', 'GRANT SELECT ON TABLES TO {group}',
            'GRANT SELECT ON SEQUENCES TO {group}', 'REVOKE EXECUTE ON ROUTINES FROM PUBLIC']) change
        UNION ALL
        SELECT format('GRANT USAGE ON SCHEMA %I TO {group}', nspname) FROM pg_namespace
        WHERE nspowner <> 'postgres'::regrole
        UNION ALL
        SELECT format('GRANT SELECT ON %s TO {group}', oid::regclass) FROM pg_class
        WHERE relowner <> 'postgres'::regrole AND relkind IN ('r', 'p', 'v', 'm', 'S') AND relpersistence <> 't'
        UNION ALL
        -- Every role could write through these: the app's routines may be SECURITY DEFINER.
        SELECT format('REVOKE EXECUTE ON ROUTINE %1$s FROM PUBLIC; GRANT EXECUTE ON ROUTINE %1$s TO pg_database_owner',
            oid::regprocedure) FROM pg_proc
        WHERE proowner <> 'postgres'::regrole
            OR proname IN ('lo_creat', 'lo_create', 'lo_from_bytea', 'pg_logical_emit_message')
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
"""
_LOGIN_SQL = """
SELECT 'CREATE ROLE {user}' WHERE to_regrole('{user}') IS NULL \\gexec
GRANT {group} TO {user} WITH SET FALSE;
-- pgextwlist would let any role create and drop the allowed extensions.
ALTER ROLE {user} SET extwlist.extensions = '';
-- Row security would leave out rows of a report without a notice, because the app's policies name other roles.
ALTER ROLE {user} LOGIN BYPASSRLS CONNECTION LIMIT {connections_max} PASSWORD '{password}';
"""


def revoke_sql(database: Database) -> str:
    """Return a psql script that disables a database's former read-only logins, and ends their sessions."""
    kept = database.reader.username if database.reader and database.state == "active" else ""
    return _REVOKE_SQL.format(group=READER_PREFIX + database.name, kept=kept)


async def ensure_login(admin_env: dict[str, str], name: str, login: Login) -> None:
    """Enable a read-only login of an existing database. It can be repeated from any point. Raises `EngineFailed`."""
    names = {"name": name, "group": READER_PREFIX + name, "user": login.username}
    if await query(admin_env, _IS_ENABLED_SQL.format(**names)) == "t":
        return
    await query(admin_env, f"BEGIN; {_GROUP_SQL.format(**names)} COMMIT;")
    await query(catalog_env(admin_env, name), _GRANT_SQL.format(**names))
    await query(admin_env, _LOGIN_SQL.format(**names, password=login.password, connections_max=READER_CONNECTIONS_MAX))
