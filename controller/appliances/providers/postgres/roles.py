"""Create, change and drop the apps' databases and roles."""

from __future__ import annotations

from collections.abc import Sequence

from controller.model.resources import Database

DUMP_LOGIN_SUFFIX = "_dump"
"""Each login has a second role with the same password. That role bypasses row security, as pg_dump requires.

It adds no privilege, because the owner can turn row security off. It has its own connection limit and can use the
reserved connections, so dumps and diagnostics work when apps have used up theirs.
"""
_REVOKE_SQL = """
-- A user can lock the catalog rows of its own role and database. That must not delay other users or a revocation.
SET lock_timeout = '2s';
-- Without its group, an old login matches no rule of pg_hba.conf. It cannot reconnect to lock its row again.
SELECT format('REVOKE {name} FROM %I', rolname) FROM pg_roles r JOIN pg_auth_members m ON m.member = r.oid
WHERE roleid = to_regrole('{name}') AND rolname <> ALL (ARRAY[{usernames}]::name[]) AND rolcanlogin \\gexec
SELECT pg_terminate_backend(pid, 2000) FROM pg_stat_activity WHERE starts_with(usename, '{name}_') AND (
    usename <> ALL (ARRAY[{usernames}]::name[]) OR pid IN (
        SELECT pid FROM pg_locks WHERE locktype = 'relation' AND database = 0 AND mode <> 'AccessShareLock'));
-- An old login may own objects, so it is disabled instead of dropped.
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', rolname) FROM pg_roles
WHERE starts_with(rolname, '{name}_') AND rolname <> ALL (ARRAY[{usernames}]::name[]) AND rolcanlogin \\gexec
-- A session that is still starting is not in pg_stat_activity. Its login is unknown, so a revocation ends all of them.
SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_database d ON classid = d.tableoid AND objid = d.oid
WHERE datname = '{name}' AND pid NOT IN (SELECT pid FROM pg_stat_activity) AND EXISTS (
    SELECT FROM pg_roles WHERE starts_with(rolname, '{name}_') AND NOT pg_has_role(oid, datdba, 'MEMBER'));
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE starts_with(usename, '{name}_') AND usename <> ALL (ARRAY[{usernames}]::name[]);
-- The old logins are disabled now. Views and functions that they own need the group's privileges, as does a recovery.
SELECT format('GRANT {name} TO %I', r.rolname) FROM pg_roles r JOIN pg_roles g ON g.rolname = '{name}'
WHERE starts_with(r.rolname, '{name}_') AND (g.oid, r.oid) NOT IN (SELECT roleid, member FROM pg_auth_members) \\gexec
"""
_DROP_DATABASE_SQL = """
SELECT 'ALTER DATABASE {name} IS_TEMPLATE false' FROM pg_database WHERE datname = '{name}' AND datistemplate \\gexec
DROP DATABASE IF EXISTS {name} WITH (FORCE);
"""
_DROP_ROLES_SQL = """
DO $$ DECLARE role name; BEGIN
    FOR role IN SELECT rolname FROM pg_roles WHERE starts_with(rolname, '{name}') LOOP
        BEGIN
            EXECUTE format('DROP ROLE %I', role);
        EXCEPTION WHEN dependent_objects_still_exist THEN
            NULL; -- Another user has granted it something. It cannot log in.
        END;
    END LOOP;
END $$;
"""
_CREATE_SQL = """
SELECT 'CREATE ROLE {name}' WHERE to_regrole('{name}') IS NULL \\gexec
SELECT 'CREATE DATABASE {name} OWNER {name}' WHERE '{name}' NOT IN (SELECT datname FROM pg_database) \\gexec
SELECT 'REVOKE ALL ON DATABASE {name} FROM PUBLIC' FROM pg_database WHERE datname = '{name}' AND datacl IS NULL \\gexec
"""
_LOGIN_SQL = """
-- A working login is left as it is. Its user could lock its row, and thereby block a rotation.
SELECT count(*) < 2 AS needs_setup FROM pg_roles WHERE rolname IN ('{user}', '{dump_user}') AND rolcanlogin \\gset
\\if :needs_setup
BEGIN;
SELECT 'CREATE ROLE {user} IN ROLE {name}' WHERE to_regrole('{user}') IS NULL \\gexec
SELECT 'CREATE ROLE {dump_user} IN ROLE {name}' WHERE to_regrole('{dump_user}') IS NULL \\gexec
ALTER ROLE {user} SET role = {name};
ALTER ROLE {user} LOGIN CONNECTION LIMIT {connections_max} PASSWORD '{password}';
ALTER ROLE {dump_user} LOGIN BYPASSRLS CONNECTION LIMIT 4 PASSWORD '{password}';
GRANT {user}, pg_use_reserved_connections TO {dump_user};
COMMIT;
\\endif
"""


def database_sql(database: Database) -> str:
    """Return an idempotent psql script that gives a database its desired state. All inserted values are generated."""
    name, logins = database.name, database.logins if database.state == "active" else ()
    usernames = [login.username + suffix for login in logins for suffix in ("", DUMP_LOGIN_SUFFIX)]
    values = {"name": name, "usernames": ", ".join(f"'{username}'" for username in usernames)}
    script = _REVOKE_SQL.format(**values)
    if database.state == "deleted":
        script += drop_sql([name])
    if database.state == "active":
        script += _CREATE_SQL.format(**values)
    for login in logins:
        script += _LOGIN_SQL.format(
            name=name,
            user=login.username,
            dump_user=login.username + DUMP_LOGIN_SUFFIX,
            password=login.password,
            connections_max=database.connections_max,
        )
    return script


def drop_sql(names: Sequence[str]) -> str:
    """Return a psql script that drops databases, and then their roles, which may have privileges in each other's."""
    return "".join(sql.format(name=name) for sql in (_DROP_DATABASE_SQL, _DROP_ROLES_SQL) for name in names)
