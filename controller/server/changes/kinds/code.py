"""Deploy the code that git-receive has built or pulled, and report it in the form of a push's output."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from controller.model import release_notices
from controller.model.app_config import NO_RELEASE
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, AppSetup
from controller.model.builds import BuildEvent, BuildOutcome, BuiltCode, NewBuild, NewCodeDeploy
from controller.model.deployments import Deployment, ReleaseDiagnosis
from controller.model.endpoints.apps import GET_APP, SET_UP_APP
from controller.model.endpoints.builds import CREATE_BUILD
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.errors import (
    AppNotServing,
    ChangeFailed,
    DataAtRisk,
    DeploymentFailed,
    DeploymentRolledBack,
    RehearsalFailed,
)
from controller.model.jobs import POSTDEPLOY_PURPOSE, NewJob
from controller.model.release_history import process_notices, processes_for_code
from controller.model.releases import (
    DETECTED_PORT_META_KEY,
    RELEASE_PROCESS,
    STAGED_ON_META_KEY,
    NewRelease,
    Release,
    initial_counts,
)
from controller.model.routes import AppProbe
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.steps import operations
from controller.server.changes.steps.declared_cron import apply_schedules
from controller.server.changes.steps.pipeline import DeployPipeline
from controller.server.changes.steps.secret_key import with_secret_key
from discovery.wire.errors import Invalid, ServiceError

_JOB_END_TIMEOUT_S, _POLL_INTERVAL_S = 10.0, 0.5


async def prepare_code(app: App, request: NewCodeDeploy, api: CallerApi) -> NewChange:
    """Describe the change. The release is made and checked when its turn comes, from the settings of that time."""
    subject = f"deploy {request.commit[:12] or 'new code'}" if request.code else "check the current release"
    return NewChange(summary=f"{subject} for {request.requester}", input=request, app=app, is_one_step=True)


async def run_code(run: ChangeRun) -> None:
    request, app_id = run.input(NewCodeDeploy), run.change.app_id

    async def deploy() -> None:
        if request.code:
            outcome = await _CodeDeploy(run, app_id, request.code).perform(await DeployPipeline.resume(run, app_id))
        else:
            app = await run.api.send(GET_APP(app_id))
            probe = await operations.probe_app(run, app.name)
            outcome = BuildOutcome(is_running=await _report_status(run, app, probe, "Application is up to date"))
        await run.set_build_outcome(replace(outcome, commit=request.commit))

    with run.acting_through(run.api.for_code(app_id)):
        await run.perform(run.change.app, [ChangeStep(run.change.summary, deploy)])


async def deploy_build(
    run: ChangeRun, app_id: str, build: NewBuild, on_line: Callable[[str], object] | None = None
) -> None:
    """Pull or build code, and deploy it within this change. `on_line` receives the output in place of the change."""
    outcomes: list[BuildOutcome] = []

    def handle(event: BuildEvent) -> None:
        for line in event.lines:
            run.print(line)
        outcomes.extend([event.outcome] if event.outcome else [])

    try:
        with run.printing_to(on_line):
            await run.api.follow(CREATE_BUILD(app_id, body=build), handle)
            if code := outcomes[-1].code:  # The commit may have been skipped.
                with run.acting_through(run.api.for_code(app_id)):
                    await _CodeDeploy(run, app_id, code).perform(None)
    except ServiceError as error:
        error.retry = False  # A build is costly, and its release command may not be safe to repeat.
        raise


class _CodeDeploy:
    """One deploy of built code. `run.api` must come from `CallerApi.for_code`."""

    def __init__(self, run: ChangeRun, app_id: str, code: BuiltCode) -> None:
        self._run, self._api, self._app_id, self._code = run, run.api, app_id, code

    async def perform(self, pipeline: DeployPipeline | None) -> BuildOutcome:
        """Deploy the code, or continue `pipeline`. Raises `DeploymentFailed` or `AppNotServing`."""
        if pipeline is None:
            self._run.print("-----> Creating release...")
            pipeline = await self._begin()
            await self._print_notices(pipeline)
        try:
            await pipeline.migrate(is_rehearsed=self._code.is_rehearsed)
            await self._run_postdeploy(pipeline)
            self._run.print("-----> Rolling out...")  # git-receive names the last heading while the output is silent.
            pipeline, deployment = await self._roll_out(pipeline)
        except RehearsalFailed as error:
            raise DeploymentFailed(error.message, hint=error.hint) from error
        except DataAtRisk as error:
            push = self._code.push_command if "To fix it, run: " in error.hint else ""  # A replaced link has none.
            raise DeploymentFailed(error.message, hint=error.hint + (f" && {push}" if push else "")) from error
        except ChangeFailed as error:
            raise await self._with_remedy(error, pipeline.release) from error
        try:
            probe = await pipeline.verify(deployment)
        except DeploymentRolledBack as error:
            raise DeploymentFailed(error.message, hint=error.hint) from error
        except ChangeFailed as error:
            raise AppNotServing(error.message, hint=error.hint) from error
        await apply_schedules(self._run, self._app_id, self._code)
        if self._code.dokku_postdeploy:
            await self._run_dokku_postdeploy(pipeline.release)
            probe = await operations.probe_app(self._run, pipeline.app.name)  # Some apps migrate in that script.
        is_serving = await _report_status(self._run, pipeline.app, probe, "Application deployed")
        is_compose_app = COMPOSE_PROJECT_META_KEY in pipeline.app.meta  # Its other services may not run yet.
        if is_serving and not pipeline.was_serving and not is_compose_app:  # Its home page need not use its data.
            has_schema = bool(self._code.postdeploy or self._code.dokku_postdeploy or self._code.migrates_at_start)
            diagnosis = await operations.diagnose(self._api, self._app_id, status=200, has_schema=has_schema)
            for line in diagnosis.advice().splitlines():
                self._run.print(f" !     {line}")
        return BuildOutcome(release_number=pipeline.release.number, is_running=is_serving)

    async def _begin(self, detected_port: int = 0) -> DeployPipeline:
        """Create a release from the code and the app's settings."""
        api, code, app = self._api, self._code, await self._api.send(GET_APP(self._app_id))
        settings = current = await api.store.release(app.id, app.release_id) if app.release_id else None
        if code.staged_release_id:
            query = {"staged": code.staged_release_id, **operations.WITHOUT_SECRETS}
            settings = await api.store.release(app.id, (await api.send(GET_CURRENT_RELEASE(app.id, query=query))).id)
        previous_processes = settings.processes if settings else {}
        processes = processes_for_code(app.name, previous_processes, code.process_args, is_slug=not code.is_image)
        if not processes.keys() - {RELEASE_PROCESS}:
            procfile = "add a Procfile with a line such as `web: COMMAND`"
            hint = "give the image a CMD, or add a Procfile" if code.is_image else procfile
            raise Invalid(f"{app.name} has nothing to run, so nothing was released", hint=hint)
        meta = {key: value for key, value in code.meta.items() if key != STAGED_ON_META_KEY}
        if port := detected_port or (current and current.meta.get(DETECTED_PORT_META_KEY)):
            meta[DETECTED_PORT_META_KEY] = str(port)
        id = self._run.derived_id(f"release {app.id} {app.release_id} {code.artifact_ids} {detected_port}")
        env = settings.env if settings else {}
        new = NewRelease(id=id, artifact_ids=code.artifact_ids, env=env, processes=processes, meta=meta)
        new = await with_secret_key(self._run, new, app.id, current or NO_RELEASE, code.secret_key)
        release = await operations.create_release(api, app.id, app.release_id, new, "the same code again")
        return await DeployPipeline.begin(self._run, app.id, release.id, app.release_id)

    async def _print_notices(self, pipeline: DeployPipeline) -> None:
        app, release, lines = pipeline.app, pipeline.release, []
        image = (await self._api.store.artifact(release.artifact_ids[-1])).config
        if COMPOSE_PROJECT_META_KEY not in app.meta:  # `flynn compose up` adds the volumes itself.
            lines += [] if self._code.staged_release_id else process_notices(app.name, release, pipeline.base)
            lines += release_notices.image_notices(app.name, release, image)
            lines += release_notices.replaced_check_notices(release)
        for line in lines + release_notices.hidden_code_notices(release, image):
            self._run.print(line)

    async def _run_postdeploy(self, pipeline: DeployPipeline) -> None:
        """Run the script before the processes start, because it typically creates the tables that they need."""
        code, app_id = self._code, self._app_id
        if not code.postdeploy or await self._api.store.is_deployed(pipeline.app):
            return
        job = self._script_job(pipeline.release, code.postdeploy)
        await operations.run_script(self._run, app_id, job, "postdeploy script", key=f"postdeploy {app_id}")
        await self._api.send(SET_UP_APP(app_id, body=AppSetup(is_postdeploy_done=True)))

    async def _run_dokku_postdeploy(self, release: Release) -> None:
        """As in Dokku, a failure does not affect the release, which already has the traffic."""
        job, key = self._script_job(release, self._code.dokku_postdeploy), f"dokku postdeploy {release.id}"
        try:
            await operations.run_script(self._run, self._app_id, job, "dokku.postdeploy script", key=key)
        except ServiceError as error:
            if error.retry:
                raise
            reason = error.message.splitlines()[0]
            self._run.print(f" !     v{release.number} stays current, but {reason}. To repeat it, use `flynn run`.")

    def _script_job(self, release: Release, command: str) -> NewJob:
        args = ("/bin/sh" if self._code.is_image else "/bin/bash", "-c", command)
        return NewJob(args=args, release_id=release.id, is_detached=True, labels={"purpose": POSTDEPLOY_PURPOSE})

    async def _roll_out(self, pipeline: DeployPipeline) -> tuple[DeployPipeline, Deployment]:
        """If a first `web` job ignores `PORT`, try once more with the port that it listens on."""
        release, base, deployment = pipeline.release, pipeline.base, await pipeline.roll_out()
        if deployment.status == "complete":
            return pipeline, deployment
        is_first_attempt = initial_counts(release, base) and DETECTED_PORT_META_KEY not in release.meta
        if is_first_attempt and (port := await self._detected_port(release)):
            self._run.print(
                f"-----> The app ignores $PORT and listens on port {port}. Starting it again with that port..."
            )
            self._run.print("       Later deploys keep it. To choose another one: flynn env set PORT=NUMBER")
            return await self._roll_out(await self._begin(port))
        state = "the old release keeps serving" if base and base.artifact_ids else ""
        hint = "\n".join(filter(None, [state, await pipeline.migration_notice()]))
        raise ChangeFailed(f"the new release failed to start: {deployment.error}", hint=hint)

    async def _detected_port(self, release: Release) -> int:
        """Return the fixed port of a failed release's `web` job, or 0. It is final once the job is stopped."""
        with suppress(TimeoutError, ServiceError):
            async with asyncio.timeout(_JOB_END_TIMEOUT_S):
                while True:
                    jobs = await self._api.send(LIST_JOBS(release.app_id, query={"all": "1"}))
                    jobs = [job for job in jobs if (job.release_id, job.type) == (release.id, "web")]
                    if all(job.state != "starting" for job in jobs):
                        return next((job.detected_port for job in jobs if job.detected_port), 0)
                    await asyncio.sleep(_POLL_INTERVAL_S)
        return 0

    async def _with_remedy(self, error: ChangeFailed, release: Release) -> DeploymentFailed:
        """Extend the hint for a release that did not become current, and therefore has to be deployed again."""
        diagnosis, push = (
            await operations.diagnose(self._api, self._app_id, release_id=release.id),
            self._code.push_command,
        )
        if diagnosis.command and push:
            diagnosis = replace(diagnosis, command=f"{diagnosis.command} && {push}")
        hint = diagnosis.advice(error.hint) + ("\nThen deploy again." if diagnosis.command and not push else "")
        return DeploymentFailed(error.message, hint=hint)


async def _report_status(run: ChangeRun, app: App, probe: AppProbe, headline: str) -> bool:
    """Print `headline` if the current release serves, or else the setting that keeps visitors from it.

    Return whether `headline` was printed. Raises `AppNotServing`.
    """
    if probe.problem:
        diagnosis = await operations.diagnose(run.api, app.id, status=probe.status)
        rollback = f"to return to the previous release: flynn -a {app.name} release rollback"
        other_page = "to check another page instead: flynn healthcheck set web --path PATH"
        hint = diagnosis.advice(
            f"the release stays current, so that you can debug it; its whole log: flynn -a {app.name} log",
            rollback if diagnosis.can_roll_back else "",
            "" if diagnosis.hint or probe.refuses_host else other_page,
        )
        raise AppNotServing(f"{app.name} is not serving: {probe.problem}{diagnosis.quoted_log}", hint=hint)
    if probe.stopped_type:
        run.print("=====> The release is current, but no processes are running")
        if COMPOSE_PROJECT_META_KEY not in app.meta:  # `flynn compose up` starts its services in order.
            run.print(f"       To start one: flynn scale {probe.stopped_type}=1")
        return False
    refusal = ReleaseDiagnosis()
    if probe.may_refuse_host:
        refusal = await operations.diagnose(run.api, app.id, status=probe.status)
    obstacle = "it seems to refuse the request for its URL" if refusal.hint else probe.obstacle
    run.print(f"=====> The release is current, but {obstacle}" if obstacle else f"=====> {headline}")
    if url := probe.url:
        run.print(f"       {url.url}" + (f" (on a node: {url.local_url})" if url.local_url else ""))
    if probe.status:
        run.print(f"       {probe.answer}")
    elif probe.is_asleep:
        run.print("       The app passed its health check, and sleeps until the next request.")
    if refusal.hint:
        for line in refusal.advice(*refusal.lines).splitlines():
            run.print(f" !     {line}")
    return not obstacle
