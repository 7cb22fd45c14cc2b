"""Apply a compose project to the cluster: fetch all new code, start the services in order, and verify them.

All state is in the apps and their metadata, so any client can continue an interrupted run.
"""

from __future__ import annotations

import dataclasses
import os
import secrets
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from controller.cli import output
from controller.cli.app import current_release
from controller.cli.apply import apply_plan, plan_config, read_config
from controller.cli.deploy_checks import fetch_only, not_serving, probe_app
from controller.cli.edge.urls import port_url
from controller.cli.job import attach_to_job
from controller.cli.scale import scale_and_wait
from controller.cli.session import Session
from controller.model.app_config import AppConfig, ConfigChange
from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App, AppChange, NewApp
from controller.model.endpoints.apps import GET_APP, LIST_APPS, UPDATE_APP
from controller.model.endpoints.artifacts import GET_IMAGE_DEFAULTS
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.jobs import LIST_JOBS, RUN_JOB
from controller.model.endpoints.resources import LIST_RESOURCES
from controller.model.endpoints.routes import LIST_ROUTES
from controller.model.endpoints.volumes import LIST_VOLUMES
from controller.model.jobs import NewJob
from controller.model.routes import AppProbe
from controller.server.changes.appconfig.planning import ConfigPlan
from controller.server.changes.compose.network import HTTP_PORT_LABEL
from controller.server.changes.compose.report import format_remarks, replaces_jobs
from controller.server.changes.compose.translate import translate_project
from controller.server.changes.compose.types import (
    ComposeProject,
    DeployedApp,
    ProjectState,
    ProjectTranslation,
    ServiceStep,
)
from discovery import clock
from discovery.kit.cli import CommandFailed
from discovery.wire.errors import Invalid, ServiceError
from hostd.types import ImageDefaults

_TASK_META_PREFIX = "compose.ran."
"""Prefix, followed by a process type, of the key for the release in which that task last succeeded."""
_PRUNED_SECTIONS = ("env", "processes", "routes", "links")
_PROTOCOL_HINT = f"for another protocol, set the label {HTTP_PORT_LABEL}=none"
_RETRY_WINDOW_S, _RETRY_DELAY_S = 60.0, 5.0
_STABLE_S, _STOP_TIMEOUT_S = 2.0, 120.0


def project_apps(session: Session, project_name: str) -> dict[str, App]:
    """Return the apps that were created for a project, by main service."""
    apps = session.send(LIST_APPS())
    own_apps = (app for app in apps if app.meta.get(COMPOSE_PROJECT_META_KEY) == project_name)
    return {app.meta.get(COMPOSE_SERVICE_META_KEY, app.name): app for app in own_apps}


def stop_types(session: Session, types: Collection[str]) -> None:
    """Scale process types of the selected app to zero, and wait until their jobs have ended."""
    running = {type: item for type, item in read_config(session).processes.items() if item.count and type in types}
    if running and (release := current_release(session)):
        grace_s = max(process.stop_grace_s for process in running.values())
        scale_and_wait(session, release, dict.fromkeys(running, 0), grace_s + _STOP_TIMEOUT_S)


class ProjectDeployer:
    """One run of `flynn compose up`. Its methods raise `ServiceError` or `CommandFailed`."""

    def __init__(self, session: Session, project: ComposeProject, kept_images: Collection[str], *, pulls: bool) -> None:
        self._session, self._project, self._kept_images = session, project, kept_images
        self._apps = project_apps(session, project.name)
        self._fetched_images: dict[str, ImageDefaults] = {}
        self._services_to_pull = set(self._apps if pulls else ())
        self._retry_deadline_s = 0.0
        self.translation = self._translate()

    def _translate(self) -> ProjectTranslation:
        apps = {}
        for main in self._apps:
            session = self._app_session(main)
            volumes = session.send(LIST_VOLUMES(session.app))
            names = frozenset(volume.name for volume in volumes if volume.state != "new")
            apps[main] = DeployedApp(read_config(session), self._fetched_images.get(main) or _image(session), names)
        state = ProjectState(
            apps,
            frozenset(app.name for app in self._session.send(LIST_APPS())),
            frozenset(item.name for item in self._session.send(LIST_RESOURCES())),
        )
        return translate_project(self._project, state, self._kept_images)

    def _app_session(self, main: str) -> Session:
        return self._session.for_app(self._apps[main].id)

    def _plan_app(self, main: str, config: AppConfig) -> ConfigPlan:
        plan = plan_config(self._session, config, prune=_PRUNED_SECTIONS, has_default_route=False)
        if main in self._services_to_pull and config.source and config.source.image and not plan.deploys_source:
            change = ConfigChange(action="~", path="source.image", detail=f"pull {config.source.image} again")
            return dataclasses.replace(plan, deploys_source=True, changes=[*plan.changes, change])
        return plan

    def plan(self) -> dict[str, ConfigPlan]:
        """Return the plan of each app, by main service. Raises `Invalid` with every reason to refuse the file."""
        plans, remarks, configs = {}, self.translation.remarks, self.translation.apps
        ports = Counter(port for config in configs.values() for port in _fixed_ports(config))
        for main, config in configs.items():
            for port in (port for port in _fixed_ports(config) if ports[port] > 1):
                remarks.refuse(main, f"ports: {port} is published by several services")
            try:
                plans[main] = self._plan_app(main, config)
            except Invalid as error:
                remarks.refuse(main, "; ".join(filter(None, (error.message, error.hint))))
        if remarks.refusals:
            output.print_notice(f"Not possible on this cluster:\n{format_remarks(remarks.refusals)}")
            hint = "change these settings in the file, or in a compose.override.yaml"
            raise Invalid(f"cannot deploy {self._project.name}; nothing was changed", hint=hint)
        return plans

    def pending_tasks(self) -> list[ServiceStep]:
        """Return the services that run once, and have not succeeded in their app's current release."""
        return [step for step in self.translation.steps if step.runs_once and not self._has_run(step)]

    def _has_run(self, step: ServiceStep) -> bool:
        app = project_apps(self._session, self._project.name).get(step.main_service)
        return app is not None and app.meta.get(_TASK_META_PREFIX + step.process_type) == app.release_id

    def apply(self, plans: Mapping[str, ConfigPlan]) -> None:
        """Apply the confirmed plans, together with the ports and volumes that the images turn out to declare."""
        self._fetch_all(plans)
        try:
            self._start_all()
            self.translation = self._translate()
            if any(plan.changes for plan in self.plan().values()):  # A new build declares other ports or volumes.
                self._start_all()
        except (ServiceError, CommandFailed, KeyboardInterrupt):
            output.print_notice("The plan was not applied completely. `flynn compose up` continues with the rest.")
            raise

    # Fetching

    def _fetch_all(self, plans: Mapping[str, ConfigPlan]) -> None:
        """Pull or build before any service changes. If that fails, delete the apps that this run created."""
        with_tasks = {step.main_service for step in self.translation.steps if step.runs_once}
        is_one_change = sum(bool(plan.changes) for plan in plans.values()) == 1
        with ExitStack() as undo:
            for main, plan in plans.items():
                config = plan.target
                if main not in self._apps:
                    self._apps[main] = self._create_app(config.name, main, undo)
                # A single deployment fails harmlessly by itself. A trial build would have no cache.
                is_harmless = is_one_change and not plan.has_early_changes
                checks_image = config.source and config.source.image and not is_harmless
                stops_for_task = main in with_tasks and len(config.processes) > 1
                if not plan.snapshot.deployed_types:
                    self._fetch(main, config)
                elif plan.deploys_source and (checks_image or stops_for_task):
                    name = f"compose-check-{secrets.token_hex(4)}"
                    with ExitStack() as cleanup:
                        self._create_app(name, name, cleanup)
                        self._fetch(main, replace(config, name=name))
            self.translation = self._translate()
            self.plan()
            undo.pop_all()

    def _create_app(self, name: str, main: str, undo: ExitStack) -> App:
        meta = {COMPOSE_PROJECT_META_KEY: self._project.name, COMPOSE_SERVICE_META_KEY: main}
        app = self._session.create_app(NewApp(name=name, meta=meta))
        undo.callback(self._session.send, DELETE_APP(app.id, query={"temporary": ""}))
        return app

    def _fetch(self, main: str, config: AppConfig) -> None:
        print(f"\nFetching {main}", flush=True)
        apply_plan(self._session, self._plan_app(main, fetch_only(config)))
        self._fetched_images[main] = _image(self._session.for_app(config.name))

    # Starting

    def _start_all(self) -> None:
        steps = self.translation.steps
        for index, step in enumerate(steps):
            remaining = [other for other in steps[index:] if other.main_service == step.main_service]
            # A file that sets `restart` may rely on it to wait for a service that has only just started.
            restarts = self._project.services[step.service].restart not in ("", "no")
            deadline_s = self._retry_deadline_s if restarts else 0
            while True:
                try:
                    self._start(step, remaining)
                    break
                except CommandFailed as error:
                    if clock.monotonic_s() > deadline_s:
                        raise
                    output.print_notice(f"{error}\nRetrying {step.service}, as the other services may not be ready")
                    time.sleep(_RETRY_DELAY_S)

    def _start(self, step: ServiceStep, remaining: Sequence[ServiceStep]) -> None:
        """Bring one service up to date. `remaining` are the steps of the same app, from this one on."""
        main, later_types = step.main_service, [other.process_type for other in remaining[1:]]
        session, config = self._app_session(main), self.translation.apps[main]
        plan = self._plan_app(main, config)
        if later_types:
            if replaces_jobs(plan) and any(other.runs_once for other in remaining):
                stop_types(session, later_types)  # They must not run the new code before its migration.
            counts = {type: process.count for type, process in read_config(session).processes.items()}
            held = {type: replace(config.processes[type], count=0) for type in later_types if not counts.get(type)}
            plan = self._plan_app(main, replace(config, processes=config.processes | held))
        if plan.changes:
            print(f"\n{'Preparing' if step.runs_once else 'Starting'} {step.service} (app {config.name})", flush=True)
            apply_plan(self._session, plan)
            self._services_to_pull.discard(main)
            self._retry_deadline_s = clock.monotonic_s() + _RETRY_WINDOW_S
        if step.runs_once and not self._has_run(step):
            _run_task(session, step)

    def verify(self) -> None:
        """Check that the jobs stay up and that each public app answers, and print the addresses."""
        sessions = {main: self._app_session(main) for main in self.translation.apps}
        first_jobs = {main: _up_jobs(session) for main, session in sessions.items()}
        time.sleep(_STABLE_S)  # A job without a port is up as soon as it starts.
        rows = []
        for main, session in sessions.items():
            name, probe = self._apps[main].name, probe_app(session)
            if problem := _problem(self.translation.apps[main], probe, first_jobs[main] & _up_jobs(session)):
                raise not_serving(name, problem)
            routes = session.send(LIST_ROUTES(session.app))
            urls = [probe.url.url] if probe.url else []
            urls += [port_url(session, route) for route in routes if route.kind != "http"]
            has_task = any(step.runs_once and step.main_service == main for step in self.translation.steps)
            state = ("completed" if has_task else "scaled to 0") if probe.stopped_type else "running"
            rows.append((name, probe.answer if probe.status else state, " ".join(urls)))
        print(f"\nProject {self._project.name} is deployed")
        output.print_table(("APP", "STATE", "URL"), rows)


def _fixed_ports(config: AppConfig) -> set[str]:
    return {f"{route.port}/{route.kind}" for route in config.routes if route.port and not route.domain}


def _image(session: Session) -> ImageDefaults:
    return session.send(GET_IMAGE_DEFAULTS(session.app))


def _run_task(session: Session, step: ServiceStep) -> None:
    print(f"\nRunning {step.service}", flush=True)
    job = session.send(RUN_JOB(session.app, body=NewJob(args=(), process_type=step.process_type)))
    with Path(os.devnull).open("rb") as no_input:
        status = attach_to_job(session, job.id, has_tty=False, stdin=no_input.fileno())
    if status:
        raise CommandFailed(f"{step.service} exited with status {status}", "see its output above")
    meta = session.send(GET_APP(session.app)).meta
    change = AppChange(meta=meta | {_TASK_META_PREFIX + step.process_type: job.release_id})
    session.send(UPDATE_APP(session.app, body=change))


def _problem(config: AppConfig, probe: AppProbe, stable_jobs: set[tuple[str, str]]) -> str:
    """Return why an app does not count as deployed, or an empty string."""
    if probe.url and probe.error:
        return f"{probe.problem}; {_PROTOCOL_HINT}"
    if probe.problem or probe.is_asleep:
        return probe.problem
    scaled = {type: process for type, process in config.processes.items() if process.count}
    if unstable := scaled.keys() - {type for type, _ in stable_jobs}:
        return f"no {min(unstable)} job stays up"
    routed = {
        route.service for route in config.routes if route.kind == "http" and not (route.domain or route.redirect_host)
    }
    if not probe.url and any(port.service in routed for process in scaled.values() for port in process.ports):
        return f"it does not answer HTTP; {_PROTOCOL_HINT}"
    return ""


def _up_jobs(session: Session) -> set[tuple[str, str]]:
    jobs = session.send(LIST_JOBS(session.app))
    return {(job.type, job.id) for job in jobs if job.type and job.state == "up"}
