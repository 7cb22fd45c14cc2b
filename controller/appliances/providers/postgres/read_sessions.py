"""End apps' sessions on a standby, which the primary cannot see."""

from __future__ import annotations

from contextlib import suppress

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres.client import query, socket_env
from controller.model.errors import EngineFailed

_REPLAY_POLL_INTERVAL_S = 1.0
_END_ALL_SQL = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE pg_is_in_recovery() AND usename NOT IN ('postgres', 'replicator');
"""
_END_REVOKED_SQL = """
SELECT NOT EXISTS (SELECT FROM pg_roles WHERE rolname = '{user}' AND rolcanlogin) AS is_replayed,
    to_regclass('rotation') IS NOT NULL AS has_table \\gset
\\if :has_table
SELECT :'is_replayed' AND NOT EXISTS (SELECT FROM rotation WHERE old_login = '{user}') AS is_replayed \\gset
\\endif
\\if :is_replayed
-- A session that is still starting is only in pg_locks.
SELECT count(pg_terminate_backend(pid)) FROM pg_locks JOIN pg_database d ON classid = d.tableoid AND objid = d.oid
WHERE datname = '{name}' AND pid NOT IN (SELECT pid FROM pg_stat_activity) \\gset
SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename ~ '^(reader_)?{name}' \\gset
\\endif
\\echo :is_replayed
"""


class ReadSessionCloser:
    """Ends the sessions that a standby must not keep.

    - Those of a database, once the revocation of one of its logins has been replayed. A rotation renames the roles, so
      the sessions of the old login cannot be told from those of the new one.
    - All of them, when it stops streaming. A query outlives its connection, and can hold up the replay that a failover
      waits for, until `max_standby_streaming_delay` has passed.
    """

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._was_standby = False
        self._usernames: dict[str, set[str]] = {}
        """By database, the logins that may have opened a session while this member was not the primary."""

    async def apply(self) -> float | None:
        """End the sessions that are due, and return the seconds until the next check. Raises `EngineFailed`."""
        member, delay_s = self._member, None
        env = socket_env(member.run_dir, member.ports[0])
        was_standby, self._was_standby = self._was_standby, member.role == "standby"
        if was_standby and member.role == "starting":
            with suppress(EngineFailed):  # The server may have stopped.
                await query(env, _END_ALL_SQL)
        for database in member.config.databases:
            valid = {login.username for login in database.all_logins if database.state == "active"}
            known = self._usernames.setdefault(database.name, set())
            if member.role == "primary":
                known -= valid  # A primary ends sessions as part of the revocation.
            else:
                known |= valid
            for username in known - valid:
                is_running = member.role != "starting" or member.is_promotable
                if is_running and await query(env, _END_REVOKED_SQL.format(name=database.name, user=username)) == "t":
                    known.remove(username)
                else:
                    delay_s = _REPLAY_POLL_INTERVAL_S
        return delay_s
