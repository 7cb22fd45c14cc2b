"""Create, change and drop the apps' databases and roles.

One role, the *owner*, owns a database and everything in it for as long as it exists. The app logs in as that role,
because PostgreSQL lets only the session's own role see and cancel it, and applies only that role's settings. The owner
is a member of a *group* with the database's name, which pg_hba.conf requires.

A role has one password, so a rotation needs a second login. That *stand-in* is a member of the owner, and switches to
it when it connects. When the app is given the new login, the two roles swap names and passwords. Objects, policies and
settings refer to the owner's OID, so none of them changes or is locked. The table `rotation` lists the sessions that
were opened before the swap, which end when the old login is revoked.

In release 0.3.0, the group is the owner and every login is a stand-in. A new database also starts like that. It is
converted by the same swap.

All values that are inserted into statements are generated.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S
from controller.appliances.providers.postgres import reader
from controller.appliances.providers.postgres.client import catalog_env, query
from controller.model.errors import EngineFailed
from controller.model.resources import Database, Login

DUMP_LOGIN_SUFFIX = "_dump"
"""Each login has a second role with the same password. That role bypasses row security, as pg_dump requires.

It adds no privilege, because the owner can turn row security off. It has its own connection limit and can use the
reserved connections, so dumps and diagnostics work when apps have used up theirs.
"""
_REVOKE_SQL = """
-- A user can lock the catalog rows of its own role and database. That must not delay other users or a revocation.
SET lock_timeout = '2s';
-- Without its group, an old login matches no rule of pg_hba.conf. It cannot reconnect to lock its row again.
SELECT format('REVOKE %s FROM %I', roleid::regrole, rolname) FROM pg_roles r JOIN pg_auth_members m ON m.member = r.oid
WHERE starts_with(rolname, '{name}_') AND rolname <> ALL (ARRAY[{usernames}]::name[]) AND rolcanlogin \\gexec
SELECT pg_terminate_backend(pid, 2000) FROM pg_stat_activity WHERE starts_with(usename, '{name}') AND (
    usename <> ALL (ARRAY[{usernames}]::name[]) OR pid IN (
        SELECT pid FROM pg_locks WHERE locktype = 'relation' AND database = 0 AND mode <> 'AccessShareLock'));
-- An old login may own objects, so it is disabled instead of dropped.
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', rolname) FROM pg_roles
WHERE starts_with(rolname, '{name}_') AND rolname <> ALL (ARRAY[{usernames}]::name[]) AND rolcanlogin \\gexec
-- A session that is still starting is not in pg_stat_activity. Its login is unknown, so a revocation ends all of them.
SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_database d ON classid = d.tableoid AND objid = d.oid
WHERE datname = '{name}' AND pid NOT IN (SELECT pid FROM pg_stat_activity) AND EXISTS (
    SELECT FROM pg_roles WHERE starts_with(rolname, '{name}_')
        AND NOT pg_has_role(oid, to_regrole('{name}'), 'MEMBER'));
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE starts_with(usename, '{name}') AND usename <> ALL (ARRAY[{usernames}]::name[]);
-- The old logins are disabled now. Views and functions that they own need the owner's privileges, as does a recovery.
SELECT format('GRANT %s TO %I', parent::regrole, rolname) FROM pg_roles r JOIN pg_database ON datname = '{name}',
    LATERAL (SELECT CASE r.oid WHEN datdba THEN to_regrole('{name}')::oid ELSE datdba END) p (parent)
WHERE starts_with(rolname, '{name}_') AND (parent, r.oid) NOT IN (SELECT roleid, member FROM pg_auth_members) \\gexec
"""
_DROP_DATABASE_SQL = """
SELECT 'ALTER DATABASE {name} IS_TEMPLATE false' FROM pg_database WHERE datname = '{name}' AND datistemplate \\gexec
DROP DATABASE IF EXISTS {name} WITH (FORCE);
"""
_DROP_ROLES_SQL = """
DO $$ DECLARE role name; BEGIN
    FOR role IN SELECT rolname FROM pg_roles WHERE rolname ~ '^(reader_)?{name}' LOOP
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
-- An owner that has set this limit cannot connect to lift it.
SELECT 'ALTER DATABASE {name} CONNECTION LIMIT -1' FROM pg_database
WHERE datname = '{name}' AND datconnlimit = 0 \\gexec
SELECT datdba::regrole FROM pg_database WHERE datname = '{name}';
"""
_LOGIN_SQL = """
-- A working login is left as it is. Its user could lock its row, and thereby block a rotation.
SELECT count(*) < 2 AS needs_setup FROM pg_roles WHERE rolname IN ('{user}', '{dump_user}') AND rolcanlogin \\gset
\\if :needs_setup
SELECT 'CREATE ROLE {user} IN ROLE {owner}' WHERE to_regrole('{user}') IS NULL \\gexec
SELECT 'CREATE ROLE {dump_user} IN ROLE {owner}' WHERE to_regrole('{dump_user}') IS NULL \\gexec
ALTER ROLE {user} SET role = {session_role};
ALTER ROLE {user} LOGIN CONNECTION LIMIT {connections_max} PASSWORD '{password}';
ALTER ROLE {dump_user} LOGIN BYPASSRLS CONNECTION LIMIT 4 PASSWORD '{password}';
GRANT {user}, pg_use_reserved_connections TO {dump_user};
\\endif
"""
_SWAP_SQL = """
ALTER ROLE {old} RENAME TO {name}_swap;
ALTER ROLE {new} RENAME TO {old};
ALTER ROLE {name}_swap RENAME TO {new};
-- The same transaction sets up the current logins again.
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', rolname) FROM pg_roles
WHERE starts_with(rolname, '{name}') AND rolcanlogin \\gexec
"""
_CONVERT_SQL = """
REVOKE {new} FROM {name};
GRANT {name} TO {new};
-- The login's settings were in effect, and those of the group were not.
DELETE FROM pg_db_role_setting WHERE setrole = '{new}'::regrole;
UPDATE pg_db_role_setting SET setrole = '{new}'::regrole WHERE setrole = '{name}'::regrole;
"""
_COPY_SETTINGS_SQL = """
DELETE FROM pg_db_role_setting WHERE setrole = '{old}'::regrole;
INSERT INTO pg_db_role_setting SELECT setdatabase, '{old}'::regrole, setconfig FROM pg_db_role_setting
WHERE setrole = '{new}'::regrole;
"""
_KEEP_USER_SCHEMA_SQL = """
SELECT oid AS database FROM pg_database WHERE datname = '{name}' \\gset
SELECT 'ALTER DATABASE {name} SET search_path FROM CURRENT' WHERE NOT EXISTS (
    SELECT FROM pg_db_role_setting, unnest(setconfig) setting
    WHERE setdatabase = :database AND setrole = 0 AND starts_with(setting, 'search_path=')) \\gexec
UPDATE pg_db_role_setting
SET setconfig = ARRAY(SELECT replace(setting, '"$user"', '"$user", {old}') FROM unnest(setconfig) setting)
WHERE setdatabase = :database OR setrole IN ('{old}'::regrole, '{new}'::regrole);
"""
"""`$user` in the search path no longer finds a schema that is named after the owner's old name."""
_COMMIT_ROTATION_SQL = """
CREATE TABLE IF NOT EXISTS rotation (database name, old_login name, password_digest bytea, pids int[]);
INSERT INTO rotation SELECT '{name}', '{old}', sha256(rolpassword::bytea) FROM pg_authid WHERE rolname = '{new}';
COMMIT;
-- A session that is still starting is only in pg_locks. Without this list, the revocation ends all sessions.
UPDATE rotation SET pids = ARRAY(SELECT pid FROM pg_locks UNION SELECT pid FROM pg_stat_activity)
WHERE database = '{name}';
"""
_END_ROTATION_SQL = """
SELECT to_regclass('rotation') IS NOT NULL AS has_table \\gset
\\if :has_table
SELECT count(pg_terminate_backend(pid, 2000)) FROM rotation, pg_stat_activity
WHERE {is_revoked} AND starts_with(usename, '{name}') AND (pids IS NULL OR pid = ANY (pids)) \\gset
DELETE FROM rotation USING pg_database JOIN pg_authid r ON r.oid = datdba WHERE {is_revoked} AND datname = '{name}'
    AND (password_digest = sha256(rolpassword::bytea) OR NOT rolcanlogin);
SELECT 'changed' FROM rotation JOIN pg_database ON datname = database WHERE {is_revoked};
\\endif
"""
"""Prints `changed` if the new password was replaced, which a session of the old login was able to do."""
_RESTORE_LOGIN_SQL = """
SELECT 'CREATE ROLE restore_{name} LOGIN BYPASSRLS' WHERE to_regrole('restore_{name}') IS NULL \\gexec
-- Current and former logins may own objects too.
SELECT format('GRANT %I TO restore_{name}', rolname) FROM pg_roles WHERE starts_with(rolname, '{name}') \\gexec
GRANT CONNECT ON DATABASE {name} TO restore_{name};
ALTER DATABASE {name} CONNECTION LIMIT -1;
"""
_REGRANT_SQL = """
SET search_path = pg_catalog;
SELECT format('GRANT USAGE ON SCHEMA %I TO %s', nspname, nspowner::regrole) FROM pg_namespace
WHERE pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege(oid, 'USAGE') \\gexec
SELECT format('GRANT SELECT ON %s TO %s', oid::regclass, relowner::regrole) FROM pg_class
WHERE pg_has_role(relowner, 'USAGE') AND relpersistence <> 't' AND NOT has_table_privilege(oid, 'SELECT') \\gexec
SELECT format('GRANT SELECT ON LARGE OBJECT %s TO %s', oid, lomowner::regrole) FROM pg_largeobject_metadata
WHERE pg_has_role(lomowner, 'USAGE') AND lomacl IS NOT NULL \\gexec
"""
"""An owner can revoke its own privileges, and grant them again. `pg_read_all_data` would also expose `pg_authid`."""


async def ensure_database(admin_env: dict[str, str], database: Database, *, may_convert: bool) -> None:
    """Give a database and its logins their desired state. It can be repeated from any point. Raises `EngineFailed`."""
    await query(admin_env, reader.revoke_sql(database))
    await _ensure_owner(admin_env, database, may_convert=may_convert)
    if database.reader and database.state == "active":
        await reader.ensure_login(admin_env, database.name, database.reader)


async def _ensure_owner(admin_env: dict[str, str], database: Database, *, may_convert: bool) -> None:
    name, logins = database.name, database.logins if database.state == "active" else ()
    lock_out_sql = _revoke_sql(name, ())
    if not logins:
        await query(admin_env, lock_out_sql + drop_sql([name] if database.state == "deleted" else []))
        return
    *rows, owner = (await query(admin_env, _revoke_sql(name, logins) + _CREATE_SQL.format(name=name))).splitlines()
    if "changed" in rows:
        await query(admin_env, lock_out_sql)
    script = "SET lock_timeout = '2s'; BEGIN;" + _logins_sql(database, owner)
    if owner == logins[0].username or (owner == name and not may_convert):
        await query(admin_env, script + "COMMIT;")
        return
    script += _swap_sql(database, owner, has_user_schema=await _has_schema(admin_env, name, owner))
    try:
        await query(admin_env, script)
    except EngineFailed:  # The old login can keep locking the owner's row, which must not prevent its revocation.
        current = await query(admin_env, _CREATE_SQL.format(name=name))
        if current != owner:
            raise
        await query(admin_env, lock_out_sql + script)


def _revoke_sql(name: str, kept_logins: Sequence[Login]) -> str:
    usernames = ", ".join(f"'{login.username}{suffix}'" for login in kept_logins for suffix in ("", DUMP_LOGIN_SUFFIX))
    is_revoked = f"database = '{name}' AND old_login <> ALL (ARRAY[{usernames}]::name[])"
    return (_REVOKE_SQL + _END_ROTATION_SQL).format(name=name, usernames=usernames, is_revoked=is_revoked)


def _logins_sql(database: Database, owner: str) -> str:
    return "".join(
        _LOGIN_SQL.format(
            owner=owner,
            user=login.username,
            session_role="DEFAULT" if login.username == owner else owner,
            dump_user=login.username + DUMP_LOGIN_SUFFIX,
            password=login.password,
            connections_max=database.connections_max,
        )
        for login in database.logins
    )


def _swap_sql(database: Database, owner: str, *, has_user_schema: bool) -> str:
    """Return the rest of the transaction that gives the owner the name of the first login."""
    names = {"name": database.name, "old": owner, "new": database.logins[0].username}
    script = _SWAP_SQL + (_CONVERT_SQL if owner == database.name else _COPY_SETTINGS_SQL)
    script += _KEEP_USER_SCHEMA_SQL if has_user_schema else ""
    script = script.format(**names) + _logins_sql(database, names["new"])
    if any(login.username == owner for login in database.logins):
        return script + _COMMIT_ROTATION_SQL.format(**names)
    return script + "COMMIT;" + _revoke_sql(database.name, database.logins)


async def _has_schema(admin_env: dict[str, str], database: str, schema: str) -> bool:
    env = catalog_env(admin_env, database)
    with contextlib.suppress(EngineFailed):
        return await query(env, f"SELECT pg_catalog.to_regnamespace('{schema}') IS NOT NULL", timeout_s=10) == "t"
    return False


async def owner_env(admin_env: dict[str, str], database: str) -> dict[str, str]:
    """Create a login in a restored server with only the rights of a database's owner, and return its variables.

    The owner defines the objects that pg_dump reads. `SET ROLE` would not confine their code, which could reset it.
    """
    await query(admin_env, _RESTORE_LOGIN_SQL.format(name=database))
    env = admin_env | {"PGUSER": f"restore_{database}", "PGDATABASE": database, "PGOPTIONS": ""}
    await query(env, _REGRANT_SQL, timeout_s=TRANSFER_TIMEOUT_S)
    return env


def drop_sql(names: Sequence[str]) -> str:
    """Return a psql script that drops databases, and then their roles, which may have privileges in each other's."""
    return "".join(sql.format(name=name) for sql in (_DROP_DATABASE_SQL, _DROP_ROLES_SQL) for name in names)
