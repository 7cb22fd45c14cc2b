"""Remove what a node has left in the kernel, by name: for `hostd down`, whatever became of its daemon and spawner."""

from __future__ import annotations

import asyncio
import logging

import msgspec

from discovery.wire.errors import ServiceError
from hostd.config import Config
from hostd.node.dirs import remove_run_dirs
from hostd.node.discovery_process import beginning
from hostd.runtime.cgroup.detect import open_cgroups
from hostd.runtime.network import manager as network
from hostd.runtime.spawner import adoption
from hostd.runtime.spawner.client import Spawner
from rootfs.layers.removal import remove_tree

log = logging.getLogger(__name__)


async def remove_leftovers(config: Config) -> None:
    """Remove everything of this node but its data, from what is found by name; hostd itself must not be running."""
    try:
        spawner = await Spawner.open(config.run_dir, may_start=False)
    except ServiceError:
        spawner = None
    if spawner is not None:
        await spawner.quit(kill_all=True)
    await asyncio.to_thread(_kill_orphans, config)
    await open_cgroups(config.cgroup_parent).teardown()
    config = msgspec.structs.replace(config, subnet=config.subnet or "192.0.2.0/24")  # any: all is found by name
    await network.remove_leftovers(config)
    for path in (config.state_dir / "jobs").glob("*"):
        remove_tree(path, lambda name, error: log.warning("cannot remove %s: %s", name, error))
    remove_run_dirs(config)


def _kill_orphans(config: Config) -> None:
    """Kill what a spawner that died left running outside of the jobs' cgroups."""
    adoption.kill_stragglers(config.run_dir)
    while living := adoption.find_command(beginning(config), any_executable=True):
        adoption.kill(living)
