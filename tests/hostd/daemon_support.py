"""Run hostd, or its parts, in the process of a test."""

from __future__ import annotations

import asyncio
import dataclasses
import socket
import threading
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.kit.supervisor import Supervisor
from hostd import daemon
from hostd.jobs.context import HostContext
from hostd.jobs.execs import ExecManager
from hostd.jobs.jobs import JobManager
from hostd.jobs.recovery import JobRecovery
from hostd.jobs.store import JobStore
from hostd.node.discovery_process import DiscoveryProcess
from hostd.runtime.cgroup.v2 import CgroupV2
from hostd.runtime.launch import Launcher
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.spawner.messages import SpawnerListing
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec
from tests.hostd.stand_in import StandInNode, make_job


class VirtualTimeJobStore(JobStore):
    """The real database. Each save occupies a worker thread, so that virtual time stands still until it is written."""

    def save(self, *args: Any, **options: Any) -> asyncio.Future[None]:
        saved, is_done = super().save(*args, **options), threading.Event()
        saved.add_done_callback(lambda _: is_done.set())
        asyncio.get_running_loop().run_in_executor(None, is_done.wait)
        return saved


async def do_nothing(*_: object) -> None:
    pass


async def open_host(node: StandInNode) -> HostContext:
    """Open the real components without changing the kernel's state.

    The cgroups are plain files, the spawner is disconnected, and jobs stay pending for lack of a launch slot.
    """
    connection, peer = socket.socketpair(type=socket.SOCK_SEQPACKET)
    peer.close()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Spawner, "open", lambda *_, **__: asyncio.sleep(0, Spawner(connection)))
        patch.setattr(daemon, "open_cgroups", lambda *_, **__: CgroupV2(node.directory / "cgroup", "jobs"))
        patch.setattr(daemon, "JobStore", VirtualTimeJobStore)
        context = await node.enter(daemon.open_context(node.config))
    context.storage.volumes.open()
    context.storage.layers.open()
    (node.config.state_dir / "jobs").mkdir()
    return dataclasses.replace(context, launch_slots=asyncio.Semaphore(0), download_slots=asyncio.Semaphore(0))


def write_cgroup(node: StandInNode, path: str, files: dict[str, object]) -> None:
    directory = node.directory / "cgroup" / path
    directory.mkdir(parents=True, exist_ok=True)
    for name, value in files.items():
        (directory / name).write_text(f"{value}\n")


async def open_supervisor(node: StandInNode) -> Supervisor:
    """Return a supervisor that is cancelled when the test ends."""
    opened = asyncio.Future[Supervisor]()
    node.supervise(opened.set_result)
    return await opened


async def open_jobs(node: StandInNode, context: HostContext) -> JobManager:
    supervisor = await open_supervisor(node)
    jobs = JobManager(context, ExecManager(context, supervisor), supervisor)
    await jobs.open(SpawnerListing(children=(), netns=()), (), is_new_boot=False)
    return jobs


def pending_spec(job_id: str, **spec: Any) -> JobSpec:
    return replace(make_job(job_id, **spec).spec, layers=(LayerRef(digest="sha256:" + "1" * 64, size_bytes=1),))


async def start_daemon(node: StandInNode, context: HostContext, patch: pytest.MonkeyPatch) -> daemon.HostDaemon:
    """Start the background tasks, except those that need the spawner or a network. Tests of real nodes cover those."""
    patch.setattr(Launcher, "undo", do_nothing)
    supervisor = await open_supervisor(node)
    jobs = await open_jobs(node, context)
    patch.setattr(daemon, "JobManager", lambda *_: jobs)
    patch.setattr(JobRecovery, "open", do_nothing)
    for component in (JobRecovery, DiscoveryProcess, context.network, context.network.link_forwarder):
        patch.setattr(component, "start", lambda *_: None)
    patch.setattr(context.network, "begin_epoch", do_nothing)
    host_daemon = daemon.HostDaemon(context, supervisor)
    await node.enter_closing(host_daemon.fence)
    await host_daemon.open()
    host_daemon.start(supervisor)
    await asyncio.sleep(1)
    return host_daemon
