"""The change that deploys a compose project: check it, fetch all new code, start the services in order, verify them.

Each attempt plans again and does only what remains. The journal records which phases are complete.
"""

from __future__ import annotations

import asyncio
import dataclasses
import shlex
from collections.abc import Collection, Sequence
from functools import partial

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from controller.compose.routes import ROUTES_META_KEY
from controller.compose.types import ServiceStep, remark_lines
from controller.model.app_config import AppConfig
from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App, AppChange, NewApp
from controller.model.compose import ComposeRequest, project_apps, refuse_project
from controller.model.endpoints.apps import CREATE_APP, GET_APP, LIST_APPS, UPDATE_APP
from controller.model.endpoints.catalog import SET_INSTALLED_TEMPLATE
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.jobs import RUN_JOB
from controller.model.errors import ChangeFailed, ReleaseOutdated
from controller.model.jobs import NewJob
from controller.model.permissions import Permission
from controller.model.releases import ProcessImage, Release
from controller.server.changes.engine import locks
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.kinds.appconfig.apply import (
    CREATION_KEY,
    apply_plan,
    check_jobs,
    check_not_taken,
    check_steps,
    describe_plan,
    fetch_only,
)
from controller.server.changes.kinds.appconfig.diff import route_label
from controller.server.changes.kinds.appconfig.planning import ConfigPlan
from controller.server.changes.kinds.appconfig.steps import plan_steps, set_meta
from controller.server.changes.kinds.compose.down import project_queue, stop_types
from controller.server.changes.kinds.compose.fetched import FetchedSources
from controller.server.changes.kinds.compose.images import hold_image, pending_images, without_pending_images
from controller.server.changes.kinds.compose.planner import ProjectPlan, ProjectPlanner, plan_key, read_image
from controller.server.changes.kinds.compose.rehearsal import rehearse_project, wants_rehearsal, with_rehearsed_image
from controller.server.changes.kinds.compose.report import replaces_jobs
from controller.server.changes.kinds.compose.sandbox import ComposeSandbox
from controller.server.changes.kinds.compose.tasks import has_run, run_task
from controller.server.changes.kinds.compose.verification import verify_project
from controller.server.changes.steps import operations
from controller.state.admission.forecast import PlanForecast
from controller.state.forks import ForkService
from controller.state.grants import held_grants
from discovery import clock
from discovery.wire.errors import Forbidden, Invalid, ServiceError
from hostd.types.images import ImageDefaults

_CREATOR_META_KEY = "compose.change"
"""The change that created an app. It is stored with the app, so that no crash can separate the two."""
_CHECKED_KEY, _FETCHED_KEY, _HELD_KEY = "checked", "fetched", "held"
_RETRY_WINDOW_S, _RETRY_DELAY_S = 60.0, 5.0


async def prepare_up(request: ComposeRequest, api: CallerApi) -> NewChange:
    """Describe the change. It is checked when its turn comes, because an earlier run may be changing the same apps."""
    name = request.project.name
    apps = project_apps(await api.send(LIST_APPS()), name).values()
    queues = (project_queue(name), *(app.name for app in apps))
    return NewChange(summary=f"deploy the compose project {name}", input=request, queues=queues)


def _project_app(request: ComposeRequest, name: str, main: str) -> NewApp:
    meta = {COMPOSE_PROJECT_META_KEY: request.project.name, COMPOSE_SERVICE_META_KEY: main}
    return NewApp(name=name, meta=meta, team=request.team or UNSET)


async def check_project(api: CallerApi, plan: ProjectPlan, request: ComposeRequest) -> None:
    """Raise the error of the first step that would be refused. Changes nothing."""
    steps, tasks, forecast = plan.translation.steps, plan.tasks(), PlanForecast()
    checked: dict[str, ConfigPlan] = {}
    for index, step in enumerate(steps):  # In the order of starting, as a service may use what an earlier one frees.
        main = step.main_service
        if main not in checked:
            new_app = _project_app(request, plan.apps[main].target.name, main)
            unfetched = dataclasses.replace(plan.apps[main], target=without_pending_images(plan.apps[main].target))
            checked[main] = await check_steps(api, unfetched, forecast, new_app)
        item, app = checked[main], checked[main].snapshot.app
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


async def run_up(sandbox: ComposeSandbox, forks: ForkService, run: ChangeRun, digest_key: str) -> None:
    """Carry out one attempt."""
    await _ProjectDeployer(sandbox, forks, run, digest_key).deploy()


class _ProjectDeployer:
    def __init__(self, sandbox: ComposeSandbox, forks: ForkService, run: ChangeRun, digest_key: str) -> None:
        self._run, self._api, self._forks = run, run.api, forks
        self._request = run.input(ComposeRequest)
        self._name = self._request.project.name
        self._planner = ProjectPlanner(run.api, sandbox, run.change.actor, self._request, digest_key)
        self._sources = FetchedSources(run)
        self._creator_id = run.derived_id("creator")  # A reused request ID gives a later change the same ID.
        self._trial_name = f"compose-check-{run.derived_id('trial')[:8]}"
        self._retry_deadline_s = clock.monotonic_s() + _RETRY_WINDOW_S if run.is_resumed else 0.0

    async def deploy(self) -> None:
        if fetched := self._run.recall(_FETCHED_KEY):
            self._planner.fetched_images = msgspec.json.decode(fetched, type=dict[str, ImageDefaults])
            held = self._run.recall(_HELD_KEY) or "{}"
            self._planner.held_images = msgspec.json.decode(held, type=dict[str, ProcessImage])
            plan = await self._plan()
        else:
            plan = await self._check_and_fetch()
        if plan.summary().lines or self._run.is_resumed:
            try:
                await self._record_routes(plan, keeps_old=True)
                await self._start_all(plan)
                plan = await self._plan()
                if any(item.changes for item in plan.apps.values()):  # A new build declares other ports or volumes.
                    await self._start_all(plan)
            except ServiceError as error:
                if not error.retry:
                    self._notice(f"The plan was not applied completely. `{self._command()}` continues with the rest.")
                raise
        await self._record_routes(plan, keeps_old=False)
        await verify_project(self._run, self._name, plan.translation)

    def _command(self) -> str:
        if installed := self._request.template:
            return shlex.join(["flynn", "catalog", "install", installed.template.name, "-p", self._name])
        return "flynn compose up"

    def _notice(self, text: str) -> None:
        self._run.print(text, is_notice=True)

    def _heading(self, text: str) -> None:
        self._run.print("")
        self._run.print(text)

    async def _apps(self) -> dict[str, App]:
        return project_apps(await self._api.send(LIST_APPS()), self._name)

    def _is_new(self, app: App) -> bool:
        return app.meta.get(_CREATOR_META_KEY) == self._creator_id

    def _new_app(self, name: str, main: str) -> NewApp:
        new = _project_app(self._request, name, main)
        return replace(new, meta=new.meta | {_CREATOR_META_KEY: self._creator_id})

    async def _plan(self) -> ProjectPlan:
        for main, app in (await self._apps()).items():
            await locks.wait_until_idle(self._run, app.id)
            if self._is_new(app) or self._run.recall(f"pulled {main}"):
                self._planner.pulled_services.add(main)
        plan = await self._planner.plan()
        if refusals := remark_lines(plan.translation.remarks.refusals):
            if self._run.recall(_FETCHED_KEY):
                raise Invalid(f"cannot deploy the rest of {self._name}: {'; '.join(refusals)}", hint="change the file")
            refuse_project(self._name, refusals, self._notice)
        return plan

    async def _plan_app(
        self, main: str, config: AppConfig, service: str = "", grants: Collection[str] = ()
    ) -> ConfigPlan:
        """Plan an app that exists. It is found by name, and another team can take the name of a deleted app."""
        plan = await self._planner.plan_app(main, config, grants)
        if (service or main) not in project_apps([plan.snapshot.app], self._name):
            raise ChangeFailed(f"{config.name} was deleted or renamed during the change", hint="repeat the command")
        return plan

    def _expect(self, plan: ProjectPlan) -> None:
        for item in plan.apps.values():
            self._run.expect(item.target.name, describe_plan(item))
        self._run.expect(project_queue(self._name), map(_describe_task, plan.tasks()))

    # Checking and fetching

    async def _check_and_fetch(self) -> ProjectPlan:
        """Pull or build before any service changes. If that fails, delete the apps that this change has created."""
        try:
            await self._delete_trial_app()
            plan = await self._plan()
            if not self._run.recall(_CHECKED_KEY):
                await self._check(plan)
                self._expect(plan)
                await self._run.remember(_CHECKED_KEY, "yes")
            is_rehearsed = await wants_rehearsal(self._run, self._request, plan)
            held_releases = await self._fetch_all(plan, is_rehearsed=is_rehearsed)
            await self._fetch_process_images(plan)
            if self._planner.fetched_images:
                plan = await self._plan()
            if is_rehearsed:
                await rehearse_project(self._run, self._forks, plan, held_releases)
            if self._request.template:  # No job may use a generated password before it is stored.
                await self._api.send(SET_INSTALLED_TEMPLATE(self._name, body=self._request.template))
        except BaseException:
            await self._delete_new_apps()
            raise
        images = msgspec.json.encode(self._planner.fetched_images).decode()
        self._expect(plan)
        for item in plan.apps.values():
            if self._is_new(item.snapshot.app):
                self._run.add_done(item.target.name, "create the app and fetch its code")
        await self._run.remember(_FETCHED_KEY, images)
        return plan

    async def _check(self, plan: ProjectPlan) -> None:
        confirmed = self._request.confirmed
        lacks_upload = not all(self._planner.context_of(code).upload_id for code in plan.code_to_build())
        if lacks_upload or (confirmed is not None and {*plan.summary().keys} - {*confirmed}):
            message = f"{self._name} was modified after its plan was made; nothing was changed"
            raise ReleaseOutdated(message, hint="try again", retry=False)
        for main, item in plan.apps.items():
            if item.snapshot.app.id and plan_key(main, CREATION_KEY) in (confirmed or ()):
                await check_not_taken(self._api, item.snapshot.app, self._request.team)
        await check_project(self._api, plan, self._request)

    def _upload_id(self, plan: ConfigPlan) -> str:
        return self._planner.context_of(plan.target).upload_id

    async def _fetch_all(self, project: ProjectPlan, *, is_rehearsed: bool) -> dict[str, Release]:
        """Return, by main service, the releases with the new images of deployed apps that are to be rehearsed."""
        held_releases = {}
        with_tasks = {step.main_service for step in project.translation.steps if step.runs_once}
        is_one_change = sum(bool(plan.changes) for plan in project.apps.values()) == 1
        for main, plan in project.apps.items():
            config = plan.target
            if not plan.snapshot.app.id:
                app = await self._api.send(CREATE_APP(body=self._new_app(config.name, main)))
                await self._run.lock_new_app(app.id)
            # A single deployment fails harmlessly by itself. A trial build would have no cache.
            is_harmless = is_one_change and not plan.has_early_changes
            checks_image = config.source and config.source.image and not is_harmless
            stops_for_task = main in with_tasks and len(config.processes) > 1
            if not plan.snapshot.deployed_types:
                fetch = await self._plan_app(main, fetch_only(config))
                await self._fetch(main, _keeping_routes(fetch, config))
            elif plan.deploys_source and (checks_image or stops_for_task or is_rehearsed):
                await self._fetch_in_trial_app(main, config)
                if is_rehearsed:
                    held_releases[main] = await self._hold_trial_image(plan.snapshot.app)
                await self._delete_trial_app()
        return held_releases

    async def _hold_trial_image(self, app: App) -> Release:
        trial = (await self._apps()).get(self._trial_name)
        if trial is None:
            raise ChangeFailed(f"an app of {self._name} was deleted during the change", hint="try again")
        await hold_image(self._api, app.id, trial.id, "rehearsal")
        return await self._api.store.release(trial.id, trial.release_id)

    async def _fetch_process_images(self, project: ProjectPlan) -> None:
        held, defaults = self._planner.held_images, dict[str, ImageDefaults]()
        for main, plan in project.apps.items():
            for type, image in pending_images(plan.target).items():
                key = f"{main}/{type}"
                if image.source not in defaults:
                    await self._fetch_in_trial_app(key, project.translation.process_code[main][type])
                    apps = await self._apps()
                    if not {main, self._trial_name} <= apps.keys():
                        raise ChangeFailed(f"an app of {self._name} was deleted during the change", hint="try again")
                    app_id, trial_id = apps[main].id, apps[self._trial_name].id
                    held[image.source] = await hold_image(self._api, app_id, trial_id, image.source)
                    defaults[image.source] = self._planner.fetched_images[key]
                    await self._delete_trial_app()
                self._planner.fetched_images[key] = defaults[image.source]
        if held:
            await self._run.remember(_HELD_KEY, msgspec.json.encode(held).decode())

    async def _fetch_in_trial_app(self, key: str, config: AppConfig) -> None:
        """Fetch a source, and record its settings under `key` in the planner. The caller deletes the trial app."""
        name = self._trial_name
        await self._api.send(CREATE_APP(body=self._new_app(name, name)))
        owner = (await self._apps()).get(key.partition("/")[0])  # The build runs in its place, with its variables.
        grants = await held_grants(self._api.store, owner) if owner else ()
        fetch = await self._plan_app(key, fetch_only(replace(config, name=name)), name, grants)
        await self._fetch(key, _keeping_routes(fetch, fetch.current))

    async def _fetch(self, main: str, plan: ConfigPlan) -> None:
        self._heading(f"Fetching {main}")
        plan = self._sources.reuse(plan)
        if self._is_new(plan.snapshot.app):  # A failure deletes the app, so its steps do not belong in the report.
            for step in plan_steps(plan, self._upload_id(plan)):
                await step.action(self._run)
        else:
            await apply_plan(self._run, plan, upload_id=self._upload_id(plan))
        if plan.target.name != self._trial_name:
            await self._sources.add(plan, self._planner.context_of(plan.target).digest)
        self._planner.fetched_images[main] = await read_image(self._api, plan.snapshot.app.id)

    async def _delete_trial_app(self) -> None:
        if app := (await self._apps()).get(self._trial_name):
            await self._api.send(DELETE_APP(app.id, query={"temporary": ""}))

    async def _delete_new_apps(self) -> None:
        try:
            for app in filter(self._is_new, (await self._apps()).values()):
                await self._api.send(DELETE_APP(app.id, query={"temporary": ""}))
        except ServiceError as error:
            self._notice(f"New apps of {self._name} may remain, without jobs: {error.message}")

    # Starting

    async def _record_routes(self, plan: ProjectPlan, *, keeps_old: bool) -> None:
        """Record the file's routes from before their addition until after their removal."""
        for main, keys in plan.translation.route_keys.items():
            app = plan.apps[main].snapshot.app
            old_keys = app.meta.get(ROUTES_META_KEY, "").split()
            if keys or old_keys:
                value = " ".join(sorted(keys.union(old_keys) if keeps_old else keys))
                await set_meta(app.id, {ROUTES_META_KEY: value or None}, self._run)

    async def _set_networks(self, plan: ProjectPlan) -> None:
        """Change the networks of all apps before any restart, because a server and its clients must agree on them."""
        for main, networks in plan.translation.networks.items():
            app = plan.apps[main].snapshot.app
            if networks != (app.networks or {}):
                update = partial(self._api.send, UPDATE_APP(app.id, body=AppChange(networks=networks)))
                await self._run.perform(
                    app.name, [ChangeStep("set the networks", update)], describe_plan(plan.apps[main])
                )

    async def _start_all(self, plan: ProjectPlan) -> None:
        self._expect(plan)
        await self._set_networks(plan)
        steps, tasks = plan.translation.steps, plan.tasks()
        for index, step in enumerate(steps):
            remaining = [other for other in steps[index:] if other.main_service == step.main_service]
            later_tasks = [other for other in steps[index + 1 :] if other in tasks]
            # A file that sets `restart` may rely on it to wait for a service that has only just started.
            deadline_s = self._retry_deadline_s if step.has_restart_policy else 0
            config = plan.translation.apps[step.main_service]
            while True:
                try:
                    await self._start(step, config, remaining)
                    if step.runs_once:
                        await self._run_once(step, config, later_tasks)
                    break
                except ChangeFailed as error:
                    if clock.monotonic_s() > deadline_s:
                        raise
                    self._notice(error.message)
                    self._notice(f"Retrying {step.service}, as the other services may not be ready")
                    await asyncio.sleep(_RETRY_DELAY_S)

    async def _start(self, step: ServiceStep, config: AppConfig, remaining: Sequence[ServiceStep]) -> None:
        """Bring one service up to date. `remaining` are the steps of the same app, from this one on."""
        main, later_types = step.main_service, [other.process_type for other in remaining[1:]]
        plan = await self._plan_app(main, config)
        app, held_types = plan.snapshot.app, [type for type in later_types if not plan.snapshot.counts.get(type)]
        if later_types and replaces_jobs(plan) and any(other.runs_once for other in remaining):
            # They must not run the new code before its migration.
            description = f"stop {', '.join(later_types)}" if held_types != later_types else ""
            stop = ChangeStep(description, partial(stop_types, self._run, app.id, later_types))
            await self._run.perform(app.name, [stop], later=describe_plan(plan))
            held_types = later_types
        if held_types:
            held = {type: replace(config.processes[type], count=0) for type in held_types}
            plan = await self._plan_app(main, replace(config, processes=config.processes | held))
        if plan.changes:
            self._heading(f"{'Preparing' if step.runs_once else 'Starting'} {step.service} (app {app.name})")
            plan = await with_rehearsed_image(self._run, main, plan)
            plan = plan if plan.fetched_release else self._sources.reuse(plan)
            await apply_plan(self._run, plan, upload_id=self._upload_id(plan))
            await self._sources.add(plan, self._planner.context_of(config).digest)
            self._planner.pulled_services.add(main)
            await self._run.remember(f"pulled {main}", "yes")
            self._retry_deadline_s = clock.monotonic_s() + _RETRY_WINDOW_S
        self._run.expect(app.name, [f"start {type}" for type in held_types if config.processes[type].count])
        count = plan.snapshot.counts.get(step.process_type)
        if self._run.is_resumed and count and count == config.processes[step.process_type].count:
            # An earlier attempt may have requested these jobs without waiting for them.
            await operations.scale_and_wait(
                self._run, plan.snapshot.release, {step.process_type: count}, app.deploy_timeout_s
            )

    async def _run_once(self, step: ServiceStep, config: AppConfig, later_tasks: Sequence[ServiceStep]) -> None:
        app = await self._api.send(GET_APP(config.name))
        if not has_run(app, step):
            task = ChangeStep(_describe_task(step), partial(run_task, self._run, self._forks.hosts, app, step))
            await self._run.perform(project_queue(self._name), [task], later=map(_describe_task, later_tasks))


def _keeping_routes(fetch: ConfigPlan, wanted: AppConfig) -> ConfigPlan:
    """Keep the existing routes that `wanted` has too, because a deployer may neither remove nor add one.

    The others are removed with the fetch, so that a private service is never public.
    """
    labels = set(map(route_label, wanted.routes))
    routes = tuple(route for route in fetch.current.routes if route_label(route) in labels)
    return dataclasses.replace(fetch, target=replace(fetch.target, routes=routes))


def _describe_task(step: ServiceStep) -> str:
    return f"run {step.service} once"
