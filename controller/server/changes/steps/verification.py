"""The step that checks the apps after their rollouts, and decides whether the deploy is undone."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from controller.model.errors import ChangeFailed, DeploymentRolledBack
from controller.model.routes import AppProbe
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.steps import operations
from controller.server.changes.steps.plan import AppDeploy, DeployPlan


@dataclass(frozen=True)
class Verify(DeployStep):
    """Request a page from each app. Fail if the deploy has broken one.

    Any other failure is left in `AppDeploy.probe` for the kind of change to report, and the new releases stay.
    """

    plan: DeployPlan

    def describe(self) -> str:
        return "verify that the apps serve" if len(self.plan.apps) > 1 else "verify that the app serves"

    async def run(self, run: ChangeRun) -> None:
        for app in self.plan.apps:
            # An earlier attempt has found a failure. If release 1.1.0 ran it, the previous code may be back already,
            # and would pass.
            if app.progress.failure:
                raise await _failure(run, self.plan, app, AppProbe(error=app.progress.failure))
        await examine(run, self.plan)
        for app in self.plan.apps:
            if app.probe and app.probe.problem and (app.is_rehearsal or self._is_regression(run, app)):
                await app.save(run, failure=app.probe.problem)
                raise await _failure(run, self.plan, app, app.probe)

    def _is_regression(self, run: ChangeRun, app: AppDeploy) -> bool:
        """Return whether an app's failure is the fault of this deploy, and undoing the deploy can end it."""
        apps = self.plan.apps
        changed_apps = [other for other in apps if other.target]
        if self.plan.is_final(run) or (changed_apps and all(other.is_restart for other in changed_apps)):
            return False
        if app.progress.paused_job_ids:  # Its files have moved, and the base release would start without them.
            return False
        if app.is_deployed:
            return app.progress.was_serving
        return any(other.progress.was_serving for other in apps)  # It is a new service of a project that worked.


async def examine(run: ChangeRun, plan: DeployPlan) -> None:
    """Set `AppDeploy.probe` for the apps that have to serve."""
    probes = await plan.examine() if plan.examine else await _probe_apps(run, plan)
    for app in plan.apps:
        app.probe = probes.get(app.app.id)


async def _probe_apps(run: ChangeRun, plan: DeployPlan) -> Mapping[str, AppProbe]:
    apps = [app for app in plan.apps if plan.must_serve or app.progress.was_serving]
    return {app.app.id: await operations.probe_app(run, app.app.name) for app in apps}


async def _failure(run: ChangeRun, plan: DeployPlan, app: AppDeploy, probe: AppProbe) -> ChangeFailed:
    """Return the error for an app that does not serve. It is diagnosed now, while the failing jobs still run."""
    diagnosis = await operations.diagnose(run.api, app.app.id, status=probe.status)
    if app.is_rehearsal:
        subject = "the new release does not serve"
    elif len(plan.apps) > 1 or app.deployment is None:
        subject = f"{app.app.name} is not serving"
    else:
        release = await run.api.store.release(app.app.id, app.deployment.new_release_id)
        subject = f"v{release.number} is not serving"
    reason = f"{subject}: {probe.problem}"
    # The command of the diagnosis would apply to the previous settings, so only its cause is useful.
    return DeploymentRolledBack(
        reason + diagnosis.quoted_log,
        hint=diagnosis.hint,
        reason=reason,
        log=diagnosis.lines,
        **operations.edit_detail(diagnosis),
    )
