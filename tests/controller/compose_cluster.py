"""Stand-ins for the host and for git-receive, with which a real controller deploys compose projects.

The compose job's program and Compose are real. Both stand-ins call `ComposeHost.on_step` while the controller waits for
them, so that a test can inject a fault at a known point.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from buildpack.receive.pipeline import images
from controller import tables
from controller.blobstore.types import Blob
from controller.client.asynchronous import ControllerClient
from controller.compose import checkout, job
from controller.compose.catalog import job as catalog_job
from controller.model.apps import App
from controller.model.builds import (
    COMMIT_INFO_FORMAT,
    SOURCE_DIGEST_META_KEY,
    UNRELEASED_DETAIL,
    BuildEvent,
    BuildOutcome,
    BuiltCode,
    CommitInfo,
    DeployProgress,
    NewBuild,
)
from controller.model.endpoints.artifacts import CREATE_ARTIFACT
from controller.model.rehearsals import OBSERVER_FINISHED, OBSERVER_READY
from controller.model.releases import Artifact, NewArtifact, Release
from controller.server.changes.kinds.catalog.service import CATALOG_JOB_COMMAND
from controller.server.changes.kinds.compose.sandbox import CHECKOUT_JOB_COMMAND, JOB_COMMAND
from controller.state.builds import BUILD_SERVICE
from controller.state.fleet.kept_paths import COPY_PURPOSE
from controller.state.store import ControllerStore
from discovery.client import Services
from discovery.types import Instance
from discovery.wire.attach import frames
from discovery.wire.errors import Invalid
from discovery.wire.http import server
from hostd.types.jobs import JobSpec
from tests.controller.fake_host import DIGEST, LAYERS, FakeHost
from tests.support.compose import install_compose
from tests.support.forge import ServedRepository
from tests.support.memory_store import MemoryDiscovery

_PROGRAMS: dict[tuple[str, ...], Callable[[bytes], bytes]] = {
    JOB_COMMAND: job.answer,
    CHECKOUT_JOB_COMMAND: lambda request: checkout.answer(io.BytesIO(request)),
    CATALOG_JOB_COMMAND: catalog_job.answer,
}


async def no_fault(step: str) -> None:
    pass


class ComposeHost(FakeHost):
    """A host whose one-off jobs exit at once. `tasks` has the process types that were up during each."""

    def __init__(self, discovery: MemoryDiscovery) -> None:
        super().__init__("one", discovery.directory, discovery.address)
        self.task_status = 0
        self.tasks: list[list[str]] = []
        self.on_step: Callable[[str], Awaitable[None]] = no_fault
        self.on_migration: Callable[[JobSpec], Awaitable[None]] | None = None

    def app_starts(self) -> list[JobSpec]:
        return [spec for spec in self.starts if spec.args not in _PROGRAMS]

    def up_types(self) -> list[str]:
        return sorted(filter(None, (item.spec.labels.get("type") for item in self.up_jobs())))

    async def _simulate(self, spec: JobSpec) -> None:
        if spec.labels.get("type"):
            await self.on_step(f"start {spec.labels['type']}")
        await super()._simulate(spec)
        if spec.labels.get("purpose") == COPY_PURPOSE:  # It ends when it has received the files.
            return
        if "-observe-" in spec.id:
            self.write_log(spec.id, OBSERVER_READY)
            self.write_log(spec.id, OBSERVER_FINISHED)
        elif spec.labels.get("type") == "":
            self.tasks.append(self.up_types())
            self.write_log(spec.id, "migrating")
            await self.on_step("task")
            is_migration = spec.labels.get("purpose") == "release" or "FLYNN_COMPOSE_TASK" in spec.env
            if self.on_migration and (is_migration or "-load-" in spec.id):
                await self.on_migration(spec)
            self.end(spec.id, status="crashed" if self.task_status else "done", exit_status=self.task_status)

    async def attach(self, request: server.RequestContext) -> Response:
        if self._job(request).spec.labels.get("purpose") == COPY_PURPOSE:
            return await super().attach(request)
        async with server.open_websocket(request) as websocket:
            order = b""
            while (frame := frames.decode((await websocket.receive())["bytes"])) != frames.DataFrame(frames.STDIN, b""):
                assert isinstance(frame, frames.DataFrame)
                order += frame.payload
            await self.on_step("read")
            spec = next(spec for spec in self.starts if spec.id == request.path["id"])
            reply = await asyncio.to_thread(_PROGRAMS[spec.args], order)
            self.end(request.path["id"], status="done", exit_status=0)
            for start in range(0, len(reply), 16384):
                await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDOUT, reply[start : start + 16384])))
            await websocket.send_bytes(frames.encode(frames.ExitFrame(0)))
        return server.RESPONSE_SENT


@pytest.fixture
async def host(
    discovery: MemoryDiscovery, store: ControllerStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ComposeHost]:
    install_compose(tmp_path, monkeypatch)
    app = await store.create_app(App(id="id-dashboard", name="dashboard", meta={"system": "true"}))
    await store.create_artifact(Artifact(id="dashboard", kind="image", layers=LAYERS))
    env = {"DASHBOARD_KEY": "leaked"}
    await store.create_release(Release(id="dashboard", app_id=app.id, number=0, artifact_ids=("dashboard",), env=env))
    await tables.APPS.put(store.raw, app.id, replace(app, release_id="dashboard"))
    host = ComposeHost(discovery)
    async with host.serve(), host.register():
        yield host


class FakeBuilds:
    """git-receive's API. It builds every upload, and pulls every image except `missing`.

    It fetches branches from the working copy `repository`. `built` has the directory of each build of a checkout.
    """

    def __init__(
        self, client: ControllerClient, host: ComposeHost, process_args: dict[str, tuple[str, ...]] | None = None
    ) -> None:
        self._client = client
        self._process_args = process_args or {"web": ()}
        self._host = host
        self._archives: dict[str, bytes] = {}
        self.repository: ServedRepository | None = None
        self.built: list[str] = []

    @asynccontextmanager
    async def serve(self, discovery: MemoryDiscovery) -> AsyncIterator[None]:
        endpoints = [
            server.Endpoint("GET", "/ready", self._ready, ""),
            server.Endpoint("POST", "/uploads", self._store, "", request=bytes),
            server.Endpoint("GET", "/uploads/{digest}", self._read, ""),
            server.Endpoint("POST", "/apps/{app}/fetches", self._fetch, "", request=NewBuild),
            server.Endpoint("POST", "/apps/{app}/builds", self._pull, "", request=NewBuild),
            server.Endpoint("POST", "/apps/{app}/builds/stored/{digest}", self._build, ""),
        ]
        application = server.application("git-receive", "1", endpoints)
        async with server.listen_tcp(application, "127.0.0.1", 0) as port, Services(discovery.address) as services:
            instance = Instance(service=BUILD_SERVICE, id="one", host="127.0.0.1", port=port)
            await services.register(instance, lease=self._host.lease)
            yield

    async def _ready(self, request: server.RequestContext) -> None:
        pass

    async def _store(self, request: server.RequestContext) -> Blob:
        content = b"".join([chunk async for chunk in server.iter_body(request)])
        await self._host.on_step("upload")
        return Blob(digest=self._keep(content), size_bytes=len(content))

    def _keep(self, content: bytes) -> str:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self._archives[digest] = content
        return digest

    def store_commit(self, commit: str) -> str:
        """Keep the files of a commit, and return the digest of their archive."""
        assert self.repository
        return self._keep(subprocess.check_output(["git", "-C", self.repository.directory, "archive", commit]))

    async def _read(self, request: server.RequestContext) -> Response:
        return Response(self._archives[request.path["digest"]])

    async def _fetch(self, request: server.RequestContext) -> Response:
        if self.repository is None:
            raise Invalid(f"cannot fetch {request.body.git.url}")
        commit = self.repository.git("rev-parse", request.body.commit or request.body.git.branch)
        info = CommitInfo.from_log(self.repository.git("log", "-1", f"--format={COMMIT_INFO_FORMAT}", commit))
        is_new = commit != request.body.skip_commit

        async def events() -> AsyncIterator[BuildEvent]:
            yield BuildEvent(progress=DeployProgress(commit=commit, commit_info=info))
            digest = self.store_commit(commit) if is_new else UNSET
            yield BuildEvent(outcome=BuildOutcome(commit=commit, archive_digest=digest))

        return await server.send_events(request, events())

    async def _pull(self, request: server.RequestContext) -> Response:
        await self._host.on_step("pull")
        if request.body.image_reference == "missing":
            error = Invalid("no such image")
            error.detail[UNRELEASED_DETAIL] = True
            raise error
        meta = images.release_meta(request.body.image_reference, DIGEST)
        return await server.send_events(request, self._built(request.body.staged_release_id, meta))

    async def _build(self, request: server.RequestContext) -> Response:
        await self._host.on_step("build")
        self.built.append(request.query.get("directory", ""))
        staged_id, meta = request.query["staged_release_id"], {SOURCE_DIGEST_META_KEY: request.query["digest"]}
        return await server.send_events(request, self._built(staged_id, meta))

    async def _built(self, staged_id: str, meta: dict[str, str]) -> AsyncIterator[BuildEvent]:
        artifact = await self._client.send(CREATE_ARTIFACT(body=NewArtifact(kind="image", layers=LAYERS)))
        code = BuiltCode(
            artifact_ids=(artifact.id,), process_args=self._process_args, meta=meta, staged_release_id=staged_id
        )
        yield BuildEvent(outcome=BuildOutcome(code=code))
