"""The HTTP face of discovery: etcd v3's JSON gateway, and our services; shapes and errors only.

Under `/v3` (and `/v3beta`, `/v3alpha`) errors are the gateway's (`error`, `message`, `code` with
gRPC's numbers), everywhere else ours.
"""

from __future__ import annotations

import asyncio
from typing import Any

from starlette.requests import HTTPConnection, Request
from starlette.responses import Response
from starlette.routing import Route

from discovery.etcd.access import Role, role_of
from discovery.etcd.gateway import ETCD_CLUSTER_VERSION, ETCD_VERSION, PREFIXES, Gateway, encode_error
from discovery.etcd.jsonstream import JsonSplitter
from discovery.etcd.maintenance import MaintenanceApi
from discovery.etcd.watchstream import EventLineCache, WatchStream
from discovery.raft.replica import Replica
from discovery.registry.services import Directory as ServiceDirectory
from discovery.registry.services import Services, check_label
from discovery.store.operations import INVALID_ARGUMENT, RequestRefused
from discovery.store.watches import WatchRegistry
from discovery.types import Instance, LeaderChoice, Service, ServiceMeta
from discovery.wire.errors import DeadlineExceeded, Forbidden, Invalid, NotFound, ServiceError
from discovery.wire.http.server import (
    BODY_TIMEOUT_S,
    Application,
    Endpoint,
    RequestContext,
    application,
    iter_body,
    json_response,
    read_body,
    routes_of,
    send_events,
    transport_of,
)
from discovery.wire.tls import identity as roles
from discovery.wire.version import VERSION

_JSON = "application/json"


class EtcdApi:
    """etcd's endpoints on HTTP."""

    def __init__(self, gateway: Gateway, member: Replica, watches: WatchRegistry) -> None:
        self._gateway = gateway
        self._member = member
        self._watches = watches
        self._lines = EventLineCache()
        self._streams: set[WatchStream] = set()

    def add_to(self, app: Application) -> None:
        """Add the endpoints to an application."""
        for prefix in PREFIXES:
            for path, handler in (("/watch", self.watch), ("/{path:path}", self.handle)):
                endpoint = Endpoint("POST", prefix + path, handler, "", request=bytes)
                app.router.routes += routes_of(endpoint)
        app.router.routes += [Route("/version", self.version), Route("/health", self.health)]
        app.on_stop.append(self._stop)

    async def handle(self, call: RequestContext) -> Response:
        """Answer any request but a watch."""
        path = call.target
        if path not in self._gateway.handlers:
            raise NotFound(f"no endpoint POST {path}")
        try:
            raw = await read_body(call.raw)
        except Invalid:
            return _refusal(RequestRefused(INVALID_ARGUMENT, "request is too large"))
        except DeadlineExceeded as error:
            return _refusal(error)
        status, body = await self._gateway.handle(path, raw, request_role(call.raw))
        return Response(body, status, media_type=_JSON)

    async def version(self, _: Request) -> Response:
        return json_response({"etcdserver": ETCD_VERSION, "etcdcluster": ETCD_CLUSTER_VERSION})

    async def health(self, _: Request) -> Response:
        return json_response({"health": "true" if self._member.status().leader_id else "false"})

    async def watch(self, call: RequestContext) -> Response:
        """Stream changes as lines of JSON, until the client goes."""
        stream = WatchStream(
            self._watches, self._member.state, request_role(call.raw), self._gateway.header, self._lines
        )
        chunks, messages = iter_body(call), JsonSplitter()
        try:
            self._member.check_ready()
            async with asyncio.timeout(BODY_TIMEOUT_S):
                await stream.read_first(chunks, messages)
        except (RequestRefused, ServiceError) as error:
            return _refusal(error)
        except TimeoutError:
            return _refusal(DeadlineExceeded(f"no message came within {BODY_TIMEOUT_S:g} s"))
        await call.start_response(_JSON)
        self._streams.add(stream)
        try:
            async with asyncio.TaskGroup() as tasks:
                reading = tasks.create_task(stream.read(chunks, messages))
                async for line in stream.lines():
                    await call.write(line)
                reading.cancel()
        finally:
            self._streams.discard(stream)
            stream.close()
        return await call.end_response()

    def _stop(self) -> None:
        self._watches.close()
        for stream in list(self._streams):
            stream.close()


class ServicesApi:
    """Our own endpoints."""

    def __init__(self, services: Services, directory: ServiceDirectory) -> None:
        self._services = services
        self._directory = directory

    def endpoints(self) -> list[Endpoint]:
        """Return the table that `wire.serve` serves and documents."""
        follow = {"follow": "stream events: the instances there are, `current`, then changes"}
        one, instances, each = "/services/{service}", "/services/{service}/instances", list[Instance]
        instance = instances + "/{id}"
        leader = {"follow": "stream events: who leads, `current`, then whoever does after that"}
        lease = {"lease": "the lease that it ends with"}
        return [
            Endpoint("GET", "/services", self.list, "List services", list[Service]),
            Endpoint("PUT", one, self.create, "Create a service", Service, request=Service),
            Endpoint("GET", one, self.get, "Show a service", Service),
            Endpoint("DELETE", one, self.remove, "Remove a service and its instances"),
            Endpoint("GET", "/instances", self.instances, "List the instances of all services", each, query=follow),
            Endpoint("GET", instances, self.instances, "List instances, oldest first", each, query=follow),
            Endpoint("PUT", instance, self.register, "Register an instance", Instance, request=Instance, query=lease),
            Endpoint("DELETE", instance, self.deregister, "Remove an instance"),
            Endpoint("GET", one + "/leader", self.leader, "Show who leads", Instance, query=leader),
            Endpoint("PUT", one + "/leader", self.set_leader, "Say who leads", request=LeaderChoice),
            Endpoint("GET", one + "/meta", self.meta, "Show metadata", ServiceMeta),
            Endpoint(
                "PUT", one + "/meta", self.set_meta, "Change metadata at an index", ServiceMeta, request=ServiceMeta
            ),
        ]

    async def list(self, _: RequestContext) -> list[Service]:
        return self._directory.services()

    async def create(self, call: RequestContext) -> Service:
        name = call.path["service"]
        if call.body.name not in ("", name):
            raise Invalid(f"the path says {name[:80]}, the body {call.body.name[:80]}")
        return await self._services.create(Service(name=name, leader_type=call.body.leader_type))

    async def get(self, call: RequestContext) -> Service:
        return self._services.get(call.path["service"])

    async def remove(self, call: RequestContext) -> None:
        await self._services.remove(call.path["service"])

    async def instances(self, call: RequestContext) -> Any:
        service = call.path.get("service", "")
        if service:
            check_label(service, "service")
        if _is_follow(call):
            return await send_events(call, self._services.follow(service))
        names = [service] if service else [known.name for known in self._directory.services()]
        return [instance for name in names for instance in self._directory.instances(name)]

    async def register(self, call: RequestContext) -> Instance:
        instance: Instance = call.body
        if (instance.service, instance.id) != (call.path["service"], call.path["id"]):
            raise Invalid("the path and the body name different instances")
        return await self._services.register(instance, call.query_int("lease", 0, high=2**63 - 1))

    async def deregister(self, call: RequestContext) -> None:
        await self._services.deregister(call.path["service"], call.path["id"])

    async def leader(self, call: RequestContext) -> Any:
        if _is_follow(call):
            check_label(call.path["service"], "service")
            return await send_events(call, self._services.follow_leader(call.path["service"]))
        leader = self._directory.leader(self._services.get(call.path["service"]).name)
        if leader is None:
            raise NotFound(f"service {call.path['service']} has no leader", hint="it has no instance, or none is set")
        return leader

    async def set_leader(self, call: RequestContext) -> None:
        await self._services.set_leader(call.path["service"], call.body.id)

    async def meta(self, call: RequestContext) -> ServiceMeta:
        return await self._services.meta(call.path["service"])

    async def set_meta(self, call: RequestContext) -> ServiceMeta:
        return await self._services.set_meta(call.path["service"], call.body)


def _is_follow(call: RequestContext) -> bool:
    return "follow" in call.query or call.raw.headers.get("Accept") == "text/event-stream"


def make_application(etcd: EtcdApi, services: ServicesApi, operating: MaintenanceApi) -> Application:
    """Return the application with all faces."""
    endpoints = services.endpoints() + operating.endpoints()
    app = application("discovery", VERSION, endpoints, authorize)
    etcd.add_to(app)
    return app


async def authorize(request: HTTPConnection) -> str:
    """Return the role of who asks for services.

    Raises:
        Forbidden: it does not allow that.
    """
    role = request_role(request)
    is_looking = request.scope.get("method") in ("GET", "HEAD")
    if not (role.may_read_services if is_looking else role.may_write_services):
        raise Forbidden(f"a certificate of role {role.name!r} may not do this", hint="hostd tls client --role")
    return role.name


def request_role(request: HTTPConnection) -> Role:
    """Return the role of who asks."""
    return role_of(roles.peer_certificate(transport_of(request)))


def _refusal(error: RequestRefused | ServiceError) -> Response:
    status, body = encode_error(error)
    return Response(body, status, media_type=_JSON)
