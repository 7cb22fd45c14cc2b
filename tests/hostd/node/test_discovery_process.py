"""The command line and the supervision of the discovery daemon."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from typing import Any, cast

import pytest
from msgspec.structs import replace

from hostd.node.cluster import roster
from hostd.node.discovery_process import DiscoveryProcess, command
from hostd.node.identity import node_uuid
from hostd.runtime import priority
from hostd.runtime.cgroup.v2 import CgroupV2
from hostd.runtime.spawner.messages import ProcessEntry, ProcessExit, SpawnedProcess, SpawnerListing, SpawnRequest
from hostd.types.cluster import Node, Roster
from tests.hostd.stand_in import NEW, OLD, StandInNode


class HungDiscoverySpawner:
    """Tracks one process, which ignores signals. The real spawner cannot run on virtual time."""

    def __init__(self) -> None:
        self.is_tracked, self.last_signal = True, 0
        self.env: dict[str, str] = {}

    async def spawn(self, request: SpawnRequest) -> SpawnedProcess:
        assert not self.is_tracked, "the ID is taken until the exit is acknowledged"
        self.is_tracked, self.last_signal, self.env = True, 0, dict(request.env)
        return SpawnedProcess(7)

    async def signal(self, _: str, number: int) -> None:
        self.last_signal = number

    async def ack(self, _: str) -> None:
        self.is_tracked = False

    async def kill(self, _: str) -> None:
        self.last_signal = signal.SIGKILL


async def test_flags_follow_the_settings_and_the_boot_version(stand_in: StandInNode) -> None:
    def flags(**settings: object) -> set[str]:
        return set(command(replace(stand_in.config, **settings)))

    stand_in.install(running=NEW, boot=OLD)
    tls = stand_in.config.tls_dir
    assert flags() >= {
        f"{stand_in.directory}/programs/{OLD}/bin/python3",
        "--dns-address=10.77.0.1:53",
        "--raft-address=127.0.0.1:4001",
        "--member-id=a",
        f"--node-uuid={node_uuid(stand_in.config)}",
        f"--tls-ca={tls}/ca.pem",
        f"--tls-cert={tls}/member.pem",
    }
    assert flags() - flags(discovery_listen="") == {
        "--api-listen=10.77.0.1:1111",
        "--api-url=https://10.77.0.1:1111",
        f"--api-ca={tls}/ca.pem",
        f"--api-cert={tls}/server.pem",
    }
    assert flags(discovery_listen="0.0.0.0:9") - flags() == {"--api-listen=0.0.0.0:9", "--api-url=https://127.0.0.1:9"}
    assert flags(election_timeout_s=2.5) ^ flags() == {"--election-timeout-s=2.5"}
    assert flags(store="etcd", store_ca="ca", store_cert="cert") - flags() == {
        "--members=etcd",
        "--tls-ca=ca",
        "--tls-cert=cert",
    }


async def test_outdated_or_crashed_daemon_restarts_with_backoff_until_it_is_stopped(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    roster.write(stand_in.config, Roster(nodes={id: Node(id=id, address="192.0.2.2") for id in "ab"}))
    spawner = HungDiscoverySpawner()
    process = DiscoveryProcess(stand_in.config, cast(Any, spawner), CgroupV2(stand_in.directory, "jobs"))

    async def pid_and_signal_after(delay_s: float) -> tuple[int, int]:
        await asyncio.sleep(delay_s)
        return process.pid, spawner.last_signal

    running = ProcessEntry(id="discovery", pid=os.getpid(), state="running", started_at=0)
    children = (running, replace(running, state="exited", pid=2), replace(running, id="web", pid=3))
    exited = ProcessExit(id="discovery", pid=2, status=1, ended_at=0)
    process.adopt(SpawnerListing(children=children, netns=()))
    prioritized_pids: list[int] = []
    monkeypatch.setattr(priority, "raise_priority", prioritized_pids.append)
    stand_in.supervise(process.start)
    process.on_exit(replace(exited, id="web"))
    assert await pid_and_signal_after(1) == (os.getpid(), signal.SIGTERM)
    process.on_exit(replace(exited, status=0))
    assert await pid_and_signal_after(0.01) == (7, 0)
    stand_in.install(running=NEW, boot=NEW)  # `hostd update` selects a version, and then terminates the daemon.
    process.on_exit(replace(exited, status=0))
    assert await pid_and_signal_after(0.01) == (7, 0)
    assert len(prioritized_pids) == 3
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    for uptime_s, backoff_s in ((0, 0.2), (0, 0.4), (0, 0.8), (0, 1.6), (0, 3.2), (0, 5), (61, 0.2)):
        await asyncio.sleep(uptime_s)
        process.on_exit(exited)
        await asyncio.sleep(0.7 * backoff_s)
        assert process.pid == 0
        assert await pid_and_signal_after(0.35 * backoff_s) == (7, 0)
    assert spawner.env["DISCOVERY_INITIAL_MEMBERS"] == "b=192.0.2.2:4001"
    stand_in.start(process.stop())
    assert await pid_and_signal_after(9) == (7, signal.SIGTERM)
    assert await pid_and_signal_after(2) == (7, signal.SIGKILL)
    process.on_exit(exited)
    await asyncio.sleep(1)
    assert (spawner.is_tracked, process.pid, set(prioritized_pids)) == (False, 0, {os.getpid(), 7})
