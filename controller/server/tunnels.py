"""Connect a client to a port in one of an app's jobs, or to one of its resources.

A client never names an address. The target is looked up for each connection, so a new connection follows a deploy.
It follows a failover because it takes the same internal route as the app's own connections.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from starlette.websockets import WebSocket

from controller import tables
from controller.model.apps import App
from controller.model.endpoints.tunnels import login_digest
from controller.model.errors import AppJobNotFound, AppSuspended, ResourceNotFound, ResourceNotReady, TooManyRequests
from controller.server.execs import own_artifacts
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.resources.inventory import with_app_logins
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, NotFound, Unavailable
from discovery.wire.http.relay import relay
from discovery.wire.http.server import transport_of
from discovery.wire.http.tunnel_server import connect_target, serve_tunnel
from hostd.tables import SUSPENSIONS
from hostd.types.jobs import Job
from hostd.types.network import INTERNAL_ROUTER_HOST
from router.tables import SLEEP_STATES

CONNECTIONS_MAX, CALLER_CONNECTIONS_MAX = 256, 100
ATTACHMENT_CHECK_INTERVAL_S = 4.0


class TunnelService:
    """The tunnel connections of one controller."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._jobs = jobs
        self._counts: Counter[str] = Counter()

    @contextmanager
    def admit(self, caller: str) -> Iterator[None]:
        """Count a connection. The last free ones are left to callers that have few. Raises `TooManyRequests`."""
        count = self._counts[caller]
        if count >= min(CALLER_CONNECTIONS_MAX, CONNECTIONS_MAX - self._counts.total()):
            message = f"the controller has too many tunnel connections, of which {count} are yours"
            raise TooManyRequests(message, hint="close some, or use a smaller connection pool")
        self._counts[caller] += 1
        try:
            yield
        finally:
            self._counts -= Counter([caller])

    async def select_job(self, app: App, target: str) -> Job:
        """Return the job with this ID, or the oldest of this process type, preferring the current release.

        Health is ignored, because a job that is stopped in a debugger fails its checks.
        Raises `AppJobNotFound`, or `Forbidden` for a job that runs the platform's code.
        """
        await self._jobs.wait_for_hosts()
        jobs = [job for job in self._hosts.jobs_of(app.id) if job.status == "running"]
        types = sorted({job.spec.labels.get("type", "") for job in jobs} - {""})
        sleep_state = await SLEEP_STATES.get(self._store.raw, app.id) if "web" not in types else None
        target = target or (types[0] if len(types) == 1 and not sleep_state else "web")
        matches = [job for job in jobs if target in (job.spec.id, job.spec.labels.get("type"))]
        if not matches and sleep_state:
            hint = "wake it with a request, or keep it awake with `flynn sleep disable`"
            raise AppJobNotFound(f"{app.name} is asleep", hint=hint)
        if not matches:
            hint = f"pass --job with a process type ({', '.join(types)})" if types else "see `flynn ps`"
            raise AppJobNotFound(f"{app.name} has no running process type or job {target[:80]!r}", hint=hint)
        job = min(matches, key=lambda job: (job.spec.labels.get("release") != app.release_id, job.created_at))
        await own_artifacts(self._store, app, job)
        return job

    async def relay_to_job(self, job: Job, port: int | None, client: WebSocket) -> None:
        """Relay a connection to the job's host. Without a port, the host only confirms that it would serve one."""
        if (host := self._hosts.by_id.get(job.host_id)) is None:
            raise Unavailable(f"node {job.host_id} is down", hint="choose another job in `flynn ps`")
        try:
            async with host.client.tunnel(job.spec.id, port) as upstream:
                await relay(client, upstream, transport_of(client).is_closing)
        except NotFound as error:
            if error.code != NotFound.code:  # A missing job has its own code, and a missing endpoint has none.
                raise
            message = f"job {job.spec.id} is on node {job.host_id}, whose version has no tunnels"
            raise Conflict(message, hint="as root on an updated node, run `hostd update`") from None

    async def resource_port(self, app: App, name: str, login: str) -> int:
        """Return the port of a resource's internal route.

        Raises `ResourceNotFound` unless the app has the resource, and that has the `login_digest`, if one is given.
        """
        resource = await tables.RESOURCES.get(self._store.raw, name)
        if resource and app.id in resource.attachments:
            logins = with_app_logins(resource).database.all_logins
            if login and all(login_digest(item.password) != login for item in logins):
                message = f"resource {name} has been replaced or has a new password, so this tunnel's URL is outdated"
                raise ResourceNotFound(message, hint="run the command again to get the current URL")
            if appliance := await tables.APPLIANCES.get(self._store.raw, resource.appliance):
                return appliance.port
        raise ResourceNotFound(f"resource {name[:80]} is not attached to {app.name}", hint="run `flynn resource list`")

    async def serve_resource(self, app: App, name: str, login: str, port: int, client: WebSocket) -> None:
        """Serve a connection to a `resource_port`, while the app has the resource and is not suspended."""
        with socket.socket() as sock:
            try:
                await connect_target(sock, INTERNAL_ROUTER_HOST, port)
            except OSError:
                hint = f"see `flynn resource info {name}`"
                raise ResourceNotReady(f"resource {name} does not accept connections", hint=hint) from None
            await serve_tunnel(client, sock, name, partial(self._watch_attachment, app, name, login))

    async def _watch_attachment(self, app: App, name: str, login: str) -> None:
        while True:
            await asyncio.sleep(ATTACHMENT_CHECK_INTERVAL_S)
            with suppress(Unavailable):
                await self.resource_port(await self._store.app(app.id), name, login)  # The trash keeps attachments.
                if await self._store.raw.get(SUSPENSIONS.key(app.id)) is not None:
                    raise AppSuspended(f"app {app.name} is suspended", hint="ask the cluster's operator")
