"""Restrict git-receive's key to the requests that pushes, builds and review apps need.

git-receive parses input from every pusher, so its key is the most likely one to leak. `PushAccess` denies every
endpoint that has no rule, including endpoints that are added later. SECURITY.md lists what the rules still allow.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from controller.apps.jobs import Jobs
from controller.auth import authenticator
from controller.errors import Forbidden
from controller.state import validation
from controller.state.deployments import Deployments
from controller.state.store import ControllerStore
from controller.types import (
    BUILD_COMMAND,
    RELEASE_COMMAND,
    RELEASE_PROCESS,
    REVIEW_OF,
    App,
    NewArtifact,
    NewDeployment,
    NewJob,
    NewRelease,
    ProcessType,
    Release,
    is_web,
    service_name,
)
from discovery.wire.http.server import Endpoint, RequestContext
from hostd.types import BUILD_CACHE, Port, VolumeMount

Rule = Callable[[RequestContext], Awaitable[bool]]
_PURPOSES = ("build", RELEASE_PROCESS)
"""The values of the label `purpose` on the jobs of a push."""


def changes_only_code(app: App, new: NewRelease, base: Release | None) -> bool:
    """Return whether `new` differs from `base` only in what a commit decides: files, process types and commands."""
    before = base.processes if base else {}
    volumes = {volume for process in before.values() for volume in process.volumes}
    for type, process in new.processes.items():
        old = before.get(type, ProcessType(volumes=tuple(each for each in process.volumes if each in volumes)))
        ports = old.ports or ((Port(service=service_name(app.name, type)),) if is_web(type) else ())
        if process != replace(old, args=process.args, ports=ports):
            return False
    return new.env == (base.env if base else {})


class PushAccess:
    """The allow-list for git-receive's key."""

    def __init__(self, store: ControllerStore, jobs: Jobs) -> None:
        self._store = store
        self._jobs = jobs
        self._rules: dict[tuple[str, str], Rule] = {
            ("GET", "/cluster"): self._always,
            ("GET", "/keys/{fingerprint}"): self._always,
            ("GET", "/apps/{app}"): self._always,
            ("GET", "/artifacts"): self._always,
            ("POST", "/artifacts"): self._is_slug,
            ("GET", "/apps/{app}/release"): self._is_ordinary_app,
            ("POST", "/apps/{app}/releases"): self._is_code_release,
            ("POST", "/apps/{app}/deployments"): self._is_code_deployment,
            ("GET", "/deployments/{deployment}/events"): self._is_ordinary_deployment,
            ("GET", "/apps/{app}/jobs"): self._is_ordinary_app,
            ("POST", "/apps/{app}/jobs"): self._starts_push_job,
            ("DELETE", "/apps/{app}/jobs/{job}"): self._is_push_job,
            ("GET", "/apps/{app}/jobs/{job}/wait"): self._is_push_job,
            ("GET", "/apps/{app}/log"): self._is_push_job,
            ("GET", "/apps/{app}/reviews"): self._is_ordinary_app,
            ("PUT", "/apps/{app}/reviews"): self._is_ordinary_app,
            ("DELETE", "/apps/{app}"): self._is_review_app,
        }

    def guard(self, endpoint: Endpoint) -> Endpoint:
        """Return the endpoint with a handler that raises `Forbidden` for git-receive's key unless a rule allows it."""
        rule = self._rules.get((endpoint.method, endpoint.path))

        async def handler(call: RequestContext) -> Any:
            if authenticator.is_push_identity(call.identity) and not (rule and await rule(call)):
                raise Forbidden(
                    f"git-receive's key may not make this request: {endpoint.method} {endpoint.path}",
                    hint="it can only build and deploy code; use the cluster key",
                )
            return await endpoint.handler(call)

        return dataclasses.replace(endpoint, handler=handler)

    async def _app(self, call: RequestContext) -> App:
        return await self._store.app(call.path["app"])

    async def _always(self, _: RequestContext) -> bool:
        return True

    async def _is_ordinary_app(self, call: RequestContext) -> bool:
        return not validation.is_system(await self._app(call))

    async def _is_review_app(self, call: RequestContext) -> bool:
        return REVIEW_OF in (await self._app(call)).meta

    async def _is_ordinary_deployment(self, call: RequestContext) -> bool:
        deployment = await Deployments(self._store).get(call.path["deployment"])
        return not validation.is_system(await self._store.app(deployment.app_id))

    async def _is_slug(self, call: RequestContext) -> bool:
        # The first artifact with an ID wins, so a chosen ID could replace the image of a future platform update.
        new: NewArtifact = call.body
        return new.kind == "slug" and not new.id

    async def _is_code_release(self, call: RequestContext) -> bool:
        """Accept any release as the base, because the current one may have changed since git-receive read it."""
        app = await self._app(call)
        bases = [None, *await self._store.releases(app.id)]
        return not validation.is_system(app) and any(changes_only_code(app, call.body, base) for base in bases)

    async def _is_code_deployment(self, call: RequestContext) -> bool:
        """Compare with `base_id`; the deployment is refused later unless that is the current release."""
        app = await self._app(call)
        new: NewDeployment = call.body
        if validation.is_system(app) or not isinstance(new.base_id, str) or new.processes not in ({}, {"web": 1}):
            return False
        base = await self._store.release(app.id, new.base_id) if new.base_id else None
        if new.processes and base and base.artifact_ids:
            return False
        return changes_only_code(app, await self._store.release(app.id, new.release_id), base)

    async def _is_push_job(self, call: RequestContext) -> bool:
        app, job_id = await self._app(call), call.path.get("job") or call.query.get("job")
        if validation.is_system(app) or not job_id:
            return False
        return (await self._jobs.find(app, job_id)).spec.labels.get("purpose") in _PURPOSES

    async def _starts_push_job(self, call: RequestContext) -> bool:
        app = await self._app(call)
        new: NewJob = call.body
        if validation.is_system(app) or not new.is_detached or new.has_tty or new.working_dir:
            return False
        if new.labels == {"purpose": "build"}:
            return await self._is_build(new)
        if new.labels == {"purpose": RELEASE_PROCESS} and new.release_id:
            return _is_release_command(new, await self._store.release(app.id, new.release_id))
        return False

    async def _is_build(self, new: NewJob) -> bool:
        """A build runs the builder from an image, with no volume other than the app's build cache."""
        return (
            new.args == BUILD_COMMAND
            and [artifact.kind for artifact in await self._store.artifacts(new.artifact_ids)] == ["image"]
            and [replace(each, size_bytes=0) for each in new.volumes] == [VolumeMount(name=BUILD_CACHE, path="/cache")]
        )


def _is_release_command(new: NewJob, release: Release) -> bool:
    """Return whether the job is the release's own `release` process and nothing more."""
    process = release.processes.get(RELEASE_PROCESS)
    # In an image, the process is ENTRYPOINT + `/bin/sh -c COMMAND`, and a one-off job gets the entrypoint prepended.
    if process is None or new.args not in (RELEASE_COMMAND, process.args[-3:]):
        return False
    return new == NewJob(
        args=new.args,
        release_id=release.id,
        is_detached=True,
        env=process.env,
        resources=process.resources,
        labels=new.labels,
    )
