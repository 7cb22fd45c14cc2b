"""The step that runs a deploy on a temporary fork first."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from controller import tables
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.steps.plan import AppDeploy, DeployPlan
from controller.state.rehearsals import needs_rehearsal, project_rule
from controller.state.store import ControllerStore


@dataclass(frozen=True)
class Rehearse(DeployStep):
    """Copy the apps with their data, and run the deploy's own steps on the copy, with the code that is already built.

    It needs no undo. The originals are only read, and `controller.loops.forks` deletes the fork of an ended change.

    Attributes:
        steps_on_fork: Returns the steps for the plan of the copy.
    """

    plan: DeployPlan
    steps_on_fork: Callable[[DeployPlan], Sequence[DeployStep]]

    def describe(self) -> str:
        return "rehearse the following steps on a fork" if self.plan.has_previous_code else ""

    async def run(self, run: ChangeRun) -> None:
        if not any(app.is_deployed for app in self.plan.apps):
            run.print("-----> Skipping the rehearsal, because a first deploy has nothing to fork")
            return
        # Forks, masks and lock observers take memory, and most clusters never rehearse. They are loaded here only.
        from controller.server.changes.steps.trial import rehearse

        await rehearse(run, self.plan, self.steps_on_fork)


async def wants_rehearsal(store: ControllerStore, apps: Sequence[AppDeploy], *, is_requested: bool) -> bool:
    """Return whether a deploy of these apps has to be rehearsed, on request or because of an app's rule.

    Only new code is rehearsed. In a project, the rule of one app covers all, because one may migrate for another.
    """
    if not any(app.has_new_code for app in apps):
        return False
    if is_requested:
        return True
    deployed_app = next((app.app for app in apps if app.is_deployed), None)
    if deployed_app and await project_rule(store, deployed_app):
        return True
    if len(apps) == 1 and apps[0].target and not apps[0].builds:  # Its code may have passed a rehearsal before.
        return await needs_rehearsal(store, apps[0].app, apps[0].target)
    return any([await tables.REHEARSAL_RULES.get(store.raw, app.app.id) for app in apps if app.is_deployed])
