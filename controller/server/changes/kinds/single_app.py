"""What the kinds of change share that deploy a set of one app."""

from __future__ import annotations

from controller.model.apps import COMPOSE_PROJECT_META_KEY
from controller.model.deployments import Deployment
from controller.model.endpoints.routes import PROBE_APP
from controller.model.release_history import rollback_target
from controller.model.remedies import rollback_remedy
from controller.server.changes.deploy import deploy
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps import operations
from controller.server.changes.steps.plan import AppDeploy, DeployPlan, Stage
from controller.server.changes.steps.rehearsal import wants_rehearsal
from controller.server.changes.steps.release import is_built
from discovery.wire.errors import Remedy, ServiceError


async def plan_of(run: ChangeRun, app: AppDeploy, *, is_rehearsed: bool = False, must_serve: bool) -> DeployPlan:
    """Return the plan for one app. It is rehearsed if `is_rehearsed` or the app's rule asks for that."""
    is_rehearsed = await wants_rehearsal(run.api.store, [app], is_requested=is_rehearsed)
    return DeployPlan(stages=[Stage(app=app)], is_rehearsed=is_rehearsed, must_serve=must_serve)


async def deploy_release(
    run: ChangeRun, app: AppDeploy, *, is_rehearsed: bool = False, must_serve: bool = False
) -> None:
    """Deploy an app's target, which needs no build, and print the result. Raises `ChangeFailed`."""
    await deploy(run, lambda: plan_of(run, app, is_rehearsed=is_rehearsed, must_serve=must_serve))
    await report_settings(run, app)


async def _rollback_remedy(run: ChangeRun, app: AppDeploy, release_id: str) -> Remedy | None:
    """Return the remedy that undoes a release, if an earlier one has served."""
    releases = await run.api.store.history(app.app.id, skips_unreadable=True)
    target = rollback_target(releases, await run.api.store.release(app.app.id, release_id))
    return rollback_remedy(app.app, target, release_id) if target else None


async def report_settings(run: ChangeRun, app: AppDeploy) -> None:
    """Print the result of a deploy without a build. Raises `ChangeFailed` if the app had to serve, and does not."""
    name = app.app.name
    deployment = app.deployment
    number = (await run.api.store.release(app.app.id, deployment.new_release_id)).number if deployment else 0
    if app.probe and app.probe.problem:
        failure = await operations.not_serving(run.api, name, app.probe.problem, app.probe.status)
        if deployment:
            failure.hint += f"\nv{number} stays current."
            if rollback := await _rollback_remedy(run, app, deployment.new_release_id):
                failure.hint += f"\n{rollback.sentence()}"
                failure.remedies += (rollback,)
        raise failure
    if deployment:
        warning = await _serving_warning(run, app) if deployment.processes else ""
        text = f"v{number} is current, but {warning}" if warning else deployment_result(deployment, number)
        for line in text.splitlines():
            run.print(line)
        if warning:
            await run.set_warning(text.splitlines()[0])


async def _serving_warning(run: ChangeRun, app: AppDeploy) -> str:
    """Return why visitors get no answer. An app that was not verified, because it was failing, is asked only once."""
    if app.probe:
        return await operations.serving_warning(run.api, app.app.id, app.probe)
    if not is_built(app.release) or COMPOSE_PROJECT_META_KEY in app.app.meta:
        return ""
    try:
        return await operations.serving_warning(run.api, app.app.id, await run.api.send(PROBE_APP(app.app.id)))
    except ServiceError as error:
        return f"its URL was not checked: {error.message}"


def deployment_result(deployment: Deployment, number: int) -> str:
    """Describe the complete deployment of the release with this number."""
    if not deployment.processes:
        return f"v{number} is current, but no processes are running"
    return f"Deployed v{number} in {max(0, deployment.finished_at - deployment.created_at):.1f} s"
