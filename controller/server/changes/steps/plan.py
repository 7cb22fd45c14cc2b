"""What a kind of change asks a deploy to do, and what the steps of that deploy remember about each app.

Two releases of an app matter in a deploy. The *base* was current when the deploy began. The *target* replaces it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.builds import BuiltCode
from controller.model.deployments import Deployment
from controller.model.endpoints.apps import GET_APP
from controller.model.forks import ForkKind
from controller.model.releases import RELEASE_PROCESS, NewRelease, Release
from controller.model.routes import AppProbe
from controller.server.changes.engine.records import HAS_EFFECTS_KEY
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.steps import local_data
from controller.server.changes.steps.build import BuildCode
from controller.state.rehearsals import code_ids


class DeployRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The progress of one app's deploy. It is in the change's journal, where later attempts and the undos find it.

    Release 1.1.0 stores this record too, so that either version can resume the other's deploy during an update.

    Attributes:
        release_id: The target, once it is stored.
        was_serving: Whether the base passed the probe before anything had changed.
        was_failing: Whether it got an error instead. Neither is true of an app that was stopped or too slow.
        has_new_links: Whether the app's links or networks change. Its jobs read these only when they start.
        earlier_ids: The deployments from the base that are not the current attempt to roll out the target.
        paused_job_ids: The jobs whose files have been copied to a volume, once that is done.
        failure: Why the target failed its verification, if it has.
        version: Is 1 if release 1.1.0 has stored the record.
    """

    release_id: str
    base_id: str
    was_serving: bool = False
    was_failing: bool = False
    has_new_links: bool = False
    earlier_ids: tuple[str, ...] = ()
    paused_job_ids: tuple[str, ...] = ()
    failure: str = ""
    version: int = 1


@dataclass(kw_only=True)
class SettingSteps:
    """The steps for the settings that are not part of a release, such as routes, by the time at which they run."""

    creation: Sequence[DeployStep] = ()
    before_build: Sequence[DeployStep] = ()
    before_release: Sequence[DeployStep] = ()
    after_rollout: Sequence[DeployStep] = ()
    finishing: Sequence[DeployStep] = ()


@dataclass(kw_only=True, eq=False)
class AppDeploy:
    """One app of a deploy.

    Attributes:
        base: The base release, or `None` if the app has none.
        target: The target release, or `None` if the app keeps its release. It becomes a `Release` once it is stored.
            For a rollback, it is the earlier release, of which the rollout deploys a copy.
        builds: The builds that the target still lacks.
        built_artifact_ids: The artifacts that this change has built. No release of the app has them yet.
        code: The result of a build whose scripts apply. It is `None` for a compose service, as Docker runs none.
        cause: Describes a target that has the same code and settings as the base.
        announce: Prints what the user should know about the target, once that is stored.
        record: It is `None` until the first step has stored it.
        deployment, probe: The results of the rollout and of the verification, if those have run.
    """

    app: App
    base: Release | None
    target: NewRelease | None = None
    builds: Sequence[BuildCode] = ()
    built_artifact_ids: Sequence[str] = ()
    code: BuiltCode | None = None
    cause: str = ""
    has_new_links: bool = False
    settings: SettingSteps = field(default_factory=SettingSteps)
    announce: Callable[[AppDeploy], Awaitable[None]] | None = None
    record: DeployRecord | None = None
    deployment: Deployment | None = None
    probe: AppProbe | None = None

    @classmethod
    async def load(cls, run: ChangeRun, app_id: str) -> AppDeploy:
        """Return an app with its base. If an earlier attempt has stored the target, the result has that too."""
        store = run.api.store
        app = await run.api.send(GET_APP(app_id))
        record = read_record(run, app.id)
        base_id = record.base_id if record else app.release_id
        base = await store.release(app.id, base_id) if base_id else None
        target = await store.release(app.id, record.release_id) if record and record.release_id else None
        return cls(app=app, base=base, target=target, record=record)

    async def save(self, run: ChangeRun, **changes: object) -> None:
        """Change fields of the app's record."""
        self.record = replace(self.progress, **changes)
        await run.remember(_record_key(self.app.id), msgspec.json.encode(self.record).decode())

    async def note_effects(self, run: ChangeRun) -> None:
        """Record that the change is about to affect production. A client that disconnects then no longer cancels it."""
        if not self.is_rehearsal:
            await run.remember(HAS_EFFECTS_KEY, "yes")

    @property
    def progress(self) -> DeployRecord:
        """The app's record, or the one that it would start with."""
        base_id = self.base.id if self.base else ""
        return self.record or DeployRecord(release_id="", base_id=base_id, has_new_links=self.has_new_links, version=2)

    @property
    def release(self) -> Release:
        """The stored release that the app has after the deploy. Only steps after `CreateRelease` may use this."""
        release = self.target or self.base
        assert isinstance(release, Release)
        return release

    @property
    def is_deployed(self) -> bool:
        """Whether the app had code before this deploy."""
        return bool(self.base and self.base.artifact_ids)

    @property
    def was_rolled_out(self) -> bool:
        """Whether an earlier attempt has made the target current."""
        return self.record is not None and self.app.release_id != self.record.base_id

    @property
    def is_rehearsal(self) -> bool:
        """Whether the app is the temporary copy on which a deploy is rehearsed."""
        return self.app.fork_kind is ForkKind.REHEARSAL

    @property
    def is_rollback(self) -> bool:
        return isinstance(self.target, Release) and self.base is not None and self.target.number < self.base.number

    @property
    def has_new_code(self) -> bool:
        """Whether the target has code that the base lacks. The code of a rollback has run before, so it is not new."""
        if self.target is None or self.is_rollback:
            return False
        base_ids = code_ids(self.base) if self.base else set()
        return bool(self.builds or code_ids(self.target) - base_ids)

    @property
    def is_restart(self) -> bool:
        """Whether the target only picks up resources and shared variables. A return to the base would get them too."""
        new = self.target
        old = self.base
        if new is None or old is None or self.progress.has_new_links:
            return False
        return (new.artifact_ids, new.env, new.processes) == (old.artifact_ids, old.env, old.processes)

    @property
    def has_release_command(self) -> bool:
        return self.target is not None and self.has_new_code and RELEASE_PROCESS in self.target.processes

    @property
    def has_setup_script(self) -> bool:
        """Whether app.json's `postdeploy` script has to run. As on Heroku, only the first deploy runs it."""
        return bool(self.code and self.code.postdeploy) and not self.is_deployed

    @property
    def has_postdeploy_script(self) -> bool:
        """Whether app.json has the script `dokku.postdeploy`, which runs after every deploy of code."""
        return bool(self.code and self.code.dokku_postdeploy)

    @property
    def moves_files(self) -> bool:
        """Whether the target keeps paths in a volume that the base does not, as after `flynn volume keep`."""
        if self.base is None or self.target is None or self.is_rollback:
            return False
        return bool(local_data.newly_kept_paths(self.base, self.target))


def read_record(run: ChangeRun, app_id: str) -> DeployRecord | None:
    """Return the record of an app whose deploy this change has begun."""
    stored = run.recall(_record_key(app_id))
    return msgspec.json.decode(stored, type=DeployRecord) if stored else None


def _record_key(app_id: str) -> str:
    return f"deploy {app_id}"


@dataclass(frozen=True)
class ServiceTask:
    """A compose service that runs once, such as a migration."""

    service: str
    process_type: str


@dataclass(frozen=True, kw_only=True, eq=False)
class Stage:
    """What happens to one service, in the order of these fields. Several services of a project can share an app.

    Attributes:
        service: Its name in the compose file. A single app has none.
        heading: A line to print before the rollout.
        stopped_types: The process types that stop first.
        task: The task to run with the app's target release.
        rolls_out: Whether the app's target is rolled out now. This is true for exactly one stage of each app.
        held_types: The process types that this rollout must not start, because their stage comes later.
        counts: The number of jobs that these process types have afterwards.
        is_retried: Whether a failure is retried for a while, because the service may need one that has just started.
    """

    app: AppDeploy
    service: str = ""
    heading: str = ""
    stopped_types: Sequence[str] = ()
    task: ServiceTask | None = None
    rolls_out: bool = True
    held_types: Sequence[str] = ()
    counts: Mapping[str, int] = field(default_factory=dict)
    is_retried: bool = False


@dataclass(kw_only=True, eq=False)
class DeployPlan:
    """The apps of a deploy, and their services in the order in which they start.

    Attributes:
        must_serve: Whether the apps are verified even if they were failing before. A changed setting does not need
            that, because it may be only one of several that a repair takes.
        examine: Returns a probe of each app by its ID. It replaces the usual request for each app's URL.
    """

    stages: Sequence[Stage]
    is_rehearsed: bool = False
    must_serve: bool = True
    examine: Callable[[], Awaitable[Mapping[str, AppProbe]]] | None = None

    @property
    def apps(self) -> list[AppDeploy]:
        return list(dict.fromkeys(stage.app for stage in self.stages))

    @property
    def id(self) -> str:
        """Tells the deploys of one change apart. A change of shared variables runs one for each app."""
        return min((app.app.id for app in self.apps), default="")

    @property
    def has_previous_code(self) -> bool:
        """Whether there is anything to return to."""
        return any(app.is_deployed for app in self.apps)

    @property
    def has_migration(self) -> bool:
        """Whether a command of the new code may change the data. Some apps migrate in their postdeploy script."""
        has_task = any(stage.task for stage in self.stages)
        return has_task or any(app.has_release_command or app.has_postdeploy_script for app in self.apps)

    def is_final(self, run: ChangeRun) -> bool:
        """Return whether an attempt of this change has verified the deploy, which is then no longer undone."""
        return run.recall(f"final {self.id}") is not None

    async def make_final(self, run: ChangeRun) -> None:
        await run.remember(f"final {self.id}", "yes")
