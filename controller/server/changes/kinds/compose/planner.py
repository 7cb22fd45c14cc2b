"""Compare a compose project with its deployed apps, as one caller sees them. Changes nothing."""

from __future__ import annotations

import copy
import dataclasses
import shlex
from collections import Counter
from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.compose.isolation import network_changes
from controller.compose.routes import ROUTES_META_KEY
from controller.compose.types import (
    DeployedApp,
    ProjectState,
    ProjectTranslation,
    ServiceStep,
    TranslateOrder,
    remark_lines,
)
from controller.model.app_config import AppConfig, ConfigChange
from controller.model.apps import App
from controller.model.compose import ComposeContext, ComposePlan, ComposeRequest, apps_of_project, project_apps
from controller.model.compose_overrides import read_overrides
from controller.model.endpoints.apps import LIST_APPS
from controller.model.endpoints.artifacts import GET_IMAGE_DEFAULTS
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.resources import LIST_RESOURCES
from controller.model.endpoints.volumes import LIST_VOLUMES
from controller.model.permissions import Permission
from controller.model.projects import COPY_PROJECT_PREFIX, is_source_app
from controller.model.releases import ProcessImage
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import digest
from controller.server.changes.kinds.appconfig.diff import without_secrets
from controller.server.changes.kinds.appconfig.planning import ConfigPlan
from controller.server.changes.kinds.appconfig.reading import plan_config, read_snapshots
from controller.server.changes.kinds.appconfig.snapshot import AppSnapshot, current_config
from controller.server.changes.kinds.compose.images import pending_images, source_name
from controller.server.changes.kinds.compose.report import format_plan, replaces_jobs
from controller.server.changes.kinds.compose.sandbox import ComposeSandbox
from controller.server.changes.kinds.overrides import keep_overrides
from controller.server.changes.steps.migration import has_task_run
from discovery.wire.errors import Conflict, Invalid
from discovery.wire.limits import check_maxima
from hostd.types.images import ImageDefaults

_PRUNED_SECTIONS = ("env", "processes", "routes", "links")


def plan_key(service: str, action: str) -> str:
    """Return an entry of `ComposePlan.keys`."""
    return digest(f"{service} {action}", 8)


@dataclasses.dataclass(frozen=True)
class ProjectPlan:
    """A translation, and the plan of each of its apps by main service. A refused app has no plan.

    `abandoned` names the project's apps that have data in volumes, and whose service is no longer in the file.
    """

    translation: ProjectTranslation
    apps: dict[str, ConfigPlan]
    abandoned: tuple[str, ...] = ()

    def tasks(self) -> list[ServiceStep]:
        """Return the services that have to run once."""

        def is_due(step: ServiceStep) -> bool:
            plan = self.apps[step.main_service]
            app = plan.snapshot.app
            return replaces_jobs(plan) or not has_task_run(app, step.process_type, app.release_id)

        return [step for step in self.translation.steps if step.runs_once and is_due(step)]

    def code_to_build(self) -> list[AppConfig]:
        """Return a configuration for each source directory that has to be uploaded."""
        codes = [plan.target for plan in self.apps.values() if plan.needs_upload]
        for main, plan in self.apps.items():
            codes += [self.translation.process_code[main][type] for type in pending_images(plan.target)]
        return [code for code in codes if code.source and code.source.directory]

    def summary(self) -> ComposePlan:
        """Describe the plan for a client."""
        remarks = self.translation.remarks
        notes, leftovers = remark_lines(remarks.notes), remark_lines(remarks.leftovers)
        services = self.translation.services or UNSET
        if remarks.refusals:
            refusals = remark_lines(remarks.refusals)
            return ComposePlan(notes=notes, leftovers=leftovers, refusals=refusals, services=services)
        keys = [plan_key(main, change.key) for main, plan in self.apps.items() for change in plan.changes]
        keys += [plan_key(step.service, "run") for step in self.tasks()]
        sources = [code.source for code in self.code_to_build()]
        return ComposePlan(
            lines=tuple(format_plan(self.translation, self.apps, self.tasks())),
            notes=notes,
            leftovers=leftovers,
            uploads=tuple(sorted({source.directory for source in sources if source})),
            keys=tuple(keys),
            proposal=self.translation.proposal or UNSET,
            services=services,
        )


class ProjectPlanner:
    """Plans one request. Its methods raise `ServiceError`.

    Attributes:
        fetched_images: By main service, the settings of an image that has been built but may not be deployed yet.
            The key of a process type's own image is `MAIN/TYPE`.
        held_images: By source, the images of process types that this change has built or pulled.
        pulled_services: The main services that already run the image which `ComposeRequest.pulls` has fetched.
    """

    def __init__(
        self, api: CallerApi, sandbox: ComposeSandbox, caller: str, request: ComposeRequest, digest_key: str
    ) -> None:
        self._digest_key = digest_key
        self._api = api
        self._sandbox = sandbox
        self._caller = caller
        self._request = request
        self.fetched_images: dict[str, ImageDefaults] = {}
        self.held_images: dict[str, ProcessImage] = {}
        self.pulled_services: set[str] = set()
        self._last_translation: tuple[TranslateOrder, ProjectTranslation] | None = None

    async def plan(self, proposal: tuple[str, ...] = ()) -> ProjectPlan:
        """Plan all apps. The translation's remarks receive every reason to refuse the project.

        `proposal` has further values of `--publish`, which apply to this plan only.
        """
        request = self._request
        state, snapshots = await self._read_state()
        order = TranslateOrder(
            replace(request.project, name=request.project.name.removeprefix(COPY_PROJECT_PREFIX)),
            state,
            request.kept_images,
            request.resource_services,
            request.unprivileged_services,
            (*(request.published or ()), *proposal) if proposal else request.published,
        )
        translation = await self._translate(order)
        if request.commit and request.commit.review_app_id:
            _keep_routes(translation, state)
        for main, codes in translation.process_code.items():
            translation.apps[main] = self._with_images(translation.apps[main], codes, order.state.apps.get(main))
        for main in translation.apps.keys() & state.apps.keys():
            keep_overrides(translation, main, state.apps[main])
        plans, remarks = {}, translation.remarks
        ports = Counter(port for config in translation.apps.values() for port in _fixed_ports(config))
        for main, config in translation.apps.items():
            for port in (port for port in _fixed_ports(config) if ports[port] > 1):
                remarks.refuse(main, f"ports: {port} is published by several services")
            try:
                check_maxima(config)
                plan = await self._plan_app(main, config, snapshots.get(config.name))
                changes = network_changes(plan.snapshot.app.networks or {}, translation.networks[main])
                plans[main] = dataclasses.replace(plan, changes=[*plan.changes, *changes])
            except Invalid as error:
                remarks.refuse(main, "; ".join(filter(None, (error.message, error.hint))))
        for text in remarks.refused_parts if request.template else ():  # The user cannot edit a template's file.
            options = " ".join(f"--drop {shlex.quote(part)}" for part in sorted(remarks.refused_parts[text]))
            remarks.refusals[f"{text}; use --override for that, or {options}"] = remarks.refusals.pop(text)
        abandoned = [
            app.config.name for main, app in state.apps.items() if app.volumes and main not in translation.apps
        ]
        return ProjectPlan(translation, plans, tuple(abandoned))

    async def _translate(self, order: TranslateOrder) -> ProjectTranslation:
        """Translate in a job, unless the order is the same as last time. It usually is after the builds."""
        if self._last_translation is None or self._last_translation[0] != order:
            self._last_translation = (order, await self._sandbox.translate(self._caller, order))
        return copy.deepcopy(self._last_translation[1])  # The plan edits it.

    def _with_images(self, config: AppConfig, codes: dict[str, AppConfig], app: DeployedApp | None) -> AppConfig:
        """Give process types their own images. One that is neither deployed nor fetched has no artifact yet."""
        old_images = [process.image for process in app.config.processes.values() if process.image] if app else []
        deployed, processes = {image.source: image for image in old_images}, {}
        for type, code in codes.items():
            context = context_of(self._request, code)
            source = source_name(code, context.digest, self._request.project.name, self._digest_key)
            kept = None if self._request.pulls and not context.directory else deployed.get(source)
            image = self.held_images.get(source) or kept or ProcessImage(source=source)
            processes[type] = replace(config.processes[type], image=image)
        return replace(config, processes=config.processes | processes)

    async def _plan_app(self, main: str, config: AppConfig, snapshot: AppSnapshot | None) -> ConfigPlan:
        plan = await plan_config(
            self._api,
            config,
            _PRUNED_SECTIONS,
            source_digest=context_of(self._request, config).digest,
            has_default_route=False,
            grants=self._request.grants or (),
            snapshot=snapshot,
        )
        pulls = self._request.pulls and main not in self.pulled_services
        if pulls and config.source and config.source.image and not plan.deploys_source:
            change = ConfigChange(action="~", path="source.image", detail=f"pull {config.source.image} again")
            return dataclasses.replace(plan, deploys_source=True, changes=[*plan.changes, change])
        return plan

    async def _read_state(self) -> tuple[ProjectState, dict[str, AppSnapshot]]:
        """Return what the translation needs to know, and the snapshots of the project's apps by their names."""
        apps = await self._api.send(LIST_APPS())
        own_apps = project_apps(apps, self._request.project.name)
        if members := apps_of_project(apps, self._request.project.name):
            await self._check_members(members)
        snapshots = await read_snapshots(self._api, list(own_apps.values()))
        state = ProjectState(
            {main: await self._read_app(main, snapshot) for main, snapshot in zip(own_apps, snapshots, strict=True)},
            frozenset(app.name for app in apps),
            frozenset(resource.name for resource in await self._api.send(LIST_RESOURCES())),
            domain=(await self._api.send(GET_CLUSTER())).domain,
        )
        return state, {snapshot.app.name: snapshot for snapshot in snapshots}

    async def _check_members(self, members: Sequence[App]) -> None:
        """Raise `Conflict` if the code and the secrets could reach an app that the caller does not mean.

        Any team can take a project's name, and an app of an earlier project can return from the trash or a backup.
        """
        name = self._request.project.name
        wanted_team = self._request.team
        team_id, *other_team_ids = {app.team_id or "" for app in members}
        listed = ", ".join(app.name for app in members)
        if other_team_ids:
            hint = "unite them with `flynn -a APP team move TEAM`, or delete the unrelated ones"
            raise Conflict(f"the apps of the project {name} are in several teams: {listed}", hint=hint)
        if len(project_apps(members, name)) < sum(not is_source_app(app) for app in members):
            hint = "delete the unwanted copy with `flynn -a APP delete`"
            raise Conflict(f"the project {name} has several apps for one service: {listed}", hint=hint)
        if not wanted_team and not await self._api.can(Permission.DEPLOYMENT_CREATE, None):
            return  # The caller can deploy only to the teams and apps of its grants.
        team = await tables.TEAMS.get(self._api.store.raw, team_id) if team_id else None
        if wanted_team not in (team_id, team and team.name):
            advice = f"set FLYNN_TEAM={team.name if team else team_id}" if team_id else "unset FLYNN_TEAM"
            hint = f"choose another name with -p NAME; to change that project, {advice}"
            raise Conflict(f"the project {name} belongs to {'another' if team_id else 'no'} team", hint=hint)

    async def _read_app(self, main: str, snapshot: AppSnapshot) -> DeployedApp:
        app = snapshot.app
        volumes = await self._api.send(LIST_VOLUMES(app.id))
        config = without_secrets(current_config(snapshot))
        prefix = f"{main}/"
        images = {
            type: await _read_image(self._api, app.id, type) for type, item in config.processes.items() if item.image
        }
        images |= {
            key.removeprefix(prefix): item for key, item in self.fetched_images.items() if key.startswith(prefix)
        }
        return DeployedApp(
            config,
            self.fetched_images.get(main) or await _read_image(self._api, app.id),
            frozenset(volume.name for volume in volumes if volume.state != "new"),
            route_keys=frozenset(app.meta.get(ROUTES_META_KEY, "").split()),
            process_images=images,
            overrides=read_overrides(app),
        )


def _keep_routes(translation: ProjectTranslation, state: ProjectState) -> None:
    """Ignore the routes that a review copy's file asks for. It keeps those that were copied from its original."""
    for main, config in translation.apps.items():
        translation.route_keys[main] = frozenset()
        translation.apps[main] = replace(config, routes=state.apps[main].config.routes if main in state.apps else ())


def context_of(request: ComposeRequest, config: AppConfig) -> ComposeContext:
    """Return what an app is built from. All fields are empty for an image."""
    directory = config.source.directory if config.source else ""
    matches = (context for context in request.contexts if context.directory == directory)
    return next(matches, ComposeContext(directory=directory, digest=""))


async def _read_image(api: CallerApi, app: str, type: str = "") -> ImageDefaults:
    """Return the `translated_settings` of an app's or a process type's current image."""
    return translated_settings(await api.send(GET_IMAGE_DEFAULTS(app, query={"type": type})))


def translated_settings(image: ImageDefaults) -> ImageDefaults:
    """Return those settings of an image that affect the translation."""
    return ImageDefaults(exposed_ports=image.exposed_ports, volumes=image.volumes)


def _fixed_ports(config: AppConfig) -> set[str]:
    return {f"{route.port}/{route.kind}" for route in config.routes if route.port and not route.domain}
