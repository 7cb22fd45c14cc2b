"""Deploy the code that git-receive has built or pulled, and report it in the form of a push's output."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from msgspec.structs import replace

from controller.model import release_notices
from controller.model.app_config import NO_RELEASE
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.builds import CODE_KIND, BuildOutcome, BuiltCode, NewBuild, NewCodeDeploy
from controller.model.deployments import ReleaseDiagnosis
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.errors import (
    AppNotServing,
    ChangeFailed,
    DataAtRisk,
    DeploymentFailed,
    DeploymentRolledBack,
    RehearsalFailed,
    VolumeNotWritable,
)
from controller.model.projects import check_single_deploy
from controller.model.release_history import process_notices, processes_for_code
from controller.model.releases import (
    DETECTED_PORT_META_KEY,
    PENDING_PORT_VARIABLE,
    RELEASE_PROCESS,
    STAGED_ON_META_KEY,
    NewRelease,
)
from controller.model.routes import AppProbe
from controller.server.changes.deploy import deploy
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds import single_app
from controller.server.changes.steps import local_data, operations
from controller.server.changes.steps.build import BuildCode, find_build
from controller.server.changes.steps.declared_cron import with_schedules
from controller.server.changes.steps.plan import AppDeploy, DeployPlan
from controller.server.changes.steps.secret_key import with_secret_key
from controller.state.declared_schedules import switch_schedules
from controller.state.store import require_app
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid, Remedy

SOURCE_KEY = "the app's code"
"""The `BuildCode.source_key` of a change that has only one build."""


async def prepare_code(app: App, request: NewCodeDeploy, api: CallerApi) -> NewChange:
    """Describe the change. The release is made and checked when its turn comes, from the settings of that time."""
    check_single_deploy(app)
    subject = f"deploy {request.commit[:12] or 'new code'}" if request.code else "check the current release"
    return NewChange(summary=f"{subject} for {request.requester}", input=request, app=app, is_one_step=True)


async def run_code(run: ChangeRun) -> None:
    request = run.input(NewCodeDeploy)
    app_id = run.change.app_id

    async def make_plan() -> DeployPlan:
        assert request.code is not None
        app = await AppDeploy.load(run, app_id)
        await _add_code(run, app, request.code)
        return await single_app.plan_of(run, app, is_rehearsed=request.code.is_rehearsed, must_serve=True)

    async def carry_out() -> None:
        if request.code:
            async with explaining_failures(run, app_id, request.code.push_command):
                (app,) = (await deploy(run, make_plan)).apps
            await add_missing_schedules(run, app)
            outcome = await report_code(run, app)
        else:
            current = await run.api.send(GET_APP(app_id))
            probe = await operations.probe_app(run, current.name)
            outcome = BuildOutcome(is_running=await _report_status(run, current, probe, "Application is up to date"))
        await run.set_build_outcome(replace(outcome, commit=request.commit))

    with run.acting_through(run.api.for_code(app_id)):
        await run.perform(run.change.app, [ChangeStep(run.change.summary, carry_out)])


async def add_build(run: ChangeRun, app: AppDeploy, build: NewBuild, settings: NewRelease | None) -> None:
    """Give an app the code of this change's build, or else the step that builds it.

    `settings` replace those of the current release. They take effect only together with the code, because the old
    code may not run with them.
    """
    outcome = await find_build(run, SOURCE_KEY)
    # Release 1.1.0 does not store the result of a build. Its release stays the target, so that the release command does
    # not run twice. The source is only built again to learn the scripts and the schedules of its app.json.
    if outcome is None and (not app.progress.release_id or app.progress.version == 1):
        description = f"pull {build.image_reference}" if build.image_reference else "build the code"
        app.builds = [
            BuildCode(app=app.app, source_key=SOURCE_KEY, build=build, settings=settings, description=description)
        ]
    elif outcome and outcome.code:  # The build has no code if it was asked to skip this commit.
        await _add_code(run, app, outcome.code)


async def _add_code(run: ChangeRun, app: AppDeploy, code: BuiltCode) -> None:
    app.code = code
    app.built_artifact_ids = code.artifact_ids
    app.cause = "the same code again"
    app.announce = partial(_print_notices, run)
    if not app.progress.release_id:
        run.print("-----> Creating release...")
        app.target = await _release_with_code(run, app, code)


async def _release_with_code(run: ChangeRun, app: AppDeploy, code: BuiltCode) -> NewRelease:
    """Return a release with the code and the app's settings."""
    name = app.app.name
    current = app.base or NO_RELEASE
    settings = current
    if code.staged_release_id:
        query = {"staged": code.staged_release_id, **operations.WITHOUT_SECRETS}
        staged = await run.api.send(GET_CURRENT_RELEASE(app.app.id, query=query))
        settings = await run.api.store.release(app.app.id, staged.id)
    processes = processes_for_code(name, settings.processes, code.process_args, is_slug=not code.is_image)
    if not processes.keys() - {RELEASE_PROCESS}:
        procfile = "add a Procfile with a line such as `web: COMMAND`"
        hint = "give the image a CMD, or add a Procfile" if code.is_image else procfile
        raise Invalid(f"{name} has nothing to run, so nothing was released", hint=hint)
    meta = {key: value for key, value in code.meta.items() if key != STAGED_ON_META_KEY}
    if port := current.meta.get(DETECTED_PORT_META_KEY):
        meta[DETECTED_PORT_META_KEY] = port
    env = dict(settings.env)
    if PENDING_PORT_VARIABLE in env:
        env["PORT"] = env.pop(PENDING_PORT_VARIABLE)
    new = NewRelease(artifact_ids=code.artifact_ids, env=env, processes=processes, meta=meta)
    new, warnings = with_schedules(new, code, app.app)
    for line in warnings:
        run.print(line)
    return await with_secret_key(run, new, app.app.id, current, code.secret_key)


async def _print_notices(run: ChangeRun, app: AppDeploy) -> None:
    assert app.code is not None
    release = app.release
    image = (await run.api.store.artifact(release.artifact_ids[-1])).config
    lines = []
    if COMPOSE_PROJECT_META_KEY not in app.app.meta:  # `flynn compose up` adds the volumes itself.
        lines += [] if app.code.staged_release_id else process_notices(app.app.name, release, app.base)
        lines += release_notices.image_notices(app.app.name, release, image)
        lines += release_notices.replaced_check_notices(release)
    for line in lines + release_notices.hidden_code_notices(release, image):
        run.print(line)


@asynccontextmanager
async def explaining_failures(run: ChangeRun, app_name_or_id: str, push_command: str = "") -> AsyncIterator[None]:
    """Raise `DeploymentFailed` if new code fails in the block, with the advice to fix it and deploy it again."""
    try:
        yield
    except ChangeFailed as error:
        app = await AppDeploy.load(run, app_name_or_id) if await _has_code(run) else None
        if app is None or app.target is None:
            raise
        if isinstance(error, RehearsalFailed | DeploymentRolledBack):
            raise DeploymentFailed.wrapping(error) from error
        if isinstance(error, DataAtRisk):
            raise _refused_push(DeploymentFailed.wrapping(error), push_command) from error
        if isinstance(error, VolumeNotWritable):
            raise _then_pushing(DeploymentFailed.wrapping(error), push_command) from error
        diagnosis = await operations.diagnose(run.api, app.app.id, release_id=app.release.id)
        failure = DeploymentFailed.wrapping(error, hint=diagnosis.advice(error.hint))
        failure.remedies += diagnosis.remedies
        if diagnosis.command and not push_command:
            failure.hint += "\nThen deploy again."
        raise _then_pushing(failure, push_command if diagnosis.command else "") from error


async def _has_code(run: ChangeRun) -> bool:
    return run.change.kind == CODE_KIND or await find_build(run, SOURCE_KEY) is not None


def _refused_push(error: DeploymentFailed, push_command: str) -> DeploymentFailed:
    """Adapt the remedies for data at risk to a push. The commit was rejected, so each must push it again."""
    if not push_command:
        return error
    discard = Remedy(purpose=local_data.DISCARD_PURPOSE, command=f"{push_command} -o discard-files")
    keep = [remedy for remedy in error.remedies if remedy.purpose == local_data.KEEP_PURPOSE]
    error.remedies = (discard, *keep)
    return _then_pushing(error, push_command) if keep else error


def _then_pushing(error: DeploymentFailed, push_command: str) -> DeploymentFailed:
    """Add the push to the command of the last remedy, with which the error's hint ends."""
    if push_command and error.remedies:
        *others, last = error.remedies
        error.remedies = (*others, replace(last, command=f"{last.command} && {push_command}", request=None))
        error.hint += f" && {push_command}"
    return error


async def add_missing_schedules(run: ChangeRun, app: AppDeploy) -> None:
    """Apply the schedules of app.json if release 1.1.0 has created the deployed release, which cannot list them."""
    if app.progress.version != 1 or app.code is None or app.app.fork:
        return
    declared, warnings = with_schedules(app.release, app.code, app.app)
    for line in warnings:
        run.print(line)

    async def write(transaction: Transaction) -> None:
        await require_app(transaction, app.app.id)
        await switch_schedules(transaction, None, replace(app.release, schedules=declared.schedules))

    await transact(run.api.store.raw, write)


async def report_code(run: ChangeRun, app: AppDeploy) -> BuildOutcome:
    """Print the result of a deploy of built code, in the form of a push's output. Raises `AppNotServing`."""
    code = app.code
    assert code is not None
    assert app.probe is not None
    is_serving = await _report_status(run, app.app, app.probe, "Application deployed")
    is_compose_app = COMPOSE_PROJECT_META_KEY in app.app.meta  # Its other services may not run yet.
    if is_serving and not app.progress.was_serving and not is_compose_app:  # Its home page need not use its data.
        has_schema = bool(code.postdeploy or code.dokku_postdeploy or code.migrates_at_start)
        diagnosis = await operations.diagnose(run.api, app.app.id, status=200, has_schema=has_schema)
        for line in diagnosis.advice().splitlines():
            run.print(f" !     {line}")
    return BuildOutcome(release_number=app.release.number, is_running=is_serving)


async def _report_status(run: ChangeRun, app: App, probe: AppProbe, headline: str) -> bool:
    """Print `headline` if the current release serves, or else the setting that keeps visitors from it.

    Return whether `headline` was printed. Raises `AppNotServing`.
    """
    if probe.problem:
        diagnosis = await operations.diagnose(run.api, app.id, status=probe.status)
        rollback = f"to return to the previous release: flynn -a {app.name} release rollback"
        other_page = "to check another page instead: flynn healthcheck set web --path PATH"
        raise operations.diagnosed(
            AppNotServing,
            f"{app.name} is not serving: {probe.problem}",
            diagnosis,
            f"the release stays current, so that you can debug it; its whole log: flynn -a {app.name} log",
            rollback if diagnosis.can_roll_back else "",
            "" if diagnosis.hint or probe.refuses_host else other_page,
        )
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
