"""Switch this node to another version, check it, and roll back if a check fails.

`hostd.node.updates.start` runs this module from the boot version, so a rollback needs neither the new version nor
another node. The boot symlink changes last, after every check has passed. Earlier steps change only processes
and the run directory, so a power failure at any point leaves a node that boots a working version.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import tempfile
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from pathlib import Path

import click
import msgspec

from discovery import clock
from discovery.client import Store
from discovery.kit.config import setting_options
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Internal, NotFound, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.contexts import client_context
from hostd import cluster_lock
from hostd.cli import background
from hostd.cli.cluster import databases_without_handover
from hostd.client import NodeRecords
from hostd.config import SETTINGS, HostdConfig, load
from hostd.node import compatibility, discovery_process, self_update, updates
from hostd.node.cluster.roster import read_nodes
from hostd.tables import UPDATING_NODE
from hostd.types.cluster import HostStatus

HOSTD_START_TIMEOUT_S = 30.0
STORE_START_TIMEOUT_S = 20.0
CHECK_TIMEOUT_S = 15.0
MIN_UPTIME_S = 3.0
"""The minimum uptime of the new processes after their checks."""
INSTALL_TIMEOUT_S = 900.0
LOCK_TIMEOUT_S = 180.0
SWITCHOVER_TIMEOUT_S = 45.0
_STOP_GRACE_S = 5.0
_LOCK_TTL_S = 45
_POLL_INTERVAL_S = 0.2
_SYSTEMD_DROP_IN = Path("/run/systemd/system/hostd.service.d/update.conf")
_IMPORT_CHECK = (
    "import hostd.daemon, hostd.cli.node, hostd.cli.main, hostd.cli.switch, hostd.cli.update, discovery.daemon"
)
NodeCheck = Callable[[], Awaitable[object]]


def _log(text: str) -> None:
    with contextlib.suppress(OSError):  # a full disk must not stop a rollback
        print(text.rstrip(), flush=True)


def _failure_with_log(reason: str, output: str) -> Internal:
    """Return an error that quotes the last lines of a program's output."""
    lines = [line[:300] for line in output.strip().splitlines()[-8:]]
    return Internal(reason + "".join(f"\n    {line}" for line in lines), reason=reason, log=lines)


async def _run_command(failure_message: str, *command: str | Path, timeout_s: float) -> str:
    """Run a command and return its output. Raises `Internal`, with `failure_message` and the end of the output."""
    with tempfile.TemporaryFile() as output:  # a daemon that the command starts would keep a pipe open
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output)
        try:
            async with asyncio.timeout(timeout_s):
                reason = f"exit status {status}" if (status := await process.wait()) else ""
        except TimeoutError:
            process.kill()
            await process.wait()
            reason = f"timed out after {timeout_s:g} s"
        output.seek(0)
        text = output.read().decode(errors="replace")
    _log(text)
    if reason:
        raise _failure_with_log(f"{failure_message} ({reason})", text)
    return text


async def retry_check(failure_message: str, check: NodeCheck, timeout_s: float) -> None:
    """Repeat a check until it passes. Raises `Internal`, with `failure_message` and the last error."""
    reason = "no response"
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while True:
                try:
                    await check()
                    return
                except (ServiceError, OSError) as error:
                    reason = str(error)
                await asyncio.sleep(_POLL_INTERVAL_S)
    raise Internal(f"{failure_message} after {timeout_s:g} s: {reason}")


async def _succeeds(check: NodeCheck) -> bool:
    try:
        await check()
    except (ServiceError, OSError):
        return False
    return True


@contextlib.asynccontextmanager
async def background_task(coroutine: Coroutine[None, None, None]) -> AsyncIterator[asyncio.Task[None]]:
    """Run `coroutine` until the block ends. A `ServiceError` from the block is not wrapped in an exception group."""
    block_error = None
    async with asyncio.TaskGroup() as group:
        task = group.create_task(coroutine)
        try:
            yield task
        except ServiceError as error:
            block_error = error
        task.cancel()
    if block_error:
        raise block_error


def _file_size_bytes(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _log_since(path: Path, log_offset_bytes: int) -> str:
    return path.read_bytes()[log_offset_bytes:].decode(errors="replace") if path.exists() else ""


class VersionSwitch:
    """One update of this node."""

    def __init__(self, config: HostdConfig, store: Store) -> None:
        self._config, self._store = config, store
        self._attempt = updates.last_attempt(config)
        self._target_version, self._boot_version = self._attempt.version_id, self_update.boot_version()
        self._has_systemd = background.has_systemd()
        self._was_store_healthy = False
        self._checks: dict[str, NodeCheck] = {}

    def _report(self, step: str) -> None:
        self._attempt = msgspec.structs.replace(self._attempt, steps=(*self._attempt.steps, step))
        updates.save_attempt(self._config, self._attempt)
        _log(step)

    async def run(self) -> None:
        """Run the update and publish its outcome."""
        outcome: updates.UpdateOutcome
        try:
            await self._install()
            async with self._turn():
                outcome, error = await self._try_version()
        except Exception as exception:  # noqa: BLE001 — every failure must reach the operator
            _log(traceback.format_exc())
            self._note_reason(exception)
            outcome, error = "failed", str(exception)
        updates.save_attempt(self._config, msgspec.structs.replace(self._attempt, outcome=outcome, error=error))

    def _note_reason(self, error: Exception) -> None:
        reason = error.reason if isinstance(error, ServiceError) else str(error)
        self._attempt = msgspec.structs.replace(self._attempt, reason=reason)

    async def _install(self) -> None:
        if not self_update.is_installed(self._target_version):
            self._report(f"installing version {self._target_version}")
            with tempfile.TemporaryDirectory(prefix="hostd-update-", dir="/var/tmp") as directory:
                await self._download(Path(directory, "source.tar.zst"))
                unpack_command = ("tar", "--zstd", "-xf", f"{directory}/source.tar.zst", "-C", directory)
                await _run_command("cannot unpack the source", *unpack_command, timeout_s=60)
                script = str(self_update.provision_script(Path(directory, "source")))
                await _run_command(
                    f"cannot install version {self._target_version}",
                    "bash",
                    script,
                    "install",
                    timeout_s=INSTALL_TIMEOUT_S,
                )
            if not self_update.is_installed(self._target_version):
                raise Internal(f"the downloaded source does not have the hash {self._target_version}")
        python = self_update.version_dir(self._target_version) / "bin/python3"
        await _run_command(
            f"cannot import version {self._target_version}", python, "-I", "-c", _IMPORT_CHECK, timeout_s=60
        )
        source_dir = self_update.version_dir(self._target_version) / "source"
        compatibility.check_source(source_dir, self._target_version, self._config.state_dir)

    async def _download(self, path: Path) -> None:
        reasons = []
        for node_id in sorted(read_nodes(self._config).keys() - {self._config.host_id}):
            try:
                async with HttpClient(updates.node_address(self._config, node_id), timeout_s=60) as node_client:
                    path.write_bytes(await node_client.request("GET", f"/programs/{self._target_version}"))
                return
            except ServiceError as error:
                reasons.append(f"{node_id}: {error.message}")
        raise NotFound(f"no reachable node has version {self._target_version} ({'; '.join(reasons)})")

    @contextlib.asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Exclude other nodes and operations, and keep this node registered. Do neither if the store is unavailable."""
        with contextlib.suppress(Internal):
            await retry_check("no store", lambda: updates.check_store(self._config), 2 * updates.PROBE_TIMEOUT_S)
            self._was_store_healthy = True
        if not self._was_store_healthy:
            self._report("the store was not working before the update")
            yield
            return
        lease = await self._store.lease_grant(_LOCK_TTL_S)
        try:
            async with background_task(self._renew_lease(lease)):
                await retry_check("the update has not begun", lambda: self._begin_turn(lease), LOCK_TIMEOUT_S)
                async with background_task(updates.keep_registered(self._store, self._config.host_id)):
                    await self._wait_for_switchovers()
                    yield
        finally:
            await _succeeds(lambda: self._store.lease_revoke(lease))

    async def _wait_for_switchovers(self) -> None:
        """Wait for this node's database primaries to hand over, which the controller requests in the node's turn.

        A primary cannot send its heartbeat while its node's store restarts, and its standbys would then depose it.
        The update continues after the timeout, because the new version may be what repairs the database.
        """
        records, node_id = NodeRecords(self._store), self._config.host_id

        async def check() -> None:
            needed_volumes = await records.volumes(node_id)
            app_ids = {volume.app_id for volume in needed_volumes if volume.is_database_member}
            if names := databases_without_handover(node_id, app_ids, needed_volumes, await records.all_volumes())[0]:
                raise Unavailable(f"no other node is the primary of {', '.join(names)}")

        if not await _succeeds(check):
            self._report("waiting for database primaries to hand over")
            try:
                await retry_check("continuing without a switchover", check, SWITCHOVER_TIMEOUT_S)
            except Internal as error:
                self._report(error.message)

    async def _renew_lease(self, lease: int) -> None:
        while True:
            await asyncio.sleep(_LOCK_TTL_S / 9)
            await _succeeds(lambda: self._store.lease_keep_alive(lease))

    async def _begin_turn(self, lease: int) -> None:
        """Name this node in `UPDATING_NODE`, alone or as a part of `hostd update`. Raises `ClusterBusy`."""

        async def write(transaction: Transaction) -> None:
            holder, node = await cluster_lock.current_holder(transaction), await transaction.get(UPDATING_NODE)
            if holder and holder.operation != "update":
                raise holder.busy_error()
            if node and node != self._config.host_id:  # a record in this node's name is stale and can be replaced
                raise cluster_lock.LockHolder.parse(node).busy_error()
            await transaction.put(UPDATING_NODE, "", self._config.host_id, lease=lease)

        await transact(self._store, write)

    async def _try_version(self) -> tuple[updates.UpdateOutcome, str]:
        # A check that already fails, on a full disk for example, cannot be attributed to the new version.
        for failure_message, check in (
            ("hostd is unreachable by TCP", self._check_api),
            ("jobs do not start", self._check_job),
        ):
            if await _succeeds(check):
                self._checks[failure_message] = check
        self_update.store_candidate_file(self._config).unlink(missing_ok=True)
        try:
            if await self._running_version() != self._target_version:
                self._report("restarting hostd; jobs keep running")
                await self._restart_hostd(self._target_version)
            if self._config.has_discovery and self._store_version() != self._target_version:
                if blockers := await updates.quorum_blockers(self._config):
                    await self._verify()
                    self._report(f"to keep the quorum, the store's restart waits for {', '.join(blockers)}")
                    return "postponed", ""
                self._report("restarting the store")
                self_update.store_candidate_file(self._config).write_text(self._target_version)
                await self._restart_store(self._target_version, STORE_START_TIMEOUT_S)
            await self._verify()
            await self._activate(self._target_version)
        except Exception as error:  # noqa: BLE001 — after any failure, the node must return to the old version
            _log(traceback.format_exc())
            self._note_reason(error)
            try:
                await self._roll_back()
            except (ServiceError, OSError) as rollback_error:
                return (
                    "failed",
                    f"{error}\n  the rollback to version {self._boot_version} also failed: {rollback_error}",
                )
            return "rolled-back", str(error)
        return "updated", ""

    async def _verify(self) -> None:
        self._report("checking the node")
        initial_pids = self._pids()
        stable_at_s = clock.monotonic_s() + MIN_UPTIME_S
        for failure_message, check in self._checks.items():
            await retry_check(failure_message, check, CHECK_TIMEOUT_S)
        await asyncio.sleep(max(0.0, stable_at_s - clock.monotonic_s()))
        for (name, pid), current_pid in zip(initial_pids.items(), self._pids().values(), strict=True):
            if current_pid != pid:
                path = discovery_process.log_path(self._config) if name == "the store" else self._config.daemon_log
                output = _log_since(path, max(0, _file_size_bytes(path) - 4000))
                raise _failure_with_log(f"{name} exited shortly after it started", output)
        await self._status()

    def _pids(self) -> dict[str, int]:
        return {"hostd": background.daemon_pid(self._config), "the store": discovery_process.find_pid(self._config)}

    async def _roll_back(self) -> None:
        self._report(f"rolling back to version {self._boot_version}")
        self_update.store_candidate_file(self._config).unlink(missing_ok=True)
        if self_update.boot_version() != self._boot_version:
            await self._activate(self._boot_version)
        if self._config.has_discovery and self._store_version() != self._boot_version:
            # Restart the store first, so that hostd can register again. If this fails, the old hostd starts the store.
            await _succeeds(lambda: self._restart_store(self._boot_version, STORE_START_TIMEOUT_S / 2))
        await self._restart_hostd(self._boot_version)
        self._set_systemd_version(None)
        await self._reload_systemd()

    async def _activate(self, version_id: str) -> None:
        script = self_update.provision_script(self_update.version_dir(version_id) / "source")
        await _run_command(f"cannot activate version {version_id}", "bash", script, "activate", timeout_s=60)

    # hostd

    async def _status(self) -> HostStatus:
        async with HttpClient(f"unix://{self._config.api_socket}", timeout_s=CHECK_TIMEOUT_S) as hostd:
            return await hostd.request("GET", "/status", into=HostStatus)

    async def _running_version(self) -> str:
        try:
            return (await self._status()).version_id
        except ServiceError:
            return ""

    async def _restart_hostd(self, version_id: str) -> None:
        old_lease = 0
        with contextlib.suppress(ServiceError):
            old_lease = await updates.host_lease(self._store, self._config.host_id) if self._was_store_healthy else 0
        log_offset_bytes = _file_size_bytes(self._config.daemon_log)

        async def check() -> None:
            if (running_version := (await self._status()).version_id) != version_id:
                raise Unavailable(f"it runs version {running_version}")
            if self._was_store_healthy and await updates.host_lease(self._store, self._config.host_id) in (
                0,
                old_lease,
            ):
                raise Unavailable("it has not registered in the store")

        try:
            await self._start_hostd(version_id)
            await retry_check("hostd is not healthy", check, CHECK_TIMEOUT_S)
        except Internal as error:
            if self._has_systemd:
                journal = ("journalctl", "--unit=hostd", "--lines=30", "--output=cat", "_TRANSPORT=stdout")
                output = await _run_command("cannot read the journal", *journal, timeout_s=10)
            else:
                output = _log_since(self._config.daemon_log, log_offset_bytes)
            if not output.strip():
                raise
            raise _failure_with_log(error.reason, output) from error

    async def _start_hostd(self, version_id: str) -> None:
        if self._has_systemd:
            self._set_systemd_version(version_id)
            await self._reload_systemd()
            await _run_command("hostd did not stop", "systemctl", "stop", "hostd", timeout_s=HOSTD_START_TIMEOUT_S)
        # This is also needed under systemd, because `hostd up` starts a daemon outside the unit.
        await asyncio.to_thread(background.stop_daemon, self._config, _STOP_GRACE_S)
        if self._has_systemd:
            await _run_command(
                "hostd did not start", "systemctl", "start", "hostd", timeout_s=HOSTD_START_TIMEOUT_S + _STOP_GRACE_S
            )
        else:
            await _run_command(
                "hostd did not start",
                self_update.version_dir(version_id) / "bin/hostd",
                "up",
                timeout_s=HOSTD_START_TIMEOUT_S,
            )

    def _set_systemd_version(self, version_id: str | None) -> None:
        """Override the version that the unit starts until the next boot. `None` removes the override."""
        if self._has_systemd and version_id is None:
            _SYSTEMD_DROP_IN.unlink(missing_ok=True)
        elif self._has_systemd and version_id is not None:
            _SYSTEMD_DROP_IN.parent.mkdir(exist_ok=True)
            _SYSTEMD_DROP_IN.write_text(
                f"[Service]\nExecStart=\nExecStart={self_update.version_dir(version_id)}/bin/hostd daemon\n"
                f"TimeoutStartSec={HOSTD_START_TIMEOUT_S:g}\nTimeoutStopSec={_STOP_GRACE_S:g}\n"
            )

    async def _reload_systemd(self) -> None:
        if self._has_systemd:
            await _run_command("cannot reload systemd", "systemctl", "daemon-reload", timeout_s=60)

    async def _check_api(self) -> None:
        """Call this node's API as the other nodes do. Without it, no later update could reach the node."""
        config = self._config
        pem_file, port = str(config.member_pem), config.api_listen.rpartition(":")[2] or "0"
        tls = client_context(pem_file, pem_file, (config.tls_dir / "ca.pem").read_text())
        async with HttpClient(
            f"https://{(await self._status()).host_ip}:{port}", tls=tls, timeout_s=CHECK_TIMEOUT_S
        ) as hostd:
            await hostd.request("GET", "/update")

    async def _check_job(self) -> None:
        hostd_path = self_update.version_dir(await self._running_version() or self._boot_version) / "bin/hostd"
        name = f"update-check-{secrets.token_hex(4)}"
        try:
            await _run_command(
                "a test job failed", hostd_path, "run", "--name", name, "--", "/bin/true", timeout_s=CHECK_TIMEOUT_S
            )
        finally:
            async with HttpClient(f"unix://{self._config.api_socket}", timeout_s=CHECK_TIMEOUT_S) as api:
                await _succeeds(lambda: api.request("DELETE", f"/jobs/{name}"))

    # the store

    def _store_version(self) -> str:
        return self_update.version_of_process(discovery_process.find_pid(self._config))

    async def _restart_store(self, version_id: str, timeout_s: float) -> None:
        """Stop the store's process, and wait until hostd has started a working one from `version_id`."""
        path = discovery_process.log_path(self._config)
        if pid := discovery_process.find_pid(self._config):
            await asyncio.to_thread(background.terminate, pid, _STOP_GRACE_S)
        log_offset_bytes, deadline_s = _file_size_bytes(path), clock.monotonic_s() + timeout_s
        first_pid, reason = 0, "hostd has not started it"
        while clock.monotonic_s() < deadline_s:
            pid = discovery_process.find_pid(self._config)
            if first_pid and pid != first_pid:
                raise _failure_with_log("the store exited after it started", _log_since(path, log_offset_bytes))
            if self_update.version_of_process(pid) == version_id:
                first_pid = pid
                try:
                    return await self._check_store()
                except ServiceError as error:
                    reason = error.message
            await asyncio.sleep(_POLL_INTERVAL_S / 4)
        output = _log_since(path, log_offset_bytes)
        raise _failure_with_log(f"the store is not healthy after {timeout_s:g} s: {reason}", output)

    async def _check_store(self) -> None:
        async with HttpClient(f"unix://{self._config.discovery_socket}", timeout_s=updates.PROBE_TIMEOUT_S) as store:
            await store.request("GET", "/status")
        if self._was_store_healthy:  # otherwise the quorum may need other nodes to be repaired first
            await self._store.lease_revoke(await self._store.lease_grant(_LOCK_TTL_S))
            await updates.check_store(self._config)


async def _main(config: HostdConfig) -> None:
    async with updates.open_store(config) as store:
        await VersionSwitch(config, store).run()


# When a postponed update resumes, a newer hostd starts this program with all of its own settings.
@click.command(context_settings={"ignore_unknown_options": True, "allow_extra_args": True})
@setting_options(SETTINGS)
def main(**settings: str | None) -> None:
    """Run the update that `hostd.node.updates.start` has recorded."""
    os.umask(0o022)
    os.environ.setdefault("HOME", "/root")
    for name in ("PROVISION_HAS_LOCK", "JOIN_URL"):  # inherited from the command that started hostd
        os.environ.pop(name, None)
    os.environ["HOSTD_PREFIX"] = str(self_update.INSTALL_PREFIX)
    asyncio.run(_main(load(settings)))


if __name__ == "__main__":
    main()
