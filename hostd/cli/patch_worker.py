"""Patch this node while it has the turn in the cluster's patch run.

hostd starts this process whenever it is missing, such as after a reboot. Each step is stored before it begins and is
safe to repeat. A step is stored by compare-and-swap, so a cancelled or stopped run begins no further one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import secrets
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click
from msgspec.structs import replace

from discovery import clock
from discovery.client import Store
from discovery.kit import logging as wire_logging
from discovery.kit.config import setting_options
from discovery.kit.supervisor import supervise
from discovery.wire.errors import DeadlineExceeded, ServiceError, Unavailable
from hostd.cli import background
from hostd.cli.cluster import wait_for_handover
from hostd.client import HostClient, NodeRecords
from hostd.config import SETTINGS, HostdConfig, load
from hostd.diagnosis import diagnose, is_database_member, pin_reason
from hostd.node import updates
from hostd.node.floating_address import check_left
from hostd.node.patching import packages, runs
from hostd.silences import DRAIN_DURATION_S, silence_drain
from hostd.tables import PATCH_RUN, STANDBYS
from hostd.types.cluster import ClusterReport
from hostd.types.conditions import server_cause
from hostd.types.jobs import Job
from hostd.types.patching import PatchRun
from hostd.types.platform import PLATFORM_SERVICES

log = logging.getLogger("hostd.patch")

T = TypeVar("T")
POLL_INTERVAL_S = 3.0
REQUEST_TIMEOUT_S = 30.0
GRACE_S = 300.0
"""The wait for what may never happen, such as the end of a one-off job. The run continues after it."""
LOAD_BALANCER_DELAY_S = 60.0
"""How long the health URL fails before a reboot. A load balancer needs several checks to notice it."""
REBASE_TIMEOUT_S = 3 * 3600.0
_ANNOUNCE_AFTER_S = 30.0
_BLOCKING_KINDS = (
    *("node-down", "node-unreachable", "removed", "network", "store", "leader", "service"),
    *("version", "rotation", "restore-unfinished"),
)
_APP_OUTAGE_KINDS = (
    "app-degraded",
    "app-down",
    "app-failing",
    "app-waiting",
    "database-down",
    "database-lost",
    "volume-missing",
)


class _RunEnded(Exception):
    """The operator has cancelled the run, or another node has stopped it."""


def _app_names(jobs: Iterable[Job]) -> str:
    return ", ".join(sorted({job.spec.labels.get("app_name", job.spec.id) for job in jobs}))[:300]


async def _retry_for(timeout_s: float, request: Callable[[], Awaitable[T]]) -> T:
    deadline_s = clock.monotonic_s() + timeout_s
    while clock.monotonic_s() < deadline_s:
        try:
            return await request()
        except Unavailable as error:
            log.info("retrying: %s", error.message)
        await asyncio.sleep(POLL_INTERVAL_S)
    return await request()


class NodePatch:
    """The turn of this node in a run."""

    def __init__(self, config: HostdConfig, store: Store, host: HostClient, run: PatchRun) -> None:
        self._config, self._store, self._host, self._run = config, store, host, run
        self._node, self._options, self._records = config.host_id, run.options, NodeRecords(store)
        self._drained_s = math.inf

    async def run(self) -> None:
        """Take steps until it is the next node's turn, or the run has ended."""
        steps = {
            "prepare": self._prepare,
            "drain": self._drain,
            "upgrade": self._upgrade,
            "reboot": self._reboot,
            "check": self._check,
            "images": self._rebase,
        }
        try:
            async with supervise() as supervisor:
                supervisor.every("silence", DRAIN_DURATION_S / 3, self._silence)
                while self._run.is_active and self._run.nodes[0] == self._node:
                    await steps[self._run.step]()
        except _RunEnded:
            log.info("the run was ended elsewhere")
        except Exception as error:  # Every failure must stop the run and reach the operator.
            log.exception("the step %s failed", self._run.step)
            reason = error.message if isinstance(error, ServiceError) else repr(error)
            await self._retry(partial(runs.fail, self._store, self._run, reason))

    # Steps

    async def _prepare(self) -> None:
        await self._wait("a healthy cluster", self._check_cluster)
        known_problems = self._known_network_problems(await self._retry(self._report))
        await self._save("looking for upgrades", known_network_problems=known_problems)
        status = await self._inspect_packages(should_refresh=True)
        if status.error:  # One dead source must not hold back the upgrades from the others.
            await self._save(f"warning: some upgrades may be missed: {status.error}")
        if await asyncio.to_thread(packages.is_interrupted):
            await self._save("an earlier installation was interrupted")
        elif pending := await asyncio.to_thread(packages.pending_upgrades):
            await self._save(f"downloading upgrades: {len(pending)}, for security: {sum(pending.values())}")
            await asyncio.to_thread(packages.download)
        elif not self._reboot_reason():
            await self._save("nothing to upgrade; checking the node", step="check")
            return
        await self._wait_for_redundancy()
        if 0 < self._run.closes_at < clock.now_s():
            raise DeadlineExceeded("the weekly window closed before its turn")
        nodes = (await self._retry(self._records.roster)).members
        if await self._retry(self._has_other_node):
            has_drained = self._run.has_drained or not nodes[self._node].is_draining
            await self._save("draining", step="drain", has_drained=has_drained)
        else:
            await self._save("no other node accepts jobs, so they stay", step="drain")

    async def _drain(self) -> None:
        await self._vacate()
        pinned = await self._retry(self._app_jobs)
        apps = {job.spec.labels["app"]: job.spec.labels.get("app_name", "") for job in pinned}
        await self._save("upgrading packages", step="upgrade", pinned_apps=self._run.pinned_apps | apps)

    async def _upgrade(self) -> None:
        print(await asyncio.to_thread(packages.upgrade))
        if reason := self._reboot_reason():
            await self._save(f"a reboot is due: {reason}", step="reboot", boot_id=packages.boot_id())
        else:
            await self._save("checking the node, without a reboot", step="check")

    async def _reboot(self) -> None:
        if packages.boot_id() != self._run.boot_id:
            await self._save(f"is back with Linux {os.uname().release}; checking the node", step="check")
            return
        if background.has_systemd():
            await self._wait("hostd to be enabled", self._check_enabled)
        await self._vacate()  # The upgrade took time, so the cluster may have changed.
        await self._wait("one-off jobs", self._check_one_off_jobs, is_optional=True)
        if self._drained_s < math.inf:
            await asyncio.sleep(self._drained_s + LOAD_BALANCER_DELAY_S - clock.monotonic_s())
        await self._wait_for_redundancy()
        jobs = [job for job in await self._retry(self._app_jobs) if not is_database_member(job.spec)]
        await self._retry(self._silence)
        await self._save("rebooting" + (f", which interrupts {_app_names(jobs)}" if jobs else ""))
        try:
            # The system's shutdown would kill the jobs and the store at once, before they could hand over.
            try:
                await asyncio.to_thread(background.shut_down, self._config, log.info)
            except Unavailable as error:  # The request cannot be withdrawn, so hostd would exit later and stay down.
                log.warning("rebooting although %s", error.message)
            await asyncio.to_thread(packages.run, "reboot", timeout_s=self._options.timeout_s)
            await asyncio.sleep(self._options.timeout_s)
            raise DeadlineExceeded(f"it still runs {self._options.timeout_s} s after the command to reboot")
        except ServiceError:
            if background.has_systemd():
                await asyncio.to_thread(packages.run, "systemctl", "restart", "hostd")  # It may still be stopping.
            else:
                await asyncio.to_thread(background.up, self._config)
            raise

    async def _check(self) -> None:
        await self._wait_for_redundancy()
        await self._wait("a test job", self._check_job)
        await self._retry(partial(runs.release_node, self._store, self._run))
        await self._save("is in service", has_drained=False)  # A job with a fixed port cannot start on a drained node.
        # An app may have been stopped or moved on purpose. After the grace period, any other has a problem.
        if not await self._wait("its apps", self._check_pinned_apps, is_optional=True):
            await self._wait("its apps", self._check_app_problems)
        await self._inspect_packages(should_refresh=False)
        if self._run.nodes[1:] or not self._options.has_images:
            await self._save("is patched", nodes=self._run.nodes[1:], step="prepare", pinned_apps={})
        else:
            await self._save("is patched; running `hostd rebase`", step="images", pinned_apps={})

    async def _rebase(self) -> None:
        await self._wait("a healthy cluster", self._check_cluster)
        output = await self._hostd("rebase", "--within-patch", timeout_s=REBASE_TIMEOUT_S)
        print(output)
        summary = output.strip().rpartition("\n")[2]  # It names the apps that stay on their old stack.
        await self._save(f"the images are patched. {summary}", nodes=())

    # Actions

    async def _inspect_packages(self, *, should_refresh: bool) -> packages.PackageStatus:
        daemon_pid = background.daemon_pid(self._config)
        return await asyncio.to_thread(packages.check, self._config, daemon_pid, should_refresh=should_refresh)

    def _reboot_reason(self) -> str:
        if self._options.reboot == "if-needed":
            return packages.reboot_reason(background.daemon_pid(self._config))
        return "it was requested" if self._options.reboot == "always" else ""

    async def _silence(self) -> None:
        if self._run.has_drained or self._run.step in ("drain", "upgrade", "reboot"):
            if await PATCH_RUN.get(self._store) == self._run:
                await silence_drain(self._store, self._node, is_draining=True)

    async def _has_other_node(self) -> bool:
        nodes = (await self._records.roster()).members.values()
        return any(node.id != self._node and not node.is_draining for node in nodes)

    async def _vacate(self) -> None:
        await self._retry(self._silence)
        if not await self._retry(self._has_other_node):
            return
        if self._run.has_drained and not (await self._retry(self._records.roster)).nodes[self._node].is_draining:
            await self._wait("the drain", partial(self._records.set_draining, self._node, True))
        is_optional = self._options.allows_downtime
        self._drained_s = min(self._drained_s, clock.monotonic_s())
        await self._wait("the floating address", partial(check_left, self._store, self._node), is_optional=is_optional)
        await self._wait("the databases to hand over", self._check_handover, is_optional=is_optional)
        await self._wait("the jobs to move", self._check_moved, is_optional=is_optional)

    async def _wait_for_redundancy(self) -> None:
        await self._wait("a healthy cluster", self._check_cluster)
        await self._wait("the database standbys", self._check_standbys, is_optional=self._options.allows_downtime)
        await self._wait("a healthy cluster", self._check_cluster)  # The wait for the standbys can take minutes.

    async def _hostd(self, *args: str, timeout_s: float) -> str:
        command = (str(Path(sys.executable).with_name("hostd")), "--run-dir", str(self._config.run_dir), *args)
        return await asyncio.to_thread(packages.run, *command, timeout_s=timeout_s)

    async def _report(self) -> ClusterReport:
        return await self._host.cluster_report(timeout_s=REQUEST_TIMEOUT_S)

    def _known_network_problems(self, report: ClusterReport) -> dict[str, tuple[str, ...]]:
        """Return those that the run has not caused. The operator may keep a port closed on purpose."""
        if self._run.known_network_problems is not None:
            return self._run.known_network_problems
        return {name: node.network_problems for name, node in report.reports.items()}

    async def _app_jobs(self) -> list[Job]:
        """Return the processes of apps and databases that are up on this node."""
        return [
            job
            for job in await self._host.jobs(active_only=True)
            if job.is_up and job.spec.labels.get("app") and job.spec.labels.get("type")
            if job.spec.labels.get("app_name") not in PLATFORM_SERVICES
        ]

    # Checks, which raise `ServiceError` until they pass

    async def _check_cluster(self) -> None:
        report = await self._report()
        known_problems, reports = self._known_network_problems(report), {}
        for name, node in report.reports.items():
            new_problems = tuple(item for item in node.network_problems if item not in known_problems.get(name, ()))
            reports[name] = replace(node, network_problems=new_problems)
        for finding in diagnose(replace(report, reports=reports)):
            if finding.blocks_placement or finding.kind in _BLOCKING_KINDS:
                raise Unavailable(finding.message)
        for service, nodes in report.store.services.items() if report.store else ():
            if missing := sorted(report.reports.keys() - set(nodes)):
                raise Unavailable(f"no {service} is up on node {missing[0]}")

    async def _check_enabled(self) -> None:
        state = await asyncio.to_thread(packages.run, "systemctl", "show", "--property=UnitFileState", "hostd")
        if "UnitFileState=enabled" not in state.split():
            raise Unavailable("hostd would not start at boot. Run `systemctl enable hostd` there")

    async def _check_standbys(self) -> None:
        """Require that all but one member of each replicated database server stream. Its problem would appear late."""
        running_names = set()
        for node in (await self._records.roster()).members:
            async with HostClient(updates.node_address(self._config, node)) as host:
                jobs = await host.jobs(active_only=True)
            running_names |= {job.spec.labels.get("app_name") for job in jobs if is_database_member(job.spec)}
        standbys = Counter(name.partition("/")[0] for name in (await STANDBYS.list(self._store)).readable)
        members = Counter(volume.app_name for volume in await self._records.all_volumes() if volume.is_database_member)
        for name, count in members.items():
            if name.startswith(("postgres-", "redis-")) and name in running_names and standbys[name] < count - 1:
                raise Unavailable(f"{standbys[name]} of {count - 1} standbys of {name} are streaming")

    async def _check_handover(self) -> None:
        jobs = await self._host.jobs(active_only=True)
        database_ids = {job.spec.labels["app"] for job in jobs if is_database_member(job.spec)}
        await wait_for_handover(self._config, self._node, database_ids)

    async def _check_moved(self) -> None:
        jobs = [job for job in await self._host.jobs(active_only=True) if job.is_up or job.status == "stopping"]
        if movable := [job for job in jobs if not pin_reason(job.spec)]:
            raise Unavailable(f"no other node has taken the jobs of {_app_names(movable)} (see --allow-downtime)")

    async def _check_one_off_jobs(self) -> None:
        jobs = await self._host.jobs(active_only=True)
        if one_offs := [job for job in jobs if job.spec.labels.get("app") and not job.spec.labels.get("type")]:
            raise Unavailable(f"those of {_app_names(one_offs)} still run")

    async def _check_job(self) -> None:
        name = f"patch-check-{secrets.token_hex(4)}"
        try:
            await self._hostd("run", "--name", name, "--", "/bin/true", timeout_s=GRACE_S)
        finally:
            with contextlib.suppress(ServiceError):
                await self._host.remove_job(name)

    async def _missing_apps(self) -> dict[str, str]:
        up_ids = {job.spec.labels["app"] for job in await self._app_jobs()}
        volumes = await self._records.all_volumes()  # A drain replaces a standby if there is a spare node.
        moved_ids = {item.app_id for item in volumes} - {item.app_id for item in volumes if item.host_id == self._node}
        return {id: name for id, name in self._run.pinned_apps.items() if id not in up_ids | moved_ids}

    async def _check_pinned_apps(self) -> None:
        if missing := await self._missing_apps():
            raise Unavailable(f"{min(missing.values())} is not up on this node again")

    async def _check_app_problems(self) -> None:
        missing = await self._missing_apps()
        causes = set(map(server_cause, missing))
        for finding in diagnose(await self._report()):
            is_related = finding.app in missing.values() or causes.intersection(finding.causes or ())
            if is_related and finding.kind in _APP_OUTAGE_KINDS:
                raise Unavailable(finding.message)

    # Waiting and saving

    async def _retry(self, request: Callable[[], Awaitable[T]]) -> T:
        return await _retry_for(self._options.timeout_s, request)

    async def _save(self, message: str, **changes: Any) -> None:
        after = replace(self._run, log=(*self._run.log, f"{self._node}: {message[:400]}"), **changes)
        if not await self._retry(partial(runs.swap, self._store, self._run, after)):
            raise _RunEnded
        self._run = after
        log.info("%s", message)

    async def _wait(self, subject: str, check: Callable[[], Awaitable[object]], *, is_optional: bool = False) -> bool:
        """Repeat a check, and return whether it has passed. Raises `DeadlineExceeded` unless it is optional."""
        timeout_s = min(GRACE_S, self._options.timeout_s) if is_optional else self._options.timeout_s
        started_s, is_announced, reason = clock.monotonic_s(), False, ""
        while await self._retry(partial(PATCH_RUN.get, self._store)) == self._run:
            try:
                await check()
                return True
            except ServiceError as error:
                if error.message != reason:
                    log.info("waiting for %s: %s", subject, error.message)
                reason, waited_s = error.message, clock.monotonic_s() - started_s
            if waited_s >= timeout_s:
                if not is_optional:
                    raise DeadlineExceeded(f"it waited {timeout_s:g} s for {subject}: {reason}")
                await self._save(f"no longer waiting for {subject}: {reason}")
                return False
            if waited_s >= _ANNOUNCE_AFTER_S and not is_announced:
                await self._save(f"waiting for {subject}: {reason}")
                is_announced = True
            await asyncio.sleep(POLL_INTERVAL_S)
        raise _RunEnded


async def take_turn(config: HostdConfig) -> None:
    """Continue the stored run, if it is this node's turn."""
    async with Store(f"unix://{config.discovery_socket}") as store, HostClient(f"unix://{config.api_socket}") as host:
        run = await _retry_for(GRACE_S, partial(PATCH_RUN.get, store))  # The store is busiest after a boot.
        if run and run.is_active and run.nodes[0] == config.host_id:
            await NodePatch(config, store, host, run).run()


@click.command()
@click.argument("task", type=click.Choice(["patch", "check", "recheck"]))
@setting_options(SETTINGS)
def main(task: str, **settings: str | None) -> None:
    """Run a task for `hostd.node.patching.agent`. Unlike `check`, `recheck` uses the package lists as they are."""
    os.umask(0o022)
    os.environ.setdefault("HOME", "/root")
    wire_logging.configure()
    log.info("started the task %s", task)
    config = load(settings)
    if task == "patch":
        asyncio.run(take_turn(config))
    else:
        os.nice(19)
        packages.check(config, background.daemon_pid(config), should_refresh=task == "check")


if __name__ == "__main__":
    main()
