"""Remove a node's processes and kernel objects by name, even if its daemon and spawner have crashed."""

from __future__ import annotations

import asyncio
import logging

import msgspec

from discovery.wire.errors import ServiceError
from hostd.config import HostdConfig
from hostd.node.dirs import remove_run_dirs
from hostd.node.discovery_process import command_prefix
from hostd.runtime.cgroup.detect import open_cgroups
from hostd.runtime.network import manager as network
from hostd.runtime.spawner import adoption
from hostd.runtime.spawner.client import Spawner
from netns.floating import ensure_floating
from rootfs.layers.removal import remove_tree

log = logging.getLogger(__name__)


async def remove_leftovers(config: HostdConfig) -> None:
    """Remove this node's processes, kernel objects and runtime files. The daemon must not be running."""
    try:
        spawner = await Spawner.open(config.run_dir, may_start=False)
    except ServiceError:
        spawner = None
    if spawner is not None:
        await spawner.quit(kill_all=True)
    await asyncio.to_thread(_kill_orphans, config)
    await open_cgroups(config.cgroup_parent).teardown()
    config = msgspec.structs.replace(config, subnet=config.subnet or "192.0.2.0/24")  # cleanup works with any subnet
    await ensure_floating(None)
    await network.remove_node_network(config)
    for path in (config.state_dir / "jobs").glob("*"):
        remove_tree(path, lambda name, error: log.warning("cannot remove %s: %s", name, error))
    remove_run_dirs(config)


def _kill_orphans(config: HostdConfig) -> None:
    """Kill the processes that a dead spawner left running outside the jobs' cgroups."""
    adoption.kill_pre_exec_processes(config.run_dir)
    while process := adoption.find_command(command_prefix(config), any_executable=True):
        adoption.kill(process)
