"""Hold requests for sleeping apps, and wake those apps. `router.haproxy.hold` documents the protocol with HAProxy.

An app is *paused* while its `SleepState` is `draining` or `asleep`. Its instances are then left out of the routing
table, so HAProxy holds its requests. The router deletes the state of a paused app for as long as it holds a request for
it. A request therefore wins every race with the controller's decision to put the app to sleep.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections import Counter
from collections.abc import Callable

from discovery import clock
from discovery.client import Store, compare_revision
from discovery.kit.backoff import Backoff
from discovery.kit.health import TaskHealth
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.types import Delete, Instance
from router import tables
from router.haproxy.config import HaproxySettings
from router.haproxy.hold import HOLD_TIMEOUT_S
from router.table import Backend, BackendServer, RoutingTable

WAKE_BACKOFF = Backoff(max_s=0.5)
STOP_TIMEOUT_S = 5.0
"""How long the instances of an app that fell asleep stay unused, even if it is woken at once.

They are almost certainly being stopped. One that is still registered after this time was spared by the early wake.
"""
HELD_PER_APP_MIN = 16
"""An app may hold this many requests even if the router is at its limit, so that other apps cannot lock it out."""
UNKNOWN_ROUTE_TIMEOUT_S = 5.0
"""How long a request waits for its route to appear. A new HAProxy process serves before `update` is called."""


class RequestHolder:
    """The requests that this router holds.

    `instances` returns the known instances, and `on_change` gets the service of each one whose `is_usable` changes.
    No request is released to an instance that `is_removed`, because its job may have ended.
    Held requests may take half of HAProxy's connections in total, and an eighth for one app.
    """

    def __init__(
        self,
        settings: HaproxySettings,
        store: Store,
        instances: Callable[[], list[Instance]],
        is_removed: Callable[[Instance], bool],
        on_change: Callable[[str], None],
    ) -> None:
        self._settings = settings
        self._store = store
        self._instances = instances
        self._is_removed = is_removed
        self._on_change = on_change
        self._stopping: dict[str, tuple[list[Instance], float]] = {}
        """By app ID, the instances at the time when it fell asleep, and when they may be used again."""
        self._paused_app_ids: set[str] = set()
        self._waking_revisions: dict[str, int] = {}
        self._table = RoutingTable()
        self._backends_by_route: dict[str, Backend] = {}
        self._held_by_app = Counter[str]()
        self.held_by_service = Counter[str]()
        self.request_counts = Counter[str]()
        """By service, the number of requests that HAProxy has asked about."""
        self.changed = asyncio.Event()
        """Set and replaced when the routing table or a state changes."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Answer HAProxy and follow the apps' states. An unreadable state keeps its last known value."""
        self._wakes = supervisor.queue("wake apps", self._delete_state, backoff=WAKE_BACKOFF)
        self._readmissions = supervisor.queue("spared instances", self._readmit)
        self._states = informers.of(tables.SLEEP_STATES)
        self._states.subscribe(self._state_changed)
        supervisor.start("hold socket", lambda: self._listen(supervisor.health))

    def is_paused(self, app_id: str) -> bool:
        """Return whether an app's instances must get no requests."""
        return app_id in self._paused_app_ids

    def is_usable(self, instance: Instance) -> bool:
        """Return whether an instance may get requests."""
        app_id = instance.meta.get("app", "")
        stopping_instances, _ = self._stopping.get(app_id, ((), 0))
        return not self.is_paused(app_id) and instance not in stopping_instances

    def _phase(self, app_id: str) -> str:
        state = self._states.last_known.get(app_id)
        return state.phase if state else ""

    def update(self, table: RoutingTable) -> None:
        """Release the requests that `table` has a server for."""
        if table is not self._table:
            self._table = table
            self._backends_by_route = {backend.route_id: backend for backend in table.backends}
        self._notify()

    def wake(self, app_id: str) -> None:
        """Delete an app's state in the background if it is paused."""
        if self.is_paused(app_id) and self._waking_revisions.get(app_id) != self._states.revisions[app_id]:
            self._waking_revisions[app_id] = self._states.revisions[app_id]
            self._wakes.add(app_id)

    async def _listen(self, health: TaskHealth) -> None:
        settings = self._settings

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = requests.create_task(health.attempt("held requests", "", lambda: self._serve(reader, writer)))
            task.add_done_callback(lambda _: writer.close())

        async with asyncio.TaskGroup() as requests:
            server = await asyncio.start_unix_server(accept, settings.hold_socket, backlog=settings.connections_max)
            with contextlib.closing(server):
                settings.hold_socket.chmod(0o600)
                if settings.user:  # HAProxy connects after it has switched to this user.
                    shutil.chown(settings.hold_socket, settings.user)
                    settings.directory.chmod(0o711)
                await asyncio.Future()

    def _state_changed(self, app_id: str) -> None:
        self._waking_revisions.pop(app_id, None)
        self._paused_app_ids.discard(app_id)
        if self._phase(app_id) in ("draining", "asleep"):
            self._paused_app_ids.add(app_id)
        instances = [instance for instance in self._instances() if instance.meta.get("app") == app_id]
        if instances and self._phase(app_id) == "asleep":
            self._stopping[app_id] = instances, clock.monotonic_s() + STOP_TIMEOUT_S
            self._readmissions.add(app_id)
        for instance in instances:
            self._on_change(instance.service)
        self._notify()

    async def _readmit(self, app_id: str) -> float | None:
        instances, due_s = self._stopping.get(app_id, ((), 0))
        if due_s > clock.monotonic_s():
            return due_s - clock.monotonic_s()
        self._stopping.pop(app_id, None)
        for instance in instances:
            self._on_change(instance.service)
        return None

    def _notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    async def _delete_state(self, app_id: str) -> None:
        if revision := self._waking_revisions.get(app_id):
            key = tables.SLEEP_STATES.key(app_id)
            await self._store.txn([compare_revision(key, revision)], [Delete(key)])

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            try:
                async with asyncio.timeout(HOLD_TIMEOUT_S):
                    hex_id, server_count = (await reader.readline()).decode().split()
                route_id = bytes.fromhex(hex_id).decode()
                async with asyncio.timeout(UNKNOWN_ROUTE_TIMEOUT_S):
                    while route_id not in self._backends_by_route:
                        await self.changed.wait()
            except TimeoutError:
                writer.write(b"pass\n")
                return
            backend = self._backends_by_route[route_id]
            self.request_counts[backend.service] += 1
            if backend.is_sticky and len(backend.servers) > 1 and int(server_count):
                writer.write(b"pass\n")  # Only the route's own backend can follow the client's cookie.
                return
            async with asyncio.TaskGroup() as group:
                hold = group.create_task(self._hold(backend, writer))
                with contextlib.suppress(OSError):
                    # The connection ends after the reply. HAProxy 2.6 also ends it when an HTTP/1 client disconnects.
                    await reader.read()
                hold.cancel()

    async def _hold(self, backend: Backend, writer: asyncio.StreamWriter) -> None:
        """Send the reply for one request once there is one, and close the connection."""
        self._held_by_app[backend.owner] += 1
        self.held_by_service[backend.service] += 1
        try:
            async with asyncio.timeout(HOLD_TIMEOUT_S):
                reply = await self._wait_for_reply(backend.route_id, backend.owner)
        except TimeoutError:
            reply = "timeout"
        finally:
            self._held_by_app -= Counter([backend.owner])
            self.held_by_service -= Counter([backend.service])
        writer.write(reply.encode() + b"\n")
        writer.close()

    async def _wait_for_reply(self, route_id: str, app_id: str) -> str:
        limit = self._settings.connections_max
        is_full = self._held_by_app.total() > limit // 2
        is_busy = self._held_by_app[app_id] > (HELD_PER_APP_MIN if is_full else limit // 8)
        while backend := self._backends_by_route.get(route_id):
            self.wake(app_id)
            if not self.is_paused(app_id) and (servers := self._registered_servers(backend)):
                server = random.choice(servers)  # noqa: S311 — load balancing
                return f"{server.host}/{server.port}/{server.tls_name or backend.protocol}"
            if self._phase(app_id) == "failing":
                return "failed"
            if is_busy:
                return "busy"
            await self.changed.wait()
        return "pass"

    def _registered_servers(self, backend: Backend) -> list[BackendServer]:
        """The table can be seconds old after a reload, and a deployment may have stopped its servers meanwhile."""
        addresses = (
            {(i.host, i.port) for i in self._instances() if not self._is_removed(i)} if backend.servers else set()
        )
        return [server for server in backend.servers if (server.host, server.port) in addresses]
