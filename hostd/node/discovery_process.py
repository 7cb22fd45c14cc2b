"""Keep the discovery daemon of this node running: a plain process that the spawner holds, no job.

A restart of hostd finds it running and leaves it alone, a new spawner adopts it; if it dies it is started
again, with a growing pause. Its own log goes to a file, so that it never waits for hostd. Made by `daemon`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from pathlib import Path

from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.config import ANY_ADDRESS, LEAN_MALLOC, Config
from hostd.errors import JobNotFound
from hostd.node import self_update
from hostd.node.cluster.roster import read_nodes
from hostd.node.identity import node_uuid
from hostd.runtime.spawner import adoption
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.spawner.messages import AdoptionInfo, Exited, Listing, SpawnRequest

log = logging.getLogger(__name__)

NAME = "discovery"
_PAUSE_FIRST_S, _PAUSE_MAX_S, _CALM_S = 0.2, 5.0, 60.0
_END_S = 10.0


def beginning(config: Config) -> tuple[str, ...]:
    """Return what the daemon's command line begins with, whatever the settings of the hostd that started it."""
    id = self_update.store_program(config)
    python = str(self_update.directory(id) / "bin/python3") if id else sys.executable
    return (python, "-I", "-m", "discovery.daemon", f"--state-dir={config.discovery_state_dir}")


def find_pid(config: Config) -> int:
    """Return the pid of this node's discovery daemon, whichever program it runs; 0 if there is none."""
    living = adoption.find_command(beginning(config), any_executable=True)
    if living is None:
        return 0
    os.close(living.pidfd)
    return living.pid


def command(config: Config) -> tuple[str, ...]:
    """Return the command line of the daemon."""
    return (
        *beginning(config),
        f"--socket={config.discovery_socket}",
        f"--dns-address={config.gateway}:53",
        f"--raft-address={config.at_host(config.raft_address)}",
        f"--member-id={config.host_id}",
        f"--node-uuid={node_uuid(config)}",
        *_member_flags(config),
        *_api_flags(config),
    )


def _member_flags(config: Config) -> tuple[str, ...]:
    """Return what makes the daemon a member of the store, or an agent of the one in the settings."""
    if not config.store:
        return (f"--tls-ca={config.tls_dir / 'ca.pem'}", f"--tls-cert={config.member_pem}")
    return (f"--members={config.store}", f"--tls-ca={config.store_ca}", f"--tls-cert={config.store_cert}")


def _api_flags(config: Config) -> tuple[str, ...]:
    """Return what makes the daemon answer over TCP; `hostd.node.tls_listener` makes the certificate."""
    if not config.discovery_api:
        return ()
    host, _, port = config.discovery_api.rpartition(":")
    return (
        f"--api-listen={config.discovery_api}",
        f"--api-ca={config.tls_dir / 'ca.pem'}",
        f"--api-cert={config.tls_dir / 'server.pem'}",
        f"--api-url=https://{config.host_ip if host == ANY_ADDRESS else host}:{port}",
    )


def _others(config: Config) -> str:
    """Return where the other members of the store are or were last: one that has no log yet asks them."""
    port = config.raft_address.rpartition(":")[2]
    return ",".join(f"{id}={node.address}:{port}" for id, node in read_nodes(config).items() if id != config.host_id)


def log_path(config: Config) -> Path:
    """Return where the daemon's log goes."""
    return config.state_dir / "discovery.log"


class DiscoveryProcess:
    """The one discovery daemon of this node."""

    def __init__(self, config: Config, spawner: Spawner) -> None:
        self._config = config
        self._spawner = spawner
        self._ended = asyncio.Event()
        self._is_wanted = True
        self.pid = 0

    def adopt(self, listing: Listing) -> None:
        """Take over the process that the spawner holds, if it lives."""
        for child in listing.children:
            if child.id == NAME and child.state == "running":
                self.pid = child.pid

    def is_as_wanted(self) -> bool:
        """Tell whether the process has our settings."""
        if self_update.of_process(self.pid) == self_update.store_program(self._config) != self_update.fingerprint():
            return True  # during an update the old store keeps running; it may not know the new program's flags
        return adoption.has_command(self.pid, command(self._config))

    def on_exit(self, exited: Exited) -> None:
        """Take note that it has ended."""
        if exited.id == NAME and self._is_wanted:
            status = "unknown" if exited.status is None else exited.status
            log.warning("discovery ended with status %s, see %s", status, log_path(self._config))
        if exited.id == NAME:
            self._ended.set()

    async def run(self) -> None:
        """Start it if it does not run, and again whenever it ends; one with other settings is replaced."""
        pause_s = _PAUSE_FIRST_S
        while self._is_wanted:
            began = clock.monotonic_s()
            try:
                if not self.pid:
                    await self._start()
                elif not self.is_as_wanted():
                    log.info("discovery has other settings than hostd: starting it again")
                    await self._spawner.signal(NAME, 15)
                await self._ended.wait()
            except ServiceError as error:
                log.error("discovery cannot be started: %s", error.message)
            self.pid = 0
            if self._is_wanted:
                pause_s = _PAUSE_FIRST_S if clock.monotonic_s() - began > _CALM_S else min(pause_s * 2, _PAUSE_MAX_S)
                await asyncio.sleep(pause_s)

    async def _start(self) -> None:
        await self._spawner.ack(NAME)
        self._ended.clear()
        if living := adoption.find_command(beginning(self._config), any_executable=True):  # of a dead spawner
            self.pid = living.pid
            return await self._spawner.adopt(living, NAME, AdoptionInfo())
        self._config.discovery_state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        spawned = await self._spawner.spawn(
            SpawnRequest(
                id=NAME,
                args=command(self._config),
                env={"PATH": os.environ.get("PATH", os.defpath), "LANG": "C.UTF-8", **LEAN_MALLOC}
                | {"DISCOVERY_INITIAL_MEMBERS": _others(self._config)},  # they change, which is no other setting
                log_path=str(log_path(self._config)),
            )
        )
        self.pid = spawned.pid
        spawned.close()

    async def stop(self) -> None:
        """End it and wait until it is gone."""
        self._is_wanted = False
        if not self.pid:
            return
        try:
            await self._spawner.signal(NAME, 15)
            async with asyncio.timeout(_END_S):
                await self._ended.wait()
        except TimeoutError:
            log.warning("discovery does not end, killed")
            await self._spawner.kill(NAME)
        except JobNotFound:
            return
        await self._spawner.ack(NAME)
