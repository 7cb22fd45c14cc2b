"""The HTTP API of discovery: etcd v3's JSON gateway and the service registry.

Under `/v3`, `/v3beta` and `/v3alpha`, errors have the gateway's format (`error`, `message` and a gRPC `code`). All
other paths use `ErrorBody`.
"""

from __future__ import annotations

import asyncio
from typing import Any

from starlette.requests import HTTPConnection, Request
from starlette.responses import Response
from starlette.routing import Route

from discovery.etcd.access import Role, role_of
from discovery.etcd.gateway import API_PATH_PREFIXES, ETCD_CLUSTER_VERSION, ETCD_VERSION, Gateway, encode_error
from discovery.etcd.jsonstream import JsonSplitter
from discovery.etcd.maintenance import MaintenanceApi
from discovery.etcd.watchstream import EventLineCache, WatchStream
from discovery.raft.replica import Replica
from discovery.registry.services import Catalog, ServiceRegistry, check_label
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
from discovery.wire.tls import identity
from discovery.wire.version import VERSION

_JSON_CONTENT_TYPE = "application/json"


class EtcdApi:
    """The HTTP endpoints of the etcd gateway."""

    def __init__(self, gateway: Gateway, member: Replica, watches: WatchRegistry) -> None:
        self._gateway = gateway
        self._member = member
        self._watches = watches
        self._line_cache = EventLineCache()
        self._streams: set[WatchStream] = set()

    def add_to(self, app: Application) -> None:
        """Add the endpoints to an application."""
        for prefix in API_PATH_PREFIXES:
            for path, handler in (("/watch", self.watch), ("/{path:path}", self.handle)):
                endpoint = Endpoint("POST", prefix + path, handler, "", request=bytes)
                app.router.routes += routes_of(endpoint)
        app.router.routes += [Route("/version", self.version), Route("/health", self.health)]
        app.on_stop.append(self._stop)

    async def handle(self, ctx: RequestContext) -> Response:
        """Handle any gateway request except a watch."""
        path = ctx.target
        if path not in self._gateway.handlers:
            raise NotFound(f"no endpoint POST {path}")
        try:
            raw = await read_body(ctx.raw)
        except Invalid:
            return _error_response(RequestRefused(INVALID_ARGUMENT, "request is too large"))
        except DeadlineExceeded as error:
            return _error_response(error)
        status, body = await self._gateway.handle(path, raw, request_role(ctx.raw))
        return Response(body, status, media_type=_JSON_CONTENT_TYPE)

    async def version(self, _: Request) -> Response:
        return json_response({"etcdserver": ETCD_VERSION, "etcdcluster": ETCD_CLUSTER_VERSION})

    async def health(self, _: Request) -> Response:
        return json_response({"health": "true" if self._member.status().leader_id else "false"})

    async def watch(self, ctx: RequestContext) -> Response:
        """Stream changes as JSON lines until the client disconnects."""
        stream = WatchStream(
            self._watches, self._member.state, request_role(ctx.raw), self._gateway.header, self._line_cache
        )
        chunks, splitter = iter_body(ctx), JsonSplitter()
        try:
            self._member.check_ready()
            async with asyncio.timeout(BODY_TIMEOUT_S):
                await stream.read_first_message(chunks, splitter)
        except (RequestRefused, ServiceError) as error:
            return _error_response(error)
        except TimeoutError:
            return _error_response(DeadlineExceeded(f"no watch request arrived within {BODY_TIMEOUT_S:g} s"))
        await ctx.start_response(_JSON_CONTENT_TYPE)
        self._streams.add(stream)
        try:
            async with asyncio.TaskGroup() as tasks:
                reader_task = tasks.create_task(stream.read(chunks, splitter))
                async for line in stream.lines():
                    await ctx.write(line)
                reader_task.cancel()
        finally:
            self._streams.discard(stream)
            stream.close()
        return await ctx.end_response()

    def _stop(self) -> None:
        self._watches.close()
        for stream in list(self._streams):
            stream.close()


class ServicesApi:
    """The HTTP endpoints of the service registry."""

    def __init__(self, services: ServiceRegistry, catalog: Catalog) -> None:
        self._services = services
        self._catalog = catalog

    def endpoints(self) -> list[Endpoint]:
        """Return the endpoint table."""
        follow_query = {"follow": "stream events: the existing instances, `current`, then changes"}
        service, instances, instance_list = "/services/{service}", "/services/{service}/instances", list[Instance]
        instance = instances + "/{id}"
        leader_query = {"follow": "stream events: the leader, `current`, then each new leader"}
        lease_query = {"lease": "remove the instance when this lease ends"}
        return [
            Endpoint("GET", "/services", self.list, "List services", list[Service]),
            Endpoint("PUT", service, self.create, "Create a service", Service, request=Service),
            Endpoint("GET", service, self.get, "Show a service", Service),
            Endpoint("DELETE", service, self.remove, "Remove a service and its instances"),
            Endpoint(
                "GET",
                "/instances",
                self.instances,
                "List the instances of all services",
                instance_list,
                query=follow_query,
            ),
            Endpoint(
                "GET", instances, self.instances, "List instances, oldest first", instance_list, query=follow_query
            ),
            Endpoint(
                "PUT", instance, self.register, "Register an instance", Instance, request=Instance, query=lease_query
            ),
            Endpoint("DELETE", instance, self.deregister, "Remove an instance"),
            Endpoint("GET", service + "/leader", self.leader, "Show the leader", Instance, query=leader_query),
            Endpoint("PUT", service + "/leader", self.set_leader, "Set the leader", request=LeaderChoice),
            Endpoint("GET", service + "/meta", self.meta, "Show metadata", ServiceMeta),
            Endpoint(
                "PUT", service + "/meta", self.set_meta, "Change metadata at an index", ServiceMeta, request=ServiceMeta
            ),
        ]

    async def list(self, _: RequestContext) -> list[Service]:
        return self._catalog.services()

    async def create(self, ctx: RequestContext) -> Service:
        name = ctx.path["service"]
        if ctx.body.name not in ("", name):
            raise Invalid(f"the path names service {name[:80]}, but the body names {ctx.body.name[:80]}")
        return await self._services.create(Service(name=name, leader_type=ctx.body.leader_type))

    async def get(self, ctx: RequestContext) -> Service:
        return self._services.get(ctx.path["service"])

    async def remove(self, ctx: RequestContext) -> None:
        await self._services.remove(ctx.path["service"])

    async def instances(self, ctx: RequestContext) -> Any:
        service = ctx.path.get("service", "")
        if service:
            check_label(service, "service")
        if _is_follow_request(ctx):
            return await send_events(ctx, self._services.follow(service))
        names = [service] if service else [service_record.name for service_record in self._catalog.services()]
        return [instance for name in names for instance in self._catalog.instances(name)]

    async def register(self, ctx: RequestContext) -> Instance:
        instance: Instance = ctx.body
        if (instance.service, instance.id) != (ctx.path["service"], ctx.path["id"]):
            raise Invalid("the path and the body name different instances")
        return await self._services.register(instance, ctx.query_int("lease", 0, high=2**63 - 1))

    async def deregister(self, ctx: RequestContext) -> None:
        await self._services.deregister(ctx.path["service"], ctx.path["id"])

    async def leader(self, ctx: RequestContext) -> Any:
        if _is_follow_request(ctx):
            check_label(ctx.path["service"], "service")
            return await send_events(ctx, self._services.follow_leader(ctx.path["service"]))
        leader = self._catalog.leader(self._services.get(ctx.path["service"]).name)
        if leader is None:
            raise NotFound(f"service {ctx.path['service']} has no leader", hint="register an instance or set a leader")
        return leader

    async def set_leader(self, ctx: RequestContext) -> None:
        await self._services.set_leader(ctx.path["service"], ctx.body.id)

    async def meta(self, ctx: RequestContext) -> ServiceMeta:
        return await self._services.meta(ctx.path["service"])

    async def set_meta(self, ctx: RequestContext) -> ServiceMeta:
        return await self._services.set_meta(ctx.path["service"], ctx.body)


def _is_follow_request(ctx: RequestContext) -> bool:
    return "follow" in ctx.query or ctx.raw.headers.get("Accept") == "text/event-stream"


def make_application(etcd: EtcdApi, services: ServicesApi, maintenance: MaintenanceApi) -> Application:
    """Return the application that serves all three APIs."""
    endpoints = services.endpoints() + maintenance.endpoints()
    app = application("discovery", VERSION, endpoints, authorize)
    etcd.add_to(app)
    return app


async def authorize(request: HTTPConnection) -> None:
    """Raise `Forbidden` unless the client's role may read the registry (GET, HEAD) or change it (other methods)."""
    role = request_role(request)
    is_read = request.scope.get("method") in ("GET", "HEAD")
    if not (role.may_read_services if is_read else role.may_write_services):
        raise Forbidden(
            f"role {role.name!r} is not allowed to make this request",
            hint="issue a certificate with another role: hostd tls client --role",
        )


def request_role(request: HTTPConnection) -> Role:
    """Return the role of the request's client."""
    return role_of(identity.peer_certificate(transport_of(request)))


def _error_response(error: RequestRefused | ServiceError) -> Response:
    status, body = encode_error(error)
    return Response(body, status, media_type=_JSON_CONTENT_TYPE)
