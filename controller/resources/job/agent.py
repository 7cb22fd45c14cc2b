"""The main process of a member's job: run the server, apply its configuration, report its state and take backups.

Environment variables: FLYNN_APP_ID (the appliance), MEMBER, MEMORY_BYTES, PORT_i, and STORE_URL with its files.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import shutil
import signal
import tempfile
from collections.abc import Mapping
from pathlib import Path

import msgspec

from controller.model.resources import JOB_UID, ApplianceConfig, MemberReport
from controller.resources import store_keys
from controller.resources.job.primary import PrimaryTasks
from controller.resources.providers.base import LocalMember
from controller.resources.providers.registry import server_provider
from discovery.client import Store
from discovery.errors import LeaseNotFound
from discovery.wire.errors import Conflict, ServiceError
from discovery.wire.logging import configure
from discovery.wire.tls.contexts import client_context

log = logging.getLogger(__name__)
DATA_DIR = Path("/data")
RUN_DIR = Path("/tmp/member")
"""The same in every job, because settings on the volume refer to it. Patroni archives with them before a rewind."""
REPLICATED_HEARTBEAT_TTL_S, SINGLE_HEARTBEAT_TTL_S = 3, 20
"""The heartbeat is renewed four times per TTL. Its expiry starts a failover, if there are other members."""
DISK_CHECK_INTERVAL_S = 10.0
_DISK_FULL_THRESHOLD_BYTES = 1024 * 1024
_STORE_TIMEOUT_S = 2.0
_RETRY_DELAY_S = 0.25


class MemberAgent:
    """The tasks of one member."""

    def __init__(self, member: LocalMember, job_id: str) -> None:
        self._member = member
        self._job_id = job_id
        self._provider = server_provider(member.config.provider)
        self._volume_used_percent = 0

    async def run(self) -> None:
        """Run until cancelled or until the server fails."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_heartbeats(), name="heartbeat")
            group.create_task(self._watch_config(), name="config")
            group.create_task(self._check_disks(), name="disks")
            group.create_task(self._act_as_primary(), name="primary")
            await self._provider.serve(self._member)

    async def _watch_config(self) -> None:
        member = self._member
        async for event in member.store.watch(store_keys.config_key(member.config.id)):
            if event.value is not None:
                member.config = msgspec.json.decode(event.value, type=ApplianceConfig)
                if member.config.members.get(member.number, member.host_ip) not in (member.host_ip, ""):
                    raise Conflict("the address of this node has changed, so the server must restart")
                member.notifier.notify()

    async def _send_heartbeats(self) -> None:
        member, store = self._member, self._member.store
        ttl_s = REPLICATED_HEARTBEAT_TTL_S if self._provider.members_max > 1 else SINGLE_HEARTBEAT_TTL_S
        lease, published, is_failing = 0, None, False
        while True:
            version = member.notifier.version
            status = MemberReport(
                job_id=self._job_id,
                role=member.role,
                volume_used_percent=self._volume_used_percent,
                is_promotable=member.is_promotable,
                requires_standby=member.requires_standby,
            )
            try:
                if lease:
                    await store.lease_keep_alive(lease)
                lease = lease or await store.lease_grant(ttl_s)
                if status != published:
                    key = store_keys.heartbeat_key(member.config.id, member.number)
                    await store.put(key, msgspec.json.encode(status), lease=lease)
                published, is_failing = status, False
            except LeaseNotFound:
                lease, published = 0, None
                continue
            except ServiceError as error:
                if not is_failing:
                    log.warning("failed to send the heartbeat: %s", error.message)
                is_failing = True
            await member.notifier.wait(version, _RETRY_DELAY_S if is_failing else ttl_s / 4)

    async def _check_disks(self) -> None:
        """Measure the volume, and end the job if its disks cannot be written, such as when the host's disk is full.

        After a write error, a file system may stay unusable, and its cache may show data that is not on the disk. Only
        a new mount fixes that. The server itself handles a volume that is merely full.
        """
        member = self._member
        while True:
            usage = shutil.disk_usage(member.data_dir)
            self._volume_used_percent = 100 * usage.used // (usage.used + usage.free)
            for directory in (member.run_dir, member.data_dir):
                try:
                    await asyncio.to_thread(_write_probe, directory)
                except OSError as error:
                    if error.errno != errno.ENOSPC or shutil.disk_usage(directory).free > _DISK_FULL_THRESHOLD_BYTES:
                        raise Conflict(
                            f"cannot write to {directory}: {error.strerror}; check the node's disk"
                        ) from error
            await asyncio.sleep(DISK_CHECK_INTERVAL_S)

    async def _act_as_primary(self) -> None:
        member = self._member
        while True:
            await self._wait_for_role(is_primary=True)
            log.info("this member is the primary")
            async with asyncio.TaskGroup() as group:
                primary_task = group.create_task(PrimaryTasks(member, self._provider, self._job_id).run())
                await self._wait_for_role(is_primary=False)
                primary_task.cancel()

    async def _wait_for_role(self, *, is_primary: bool) -> None:
        while (self._member.role == "primary") != is_primary:
            await self._member.changed()


def _write_probe(directory: Path) -> None:
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(b"probe")
        os.fsync(file.fileno())


async def _wait_for_membership(store: Store, appliance_id: str, number: int) -> ApplianceConfig:
    """Return the first configuration that lists this member. A retired member must not start its server."""
    async with contextlib.aclosing(store.watch(store_keys.config_key(appliance_id))) as events:
        async for event in events:
            if event.value and (config := msgspec.json.decode(event.value, type=ApplianceConfig)).members.get(number):
                return config
    raise AssertionError("a watch never ends")


async def serve(env: Mapping[str, str]) -> None:
    """Run the member until SIGTERM."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    tls = client_context(env["STORE_CERT"], env["STORE_KEY"], Path(env["STORE_CA"]).read_text(encoding="ascii"))
    async with Store(env["STORE_URL"], tls=tls, timeout_s=_STORE_TIMEOUT_S) as store:
        number = int(env["MEMBER"])
        config = await _wait_for_membership(store, env["FLYNN_APP_ID"], number)
        member = LocalMember(
            number=number,
            config=config,
            store=store,
            data_dir=DATA_DIR,
            run_dir=RUN_DIR,
            host_ip=config.members[number],
            ports=tuple(int(env[f"PORT_{index}"]) for index in range(server_provider(config.provider).port_count)),
            memory_bytes=int(env["MEMORY_BYTES"]),
        )
        await MemberAgent(member, env["HOSTNAME"]).run()


def main() -> int:
    """Take ownership of the volume, drop root privileges, and run the member."""
    configure()
    if DATA_DIR.stat().st_uid != JOB_UID:
        os.chown(DATA_DIR, JOB_UID, JOB_UID)
    os.setgroups([])
    os.setuid(JOB_UID)
    os.umask(0o077)
    RUN_DIR.mkdir()
    status = 0
    try:
        asyncio.run(serve(os.environ))
    except* asyncio.CancelledError:
        log.info("stopped")
    except* ServiceError as errors:
        error: BaseException = errors
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        log.error("%s", error)
        status = 1
    return status


if __name__ == "__main__":
    raise SystemExit(main())
