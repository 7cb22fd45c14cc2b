"""Run Patroni for one member, watch its state in the store, and make the decisions that it leaves to its operator."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import signal
import ssl
from pathlib import Path
from typing import Any

from controller.appliances import store_keys
from controller.appliances.providers.base import LocalMember, wait_for_exit
from controller.appliances.providers.commands import running_process
from controller.appliances.providers.postgres import settings
from controller.appliances.providers.postgres.client import query, socket_env
from controller.appliances.providers.postgres.credentials import CredentialReloader
from controller.appliances.providers.postgres.failover import LeaseRevoker
from controller.appliances.providers.postgres.pgbackrest import PgBackRest
from controller.appliances.providers.postgres.read_sessions import ReadSessionCloser
from controller.appliances.providers.postgres.settings import patroni_name
from controller.model.errors import EngineFailed
from controller.model.resources import MemberRole, PatroniMember
from controller.tables import PATRONI, PATRONI_CONFIGS, PATRONI_MEMBERS
from discovery import clock
from discovery.client import compare_value
from discovery.errors import RecordUnreadable
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import supervise
from discovery.wire.errors import ServiceError
from discovery.wire.http.client import HttpClient

log = logging.getLogger(__name__)
REINITIALIZE_AFTER_S = 120.0
"""How long a standby may neither stream nor replay WAL before it is copied from the primary again."""
_CHECK_INTERVAL_S = 2.0
_STARTUP_TITLE = re.compile(rb"postgres: .*startup (?:recovering|waiting for) [0-9A-F]{8}([0-9A-F]{16})")
"""See "Standard Unix Tools" in PostgreSQL's manual. The first eight digits are a timeline, and several are tried."""
_PROMOTION_POLL_INTERVAL_S = 0.1
_API_TIMEOUT_S = 60.0
_WAIT_FOR_PROMOTION_SQL = """
SET statement_timeout = '10s';
DO $$ BEGIN WHILE pg_is_in_recovery() LOOP PERFORM pg_sleep(0.01); END LOOP; END $$;
"""


def member_pgbackrest(member: LocalMember) -> PgBackRest:
    """Return pgBackRest for a member's server."""
    return PgBackRest(member.run_dir, settings.data_directory(member), member.ports[0])


class PatroniSupervisor:
    """One member's Patroni process."""

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._name = patroni_name(member.number)
        self._prefix = store_keys.patroni_prefix(member.config.id)
        self._leader = ""
        self._peers: dict[str, PatroniMember] = {}
        """All members that Patroni lists, including this one."""
        self._is_elected = asyncio.Event()
        self._applied_settings: dict[str, Any] = {}
        self._last_progress_s, self._last_position = clock.monotonic_s(), 0
        member.primary_guards = [compare_value(self._prefix + "leader", self._name.encode())]

    async def run(self) -> None:
        """Run Patroni until cancelled. A primary then shuts down cleanly and releases the leader key.

        The tasks that track the role and the fence are not restarted, because they must see every event in order. If
        one of them fails, the job ends, and a stopped server acknowledges nothing.
        """
        member = self._member
        credentials = CredentialReloader(member, member_pgbackrest(member).command)
        revoker = LeaseRevoker(member)
        await revoker.prepare()
        args = ("python3", "-m", "patroni", member.run_dir / "patroni.yml")
        async with running_process(args, stop_signal=signal.SIGTERM) as process, asyncio.TaskGroup() as group:
            group.create_task(self._watch_cluster(), name="patroni state")
            group.create_task(self._confirm_promotion(), name="promotion")
            group.create_task(revoker.run(), name="heartbeats")
            async with supervise(member.health) as supervisor:
                member.loop(supervisor, "credentials", lambda: credentials.apply(process, self._peers.get(self._name)))
                member.loop(supervisor, "archiving", self._configure_archiving)
                member.loop(supervisor, "read sessions", ReadSessionCloser(member).apply)
                member.loop(
                    supervisor, "cluster settings", self._manage_cluster, Backoff(_CHECK_INTERVAL_S, _CHECK_INTERVAL_S)
                )
                member.loop(supervisor, "last member", self._promote_last_member)
                supervisor.every("standby repair", 5 * _CHECK_INTERVAL_S, self._repair_standby)
                await wait_for_exit(process, "Patroni")

    def _apply_key(self, key: str, value: bytes | None) -> None:
        record_name = key.removeprefix(PATRONI.prefix)
        kind, _, name = key.removeprefix(self._prefix).partition("/")
        if kind == "leader":
            self._leader = (value or b"").decode(errors="replace")
        elif kind == "members" and value:
            self._peers[name] = PATRONI_MEMBERS.decode(record_name, value)
        elif kind == "members":
            self._peers.pop(name, None)
        elif kind == "config":
            config = PATRONI_CONFIGS.decode(record_name, value or b"{}")
            self._member.requires_standby = bool(config.synchronous_mode_strict)

    async def _watch_cluster(self) -> None:
        async for event in self._member.store.watch(self._prefix):
            try:
                self._apply_key(event.key, event.value)
            except RecordUnreadable:
                log.warning("Patroni's key %s is unreadable, so its last value is used", event.key)
            own = self._peers.get(self._name, PatroniMember())
            self._member.is_promotable = (own.role, own.state) == ("replica", "running")
            self._member.set_role(self._role())
            if self._leader == self._name:
                self._is_elected.set()

    def _role(self) -> MemberRole:
        """Return the role according to Patroni's keys. Only `_confirm_promotion` makes a member the primary."""
        own = self._peers.get(self._name)
        holds_key = self._leader == self._name and (own is None or own.state == "running")
        # A healthy primary whose lease was revoked takes a new one without a restart.
        is_renewing_key = not self._leader and (own is None or own.role == "primary")
        if self._member.role == "primary" and (holds_key or is_renewing_key):
            return "primary"
        return "standby" if own and own.role == "replica" and self._is_streaming(self._name) else "starting"

    async def _confirm_promotion(self) -> None:
        """After an election, wait until the server accepts writes.

        Patroni's member key reports that up to a second late, and its `/primary` endpoint reports it too early.
        """
        env = socket_env(self._member.run_dir, self._member.ports[0])
        while await self._is_elected.wait():
            self._is_elected.clear()
            while self._leader == self._name and self._member.role != "primary":
                with contextlib.suppress(EngineFailed):
                    await query(env, _WAIT_FOR_PROMOTION_SQL)
                    if self._leader == self._name:
                        self._member.set_role("primary")
                await asyncio.sleep(_PROMOTION_POLL_INTERVAL_S)

    async def _configure_archiving(self) -> None:
        """Apply the repository's settings. A primary changes to another repository when it next checks its backups."""
        member, repository = self._member, self._member.config.repository
        queue_max_bytes = settings.wal_limit_bytes(member.config.volume_bytes)
        if repository is None:  # The last destination may now belong to another generation of the cluster.
            member_pgbackrest(member).suspend_archiving(queue_max_bytes)
            member.archive_repository = ""
        elif member.role != "primary" or member.archive_repository in ("", repository.name):
            member_pgbackrest(member).configure(repository, queue_max_bytes)
            member.archive_repository = repository.name

    async def _manage_cluster(self) -> float | None:
        """On the primary, keep the shared settings current and switch over on request."""
        member = self._member
        if member.role != "primary":
            self._applied_settings = {}
            return None
        standbys = [n for n in member.config.members if self._is_streaming(patroni_name(n))]
        await self._apply_settings(has_standby=bool(standbys))
        leaving = member.config.leaving_members
        if member.number in leaving and any(number not in leaving for number in standbys):
            # Patroni would promote a named candidate without its quorum check, which loses commits if this
            # member dies meanwhile. If it elects another leaving member, that one switches over again.
            log.info("switching over to a standby")
            await self._request("POST", "/switchover", {"leader": self._name})
        awaits_standby = member.number in leaving or (len(member.config.members) > 1 and not standbys)
        return _CHECK_INTERVAL_S if awaits_standby else None

    def _is_streaming(self, name: str) -> bool:
        """Return whether a standby streams, and is close enough to the primary that the WAL it needs still exists.

        A standby whose WAL is gone reconnects several times a second, and Patroni often reports that as streaming.
        """
        standby, leader = (self._peers.get(key, PatroniMember()) for key in (name, self._leader))
        lag_bytes = leader.xlog_location - standby.xlog_location
        is_close = lag_bytes <= settings.wal_keep_bytes(self._member.config.volume_bytes)
        return name != self._leader and standby.replication_state == "streaming" and is_close

    async def _apply_settings(self, *, has_standby: bool) -> None:
        """With three members, never acknowledge a commit that is on one disk only. With fewer, stay available."""
        desired = settings.cluster_settings(self._member.config.volume_bytes)
        is_strict = len(self._member.config.members) >= 3
        if has_standby or not is_strict:
            desired["synchronous_mode_strict"] = is_strict
        if not desired.items() <= self._applied_settings.items():
            await self._request("PATCH", "/config", desired)
            self._applied_settings = desired

    async def _repair_standby(self) -> None:
        """Copy the data again if this standby is stuck, for example because the WAL that it needs is gone."""
        own, leader = self._peers.get(self._name, PatroniMember()), self._peers.get(self._leader)
        has_source = self._leader != self._name and leader and (leader.role, leader.state) == ("primary", "running")
        # After a rewind, the server accepts no connection until it has replayed enough, so Patroni has no position.
        segment = _recovered_segment(settings.data_directory(self._member)) if own.state == "starting" else 0
        is_recovering = segment or own.state in ("running", "start failed")
        is_stuck = has_source and self._member.role == "starting" and is_recovering
        position = segment or own.xlog_location
        if not is_stuck or position != self._last_position:
            self._last_progress_s, self._last_position = clock.monotonic_s(), position
        elif clock.monotonic_s() - self._last_progress_s > REINITIALIZE_AFTER_S:
            log.warning("this standby makes no progress, so its data is copied from the primary again")
            self._last_progress_s = clock.monotonic_s()
            await self._request("POST", "/reinitialize", {"force": True})

    async def _promote_last_member(self) -> float | None:
        """Take over without a quorum if all other members are retired.

        Members are retired only while another one is the primary, or by `flynn pg promote`.
        """
        if list(self._member.config.members) != [self._member.number] or self._member.role == "primary":
            return None
        if not self._leader and self._member.is_promotable:
            log.warning("taking over as the last member")
            await self._request("POST", "/failover", {"candidate": self._name})
        return 5 * _CHECK_INTERVAL_S

    async def _request(self, method: str, path: str, body: dict[str, Any] | None = None) -> None:
        """Call the local Patroni's REST API. Raises `EngineFailed`."""
        certificate = self._member.run_dir / "tls.crt"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(cadata=self._member.config.secrets.trusted_pem)
        context.load_cert_chain(certificate, self._member.run_dir / "tls.key")
        address = f"https://127.0.0.1:{self._member.ports[1]}"
        try:
            async with HttpClient(address, tls=context, timeout_s=_API_TIMEOUT_S) as client:
                await client.request(method, path, body=body)
        except ServiceError as error:
            raise EngineFailed(f"Patroni refused {method} {path}: {error.message}") from error


def _recovered_segment(data_dir: Path) -> int:
    """Return the number of the WAL segment that the server in `data_dir` replays or waits for, or else 0."""
    for process_dir in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            title = _STARTUP_TITLE.match((process_dir / "cmdline").read_bytes())
            if title and (process_dir / "cwd").samefile(data_dir):
                return int(title[1], 16)
    return 0
