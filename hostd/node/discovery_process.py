"""Supervise this node's discovery daemon, which runs as a plain child of the spawner and not as a job.

It keeps running while hostd restarts, and a new spawner adopts it. If it exits, it is restarted with exponential
backoff. It logs to a file, so that it never blocks on hostd.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, Unavailable
from hostd.config import ANY_ADDRESS, DEFAULT_ELECTION_TIMEOUT_S, MALLOC_ENV, HostdConfig
from hostd.errors import JobNotFound
from hostd.node import self_update
from hostd.node.cluster.roster import read_nodes
from hostd.node.identity import node_uuid
from hostd.runtime import priority
from hostd.runtime.cgroup.tree import CgroupStep
from hostd.runtime.spawner import adoption
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.spawner.messages import AdoptionInfo, ProcessExit, SpawnerListing, SpawnRequest

log = logging.getLogger(__name__)

PROCESS_ID = "discovery"
_BACKOFF = Backoff(min_s=0.2, max_s=5.0)
_STOP_TIMEOUT_S = 10.0


def command_prefix(config: HostdConfig) -> tuple[str, ...]:
    """Return the start of the daemon's command line, which identifies it regardless of its other settings."""
    version_id = self_update.store_version(config)
    python = str(self_update.version_dir(version_id) / "bin/python3") if version_id else sys.executable
    return (python, "-I", "-m", "discovery.daemon", f"--state-dir={config.discovery_state_dir}")


def find_pid(config: HostdConfig) -> int:
    """Return the pid of this node's discovery daemon, whichever version it runs, or 0 if there is none."""
    process = adoption.find_command(command_prefix(config), any_executable=True)
    if process is None:
        return 0
    os.close(process.pidfd)
    return process.pid


def command(config: HostdConfig) -> tuple[str, ...]:
    """Return the command line of the daemon."""
    return (
        *command_prefix(config),
        f"--socket={config.discovery_socket}",
        f"--dns-address={config.gateway}:53",
        f"--raft-address={config.resolve_listen_address(config.raft_address)}",
        f"--member-id={config.host_id}",
        f"--node-uuid={node_uuid(config)}",
        *_member_flags(config),
        *_api_flags(config),
    )


def _member_flags(config: HostdConfig) -> tuple[str, ...]:
    """Return the flags that configure the daemon as a Raft member, or as a proxy for the external store."""
    if config.store:
        return (f"--members={config.store}", f"--tls-ca={config.store_ca}", f"--tls-cert={config.store_cert}")
    flags = (f"--tls-ca={config.tls_dir / 'ca.pem'}", f"--tls-cert={config.member_pem}")
    if config.election_timeout_s == DEFAULT_ELECTION_TIMEOUT_S:  # Another command would restart the store.
        return flags
    return (*flags, f"--election-timeout-s={config.election_timeout_s}")


def _api_flags(config: HostdConfig) -> tuple[str, ...]:
    """Return the flags that enable the daemon's API over TCP."""
    if not config.discovery_api:
        return ()
    host, _, port = config.discovery_api.rpartition(":")
    return (
        f"--api-listen={config.discovery_api}",
        f"--api-ca={config.tls_dir / 'ca.pem'}",
        f"--api-cert={config.tls_dir / 'server.pem'}",
        f"--api-url=https://{config.host_ip if host == ANY_ADDRESS else host}:{port}",
    )


def _initial_members(config: HostdConfig) -> str:
    """Return the last known addresses of the other members. A member with an empty log contacts them."""
    port = config.raft_address.rpartition(":")[2]
    return ",".join(
        f"{node_id}={node.address}:{port}" for node_id, node in read_nodes(config).items() if node_id != config.host_id
    )


def log_path(config: HostdConfig) -> Path:
    """Return the path of the daemon's log."""
    return config.state_dir / "discovery.log"


class DiscoveryProcess:
    """The supervisor of this node's discovery daemon."""

    def __init__(self, config: HostdConfig, spawner: Spawner, cgroups: CgroupStep) -> None:
        self._config = config
        self._spawner = spawner
        self._cgroups = cgroups
        self._exited = asyncio.Event()
        self._should_run = True
        self.pid = 0

    def adopt(self, listing: SpawnerListing) -> None:
        """Adopt the daemon if the spawner lists it as running."""
        for child in listing.children:
            if child.id == PROCESS_ID and child.state == "running":
                self.pid = child.pid

    def has_current_settings(self) -> bool:
        """Return whether the process runs with the current settings."""
        if (
            self_update.version_of_process(self.pid)
            == self_update.store_version(self._config)
            != self_update.current_version()
        ):
            return True  # During an update the old store keeps running, and it may not accept the new version's flags.
        return adoption.has_command(self.pid, command(self._config))

    def on_exit(self, exited: ProcessExit) -> None:
        """Handle the exit of one of the spawner's children."""
        if exited.id == PROCESS_ID and self._should_run and exited.status != 0:
            status = "unknown" if exited.status is None else exited.status
            log.warning("discovery exited with status %s, see %s", status, log_path(self._config))
        if exited.id == PROCESS_ID:
            self._exited.set()

    def start(self, supervisor: Supervisor, on_started: Callable[[], None] = lambda: None) -> None:
        """Keep the daemon running until `stop` is called. A daemon with outdated settings is restarted."""
        supervisor.start("discovery daemon", partial(self._keep_running, on_started), backoff=_BACKOFF)

    async def _keep_running(self, on_started: Callable[[], None]) -> None:
        while self._should_run:
            await self._run_until_exit(on_started)

    async def _run_until_exit(self, on_started: Callable[[], None]) -> None:
        """Raise `Unavailable` unless the daemon exits for a shutdown, for new settings or for another version."""
        version_id, is_outdated = self_update.store_version(self._config), False
        if not self.pid:
            await self._start()
            on_started()
        elif not self.has_current_settings():
            log.info("discovery runs with outdated settings; restarting it")
            is_outdated = True
            try:
                await self._spawner.signal(PROCESS_ID, signal.SIGTERM)
            except JobNotFound:
                self._exited.set()
        if not self._exited.is_set():
            priority.raise_priority(self.pid)
            self._cgroups.protect_daemon("store", self.pid)
            await self._exited.wait()
        self.pid = 0
        if self._should_run and not is_outdated and self_update.store_version(self._config) == version_id:
            raise Unavailable(f"the discovery daemon exited, see {log_path(self._config)}")

    async def _start(self) -> None:
        try:
            await self._spawner.ack(PROCESS_ID)
        except Conflict:  # An earlier attempt timed out, but has started the daemon.
            self.adopt(await self._spawner.listing())
            raise
        self._exited.clear()
        if process := adoption.find_command(command_prefix(self._config), any_executable=True):  # an orphan
            await self._spawner.adopt(process, PROCESS_ID, AdoptionInfo())
            self.pid = process.pid
            return
        self._config.discovery_state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        spawned = await self._spawner.spawn(
            SpawnRequest(
                id=PROCESS_ID,
                args=command(self._config),
                env={"PATH": os.environ.get("PATH", os.defpath), "LANG": "C.UTF-8", **MALLOC_ENV}
                | {"DISCOVERY_INITIAL_MEMBERS": _initial_members(self._config)},  # these change, so they are not flags
                log_path=str(log_path(self._config)),
            )
        )
        self.pid = spawned.pid
        spawned.close()

    async def stop(self) -> None:
        """Terminate the daemon and wait for it to exit."""
        self._should_run = False
        if not self.pid:
            return
        try:
            await self._spawner.signal(PROCESS_ID, signal.SIGTERM)
            async with asyncio.timeout(_STOP_TIMEOUT_S):
                await self._exited.wait()
        except TimeoutError:
            log.warning("discovery did not exit within %g s; killing it", _STOP_TIMEOUT_S)
            await self._spawner.kill(PROCESS_ID)
        except JobNotFound:
            return
        await self._spawner.ack(PROCESS_ID)
