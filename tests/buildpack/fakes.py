"""A fake controller that serves git-receive's endpoints on a real socket and runs build jobs as local processes."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec.structs import asdict
from starlette.responses import Response

from controller.model.apps import (
    LEGACY_BRANCH_META_KEY,
    LEGACY_PARENT_META_KEY,
    App,
    AppDeleted,
    NewReviewApp,
    PushedReviewApp,
    ReviewResource,
)
from controller.model.builds import BuildOutcome, GitAccess, NewCodeDeploy
from controller.model.changes import Change, ChangeEvent, ChangeLine, ChangeOutcome
from controller.model.ci import AttemptDetails, Delivery
from controller.model.cluster import ClusterInfo
from controller.model.errors import AppNotFound, ArtifactNotFound, DeploymentFailed, NoRelease, SshKeyNotFound
from controller.model.jobs import AppJob, JobState, NewJob
from controller.model.release_history import processes_for_code
from controller.model.releases import Artifact, NewArtifact, NewRelease, Release
from controller.model.shared_layers import SHARED_ID_PREFIX
from controller.model.sources import AttemptReport, DeployAttempt, PushedAttempt
from controller.model.ssh_keys import GitPermissions, SshKey
from controller.state.admission import specs
from controller.state.webhooks.attempts import AttemptLog, describe_attempt
from discovery import clock
from discovery.wire.errors import Unavailable
from discovery.wire.http.server import Application, Endpoint, RequestContext, application, send_events
from hostd.types.logs import LogLine
from tests.support.waiting import async_wait_until

PROJECT_ROOT = Path(__file__).parent.parent.parent
SLOW_BUILD_COMMAND = [sys.executable, "-c", "import time; print('working', flush=True); time.sleep(99)"]


@dataclass
class FakeJob:
    request: NewJob
    job: AppJob
    lines: list[LogLine] = field(default_factory=list)
    process: asyncio.subprocess.Process | None = None
    changed: asyncio.Condition = field(default_factory=asyncio.Condition)

    @property
    def has_ended(self) -> bool:
        return self.job.state in ("down", "crashed", "failed")


@dataclass
class FakeAttempt:
    """What git-receive has reported on a deploy."""

    pushed: PushedAttempt
    last_report: AttemptReport = field(default_factory=AttemptReport)
    log: AttemptLog = field(default_factory=AttemptLog)
    is_cancelled: bool = False


class FakeController:
    """In-memory controller state. Tests inspect its attributes, and set them to inject failures."""

    def __init__(self, scratch_dir: Path) -> None:
        self.scratch_dir = scratch_dir
        self.apps: dict[str, App] = {}
        self.repository_access = GitPermissions(can_fetch=False, can_push=False)
        self.keys: dict[str, SshKey] = {}
        self.artifacts: dict[str, Artifact] = {}
        self.releases: list[Release] = []
        self.current_releases: dict[str, Release] = {}
        self.jobs: dict[str, FakeJob] = {}
        self.stopped_jobs: list[str] = []
        self.trashed_ids: set[str] = set()
        self.git_accesses: list[GitAccess] = []
        self.attempts: list[FakeAttempt] = []
        self.records_attempts = True
        self.awaited_archives: list[str] = []
        self.deployment_error = ""
        self.changes: list[list[ChangeEvent]] = []
        self.deploy_gates: dict[str, asyncio.Event] = {}
        """By app ID, an event that its deploys wait for."""
        self.is_unavailable = False
        self.member_count = 2
        self.command: Callable[[NewJob], list[str]] = lambda new: [sys.executable, *new.args[1:]]
        self.tasks: asyncio.TaskGroup | None = None

    def application(self) -> Application:
        table: list[tuple[str, str, Any, Any]] = [
            ("GET", "/cluster", self._cluster, None),
            ("POST", "/audit/git", self._report_git_access, GitAccess),
            ("GET", "/keys/{fingerprint}", self._key, None),
            ("GET", "/keys/{fingerprint}/access/{app}", self._access, None),
            ("GET", "/apps/{app}", self._app, None),
            ("DELETE", "/apps/{app}", self._delete_app, None),
            ("GET", "/apps/{app}/review-apps", self._review_apps, None),
            ("PUT", "/apps/{app}/review-apps", self._ensure_review_app, NewReviewApp),
            ("GET", "/apps/{app}/review-resources", self._review_resources, None),
            ("GET", "/apps/{app}/release", self._current_release, None),
            ("GET", "/apps/{app}/jobs", self._running_jobs, None),
            ("POST", "/apps/{app}/jobs", self._run_job, NewJob),
            ("DELETE", "/apps/{app}/jobs/{job}", self._stop_job, None),
            ("GET", "/apps/{app}/jobs/{job}/wait", self._wait_job, None),
            ("GET", "/apps/{app}/log", self._log, None),
            ("POST", "/apps/{app}/layers", self._unpack_layers, NewArtifact),
            ("POST", "/artifacts", self._new_artifact, NewArtifact),
            ("GET", "/artifacts/{id}", self._artifact, None),
            ("GET", "/artifacts", self._artifacts, None),
            ("POST", "/apps/{app}/code", self._deploy_code, NewCodeDeploy),
            ("GET", "/changes/{id}/events", self._change_events, None),
            ("POST", "/apps/{app}/pushes", self._add_attempt, PushedAttempt),
            ("PUT", "/apps/{app}/pushes/{number}", self._report_attempt, AttemptReport),
            ("GET", "/uploads/awaited", self._awaited_archives, None),
        ]
        endpoints = [
            Endpoint(
                method=method, path=path, handler=self._with_availability_check(handler), summary=path, request=request
            )
            for method, path, handler, request in table
        ]
        return application("fake", "1", endpoints)

    def _with_availability_check(self, handler: Any) -> Any:
        async def checked_handler(call: RequestContext) -> Any:
            if self.is_unavailable:
                raise Unavailable("the controller is unavailable")
            return await handler(call)

        return checked_handler

    def add_app(self, name: str, **meta: str) -> App:
        app = App(id=f"id-{name}", name=name, meta=meta)
        self.apps[app.id] = self.apps[name] = app
        return app

    async def _cluster(self, _: RequestContext) -> ClusterInfo:
        return ClusterInfo(version="1", domain="test", git_address="", member_count=self.member_count)

    async def _report_git_access(self, call: RequestContext) -> None:
        self.git_accesses.append(call.body)

    async def _access(self, call: RequestContext) -> GitPermissions:
        return self.repository_access

    async def _key(self, call: RequestContext) -> SshKey:
        key = self.keys.get(call.path["fingerprint"])
        if key is None:
            raise SshKeyNotFound("no such key")
        return key

    async def _app(self, call: RequestContext) -> App:
        app = self.apps.get(call.path["app"])
        if app is None:
            raise AppNotFound(f"no app {call.path['app']}", is_restorable=call.path["app"] in self.trashed_ids)
        return app

    async def _delete_app(self, call: RequestContext) -> AppDeleted:
        app = self.apps.pop(call.path["app"])
        del self.apps[app.name]
        return AppDeleted(app_id=app.id, route_count=0, release_count=0)

    async def _review_apps(self, call: RequestContext) -> list[App]:
        apps = {app.id: app for app in self.apps.values()}
        return [app for app in apps.values() if app.meta.get(LEGACY_PARENT_META_KEY) == call.path["app"]]

    async def _ensure_review_app(self, call: RequestContext) -> App:
        meta = {LEGACY_PARENT_META_KEY: call.path["app"], LEGACY_BRANCH_META_KEY: call.body.branch}
        app = self.add_app(f"review-{call.body.branch}", **meta)
        return PushedReviewApp(**asdict(app), password="open-sesame")

    async def _review_resources(self, _: RequestContext) -> list[ReviewResource]:
        return [ReviewResource(name="db", variable="DATABASE_URL", state="ready")]

    async def _current_release(self, call: RequestContext) -> Release:
        release = self.current_releases.get(call.path["app"])
        if release is None:
            raise NoRelease("nothing was pushed")
        return release

    async def _unpack_layers(self, _: RequestContext) -> None:
        """Do nothing, because these jobs have no node."""

    async def _artifacts(self, call: RequestContext) -> list[Artifact]:
        prefix = SHARED_ID_PREFIX if call.query_flag("shared") else ""
        return [artifact for artifact in self.artifacts.values() if artifact.id.startswith(prefix)]

    async def _artifact(self, call: RequestContext) -> Artifact:
        if call.path["id"] not in self.artifacts:
            raise ArtifactNotFound("no such artifact")
        return self.artifacts[call.path["id"]]

    async def _new_artifact(self, call: RequestContext) -> Artifact:
        new: NewArtifact = call.body
        fields: dict[str, Any] = asdict(new) | {"id": new.id or f"artifact-{len(self.artifacts)}"}
        artifact = Artifact(**fields, created_at=clock.now_s())
        self.artifacts[artifact.id] = artifact
        return artifact

    async def _deploy_code(self, call: RequestContext) -> Change:
        """Make a release at once. `tests/buildpack/receive/pipeline` tests the real change."""
        new: NewCodeDeploy = call.body
        app, lines, error = self.apps[call.path["app"]], ["=====> Application is up to date"], None
        if code := new.code:
            current, number = self.current_releases.get(app.id), len(self.releases) + 1
            previous = current.processes if current else {}
            settings = NewRelease(
                id=f"release-{number}",
                artifact_ids=code.artifact_ids,
                env=current.env if current else {},
                processes=processes_for_code(app.name, previous, code.process_args, is_slug=not code.is_image),
                meta=code.meta,
            )
            specs.validate_settings(settings, app, 0.0)
            release = Release(**asdict(settings), app_id=app.id, number=number)
            self.releases.append(release)
            lines = ["-----> Creating release...", "web web-1 up"]
            if self.deployment_error:
                error = DeploymentFailed(f"the new release failed to start: {self.deployment_error}").to_body()
            else:
                self.current_releases[app.id] = release
                lines.append("=====> Application deployed")
        build = BuildOutcome(commit=new.commit, release_number=len(self.releases), is_running=True)
        output = ChangeEvent(number=1, lines=tuple(map(ChangeLine, lines)))
        self.changes.append([output, ChangeEvent(number=2, outcome=ChangeOutcome(error=error, build=build))])
        return Change(id=f"{len(self.changes) - 1}.{app.id}", kind="code", summary="", actor="")

    async def _change_events(self, call: RequestContext) -> Response:
        index, _, app_id = call.path["id"].partition(".")

        async def events() -> AsyncIterator[ChangeEvent]:
            output, outcome = self.changes[int(index)]
            yield output
            if gate := self.deploy_gates.get(app_id):
                await gate.wait()
            yield outcome

        return await send_events(call, events())

    # Attempts

    async def _add_attempt(self, call: RequestContext) -> DeployAttempt:
        if not self.records_attempts:
            raise Unavailable("too many attempts are pending")
        self.attempts.append(FakeAttempt(call.body))
        return self._describe_attempt(call.path["app"], len(self.attempts))

    async def _report_attempt(self, call: RequestContext) -> DeployAttempt:
        number = int(call.path["number"])
        attempt = self.attempts[number - 1]
        attempt.last_report = call.body
        attempt.log.add_from(call.body.position, call.body.lines)
        return self._describe_attempt(call.path["app"], number)

    def _describe_attempt(self, app_id: str, number: int) -> DeployAttempt:
        details = AttemptDetails(is_cancelled=self.attempts[number - 1].is_cancelled)
        return describe_attempt(App(id=app_id, name=""), Delivery(number=number, event="push", details=details))

    async def _awaited_archives(self, _: RequestContext) -> list[str]:
        return self.awaited_archives

    # Jobs

    async def _running_jobs(self, call: RequestContext) -> list[AppJob]:
        return [fake.job for fake in self.jobs.values() if not fake.has_ended and fake.job.app_id == call.path["app"]]

    async def _run_job(self, call: RequestContext) -> AppJob:
        new: NewJob = call.body
        id = f"job-{len(self.jobs)}"
        job = AppJob(id=id, app_id=call.path["app"], release_id="", type="", host_id="h", state="up", args=new.args)
        fake = self.jobs[id] = FakeJob(new, job)
        directories = {name: self.scratch_dir / id / name for name in ("build", "work")} | {
            "cache": self.scratch_dir / "cache"
        }
        for directory in directories.values():
            directory.mkdir(parents=True, exist_ok=True)
        fake.process = await asyncio.create_subprocess_exec(
            *self.command(new),
            env={
                "PATH": os.environ["PATH"],
                "PYTHONPATH": str(PROJECT_ROOT),
                "PYTHONDONTWRITEBYTECODE": "1",
                "BUILD_DIR": str(directories["build"]),
                "CACHE_DIR": str(directories["cache"]),
                "WORK_DIR": str(directories["work"]),
                "RUNTIMES_DIR": str(self.scratch_dir / "runtimes"),  # Never this machine's /opt.
                **new.env,
            },
            cwd="/",
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        assert self.tasks is not None
        self.tasks.create_task(self._collect_output(fake))
        return job

    async def _collect_output(self, fake: FakeJob) -> None:
        assert fake.process is not None
        assert fake.process.stdout is not None
        async for line in fake.process.stdout:
            async with fake.changed:
                text = line.decode().rstrip("\n")
                number = len(fake.lines)
                fake.lines.append(LogLine(job_id=fake.job.id, sequence=number, timestamp=0, stream=1, text=text))
                fake.changed.notify_all()
        status = await fake.process.wait()
        state: JobState = "down" if status == 0 else "crashed"
        async with fake.changed:
            fake.job = AppJob(
                id=fake.job.id,
                app_id=fake.job.app_id,
                release_id="",
                type="",
                host_id="h",
                state=state,
                exit_status=status if status >= 0 else 128 - status,
            )
            fake.changed.notify_all()

    async def _stop_job(self, call: RequestContext) -> None:
        self.stopped_jobs.append(call.path["job"])
        self.kill(call.path["job"])

    def kill(self, id: str) -> None:
        process = self.jobs[id].process
        if process is not None and process.returncode is None:
            with suppress(ProcessLookupError):  # exited, but not yet reaped
                os.killpg(process.pid, signal.SIGKILL)

    async def _wait_job(self, call: RequestContext) -> Response:
        fake = self.jobs[call.path["job"]]

        async def changes() -> AsyncIterator[AppJob]:
            yield fake.job
            async with fake.changed:
                await fake.changed.wait_for(lambda: fake.has_ended)
            yield fake.job

        return await send_events(call, changes())

    async def _log(self, call: RequestContext) -> Response:
        fake = self.jobs[call.query["job"]]

        async def lines() -> AsyncIterator[LogLine]:
            sent_count = 0
            while True:
                while sent_count < len(fake.lines):
                    yield fake.lines[sent_count]
                    sent_count += 1
                if not call.query_flag("follow"):
                    return
                async with fake.changed:
                    if sent_count == len(fake.lines):
                        await fake.changed.wait()

        return await send_events(call, lines())


async def wait_for_build_output(controller: FakeController) -> None:
    """Wait until the first build job has printed a line."""
    await async_wait_until(
        "the build has printed a line", lambda: controller.jobs and controller.jobs["job-0"].lines, timeout_s=60
    )
