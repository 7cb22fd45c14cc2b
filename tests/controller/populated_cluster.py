"""A one-node cluster in this process that uses most features, so that most tables have a real record."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncssh
import msgspec
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from controller.model.resources import ImageStatus, MemberReport
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.wire.errors import ServiceError
from discovery.wire.http.client import HttpClient
from hostd.diagnosis import diagnose
from hostd.host.report import _store_view
from hostd.tables import NODES
from hostd.types.cluster import ClusterReport, Node, NodeReport
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.loops.volume_backups.support import BUCKET
from tests.controller.state.resources.inventories import applied_status
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until


class PopulatedCluster:
    """The app `shop` has every feature, `deleted` is in the trash, and `bystander` only has a web process."""

    controller: ControllerDaemon
    client: FullControllerClient
    shop: App
    bystander: App

    def __init__(self, discovery: MemoryDiscovery, host: FakeHost, store: Store) -> None:
        self.discovery, self.host, self.store = discovery, host, store
        self._node = Node(id=host.id, address="127.0.0.1")

    @asynccontextmanager
    async def leader(self, name: str) -> AsyncIterator[None]:
        async with running_controller(self.discovery, name) as self.controller:
            async with FullControllerClient(f"http://127.0.0.1:{self.controller.port}", KEY) as self.client:
                yield

    async def request(self, line: str, **body: object) -> Any:
        method, path = line.split()
        async with HttpClient(self.client.address, key=KEY, timeout_s=120) as http:
            try:
                return msgspec.json.decode(await http.request(method, path, body=body or None) or b"null")
            except ServiceError as error:
                error.add_note(line)
                raise

    async def doctor(self) -> str:
        """Return the findings of `hostd doctor`, from hostd's real reading of the store."""
        report = NodeReport(host_id=self.host.id, version="", store=await _store_view(self.discovery.address))
        cluster = ClusterReport(host_id=self.host.id, nodes=(self._node,), reports={self.host.id: report})
        return "\n".join(finding.message for finding in diagnose(cluster))

    async def scale(self, app: App, count: int) -> None:
        await self.request(f"PUT /apps/{app.name}/scale", processes={"web": count})
        await async_wait_until(
            f"{app.name} has {count} web jobs",
            lambda: sum(job.spec.labels["app"] == app.id for job in self.host.running_jobs()) == count,
            90,
        )

    async def populate(self) -> None:
        await NODES.put(self.store, self.host.id, self._node)
        await tables.BUCKET.put(self.store, "", {"access": msgspec.json.encode(BUCKET).decode()})
        self.bystander = await running_app(self.client, self.host, 1, "bystander")
        self.shop = await self.client.create_app(NewApp(name="shop"))
        await self.request("POST /teams", name="sales")
        await self.request("PUT /apps/shop/team", team="sales")
        await self._add_database()
        for app in (self.shop, await self.client.create_app(NewApp(name="deleted"))):
            await self.deploy(app)
        await self.client.delete_app("deleted", with_volumes=True)
        await self._configure()
        await asyncio.sleep(15)

    async def deploy(self, app: App) -> None:
        artifacts = [NewArtifact(kind="image", layers=LAYERS), NewArtifact(kind="slug", layers=LAYERS)]
        ids = tuple([(await self.client.create_artifact(artifact)).id for artifact in artifacts])
        serve = ProcessType(args=("serve",))
        processes = {
            "web": serve,
            "worker": serve,
            "db": replace(serve, volumes=(VolumeMount(name="data", path="/data"),)),
        }
        release = await self.client.create_release(app.id, NewRelease(artifact_ids=ids, processes=processes))
        new = NewDeployment(release_id=release.id, processes=dict.fromkeys(processes, 1))
        deployment = await self.client.create_deployment(app.id, new)
        assert [event.status async for event in self.client.deployment_events(deployment.id)][-1] == "complete"

    async def _add_database(self) -> None:
        """Add a database, and report for its member as the agent does."""
        platform = await self.client.create_app(NewApp(name="platform"))
        release = await new_release(self.client, platform)
        await ControllerStore(self.store).change_app(platform.id, lambda app: replace(app, release_id=release.id))
        await tables.APP_NAMES.put(self.store, "controller", platform.id)
        await tables.APPLIANCE_IMAGES.put(self.store, "postgres", ImageStatus(artifact_id=release.artifact_ids[0]))
        await self.request("POST /apps/shop/resources", provider="postgres", name="shop-orders", is_dedicated=True)
        (job,) = await async_wait_until("the member runs", lambda: self.host.running_jobs("member-1"))
        id = job.spec.labels["app"]
        await tables.MEMBER_REPORTS.put(self.store, f"{id}/members/1", MemberReport(job_id=job.spec.id, role="primary"))
        resource = (await tables.RESOURCES.list(self.store)).readable["shop-orders"]
        for name, status in applied_status(resource).databases.items():
            await tables.DATABASE_REPORTS.put(self.store, f"{id}/database_reports/{name}", status)

    async def _configure(self) -> None:
        await sign_in(self.controller, "alice")
        public_key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
        await self.request("PUT /teams/sales/members/alice", role="deployer")
        await self.request("POST /keys", public_key=public_key, apps=["shop"])
        await self.request("POST /registries/registry.example.com", is_insecure=True)
        await self.request("POST /drains", url="https://logs.example.com/all")
        await self.request("POST /apps/shop/drains", url="https://logs.example.com/shop")
        await self.request("POST /apps/shop/routes", domain="www.example.com", basic_auth={"ann": "x" * 16})
        await self.request("POST /apps/shop/schedules", name="leap", cron_expression="0 0 29 2 *", args=["exit"])
        await self.request("PUT /apps/shop/access-log", is_enabled=True)
        await self.request("PUT /apps/shop/autoscaling/worker", min_count=1, max_count=2, metric="cpu")
        await ControllerStore(self.store).create_app(App(id="f" * 32, name="gitreceive", meta={"system": "true"}))
        await self.request("PUT /apps/shop/webhook", url="https://git.example.com/shop.git")
        await self.request("PUT /apps/shop/volumes/data/backup-policy", interval_s=86400)
