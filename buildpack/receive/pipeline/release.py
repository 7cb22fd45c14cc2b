"""Read the releases that a build depends on, and hand its result to the controller, which deploys it."""

from __future__ import annotations

import asyncio
import hashlib
import json
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress

import msgspec

from buildpack.receive.pipeline import images
from buildpack.receive.pipeline.jobs import CLEANUP_TIMEOUT_S, reconnecting
from buildpack.receive.pipeline.layers import slug_of
from buildpack.receive.pipeline.previous import describe
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings, BuildSource, ProgressCallback, ProgressTracker
from buildpack.receive.setup.apply import release_meta
from buildpack.types import BuildResult
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.builds import SOURCE_META_KEY, BuildOutcome, BuiltCode, NewCodeDeploy
from controller.model.changes import Change, ChangeLine, ChangeOutcome
from controller.model.endpoints.builds import DEPLOY_CODE
from controller.model.endpoints.changes import CANCEL_CHANGE, DISCARD_FILES_PARAMETER, WATCH_CHANGE
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.errors import NoRelease
from controller.model.generated_secrets import generated_variables
from controller.model.releases import (
    BUILD_ENV_META_KEY,
    LAUNCHER_COMMAND,
    PROCFILE_META_KEY,
    SHELL_COMMAND,
    Release,
    expand_references,
)
from controller.model.survey import SURVEY_META_KEY
from discovery.wire.errors import ServiceError

PROCFILE_CHARS_MAX = 4096
PATHS_CHARS_MAX = 4096  # the controller's limit for a meta value
_PATHS_META_KEY = "build.paths"
"""Release meta key: the build's pathspecs (empty means all files)."""


class Releaser:
    """Reads an app's releases, and submits the changes that deploy new ones."""

    def __init__(self, controller: ControllerClient, settings: BuildSettings) -> None:
        self._controller = controller
        self._settings = settings

    async def current_release(self, app: App) -> Release | None:
        """Return the app's current release, if it has one."""
        try:
            return await self._controller.send(GET_CURRENT_RELEASE(app.id))
        except NoRelease:
            return None

    async def app_env(self, source: BuildSource) -> dict[str, str]:
        """Return the variables that the new release will have, except for the generated ones."""
        current = await self.current_release(source.app)
        release = await self._staged_release(source) or current
        return _build_env(release, current) if release else {}

    async def previous_build(self, source: BuildSource) -> str:
        """Return the build job's `PREVIOUS_BUILD`. A new review app is built like its parent."""
        release = await self.current_release(source.app)
        settings = await self._staged_release(source) or release
        if source.repository_id not in ("", source.app.id) and not (release and release.artifact_ids):
            with suppress(NoRelease):
                release = await self._controller.send(GET_CURRENT_RELEASE(source.repository_id))
        return describe(release, await slug_of(self._controller, release), settings)

    async def _staged_release(self, source: BuildSource) -> Release | None:
        """Return the settings that replace those of the current release, if any. Raises `ReleaseOutdated`."""
        id = source.staged_release_id
        return await self._controller.send(GET_CURRENT_RELEASE(source.app.id, query={"staged": id})) if id else None

    async def deployed_commit_and_paths(self, app: App) -> tuple[str, list[str]]:
        """Return the commit of the app's current release, and its `BuildResult.paths` (empty means all files).

        The commit is empty if the app's environment or the platform's images have changed since that build.
        """
        current_release = await self.current_release(app)
        if current_release is None or current_release.meta.get(BUILD_ENV_META_KEY) != self._inputs_digest(
            _build_env(current_release, current_release)
        ):
            return "", []
        if SOURCE_META_KEY in current_release.meta:  # It was not pushed, so its files may differ from its commit.
            return "", []
        return current_release.meta["git.commit"], current_release.meta[_PATHS_META_KEY].splitlines()

    def _inputs_digest(self, env: Mapping[str, str]) -> str:
        inputs = [env, self._settings.build_artifact, self._settings.stack_artifact]
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()

    def built_code(self, source: BuildSource, output: BuildOutput) -> BuiltCode:
        """Describe the result of a build for the controller."""
        result, paths = output.result, "\n".join(output.result.paths)
        commands = " ".join([*result.processes.values(), *output.slug.config.cmd])
        lower_ids = () if result.image else (self._settings.stack_artifact, *output.runtime_ids)
        return BuiltCode(
            artifact_ids=(*lower_ids, output.slug.id),
            process_args={type: _process_args(type, result) for type in result.processes},
            meta={
                **source.meta,
                PROCFILE_META_KEY: _procfile_text(result.processes, output.env),
                **({SURVEY_META_KEY: result.survey} if result.survey else {}),
                **release_meta(output.app_json, is_slug=not result.image),
                "git": "true",
                "git.commit": source.commit,
                "git.branch": source.branch,
                "git.pusher": source.pusher,
                **images.release_meta(source.image_reference, result.image_digest),
                BUILD_ENV_META_KEY: self._inputs_digest(output.env),
                _PATHS_META_KEY: paths if len(paths) <= PATHS_CHARS_MAX else "",
            },
            secret_key=result.secret_key or "",
            postdeploy=output.app_json.postdeploy,
            dokku_postdeploy=output.app_json.dokku_postdeploy,
            schedules=output.app_json.schedules,
            migrates_at_start="migrat" in commands or "upgrade" in commands,
            push_command=source.push_command,
            staged_release_id=source.staged_release_id,
            is_rehearsed=source.is_rehearsed,
        )

    async def deploy(self, source: BuildSource, output: BuildOutput, report: ProgressCallback) -> BuildOutcome:
        """Have the controller deploy a build, and relay its output.

        Cancelling this call stops a change that waits or rehearses, but not one that migrates or rolls out.
        The caller must hold neither the app's build lock nor a build slot, because an earlier change may need them.
        Raises the change's error, such as `DeploymentFailed` or `AppNotServing`.
        """
        new = NewCodeDeploy(code=self.built_code(source, output), commit=source.commit, requester=source.pusher)
        query = {DISCARD_FILES_PARAMETER: "true"} if source.discards_files else {}
        return await self._run_change(source.app, new, report, source.progress, query)

    async def verify(self, app: App, commit: str, requester: str, report: ProgressCallback) -> None:
        """Report whether an app that needs no new release serves. Raises `AppNotServing`."""
        new = NewCodeDeploy(code=None, commit=commit, requester=requester)
        await self._run_change(app, new, report, ProgressTracker())

    async def _run_change(
        self,
        app: App,
        new: NewCodeDeploy,
        report: ProgressCallback,
        progress: ProgressTracker,
        query: Mapping[str, str] = {},
    ) -> BuildOutcome:
        call = DEPLOY_CODE(app.id, body=msgspec.structs.replace(new, request_id=secrets.token_hex(16)), query=query)

        async def submit() -> AsyncIterator[Change]:
            yield await self._controller.send(call)

        progress.may_have_change = True
        change = await anext(reconnecting(submit))
        progress.update(change_id=change.id)
        try:
            outcome = await self._relay(change, report)
        except BaseException:
            with suppress(ServiceError, TimeoutError):
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    await self._controller.send(CANCEL_CHANGE(change.id, query={"if_harmless": ""}))
            raise
        if outcome.error:
            raise ServiceError.from_body(outcome.error)
        return outcome.build or BuildOutcome()

    async def _relay(self, change: Change, report: ProgressCallback) -> ChangeOutcome:
        number = 0
        events = reconnecting(lambda: self._controller.stream(WATCH_CHANGE(change.id, query={"after": str(number)})))
        while (event := await anext(events)).outcome is None:
            number = event.number
            for line in event.lines:
                await report(_push_line(line))
        return event.outcome


def _push_line(line: ChangeLine) -> str:
    """Indent a line of a change, unless it already has the form of a push's output."""
    return line.text if line.text.startswith(("----->", "=====>", " ")) else f"       {line.text}"


def _procfile_text(commands: Mapping[str, str], env: Mapping[str, str]) -> str:
    """Return the value for `PROCFILE_META_KEY`. Viewers can read it, so a variable appears only by its name."""
    lines = []
    for type, command in commands.items():
        variable = f"PROCFILE_{type.upper().replace('-', '_')}"
        lines.append(f"{type}: ${variable}" if env.get(variable) else f"{type}: {command}".replace("\n", " "))
    text = "\n".join(lines)
    return text if len(text) <= PROCFILE_CHARS_MAX else ""


def _process_args(type: str, result: BuildResult) -> tuple[str, ...]:
    """Return the arguments that start a process type through the slug's launcher.

    For an image, run its default command, or pass the Procfile's command to its entrypoint as `docker run` does.
    """
    if not result.image:
        return (*LAUNCHER_COMMAND, type)
    command = result.processes[type]
    return (*result.image.entrypoint, *SHELL_COMMAND, command) if command else ()


def _build_env(release: Release, current: Release | None) -> dict[str, str]:
    """A build gets shared variables and URLs like the app's own variables. The controller hides the resources."""
    generated = generated_variables(current) if current else []  # A build cannot leave them in a slug.
    env = {name: value for name, value in release.env.items() if name not in generated}
    return expand_references(env, release.referenced_values or {})
