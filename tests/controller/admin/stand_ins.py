"""The services that the administrative commands talk to: hosts, blob stores and the controller's resource API."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any

from msgspec.json import encode
from starlette.requests import HTTPConnection
from starlette.responses import Response

from controller.admin.rootcommand import RootClients
from controller.blobstore.types import Blob, DiskStatus
from controller.model.cluster import BucketAccess
from controller.model.errors import ResourceNotReady
from controller.model.jobs import AppJob
from controller.model.quotas import Quota, QuotaStatus
from controller.model.resources import BackupReport, NewResource, NewResourceJob, ResourceInfo, ResourceState
from controller.state.resources.inventory import InventoryStore
from discovery.types import Instance
from discovery.wire.attach import frames
from discovery.wire.errors import NotFound, Unauthorized
from discovery.wire.http import server
from discovery.wire.http.server import Endpoint, RequestContext
from discovery.wire.tls.services import TlsFiles
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from tests.controller.admin.support import add_resource
from tests.controller.fake_host import FakeHost
from tests.support.records import bundle_chain

EndpointRow = tuple[str, str, Any, Any]
"""The method, path, handler and body type of an endpoint."""


def as_endpoints(rows: Sequence[EndpointRow]) -> list[Endpoint]:
    return [Endpoint(method, path, handler, "", request=body) for method, path, handler, body in rows]


def digest_of(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


class DataHost(FakeHost):
    """A host whose volumes have content, and whose attached jobs dump and load the `databases`.

    A job's ID is `OPERATION.DATABASE`. It fails if the data starts with `corrupt`.
    """

    contents: dict[str, bytes]
    databases: dict[str, bytes]
    before_dump: Mapping[str, Callable[[], Awaitable[object]]] = {}

    def endpoints(self) -> list[Endpoint]:
        return [*as_endpoints([("POST", "/volumes/{name}/content", self.export_volume, None)]), *super().endpoints()]

    async def export_volume(self, request: RequestContext) -> Response:
        return Response(self.contents[self._volume(request.path["name"]).name])

    async def put_volume(self, request: RequestContext) -> None:
        self.contents[request.path["name"]] = await server.read_body(request.raw)
        self.volumes.add(request.path["name"])

    async def attach(self, request: RequestContext) -> Response:
        operation, _, name = request.path["id"].partition(".")
        async with server.open_websocket(request) as websocket:
            if operation == "dump" and name in self.before_dump:
                await self.before_dump[name]()
            if operation == "load":
                self.databases[name] = b""
                async for frame in server.iter_frames(websocket):
                    assert isinstance(frame, frames.DataFrame)
                    if not frame.payload:
                        break
                    self.databases[name] += frame.payload
            for frame in (
                frames.DataFrame(frames.STDOUT, self.databases[name] if operation == "dump" else b"loaded"),
                frames.DataFrame(frames.STDERR, b"connected\nbad page\n"),
                frames.ExitFrame(int(self.databases[name].startswith(b"corrupt"))),
            ):
                await websocket.send_bytes(frames.encode(frame))
        return server.RESPONSE_SENT


class MemoryBlobStore:
    """One instance. A blob that is stored again leaves the `bucket`. Each write raises `failure`, if that is set."""

    def __init__(self, *contents: bytes) -> None:
        self.blobs = {digest_of(content): content for content in contents}
        self.bucket: set[str] = set()
        self.failure: Exception | None = None

    def rows(self) -> list[EndpointRow]:
        return [
            ("GET", "/sha256", self.list_blobs, None),
            ("GET", "/bucket", self.list_blobs, None),
            ("POST", "/bucket", self.disk_status, BucketAccess),
            ("GET", "/disk", self.disk_status, None),
            ("GET", "/sha256/{hex}", self.get, None),
            ("PUT", "/sha256/{hex}", self.put, bytes),
        ]

    async def list_blobs(self, request: RequestContext) -> list[Blob]:
        digests = self.bucket if request.target == "/bucket" else self.blobs
        return [Blob(digest=digest, size_bytes=2**20) for digest in digests]

    async def disk_status(self, _: RequestContext) -> DiskStatus:
        if self.failure:
            raise self.failure
        return DiskStatus(id="disk", free_bytes=1)

    async def get(self, request: RequestContext) -> Response:
        if (digest := f"sha256:{request.path['hex']}") not in self.blobs:
            raise NotFound("no such blob")
        return Response(self.blobs[digest])

    async def put(self, request: RequestContext) -> None:
        digest, content = f"sha256:{request.path['hex']}", await server.read_body(request.raw)
        await self.disk_status(request)
        self.blobs[digest] = content
        self.bucket.discard(digest)


class ResourceApi:
    """Each resource is ready at its second listing, unless `final_states` says otherwise. The first job is refused."""

    def __init__(self, inventory: InventoryStore) -> None:
        self._inventory = inventory
        self._listed_names: set[str] = set()
        self._has_primary = False
        self.creation_error: Exception | None = None
        self.quota = QuotaStatus(quota=Quota(), usage={})
        self.final_states: dict[str, ResourceState] = {}
        self.changes: list[str] = []

    def rows(self) -> list[EndpointRow]:
        return [
            ("GET", "/teams/{team}/quota", self.get_quota, None),
            ("GET", "/resources", self.list_resources, None),
            ("POST", "/apps/{app}/resources", self.create, NewResource),
            ("POST", "/apps/{app}/resources/{name}/jobs", self.start_job, NewResourceJob),
            ("POST", "/resources/{name}/backups", self.record, None),
            ("DELETE", "/apps/{app}/resources/{name}", self.detach, None),
            ("DELETE", "/resources/{name}", self.record, None),
        ]

    def _info(self, name: str) -> ResourceInfo:
        state = self.final_states.get(name, "ready") if name in self._listed_names else "provisioning"
        return ResourceInfo(
            name=name, provider="redis", state=state, appliance="", is_dedicated=True, memory_bytes=0, volume_bytes=0
        )

    async def get_quota(self, _: RequestContext) -> QuotaStatus:
        return self.quota

    async def list_resources(self, _: RequestContext) -> list[ResourceInfo]:
        infos = [self._info(name) for name in (await self._inventory.read()).resources]
        self._listed_names |= {info.name for info in infos}
        return infos

    async def create(self, request: RequestContext) -> ResourceInfo:
        if self.creation_error:
            raise self.creation_error
        attachments = {request.path["app"]: request.body.variable}
        await self._inventory.update(lambda inventory: add_resource(inventory, "new", attachments))
        return self._info("new")

    async def detach(self, request: RequestContext) -> ResourceInfo:
        await self.record(request)
        return self._info(request.path["name"])

    async def start_job(self, request: RequestContext) -> AppJob:
        name, operation = request.path["name"], request.body.operation
        assert request.path["app"] in (await self._inventory.read()).resources[name].attachments
        assert operation == "dump" or (request.body.replaces_data and self._info(name).state == "ready")
        if not self._has_primary:
            self._has_primary = True
            raise ResourceNotReady("a failover is in progress")
        return AppJob(
            id=f"{operation}.{name}", app_id="", release_id="", type="", host_id="one", state="up", created_at=0
        )

    async def record(self, request: RequestContext) -> BackupReport:
        self.changes.append(f"{request.method} {request.target}")
        return BackupReport(destination="")


class StandInCluster:
    """Adds nodes and platform services to a cluster that has only a store."""

    def __init__(self, clients: RootClients, stack: AsyncExitStack) -> None:
        self.clients, self.store, self.run_dir, self._stack = clients, clients.store, clients.run_dir, stack
        self.databases: dict[str, bytes] = {}

    async def add_host(self, id: str) -> DataHost:
        """Add a node. The commands run on the node `one`."""
        directory = self.run_dir if id == "one" else self.run_dir / id
        host = DataHost(id, directory, f"unix://{self.run_dir}/discovery/discovery.sock")
        host.contents, host.databases = {}, self.databases
        await self._stack.enter_async_context(host.serve())
        await self._stack.enter_async_context(host.register())
        if id != "one":
            (self.run_dir / f"api/nodes/{id}.sock").symlink_to(host.socket)
        await NodeRecords(self.store).add(Node(id=id, address="127.0.0.1"))
        return host

    async def add_blob_store(self, host_id: str, *contents: bytes) -> MemoryBlobStore:
        blob_store = MemoryBlobStore(*contents)
        await self.add_service("blobstore", host_id, blob_store.rows())
        return blob_store

    async def add_service(self, service: str, host_id: str, rows: Sequence[EndpointRow] = ()) -> None:
        """Register an instance that needs the service's key. Without `rows`, nothing listens at its port."""

        async def authorize(request: HTTPConnection) -> str:
            if server.password_of(request.headers.get("Authorization", "")) != f"{service} key":
                raise Unauthorized("wrong key")
            return "root"

        port, directory = 1, self.run_dir / "tls/services" / service
        if rows:
            context = TlsFiles(directory / "ca.pem", directory / "cert.pem").server_context
            application = server.application(service, "1", as_endpoints(rows), authorize)
            port = await self._stack.enter_async_context(server.listen_tcp(application, "127.0.0.1", 0, context))
        instance = Instance(service=service, id=host_id, host="127.0.0.1", port=port, meta={"host_id": host_id})
        await self.clients.services.register(instance, lease=await self.store.lease_grant(3600))
        await self.store.put(f"/bootstrap/{service}-key", encode({"value": f"{service} key"}))

    async def add_repository(self, app_id: str, bundle: bytes) -> None:
        await self.store.put(f"/buildpack/repositories/{app_id}", encode(bundle_chain(digest_of(bundle))))
