"""Random requests to the controller's API, and a model of what its answers have promised."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from controller.client.asynchronous import ControllerClient
from controller.model.apps import NewApp, NewAppRestore
from controller.model.cron import NewSchedule
from controller.model.deployments import AppRename, NewDeployment, NewRestart
from controller.model.endpoints.apps import CREATE_APP, RENAME_APP
from controller.model.endpoints.artifacts import CREATE_ARTIFACT
from controller.model.endpoints.autoscaling import SET_AUTOSCALE_RULE
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.cron import ADD_SCHEDULE, RUN_SCHEDULE
from controller.model.endpoints.deletion import DELETE_APP, RESTORE_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, RESTART_JOBS
from controller.model.endpoints.formations import SCALE_APP
from controller.model.endpoints.jobs import RUN_JOB
from controller.model.endpoints.nodes import DRAIN_NODE, UNDRAIN_NODE
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.endpoints.resources import ADD_RESOURCE
from controller.model.endpoints.routes import ADD_ROUTE, REMOVE_ROUTE
from controller.model.endpoints.volumes import MOVE_VOLUME
from controller.model.formations import NewAutoscaleRule, Scale
from controller.model.jobs import NewJob
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from controller.model.resources import NewResource
from controller.model.routes import NewRoute
from controller.model.volumes import MoveVolume
from discovery.wire.errors import AlreadyExists, ServiceError
from hostd.types.volumes import VolumeMount
from tests.controller.conftest import KEY
from tests.controller.fake_host import LAYERS
from tests.controller.simulation.cluster import CONTROLLER_ADDRESSES, HOST_IDS

log = logging.getLogger(__name__)
T = TypeVar("T")

BYSTANDER_JOB_COUNT = 2
_WEB_COMMANDS = (("serve",), ("serve",), ("up-after", "3"), ("launch-after", "2"), ("crash", "1"), ("never-up",))
_JOB_COMMANDS = (("killed-after", "5"), ("serve",))
_OTHER_PROCESSES = {
    "data": ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data", is_exclusive=True),)),
    "clock": ProcessType(args=("serve",), is_singleton=True),
}


@dataclass
class AppModel:
    """What must be true of an app. A promise is withdrawn before a request that may end it, whatever the answer."""

    id: str
    may_be_deleted: bool = False
    may_be_purged: bool = False
    domains: dict[str, str] = field(default_factory=dict)
    """The domain of each added route, by the route's ID."""
    web_counts: set[int] = field(default_factory=lambda: {0, 1})
    """The counts that the app may have. After an acknowledged `scale`, there is one."""
    uncertain_counts: set[int] = field(default_factory=set)
    """The counts of unanswered requests and of autoscaling, which may take effect at any time."""
    scale_lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class SimulatedUsers:
    """The users of all apps. After its first deployment, they never touch the `bystander`."""

    def __init__(self, seed: int) -> None:
        self.apps: list[AppModel] = []
        self.bystander = AppModel("", web_counts={BYSTANDER_JOB_COUNT})
        self.accepted_actions: list[str] = []
        self._random = random.Random(f"users {seed}")
        self._clients = [ControllerClient(address, key=KEY, lock_timeout_s=0) for address in CONTROLLER_ADDRESSES]
        self._numbers = itertools.count(1)
        self._drained_ids: set[str] = set()
        actions = [self.deploy, self.scale, self.restart, self.rename, self.move_volume, self.create, self.drain]
        actions += [self.delete, self.purge, self.change_routes, self.schedule, self.run_job, self.autoscale]
        # Each seed uses a subset, which makes repeated and conflicting actions likely (Groce et al., "Swarm Testing").
        self._actions = self._random.sample([*actions, self.add_database], self._random.randint(3, 8))

    async def send(self, call: JsonCall[T]) -> T:
        client = self._random.choice(self._clients)
        log.info("%s %s %s", call.method, call.target, call.body or "")
        try:
            response = await client.send(call)
        except ServiceError as error:
            log.info("%s %s failed: %s", call.method, call.target, error)
            raise
        log.info("%s %s succeeded", call.method, call.target)
        return response

    async def set_up(self) -> None:
        artifact = await self.send(CREATE_ARTIFACT(body=NewArtifact(kind="image", layers=LAYERS)))
        self.artifact_id: str = artifact.id
        # Database jobs take their code from the app with this name.
        self.bystander.id = (await self.send(CREATE_APP(body=NewApp(name="controller")))).id
        await self._deploy(self.bystander, ("serve",), {"web": BYSTANDER_JOB_COUNT})
        await self.create(self.bystander)

    async def act(self) -> None:
        action = self._random.choice(self._actions)
        with suppress(ServiceError):
            await action(self._random.choice(self.apps))
            self.accepted_actions.append(action.__name__)

    async def undrain_all(self) -> None:
        for host_id in sorted(self._drained_ids):
            await self.send(UNDRAIN_NODE(host_id))

    def _app_name(self) -> str:
        return self._random.choice(("red", "green", "blue"))  # so few that requests compete for them

    async def _deploy(self, app: AppModel, args: tuple[str, ...], counts: dict[str, int]) -> None:
        new = NewRelease(artifact_ids=(self.artifact_id,), processes=_OTHER_PROCESSES | {"web": ProcessType(args=args)})
        release = await self.send(CREATE_RELEASE(app.id, body=new))
        body = NewDeployment(release_id=release.id, processes=counts, timeout_s=20)
        await self.send(CREATE_DEPLOYMENT(app.id, body=body))

    async def create(self, _: AppModel) -> None:
        app = AppModel((await self.send(CREATE_APP(body=NewApp(name=self._app_name())))).id)
        self.apps.append(app)
        await self._deploy(app, ("serve",), {"web": 1, "data": 1, "clock": 1})

    async def deploy(self, app: AppModel) -> None:
        await self._deploy(app, self._random.choice(_WEB_COMMANDS), {})

    async def scale(self, app: AppModel) -> None:
        counts = {"web": self._random.randint(1, 3), self._random.choice(("data", "clock")): self._random.randint(0, 1)}
        async with app.scale_lock:
            try:
                await self.send(SCALE_APP(app.id, body=Scale(processes=counts)))
            except ServiceError as error:
                if error.http_status >= 500:
                    app.uncertain_counts.add(counts["web"])
                raise
            app.web_counts = {counts["web"]}

    async def autoscale(self, app: AppModel) -> None:
        app.uncertain_counts |= {2, 3}
        await self.send(SET_AUTOSCALE_RULE(app.id, "web", body=NewAutoscaleRule(min_count=2, max_count=3)))

    async def restart(self, app: AppModel) -> None:
        await self.send(RESTART_JOBS(app.id, body=NewRestart()))

    async def rename(self, app: AppModel) -> None:
        await self.send(RENAME_APP(app.id, body=AppRename(name=self._app_name())))

    async def move_volume(self, app: AppModel) -> None:
        await self.send(MOVE_VOLUME(app.id, "data", body=MoveVolume(host_id=self._random.choice(HOST_IDS))))

    async def delete(self, app: AppModel) -> None:
        app.may_be_deleted = True
        with suppress(ServiceError):
            await self.send(DELETE_APP(app.id, query={"volumes": "1"}))
        await asyncio.sleep(self._random.choice((0, 1, 10)))
        await self.send(RESTORE_APP(app.id, body=NewAppRestore()))

    async def purge(self, app: AppModel) -> None:
        app.may_be_deleted = app.may_be_purged = True
        await self.send(DELETE_APP(app.id, query={"volumes": "1", "purge": "1"}))
        await self.create(app)

    async def change_routes(self, app: AppModel) -> None:
        if len(app.domains) > 1:
            await self.send(REMOVE_ROUTE(app.id, app.domains.popitem()[0]))
        domain = f"www{next(self._numbers)}.example.test"
        app.domains[(await self.send(ADD_ROUTE(app.id, body=NewRoute(domain=domain)))).id] = domain

    async def schedule(self, app: AppModel) -> None:
        body = NewSchedule(name="tick", cron_expression="* * * * *", args=self._random.choice(_JOB_COMMANDS))
        with suppress(AlreadyExists):
            await self.send(ADD_SCHEDULE(app.id, body=body))
        await self.send(RUN_SCHEDULE(app.id, "tick"))

    async def run_job(self, app: AppModel) -> None:
        body = NewJob(args=self._random.choice(_JOB_COMMANDS), is_detached=True)
        await self.send(RUN_JOB(app.id, body=body))

    async def add_database(self, app: AppModel) -> None:
        provider = self._random.choice(("postgres", "redis"))
        await self.send(ADD_RESOURCE(app.id, body=NewResource(provider=provider)))

    async def drain(self, _: AppModel) -> None:
        host_id = self._random.choice(HOST_IDS)
        self._drained_ids.add(host_id)
        await self.send(self._random.choice((DRAIN_NODE, DRAIN_NODE, UNDRAIN_NODE))(host_id))
