"""Inject a fault into the Nth step of a deploy, and describe the apps afterwards.

The injector wraps every subclass of `DeployStep`, so it needs no list of steps, and a new step gets its faults too.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.builds import BuildEvent
from controller.model.errors import ChangeFailed
from controller.model.releases import IMAGE_REFERENCE_META_KEY
from controller.server.changes.engine import records
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.kinds.appconfig.planning import RESTART_META_KEY
from controller.server.changes.steps.rehearsal import Rehearse
from controller.server.changes.steps.retry import RetriedStep
from controller.state.store import ControllerStore
from hostd.tables import CONTROLLER_LEADER
from router.routes import Routes
from tests.controller.compose_cluster import ComposeHost, FakeBuilds

StepFault = Literal["fail", "cancel", "lose leader"]
MIDWAY_S = 0.3
"""A step that takes longer than this gets a cancellation or a leader's loss in its middle too."""


def step_types(base: type[DeployStep] = DeployStep) -> Iterator[type[DeployStep]]:
    """Yield the classes of all steps that can run."""
    for subclass in base.__subclasses__():
        if not subclass.__abstractmethods__:
            yield subclass
        yield from step_types(subclass)


class StepFaults:
    """Counts the steps of a change from 0, and injects `fault` at the one numbered `target`.

    The fault comes after the step has acted, which is the hardest case for its undo. With `is_midway`, it comes while
    the step is still running.
    """

    def __init__(self, store: ControllerStore, monkeypatch: pytest.MonkeyPatch) -> None:
        self._store = store
        self._running: list[DeployStep] = []
        self.arm(None)
        runs = {step_type: step_type.run for step_type in step_types()}
        for step_type, run_step in runs.items():
            monkeypatch.setattr(step_type, "run", self._wrapped(run_step))

    def arm(self, fault: StepFault | None, target: int = 0, *, is_midway: bool = False) -> None:
        self._fault = fault
        self._target = target
        self._is_midway = is_midway
        self.started: list[DeployStep] = []
        self.long_steps: list[int] = []
        self.victim: DeployStep | None = None
        self.was_rehearsing = False
        self.hanging_type: type[DeployStep] | None = None
        """Steps of this type never end, except in a rehearsal."""

    def _wrapped(self, run_step: Callable[[Any, ChangeRun], Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        async def run_with_fault(step: DeployStep, run: ChangeRun) -> None:
            number = len(self.started)
            self.started.append(step)
            is_victim = self._fault is not None and number == self._target and self.victim is None

            async def midway() -> None:
                await asyncio.sleep(MIDWAY_S)
                self.long_steps.append(number)
                if is_victim and self._is_midway:
                    await self._inject(step, run)

            is_rehearsing = any(isinstance(other, Rehearse) for other in self._running)
            if type(step) is self.hanging_type and not is_rehearsing:
                await asyncio.Event().wait()
            self._running.append(step)
            timer = asyncio.ensure_future(midway())
            try:
                await run_step(step, run)
            finally:
                timer.cancel()
                self._running.remove(step)
            if is_victim and self.victim is None:
                await self._inject(step, run)
                await asyncio.Event().wait()  # The engine ends this task.

        return run_with_fault

    async def _inject(self, step: DeployStep, run: ChangeRun) -> None:
        self.victim = step
        self.was_rehearsing = any(isinstance(other, Rehearse) for other in self._running)
        if self._fault == "fail":
            raise ChangeFailed("an injected failure")
        if self._fault == "cancel":
            await records.cancel_change(self._store.raw, run.change.id)
        else:
            await self._store.raw.delete(CONTROLLER_LEADER.key())

    def described(self) -> list[DeployStep]:
        """Return the steps that have run, without the wrappers that only retry one."""
        return [step for step in self.started if not isinstance(step, RetriedStep)]


class ScriptedBuilds(FakeBuilds):
    """Builds code that has a release command and both scripts of app.json."""

    async def _built(self, staged_id: str, meta: dict[str, str]) -> AsyncIterator[BuildEvent]:
        async for event in super()._built(staged_id, meta | {"git": "true"}):
            assert event.outcome
            assert event.outcome.code
            code = replace(event.outcome.code, postdeploy="create-tables", dokku_postdeploy="fill-tables")
            yield replace(event, outcome=replace(event.outcome, code=code))


@dataclass
class AcknowledgedWrites:
    """The writes that jobs have acknowledged, by the URL of the database that each job was started with.

    A job that has a file of its own also writes to that, unless it is paused. Any earlier copy then lacks that write.
    """

    host: ComposeHost
    file_writer_ids: set[str] = field(default_factory=set)
    counts: dict[str, int] = field(default_factory=lambda: defaultdict(int))

    def _urls(self) -> list[str]:
        specs = (job.spec for job in self.host.up_jobs() if job.spec.labels.get("app_name", "").startswith("shop"))
        return [spec.env["DATABASE_URL"] for spec in specs if "DATABASE_URL" in spec.env]

    async def write_forever(self) -> None:
        while True:
            for url in self._urls():
                self.counts[url] += 1
            for job_id in self.host.written_files.keys() - self.host.paused_job_ids:
                self.file_writer_ids.add(job_id)
                self.host.exported_job_ids.discard(job_id)
            await asyncio.sleep(1)

    def lost_count(self) -> int:
        """Return how many of the writes some running job cannot see."""
        total = sum(self.counts.values())
        lost_in_databases = max((total - self.counts[url] for url in self._urls()), default=0)
        lost_files = self.file_writer_ids - self.host.written_files.keys() - self.host.exported_job_ids
        return lost_in_databases + len(lost_files)


async def describe_apps(store: ControllerStore, host: ComposeHost) -> dict[str, dict[str, Any]]:
    """Return, by name, the code, the settings and the running jobs of each app of the shop that has code."""
    apps = {}
    for app in await store.apps():
        if not app.name.startswith("shop") or not await store.is_deployed(app):
            continue
        release = await store.release(app.id, app.release_id)
        jobs = [job.spec for job in host.up_jobs() if job.spec.labels.get("app") == app.id]
        assert {spec.labels["release"] for spec in jobs} <= {release.id}, f"{app.name} runs another release"
        apps[app.name] = {
            "code": release.meta[IMAGE_REFERENCE_META_KEY],
            "env": release.env,
            "processes": release.processes,
            "routes": sorted(map(repr, await Routes(store.raw).list(app.id))),
            "meta": sorted(key for key in app.meta if key != RESTART_META_KEY),
            "links": app.links or (),
            "networks": app.networks or {},
            "grants": app.grants or (),
            "deploy timeout": app.deploy_timeout_s,
            "autoscaling": sorted((await tables.AUTOSCALE_RULES.list(store.raw, f"{app.id}/")).names()),
            "jobs": sorted((spec.labels["type"], len(spec.links or ())) for spec in jobs),
        }
    return apps


async def leftovers(store: ControllerStore) -> list[str]:
    """Return the keys of whatever still locks an app or belongs to a running change."""
    working_tables = (
        *(tables.APP_HOLDS, tables.DEPLOYMENT_LOCKS, tables.FORKS),
        *(tables.CHANGE_INPUTS, tables.CHANGE_JOURNALS, tables.CHANGE_UNDOS, tables.CHANGE_BUILDS),
    )
    return [item.key for table in working_tables for item in (await store.raw.range(table.prefix)).items]
