"""Turn the output of a build into a running release.

After the deployment starts, the controller completes it without the client.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

import msgspec

from buildpack.errors import AppBuildFailed, DeploymentFailed
from buildpack.receive.pipeline import images
from buildpack.receive.pipeline.jobs import CLEANUP_TIMEOUT_S, RETRY_DELAY_S, JobRunner, reconnecting
from buildpack.receive.pipeline.layers import slug_of
from buildpack.receive.pipeline.previous import describe
from buildpack.receive.pipeline.rehearsal import rehearse_if_wanted
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings, BuildSource, ProgressCallback
from buildpack.receive.pipeline.verification import diagnose, verify
from buildpack.types import BuildResult
from controller.client.asynchronous import ControllerClient
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, AppSetup
from controller.model.builds import SOURCE_META_KEY
from controller.model.deployments import Deployment, NewDeployment
from controller.model.endpoints.apps import SET_UP_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, WATCH_DEPLOYMENT
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.releases import CREATE_RELEASE, GET_CURRENT_RELEASE
from controller.model.errors import DeploymentInProgress, NoRelease, ReleaseOutdated
from controller.model.jobs import POSTDEPLOY_PURPOSE, NewJob, release_command_job
from controller.model.release_history import process_notices, processes_for_code
from controller.model.releases import (
    BUILD_ENV_META_KEY,
    DETECTED_PORT_META_KEY,
    LAUNCHER_COMMAND,
    PROCFILE_META_KEY,
    RELEASE_PROCESS,
    RESOURCE_REFERENCE,
    SHELL_COMMAND,
    NewRelease,
    ProcessType,
    Release,
    expand_references,
    initial_counts,
)
from controller.model.survey import SURVEY_META_KEY, survey_of
from discovery.wire.errors import ServiceError

PROCFILE_CHARS_MAX = 4096
PATHS_CHARS_MAX = 4096  # the controller's limit for a meta value
_PATHS_META_KEY = "build.paths"
"""Release meta key: the build's pathspecs (empty means all files)."""


class Releaser:
    """Reads an app's releases, and creates and deploys new ones."""

    def __init__(self, controller: ControllerClient, jobs: JobRunner, settings: BuildSettings) -> None:
        self._controller = controller
        self._jobs = jobs
        self._settings = settings

    async def current_release(self, app: App) -> Release | None:
        """Return the app's current release, if it has one."""
        try:
            return await self._controller.send(GET_CURRENT_RELEASE(app.id))
        except NoRelease:
            return None

    async def app_env(self, source: BuildSource) -> dict[str, str]:
        """Return the variables that the new release will have."""
        release = await self._staged_release(source) or await self.current_release(source.app)
        return _build_env(release) if release else {}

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
            _build_env(current_release)
        ):
            return "", []
        if SOURCE_META_KEY in current_release.meta:  # It was not pushed, so its files may differ from its commit.
            return "", []
        return current_release.meta["git.commit"], current_release.meta[_PATHS_META_KEY].splitlines()

    def _inputs_digest(self, env: Mapping[str, str]) -> str:
        inputs = [env, self._settings.build_artifact, self._settings.stack_artifact]
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()

    async def deploy(
        self, source: BuildSource, build_output: BuildOutput, report: ProgressCallback
    ) -> tuple[Release, bool]:
        """Create a release from the slug, and deploy it. Return it, and whether it serves visitors.

        The `web` type is scaled to one process when it first appears. Raises `DeploymentFailed` or `AppNotServing`.
        """
        await report("-----> Creating release...")
        # The configuration may have changed during the build.
        current_release = await self.current_release(source.app)
        release = await self._create_release(source, current_release, build_output)
        if COMPOSE_PROJECT_META_KEY not in source.app.meta:  # `flynn compose up` adds the volumes itself.
            notices = [] if source.staged_release_id else process_notices(source.app.name, release, current_release)
            for line in notices + images.image_notices(source.app.name, release, build_output.slug.config):
                await report(line)
        for line in images.hidden_code_notices(release, build_output.slug.config):
            await report(line)
        await rehearse_if_wanted(self._controller, source, release, current_release, report)
        try:
            if RELEASE_PROCESS in release.processes:
                await self._run_release_command(source.app, release, report)
            if build_output.postdeploy:
                await self._run_postdeploy(source.app, release, build_output, report)
        except DeploymentFailed as error:
            await self._add_remedy(error, source, release)
            raise
        release = await self._roll_out(source, build_output, release, current_release, report)
        is_serving = await verify(self._controller, source.app, report, "Application deployed")
        if is_serving and "web" in initial_counts(release, current_release):
            await self._report_database_steps(source.app, build_output, release, report)
        return release, is_serving

    async def _report_database_steps(
        self, app: App, output: BuildOutput, release: Release, report: ProgressCallback
    ) -> None:
        """Name what a new app may still lack, because its home page need not use the database."""
        if any(map(RESOURCE_REFERENCE.fullmatch, release.env.values())):
            diagnosis = await diagnose(self._controller, app, status=200)
            for line in diagnosis.advice().splitlines():
                await report(f" !     {line}")
        if migration := _unused_migration(output, release):
            await report(f"       If its database needs tables: flynn -a {app.name} exec web -- {migration}")
            await report(f"       To migrate at each deploy, add this line to the Procfile: `release: {migration}`")
        elif not (survey := survey_of(release)).migration and RELEASE_PROCESS not in release.processes:
            if (arguments := survey.schema_arguments("web")) and not output.postdeploy:
                await report(f"       If its database needs tables: flynn -a {app.name} {arguments}")

    async def _add_remedy(self, error: DeploymentFailed, source: BuildSource, release: Release) -> None:
        """Extend the hint for a release that did not become current, and therefore has to be deployed again."""
        diagnosis = await diagnose(self._controller, source.app, release_id=release.id)
        push = source.push_command
        if diagnosis.command and push:
            diagnosis = msgspec.structs.replace(diagnosis, command=f"{diagnosis.command} && {push}")
        error.hint = diagnosis.advice(error.hint) + ("\nThen deploy again." if diagnosis.command and not push else "")

    async def _roll_out(
        self,
        source: BuildSource,
        build_output: BuildOutput,
        release: Release,
        current_release: Release | None,
        report: ProgressCallback,
    ) -> Release:
        """Deploy a release. If a first `web` job ignores `PORT`, try once more with the port that it listens on."""
        # If another deployment interferes, rebase the release on its result and retry.
        while (deployment := await self._start_deployment(release, current_release)) is None:
            await asyncio.sleep(RETRY_DELAY_S)
            if (latest_release := await self.current_release(source.app)) != current_release:
                current_release, release = (
                    latest_release,
                    await self._create_release(source, latest_release, build_output),
                )
        try:
            await self._follow_deployment(
                deployment, report, has_old_release=bool(current_release and current_release.artifact_ids)
            )
        except DeploymentFailed as error:
            is_first_attempt = initial_counts(release, current_release) and DETECTED_PORT_META_KEY not in release.meta
            if not (is_first_attempt and (port := await self._detected_port(release))):
                await self._add_remedy(error, source, release)
                raise
            await report(
                f"-----> The app ignores $PORT and listens on port {port}. Starting it again with that port..."
            )
            await report("       Later deploys keep it. To choose another one: flynn env set PORT=NUMBER")
            source = replace(source, meta={**source.meta, DETECTED_PORT_META_KEY: str(port)})
            release = await self._create_release(source, current_release, build_output)
            return await self._roll_out(source, build_output, release, current_release, report)
        return release

    async def _detected_port(self, release: Release) -> int:
        """Return the fixed port of a failed release's `web` job, or 0. It is final once the job is stopped."""
        with suppress(TimeoutError, ServiceError):
            async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                while True:
                    jobs = await self._controller.send(LIST_JOBS(release.app_id, query={"all": "1"}))
                    jobs = [job for job in jobs if (job.release_id, job.type) == (release.id, "web")]
                    if all(job.state != "starting" for job in jobs):
                        return next((job.detected_port for job in jobs if job.detected_port), 0)
                    await asyncio.sleep(RETRY_DELAY_S)
        return 0

    async def _start_deployment(self, release: Release, base: Release | None) -> Deployment | None:
        """Start a deployment. Return `None` if another one is in progress or has replaced the base release."""
        initial_scale = initial_counts(release, base)
        request = NewDeployment(release_id=release.id, base_id=base.id if base else "", processes=initial_scale)
        try:
            return await self._controller.send(CREATE_DEPLOYMENT(release.app_id, body=request))
        except (DeploymentInProgress, ReleaseOutdated):
            return None

    async def _run_release_command(self, app: App, release: Release, report: ProgressCallback) -> None:
        """Run the Procfile's `release` command, such as a database migration. Raises `DeploymentFailed`."""
        await report("-----> Running release command...")
        await self._run_script("the release command", app, release_command_job(release), report)

    async def _run_postdeploy(self, app: App, release: Release, output: BuildOutput, report: ProgressCallback) -> None:
        """Run the script before the processes start, because it typically creates the tables that they need."""
        await report("-----> Running the postdeploy script of app.json...")
        request = NewJob(
            args=("/bin/sh" if output.result.image else "/bin/bash", "-c", output.postdeploy),
            release_id=release.id,
            is_detached=True,
            labels={"purpose": POSTDEPLOY_PURPOSE},
        )
        await self._run_script("the postdeploy script", app, request, report)
        await self._controller.send(SET_UP_APP(app.id, body=AppSetup(is_postdeploy_done=True)))

    async def _run_script(self, name: str, app: App, request: NewJob, report: ProgressCallback) -> None:
        job = await self._jobs.run(app, request, report)
        if job.exit_status != 0:
            outcome = f"exited with status {job.exit_status}" if job.exit_status else f"could not start: {job.error}"
            raise DeploymentFailed(f"{name} {outcome}", hint="see its output above; the new release was not deployed")

    async def _create_release(
        self, source: BuildSource, current_release: Release | None, build_output: BuildOutput
    ) -> Release:
        paths = "\n".join(build_output.result.paths)
        detected_port = current_release.meta.get(DETECTED_PORT_META_KEY) if current_release else None
        current_release = await self._staged_release(source) or current_release
        previous_processes = current_release.processes if current_release else {}
        result = build_output.result
        processes = _process_types(source.app, previous_processes, result)
        if not processes.keys() - {RELEASE_PROCESS}:
            raise AppBuildFailed(
                f"{source.app.name} has nothing to run, so nothing was released",
                hint="give the image a CMD, or add a Procfile"
                if result.image
                else "add a Procfile with a line such as `web: COMMAND`",
            )
        return await self._controller.send(
            CREATE_RELEASE(
                source.app.id,
                body=NewRelease(
                    artifact_ids=(build_output.slug.id,)
                    if result.image
                    else (self._settings.stack_artifact, build_output.slug.id),
                    env=current_release.env if current_release else {},
                    processes=processes,
                    meta={
                        **({DETECTED_PORT_META_KEY: detected_port} if detected_port else {}),
                        **source.meta,
                        PROCFILE_META_KEY: _procfile_text(result.processes, build_output.env),
                        **({SURVEY_META_KEY: result.survey} if result.survey else {}),
                        "git": "true",
                        "git.commit": source.commit,
                        "git.branch": source.branch,
                        "git.pusher": source.pusher,
                        **images.release_meta(source.image_reference, result.image_digest),
                        BUILD_ENV_META_KEY: self._inputs_digest(build_output.env),
                        _PATHS_META_KEY: paths if len(paths) <= PATHS_CHARS_MAX else "",
                    },
                ),
            )
        )

    async def _follow_deployment(
        self, deployment: Deployment, report: ProgressCallback, *, has_old_release: bool
    ) -> None:
        reported_states: set[tuple[str, str]] = set()
        async for event in reconnecting(lambda: self._controller.stream(WATCH_DEPLOYMENT(deployment.id))):
            if event.job_id and (event.job_id, event.job_state) not in reported_states:
                reported_states.add((event.job_id, event.job_state))
                await report(f"       {event.job_type} {event.job_id} is {event.job_state}")
            if event.status == "complete":
                return
            if event.status == "failed":
                raise DeploymentFailed(
                    f"the new release failed to start: {event.error}",
                    hint="the old release keeps serving" if has_old_release else "fix the error and deploy again",
                )


def _unused_migration(output: BuildOutput, release: Release) -> str:
    """Return the app's migration command, unless the deploy seems to have run it."""
    commands = " ".join([*output.result.processes.values(), *output.slug.config.cmd])
    has_run = RELEASE_PROCESS in release.processes or output.postdeploy or "migrat" in commands or "upgrade" in commands
    return "" if has_run else survey_of(release).migration


def _process_types(app: App, previous: Mapping[str, ProcessType], result: BuildResult) -> dict[str, ProcessType]:
    code_args = {type: _process_args(type, result) for type in result.processes}
    return processes_for_code(app.name, previous, code_args, is_slug=not result.image)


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


def _build_env(release: Release) -> dict[str, str]:
    """A build gets shared variables and URLs like the app's own variables. The controller hides the resources."""
    return expand_references(release.env, release.referenced_values or {})
