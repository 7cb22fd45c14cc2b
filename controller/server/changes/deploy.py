"""The deploy: one list of steps over a set of apps. Every way to deploy ends in the function `deploy`.

A push, a promotion, a rollback and a changed setting deploy a set of one app. A compose project or a catalog template
is a larger set. The kind of change only says *what* each app should get, as a `DeployPlan`. This file decides what
happens, and in which order. The steps themselves are in `steps/`.

Steps that often fail come first, and steps that are hard to undo come last. Each step stores its undo before it acts.
If the change fails or is cancelled before the deploy is verified, the engine runs those undos, and every app returns to
its previous code and settings. Data is never rewound. If a migration has run, a problem offers to do that instead.

Some things stay although the deploy fails:

- A first deploy, which has nothing to return to.
- The new release of an app that fails its verification, but did not serve before either. Its repair may take several
  deploys.
- A release that only restarts the app, and one whose jobs have taken over files that `flynn volume keep` has moved.
- Whatever may hold data: a new database, a larger volume, and a new app that has either.

A rehearsal runs the same list on a *fork*. That is a temporary copy of the apps and their data, without routes or
workers. Production has only got its new routes, links and databases by then, and still runs its previous releases.

The change holds the locks of all apps in the set. A new leader calls `deploy` again from the start, and each step then
finds what it has already done. The deploy is undone instead if a rehearsal was interrupted, or if two leaders have died
in it. To add a step, subclass `DeployStep`, and put it into one of the lists below.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, discard_undos, expect_steps, run_steps
from controller.server.changes.steps.files import CheckFiles, MoveFiles
from controller.server.changes.steps.migration import (
    EndMigrationProblem,
    RecordRestorePoint,
    RunPostdeployScript,
    RunReleaseCommand,
    RunSetupScript,
    RunTask,
)
from controller.server.changes.steps.plan import DeployPlan, Stage
from controller.server.changes.steps.rehearsal import Rehearse
from controller.server.changes.steps.release import CreateRelease, ProbeCurrentReleases
from controller.server.changes.steps.retry import retrying
from controller.server.changes.steps.rollout import RollOut
from controller.server.changes.steps.scaling import ScaleProcesses, StopProcesses
from controller.server.changes.steps.verification import Verify
from controller.server.changes.steps.volume_access import CheckVolumeAccess


async def deploy(run: ChangeRun, make_plan: Callable[[], Awaitable[DeployPlan]]) -> DeployPlan:
    """Deploy a set of apps, and return the plan with the result of each app. Raises `ServiceError`.

    `make_plan` compares what the change asks for with the current state. It is called again once new apps have their
    IDs, and again after the builds, because only built code tells its ports, its volumes and its release command.
    """
    plan = await make_plan()
    for phase in (creation_steps, build_steps):
        if steps := phase(plan):
            expect_steps(run, all_steps(plan))
            await run_steps(run, steps, stores_undos=True)
            plan = await make_plan()

    expect_steps(run, all_steps(plan))
    can_return = plan.has_previous_code and not plan.is_final(run)  # An earlier attempt may have verified the deploy.
    if not can_return:
        await discard_undos(run)
    await run_steps(run, release_steps(plan), stores_undos=can_return)

    await plan.make_final(run)
    await discard_undos(run)
    await run_steps(run, finishing_steps(plan), stores_undos=False)
    return plan


def all_steps(plan: DeployPlan) -> list[DeployStep]:
    """Return the steps that remain to be run. This is the list that a plan shows."""
    return [*creation_steps(plan), *build_steps(plan), *release_steps(plan), *finishing_steps(plan)]


def creation_steps(plan: DeployPlan) -> list[DeployStep]:
    """Create the apps that do not exist yet."""
    return [step for app in plan.apps for step in app.settings.creation]


def build_steps(plan: DeployPlan) -> list[DeployStep]:
    """Build or pull all new code, while every app still runs as before. Apps with the same source share one build."""
    settings = [step for app in plan.apps if app.builds for step in app.settings.before_build]
    builds: dict[str, DeployStep] = {}
    for app in plan.apps:
        for build in app.builds:
            builds.setdefault(build.source_key, build)
    return [*settings, *builds.values()]


def release_steps(plan: DeployPlan) -> list[DeployStep]:
    """Take the apps from their current releases to the new ones. A failure of any of these steps undoes all."""
    changed_apps = [app for app in plan.apps if app.target]
    steps: list[DeployStep] = [ProbeCurrentReleases(plan)]
    steps += [step for app in plan.apps if not app.builds for step in app.settings.before_build]
    steps += [step for app in plan.apps for step in app.settings.before_release]
    steps += [CreateRelease(app) for app in changed_apps]
    steps += [CheckFiles(plan, app) for app in changed_apps if app.is_deployed]
    steps += [CheckVolumeAccess(app) for app in changed_apps if app.is_deployed]
    if plan.is_rehearsed:
        steps.append(rehearsal_step(plan))
    if plan.has_migration and plan.has_previous_code:
        steps.append(RecordRestorePoint(plan))
    for stage in plan.stages:
        steps += _migrate_and_roll_out(plan, stage)
    steps.append(Verify(plan))
    return steps


def rehearsal_step(plan: DeployPlan) -> DeployStep:
    """Run this same list on a fork. The plan of the fork has no builds, no settings to change and no rehearsal."""
    return Rehearse(plan, steps_on_fork=all_steps)


def _migrate_and_roll_out(plan: DeployPlan, stage: Stage) -> list[DeployStep]:
    """Bring one service up to date. A single app has one stage, and a project has one for each service."""
    app = stage.app
    steps: list[DeployStep] = []
    if stage.stopped_types:
        steps.append(StopProcesses(app, stage.stopped_types))
    if stage.task:
        steps.append(retrying(stage, RunTask(plan, app, stage.task)))
    if stage.rolls_out and app.has_release_command:
        steps.append(RunReleaseCommand(plan, app))
    if stage.rolls_out and app.has_setup_script:
        steps.append(RunSetupScript(app))
    if stage.rolls_out and app.moves_files:
        steps.append(MoveFiles(app))
    if stage.rolls_out and app.target:
        steps.append(retrying(stage, RollOut(stage)))
    if stage.rolls_out:
        steps += app.settings.after_rollout
    if stage.counts:
        steps.append(retrying(stage, ScaleProcesses(app, stage.counts)))
    return steps


def finishing_steps(plan: DeployPlan) -> list[DeployStep]:
    """Do what needs a verified release. A failure of these steps leaves the new releases current."""
    steps: list[DeployStep] = [RunPostdeployScript(plan, app) for app in plan.apps if app.has_postdeploy_script]
    if plan.has_previous_code and (plan.has_migration or any(app.has_new_code for app in plan.apps)):
        steps.append(EndMigrationProblem(plan))
    steps += [step for app in plan.apps for step in app.settings.finishing]
    return steps
