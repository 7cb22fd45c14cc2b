"""The main process of a member's job: run the server, apply its configuration, report its state and take backups.

An agent with nothing to do hands over to `controller.appliances.idle`, which later executes it again with one argument.

Environment variables: FLYNN_APP_ID (the appliance), MEMBER, MEMORY_BYTES, EXTENSIONS, PORT_i, and STORE_URL with its
files.
"""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import logging
import math
import os
import shutil
import signal
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from controller import tables
from controller.appliances import store_keys
from controller.appliances.handover import Handover, WatchedRange, go_idle, read_range, resume
from controller.appliances.idle import probe_disk, used_percent
from controller.appliances.primary import PrimaryTasks
from controller.appliances.providers.base import RUN_DIR, URGENT_BACKOFF, LocalMember, Provider
from controller.appliances.providers.registry import server_provider
from controller.appliances.write_probe import PROBE_INTERVAL_S, PROBE_RETRY_DELAY_S, find_write_failures
from controller.model.errors import EngineFailed
from controller.model.resources import (
    JOB_UID,
    ApplianceConfig,
    MemberReport,
    SessionUsage,
    WriteFailure,
)
from discovery import clock
from discovery.client import Store, compare_exists
from discovery.errors import LeaseNotFound
from discovery.kit.health import first_leaf
from discovery.kit.heap import with_heap_trimming
from discovery.kit.informer import Informers
from discovery.kit.logging import configure
from discovery.kit.supervisor import Supervisor, supervise
from discovery.wire.errors import Conflict, ServiceError
from discovery.wire.tls.contexts import client_context
from hostd.limits import LIMIT_CHECK_INTERVAL_S, relevant_count
from hostd.tables import PRIMARIES, STANDBYS

log = logging.getLogger("controller.appliances.agent")  # __name__ is "__main__" here
DATA_DIR = Path("/data")
REPLICATED_HEARTBEAT_TTL_S, SINGLE_HEARTBEAT_TTL_S = 3, 10
"""The heartbeat is renewed four times per TTL. Its expiry starts a failover, if there are other members."""
DISK_CHECK_INTERVAL_S = 10.0
QUIET_S = 10.0
"""How long a member's keys must stay unchanged before its agent goes idle."""
IDLE_MIN_S, IDLE_MAX_S = 30.0, 3600.0
_IDLE_VOLUME_PERCENT_MAX = 90
_DISK_FULL_THRESHOLD_BYTES = 1024 * 1024
_STORE_TIMEOUT_S = 2.0
_REPORT_REPAIR_INTERVAL_S = 60.0


class MemberAgent:
    """The tasks of one member."""

    def __init__(self, member: LocalMember, job_id: str, resumed: Handover | None = None) -> None:
        self._member = member
        self._job_id = job_id
        self._provider = server_provider(member.config.provider)
        self._volume_used_percent = 0
        self._write_failures: tuple[WriteFailure, ...] = ()
        self._session_usage: tuple[SessionUsage, ...] = ()
        self._lease = resumed.lease if resumed else 0
        self._lease_ttl_s = SINGLE_HEARTBEAT_TTL_S
        self._published = resumed.report if resumed else None
        self._published_s = 0.0
        self._resumed_statuses = resumed.statuses if resumed else {}
        self._resuming_until_s = clock.monotonic_s() + SINGLE_HEARTBEAT_TTL_S if resumed else -math.inf
        self._primary_tasks: PrimaryTasks | None = None

    async def run(self) -> None:
        """Run until cancelled, or until the server, its disks or its address fail. Only a new job can fix those.

        The heartbeat continues during a clean shutdown, but ends at once if a disk fails.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._supervise_tasks(), name="tasks")
            group.create_task(self._check_disks(), name="disks")
            await self._provider.serve(self._member)

    async def idle_when_possible(self) -> None:
        """Replace this process with `controller.appliances.idle` once it has nothing to do."""
        member = self._member
        previous_ranges: tuple[WatchedRange, ...] = ()
        prefixes = (store_keys.appliance_prefix(member.config.id), PRIMARIES.key(f"{member.config.name}/"))
        while True:
            await asyncio.sleep(QUIET_S)
            ranges: tuple[WatchedRange, ...] = ()
            with suppress(ServiceError):
                if self._handover(ranges):
                    ranges = tuple([await read_range(member.store, prefix) for prefix in prefixes])
            if ranges and ranges == previous_ranges and (handover := self._handover(ranges)):
                go_idle(handover)
            previous_ranges = ranges

    def _handover(self, ranges: tuple[WatchedRange, ...]) -> Handover | None:
        member, tasks, report = self._member, self._primary_tasks, self._published
        if tasks is None or report != self._report() or len(member.config.members) > 1:
            return None
        has_fault = member.health.has_failures or self._write_failures or self._session_usage
        duration_s, server = min(tasks.idle_duration_s(), IDLE_MAX_S), self._provider.idle_server(member)
        if has_fault or self._volume_used_percent > _IDLE_VOLUME_PERCENT_MAX or duration_s < IDLE_MIN_S or not server:
            return None
        return Handover(
            server=server,
            duration_s=duration_s,
            lease=self._lease,
            report=self._report(),
            watched_ranges=ranges,
            data_dir=str(member.data_dir),
            run_dir=str(member.run_dir),
            config=member.config,
            has_database_records=member.has_database_records,
            statuses=tasks.statuses,
            admin_password=member.admin_password,
        )

    async def _supervise_tasks(self) -> None:
        member = self._member

        def has_moved() -> bool:
            return member.config.members.get(member.number, "") not in (member.host_ip, "")

        async with supervise(member.health) as supervisor:
            member.loop(supervisor, "heartbeat", self._send_heartbeat, URGENT_BACKOFF)
            _follow_config(supervisor, member.store, member.config.id, self._set_config)
            supervisor.start("primary", self._act_as_primary)
            await member.notifier.wait_until(has_moved, None)
        raise Conflict("the address of this node has changed, so the server must restart")

    def _set_config(self, config: ApplianceConfig, has_database_records: bool) -> None:
        self._member.config, self._member.has_database_records = config, has_database_records
        self._member.notifier.notify()

    async def _send_heartbeat(self) -> float:
        member, store = self._member, self._member.store
        has_urgent_failover = self._provider.has_urgent_failover(member.config)
        ttl_s = REPLICATED_HEARTBEAT_TTL_S if has_urgent_failover else SINGLE_HEARTBEAT_TTL_S
        if ttl_s != self._lease_ttl_s:  # The report moves to the new lease before the old one expires.
            self._lease, self._lease_ttl_s, self._published = 0, ttl_s, None
        try:
            if self._lease:
                ttl_s = await store.lease_keep_alive(self._lease)  # A slow store grants more than was requested.
        except LeaseNotFound:
            self._lease, self._published = 0, None
        self._lease = self._lease or await store.lease_grant(ttl_s)
        if member.role == "starting" and self._published and clock.monotonic_s() < self._resuming_until_s:
            return ttl_s / 4  # The server has not stopped, and the provider is about to take it over.
        report = self._report()
        if report != self._published or clock.monotonic_s() - self._published_s >= _REPORT_REPAIR_INTERVAL_S:
            self._published = None  # The outcome of a failed write is unknown.
            name = f"{member.config.id}/members/{member.number}"
            await tables.MEMBER_REPORTS.put(store, name, report, lease=self._lease)
            if has_urgent_failover:
                await self._announce_standby(is_standby=report.role == "standby")
            self._published, self._published_s = report, clock.monotonic_s()
        return ttl_s / 4

    def _report(self) -> MemberReport:
        member = self._member
        secrets_revision = member.secrets_revision if self._provider.uses_secrets else member.config.secrets.revision
        return MemberReport(
            job_id=self._job_id,
            role=member.role,
            secrets_revision=secrets_revision or msgspec.UNSET,
            write_failures=self._write_failures or msgspec.UNSET,
            session_usage=self._session_usage or msgspec.UNSET,
            volume_used_percent=self._volume_used_percent,
            is_promotable=member.is_promotable,
            requires_standby=member.requires_standby,
            failing_tasks=tuple(failure.task for failure in member.health.problems()) or msgspec.UNSET,
        )

    async def _announce_standby(self, *, is_standby: bool) -> None:
        """Offer this member for read-only sessions for as long as it streams and its heartbeat lasts."""
        member = self._member
        name = f"{member.config.name}/standbys/{member.number}"
        if is_standby:
            await STANDBYS.put(member.store, name, self._job_id, lease=self._lease)
        else:
            await STANDBYS.delete(member.store, name)

    async def _check_disks(self) -> None:
        """Measure the volume, and end the job if its disks cannot be written, such as when the host's disk is full.

        After a write error, a file system may stay unusable, and its cache may show data that is not on the disk. Only
        a new mount fixes that. The server itself handles a volume that is merely full.
        """
        member = self._member
        while True:
            self._volume_used_percent = used_percent(member.data_dir)
            for directory in (member.run_dir, member.data_dir):
                try:
                    await asyncio.to_thread(probe_disk, directory)
                except OSError as error:
                    if error.errno != errno.ENOSPC or shutil.disk_usage(directory).free > _DISK_FULL_THRESHOLD_BYTES:
                        raise Conflict(
                            f"cannot write to {directory}: {error.strerror}; check the node's disk"
                        ) from error
            await asyncio.sleep(DISK_CHECK_INTERVAL_S)

    async def _act_as_primary(self) -> None:
        member = self._member
        while True:
            await member.notifier.wait_until(lambda: member.role == "primary", None)
            if clock.monotonic_s() >= self._resuming_until_s:
                log.info("this member is the primary")
            async with supervise(member.health) as supervisor:
                self._primary_tasks = PrimaryTasks(member, self._provider, self._job_id, self._resumed_statuses)
                self._primary_tasks.start(supervisor)
                if isinstance(self._provider, Provider):
                    supervisor.loop("write probe", partial(self._probe_write, self._provider))
                    supervisor.loop("session count", partial(self._count_sessions, self._provider))
                await member.notifier.wait_until(lambda: member.role != "primary", None)
            self._write_failures, self._session_usage = (), ()
            self._primary_tasks, self._resumed_statuses = None, {}

    async def _count_sessions(self, provider: Provider) -> float:
        """Note the limits that are nearly reached. The write probe reports a full or failing server as an outage."""
        with suppress(EngineFailed):
            usages = await provider.session_usage(self._member)
            self._session_usage = tuple(
                item for item in usages if relevant_count(item.maximum) <= item.used < item.maximum
            )
        return LIMIT_CHECK_INTERVAL_S

    async def _probe_write(self, provider: Provider) -> float:
        failures = await find_write_failures(provider, self._member)
        if failures != self._write_failures:
            log.info("write probe: %s", ", ".join(item.detail or item.cause for item in failures) or "succeeded")
            self._write_failures = failures
            self._member.notifier.notify()  # sends the heartbeat
        return PROBE_RETRY_DELAY_S if any(not item.database for item in failures) else PROBE_INTERVAL_S


def _follow_config(
    supervisor: Supervisor, store: Store, appliance_id: str, on_change: Callable[[ApplianceConfig, bool], None]
) -> None:
    """Pass each configuration to `on_change`, with all its databases, and whether those have their own records.

    An unreadable record keeps its last value. The tables are narrowed to the keys that the job's grant covers.
    """
    prefix = store_keys.appliance_prefix(appliance_id)
    configs = dataclasses.replace(tables.APPLIANCE_CONFIGS, prefix=prefix + "config", name_pattern="")
    databases = dataclasses.replace(tables.DATABASE_CONFIGS, prefix=prefix + "database_configs/", name_pattern="")
    informers = Informers(store, supervisor)
    informers.watch_together(configs, databases)

    async def apply() -> None:
        if (config := informers.of(configs).last_known.get("")) is not None:
            separate = () if config.databases else tuple(informers.of(databases).last_known.values())
            on_change(msgspec.structs.replace(config, databases=config.databases or separate), bool(separate))

    loop = supervisor.loop("configuration", apply)
    informers.of(configs).subscribe(loop.wake)
    informers.of(databases).subscribe(loop.wake)


async def _wait_for_membership(store: Store, appliance_id: str, number: int) -> tuple[ApplianceConfig, bool]:
    """Return the first configuration that lists this member. A retired member must not start its server."""
    listings: asyncio.Queue[tuple[ApplianceConfig, bool]] = asyncio.Queue()

    def on_change(config: ApplianceConfig, has_database_records: bool) -> None:
        if config.members.get(number):
            listings.put_nowait((config, has_database_records))

    async with supervise() as supervisor:
        _follow_config(supervisor, store, appliance_id, on_change)
        return await listings.get()


async def serve(env: Mapping[str, str], resumed: Handover | None = None) -> None:
    """Run the member until SIGTERM."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    tls = client_context(env["STORE_CERT"], env["STORE_KEY"], Path(env["STORE_CA"]).read_text(encoding="ascii"))
    async with Store(env["STORE_URL"], tls=tls, timeout_s=_STORE_TIMEOUT_S) as store:
        number = int(env["MEMBER"])
        if resumed:
            config, has_database_records = resumed.config, resumed.has_database_records
        else:
            config, has_database_records = await _wait_for_membership(store, env["FLYNN_APP_ID"], number)
        member = LocalMember(
            number=number,
            config=config,
            has_database_records=has_database_records,
            store=store,
            data_dir=DATA_DIR,
            run_dir=RUN_DIR,
            host_ip=config.members[number],
            ports=tuple(int(env[f"PORT_{index}"]) for index in range(server_provider(config.provider).port_count)),
            memory_bytes=int(env["MEMORY_BYTES"]),
            extensions=tuple(env.get("EXTENSIONS", "").split()),
            # A deleted server runs for a moment longer, and must not write its keys again. An election replaces this.
            primary_guards=[compare_exists(store_keys.config_key(config.id))],
        )
        if resumed:
            member.resumed_server, member.admin_password = resumed.server, resumed.admin_password
        agent = MemberAgent(member, env["HOSTNAME"], resumed)
        async with supervise(member.health) as supervisor:
            supervisor.start("idle check", agent.idle_when_possible)
            await agent.run()


def _drop_privileges() -> None:
    if DATA_DIR.stat().st_uid != JOB_UID:
        os.chown(DATA_DIR, JOB_UID, JOB_UID)
    os.setgroups([])
    os.setuid(JOB_UID)
    os.umask(0o077)
    RUN_DIR.mkdir()


def main() -> int:
    """Take ownership of the volume and drop root privileges, or resume an idle member. Then run the member."""
    configure()
    resumed = resume(int(sys.argv[1])) if sys.argv[1:] else None
    if not resumed:
        _drop_privileges()
    status = 0
    try:
        asyncio.run(with_heap_trimming(serve(os.environ, resumed)))
    except* asyncio.CancelledError:
        log.info("stopped")
    except* ServiceError as errors:
        log.error("%s", first_leaf(errors))
        status = 1
    return status


if __name__ == "__main__":
    raise SystemExit(main())
