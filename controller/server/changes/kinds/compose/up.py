"""The change that deploys a compose project, as one deploy over all of its apps.

Each attempt plans again, so the settings that an earlier attempt has changed are no longer in its plan.
"""

from __future__ import annotations

import dataclasses
import shlex
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from controller.compose.types import remark_lines
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, AppChange
from controller.model.builds import BuiltCode
from controller.model.compose import ComposePlan, ComposeRequest, apps_of_project, project_apps, refuse_project
from controller.model.endpoints.apps import LIST_APPS, UPDATE_APP
from controller.model.endpoints.catalog import GET_INSTALLED_TEMPLATE, SET_INSTALLED_TEMPLATE
from controller.model.endpoints.jobs import RUN_JOB
from controller.model.errors import ApprovalRequired, ChangeFailed, ReleaseOutdated
from controller.model.jobs import NewJob
from controller.model.permissions import Permission
from controller.model.projects import APPROVAL_DETAIL, APPROVAL_REASONS_MAX, COPY_PROJECT_PREFIX, Approval, CommitDeploy
from controller.model.releases import (
    BUILD_ENV_META_KEY,
    IMAGE_DIGEST_META_KEY,
    NewRelease,
    ProcessImage,
)
from controller.server.changes.deploy import all_steps, deploy
from controller.server.changes.engine import locks
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import HAS_EFFECTS_KEY, NewChange
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import has_undos, plan_lines
from controller.server.changes.kinds.appconfig.apply import (
    CREATION_KEY,
    check_jobs,
    check_not_taken,
    check_steps,
    delete_trial_app,
)
from controller.server.changes.kinds.appconfig.planning import ConfigPlan
from controller.server.changes.kinds.appconfig.steps import load_progress
from controller.server.changes.kinds.compose import approval, stages
from controller.server.changes.kinds.compose.down import project_queue
from controller.server.changes.kinds.compose.images import pending_images, without_pending_images
from controller.server.changes.kinds.compose.planner import (
    ProjectPlan,
    ProjectPlanner,
    context_of,
    plan_key,
    translated_settings,
)
from controller.server.changes.kinds.compose.sandbox import ComposeSandbox, commits_caller
from controller.server.changes.kinds.compose.settings import store_edit
from controller.server.changes.kinds.compose.verification import ProjectCheck
from controller.server.changes.steps.attempt import record_attempt
from controller.server.changes.steps.build import find_build
from controller.server.changes.steps.plan import DeployPlan, read_record
from controller.server.changes.steps.settings import ChangeSetting, RestoreTemplate
from controller.state.admission.forecast import PlanForecast
from controller.state.projects import project_members
from discovery.wire.errors import Conflict, Forbidden, Invalid, ServiceError
from hostd.types.images import ImageDefaults

_OPTIONS_NOTE = "to pass an option that is named here, store it with `flynn compose settings`, and deploy again"
_CHECKED_KEY = "checked"
_FETCHED_KEY = "fetched"
"""Only release 1.1.0 stores this entry of the journal, once it has fetched the images and the rehearsal has passed."""


async def prepare_up(request: ComposeRequest, api: CallerApi) -> NewChange:
    """Describe the change. It is checked when its turn comes, because an earlier run may be changing the same apps."""
    name = request.project.name
    apps = apps_of_project(await api.send(LIST_APPS()), name)
    queues = (project_queue(name), *(app.name for app in apps))
    return NewChange(summary=f"deploy the compose project {name}", input=request, queues=queues)


async def check_project(api: CallerApi, plan: ProjectPlan, request: ComposeRequest) -> None:
    """Raise the error of the first step that would be refused. Changes nothing."""
    steps = plan.translation.steps
    tasks = plan.tasks()
    forecast = PlanForecast()
    checked: dict[str, ConfigPlan] = {}
    for index, step in enumerate(steps):  # In the order of starting, as a service may use what an earlier one frees.
        main = step.main_service
        if main not in checked:
            new_app = stages.new_app(request, plan.apps[main].target.name, main)
            unfetched = dataclasses.replace(plan.apps[main], target=without_pending_images(plan.apps[main].target))
            checked[main] = await check_steps(api, unfetched, forecast, new_app)
        item = checked[main]
        app = item.snapshot.app
        if request.template and not await api.can(Permission.SECRET_READ, app):
            hint = "an admin can grant it with `flynn user grant`"
            raise Forbidden(f"installing a template needs access to the secrets of {app.name}", hint=hint)
        if (networks := plan.translation.networks[main]) != (app.networks or {}):
            await api.check(UPDATE_APP(app.id, body=AppChange(networks=networks)), app)
        if item.changes:
            later_types = [other.process_type for other in steps[index + 1 :] if other.main_service == main]
            await check_jobs(api, item, forecast, [type for type in later_types if not item.snapshot.counts.get(type)])
        if step in tasks:
            await api.check(RUN_JOB(app.id, body=NewJob(args=(), process_type=step.process_type)), app)


async def describe_project(api: CallerApi, plan: ProjectPlan, request: ComposeRequest) -> ComposePlan:
    """Describe a plan for a client, with the steps that `run_up` would run for it."""
    summary = plan.summary()
    if not summary.lines:
        return summary
    deploy_plan = await stages.deploy_plan(api.store, plan, request, stages.planned_apps(plan, request))
    return replace(
        summary, steps=tuple(plan_lines(all_steps(deploy_plan))), cautions=approval.cautions(plan) or msgspec.UNSET
    )


async def run_up(sandbox: ComposeSandbox, run: ChangeRun, digest_key: str) -> None:
    """Carry out one attempt."""
    request = run.input(ComposeRequest)
    await delete_trial_app(run, f"compose-check-{run.derived_id('trial')[:8]}")
    caller = commits_caller(request.team) if request.commit else run.change.actor
    project = _ProjectDeploy(run, request, ProjectPlanner(run.api, sandbox, caller, request, digest_key))
    try:
        plan = await deploy(run, project.make_plan)
    except ServiceError as error:
        is_undone = await has_undos(run.api.store.raw, run.change.id)
        if not error.retry and not is_undone and run.recall(HAS_EFFECTS_KEY):
            notice = f"The plan was not applied completely. `{_command(request)}` continues with the rest."
            run.print(notice, is_notice=True)
        raise
    if plan.apps:
        await store_edit(run.api, plan.apps[0].app, request)
    was_rehearsed = plan.is_rehearsed or run.recall(_FETCHED_KEY)
    if request.is_rehearsed and not was_rehearsed and any(app.target for app in plan.apps):
        run.print("The rehearsal was skipped, because no service has got new code")
    await project.check.report(request.project.name.removeprefix(COPY_PROJECT_PREFIX))


def _command(request: ComposeRequest) -> str:
    if request.template:
        return shlex.join(["flynn", "catalog", "install", request.template.template.name, "-p", request.project.name])
    return "flynn deploys retry" if request.commit else "flynn compose up"


class _ProjectDeploy:
    """Makes the plans of one attempt."""

    check: ProjectCheck
    """The verification of the latest plan."""

    def __init__(self, run: ChangeRun, request: ComposeRequest, planner: ProjectPlanner) -> None:
        self._run = run
        self._request = request
        self._name = request.project.name
        self._planner = planner
        self._project: ProjectPlan | None = None
        self._code: dict[str, BuiltCode] = {}
        """The results of the builds by their source key."""
        self._is_edit_stored = False
        self._first_digest = ""
        """Identifies the first plan, which is the one that an approval is for."""

    async def make_plan(self) -> DeployPlan:
        """Plan the project with the images that this change has built so far."""
        is_first = self._project is None
        project = self._project or await self._first_plan()
        has_new_images = await self._add_images(project)
        if has_new_images or not is_first:
            project = await self._plan_project()
            if not all(plan.snapshot.app.id for plan in project.apps.values()) and not is_first:
                raise ChangeFailed(f"an app of {self._name} was deleted during the change", hint="repeat the command")
            self._check_approval(project)
        self._project = project
        if not self._is_edit_stored and all(plan.snapshot.app.id for plan in project.apps.values()):
            await self._store_edit(project)
        return await self._deploy_plan(project)

    async def _store_edit(self, project: ProjectPlan) -> None:
        """Store the project's settings and this attempt. Both belong to an app, so the apps have to exist first."""
        self._is_edit_stored = True
        app = next((plan.snapshot.app for plan in project.apps.values()), None)
        if app is None:
            return
        if not self._request.commit and project.summary().lines:  # A commit's attempt has submitted this change.
            await record_attempt(self._run, app)
        # Generated secrets are stored before any job uses them. The other settings wait for the deploy to succeed,
        # or every later deploy would repeat a wrong value. A first deploy is not undone, so it stores them at once.
        is_deployed = any(plan.snapshot.configured_types for plan in project.apps.values())
        await store_edit(self._run.api, app, self._request, is_only_generated=is_deployed)

    async def _first_plan(self) -> ProjectPlan:
        run = self._run
        for main, app in project_apps(await run.api.send(LIST_APPS()), self._name).items():
            await locks.wait_until_idle(run, app.id)
            record = read_record(run, app.id)
            if record and app.release_id != record.base_id:
                self._planner.pulled_services.add(main)
        if fetched := run.recall(_FETCHED_KEY):
            self._planner.fetched_images = msgspec.json.decode(fetched, type=dict[str, ImageDefaults])
            self._planner.held_images = msgspec.json.decode(run.recall("held") or "{}", type=dict[str, ProcessImage])
        project = await self._plan_project()
        commit = self._request.commit
        if commit and commit.review_app_id:
            project = await self._with_review_apps(project, commit.review_app_id)
        if run.recall(_CHECKED_KEY):
            self._check_approval(project)
        else:
            await (self._check_commit(project, commit) if commit else self._check(project))
            await run.remember(_CHECKED_KEY, "yes")
        return project

    async def _with_review_apps(self, project: ProjectPlan, review_app_id: str) -> ProjectPlan:
        """Create the apps of a review copy, which belong to its fork. Each gets the routes of its original, if any.

        A pull request can therefore neither choose a host name, nor publish a service that is private in production.
        """
        api = self._run.api
        review_app, _ = await api.store.app_with_revision(review_app_id)
        parent, _ = await api.store.app_with_revision(review_app.parent_id)
        originals = project_apps(await project_members(api.store, parent), parent.meta[COMPOSE_PROJECT_META_KEY])
        undeployed = {main: plan for main, plan in project.apps.items() if not plan.snapshot.deployed_types}
        for main, plan in undeployed.items():
            app = plan.snapshot.app
            if not app.id:
                app = await api.forks.add_review_service(review_app, plan.target.name, main)
            if main in originals:
                await api.forks.add_routes(app, originals[main])
        return await self._plan_project() if undeployed else project

    async def _check_commit(self, project: ProjectPlan, commit: CommitDeploy) -> None:
        """Print the plan of a commit. Raise `ApprovalRequired` if it needs an approval that it has not got.

        An approval has a digest and reasons. The digest must match the first plan, which the approver has read.
        Later plans differ from it, because the deploy has made progress, so only their reasons are compared.
        """
        if commit.review_app_id:  # Nobody can approve anything for it, so the rights of a commit are its limit.
            self._print_plan(project)
            await self._check(project)
            return

        # A proposed URL is only a guess. Its route needs an approval like any other, which then accepts the guess.
        # The approver has read the plan with that route, so the digest includes it even if it was declined.
        approved = commit.approval
        proposal = project.translation.proposal
        proposed_project = await self._plan_project(proposal) if proposal else project
        self._first_digest = approval.plan_digest(proposed_project)
        if not (approved and approved.is_proposal_declined):
            project = proposed_project

        is_approved_plan = approved is not None and approved.plan_digest == self._first_digest
        if is_approved_plan:
            self._run.print("-----> Continuing with the approved plan")
        else:
            self._print_plan(project)
        if approved and not is_approved_plan:
            reasons = approval.approval_reasons(project) or ["the plan has changed since it was approved"]
            raise self._approval_required(project, reasons, proposal)
        self._check_approval(project, proposal)
        try:
            await self._check(project)
        except Forbidden as error:  # Someone else may have the rights that the commit or its approver lacks.
            reasons = [*approval.approval_reasons(project), approval.bounded_reason(error.message)]
            raise self._approval_required(project, reasons, proposal) from error

    def _print_plan(self, project: ProjectPlan) -> None:
        summary = project.summary()
        notes = [*(summary.notes if summary.lines else ()), *summary.leftovers]
        if summary.lines and summary.notes:
            notes.append(_OPTIONS_NOTE)
        heading = "-----> Plan" if summary.lines else "-----> No changes"
        for line in (heading, *summary.lines, *(f"Note: {note}" for note in notes)):
            self._run.print(line)

    def _check_approval(self, project: ProjectPlan, proposal: tuple[str, ...] = ()) -> None:
        """Raise `ApprovalRequired` if a commit's plan has a part that needs an approval, and has not got it.

        Every plan is checked, because a built image can declare other ports and volumes than the first plan assumed.
        """
        commit = self._request.commit
        if not commit or commit.review_app_id:
            return
        approved_reasons = commit.approval.reasons if commit.approval else ()
        reasons = approval.approval_reasons(project)
        if set(reasons).difference(approved_reasons):
            raise self._approval_required(project, [*approved_reasons, *reasons], proposal)

    def _approval_required(
        self, project: ProjectPlan, reasons: list[str], proposal: tuple[str, ...]
    ) -> ApprovalRequired:
        assert self._request.commit
        earlier = self._request.commit.approval or Approval(reasons=(), plan_digest="")
        needed = Approval(
            reasons=tuple(dict.fromkeys(reasons))[-APPROVAL_REASONS_MAX:],
            plan_digest=self._first_digest or earlier.plan_digest,
            grants=tuple(sorted({*earlier.grants, *approval.needed_grants(project)})),
            proposal=proposal or earlier.proposal,
            is_proposal_declined=earlier.is_proposal_declined,
        )
        error = ApprovalRequired(f"the plan of {self._name} needs an approval")
        error.detail[APPROVAL_DETAIL] = msgspec.to_builtins(needed)
        return error

    async def _plan_project(self, proposal: tuple[str, ...] = ()) -> ProjectPlan:
        project = await self._planner.plan(proposal)
        if refusals := remark_lines(project.translation.remarks.refusals):
            if self._run.recall(HAS_EFFECTS_KEY):
                raise Invalid(f"cannot deploy the rest of {self._name}: {'; '.join(refusals)}", hint="change the file")
            if self._request.commit:
                self._run.print(f"Note: {_OPTIONS_NOTE}")
            refuse_project(self._name, refusals, partial(self._run.print, is_notice=True))
        for main, plan in project.apps.items():
            app = plan.snapshot.app
            # An app is found by its name, and another team can take the name of a deleted one.
            if app.id and main not in project_apps([app], self._name):
                raise ChangeFailed(f"{app.name} was deleted or renamed during the change", hint="repeat the command")
        return project

    async def _check(self, project: ProjectPlan) -> None:
        """Raise an error unless the plan is the one that the user has confirmed, and every step of it is allowed."""
        request = self._request
        confirmed = request.confirmed
        lacks_upload = not all(context_of(request, code).upload_id for code in project.code_to_build())
        if lacks_upload or (confirmed is not None and {*project.summary().keys} - {*confirmed}):
            message = f"{self._name} was modified after its plan was made; nothing was changed"
            raise ReleaseOutdated(message, hint="try again", retry=False)
        for main, plan in project.apps.items():
            if plan.snapshot.app.id and plan_key(main, CREATION_KEY) in (confirmed or ()):
                await check_not_taken(self._run.api, plan.snapshot.app, request.team)
        await check_project(self._run.api, project, request)

    async def _add_images(self, project: ProjectPlan) -> bool:
        """Tell the planner about the images that have been built for a plan. Return whether there are any."""
        planner = self._planner
        has_images = False
        for main, plan in project.apps.items():
            code = await self._find_code(stages.source_key(plan.target)) if plan.deploys_source else None
            if code:
                planner.fetched_images[main] = await self._settings_of(code)
                has_images = True
            for type, image in pending_images(plan.target).items():
                code = await self._find_code(stages.source_key(project.translation.process_code[main][type]))
                if code:
                    planner.fetched_images[f"{main}/{type}"] = await self._settings_of(code)
                    digest = code.meta.get(IMAGE_DIGEST_META_KEY, "")
                    held = ProcessImage(source=image.source, artifact_id=code.artifact_ids[-1], digest=digest)
                    planner.held_images[image.source] = held
                    has_images = True
        return has_images

    async def _find_code(self, source_key: str) -> BuiltCode | None:
        outcome = await find_build(self._run, source_key)
        if outcome and outcome.code:
            self._code[source_key] = outcome.code
        return self._code.get(source_key)

    async def _settings_of(self, code: BuiltCode) -> ImageDefaults:
        return translated_settings((await self._run.api.store.artifact(code.artifact_ids[-1])).config)

    async def _deploy_plan(self, project: ProjectPlan) -> DeployPlan:
        run = self._run
        apps = stages.planned_apps(project, self._request)
        for main, app in apps.items():
            plan = project.apps[main]
            code = self._code.get(stages.source_key(plan.target)) if plan.deploys_source else None
            if code and app.target:
                app.target = _with_code(app.target, code)
            app.builds = [build for build in app.builds if build.source_key not in self._code]
            app.built_artifact_ids = [id for built in self._code.values() for id in built.artifact_ids]
            app.cause = run.change.summary
            await load_progress(run, app)
            # Release 1.1.0 has rehearsed this release. A new build would be other code, which has not been rehearsed.
            rehearsed_id = run.recall(f"rehearsed {main}") if run.recall(_FETCHED_KEY) else None
            if rehearsed_id and plan.deploys_source:
                app.target = await run.api.store.release(app.app.id, rehearsed_id)
                app.builds = ()
        if self._request.template and apps:
            first = next(iter(apps.values()))
            first.settings.before_release = [self._template_step(first.app), *first.settings.before_release]
        self.check = ProjectCheck(run, project.translation)
        deploy_plan = await stages.deploy_plan(run.api.store, project, self._request, apps)
        deploy_plan.examine = self.check.examine
        if run.recall(_FETCHED_KEY):  # The rehearsal has passed, and the real data may have been migrated since.
            deploy_plan.is_rehearsed = False
        return deploy_plan

    def _template_step(self, app: App) -> ChangeSetting:
        """Return the step that stores the template. No job may use a generated password before that."""
        template = self._request.template
        assert template is not None

        async def restoration(run: ChangeRun) -> RestoreTemplate | None:
            with suppress(Conflict):  # The project has no template yet.
                old = await run.api.send(GET_INSTALLED_TEMPLATE(self._name))
                if old != template:
                    # A job may have stored data that depends on a new password, so the new values are kept.
                    restored = replace(old, number=template.number + 1, generated=template.generated)
                    return RestoreTemplate(app_id=app.id, project=self._name, template=restored)
            return None

        return ChangeSetting(app=app, call=SET_INSTALLED_TEMPLATE(self._name, body=template), reversal=restoration)


def _with_code(new: NewRelease, code: BuiltCode) -> NewRelease:
    """Replace a release's code. As in Docker, only the file decides what runs, so a Procfile is ignored."""
    processes = {type: replace(process, args=()) for type, process in new.processes.items() if process.has_override}
    # Several apps can share this build, and the digest of its variables is a secret of the app that has run it.
    meta = {key: value for key, value in code.meta.items() if key != BUILD_ENV_META_KEY}
    return replace(new, artifact_ids=code.artifact_ids, processes=processes, meta=meta)
