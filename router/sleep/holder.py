"""Hold requests for sleeping apps, and wake those apps. `router.haproxy.hold` documents the protocol with HAProxy.

An app is *paused* while its `SleepState` is `draining` or `asleep`. Its instances are then left out of the routing
table, so HAProxy holds its requests. The router deletes the state of a paused app for as long as it holds a request for
it. A request therefore wins every race with the controller's decision to put the app to sleep.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import shutil
from collections import Counter
from collections.abc import Callable

import msgspec

from discovery.client import Store, compare_revision
from discovery.types import Delete, Instance
from discovery.wire.errors import ServiceError
from router.client import SLEEP_PREFIX
from router.haproxy.config import HaproxySettings
from router.haproxy.hold import HOLD_TIMEOUT_S
from router.table import Backend, BackendServer, RoutingTable
from router.types import SleepState

log = logging.getLogger(__name__)

RETRY_DELAY_S = 0.5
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

    `instances` returns the known instances, and `on_change` is called when `is_usable` changes for one of them.
    Held requests may take half of HAProxy's connections in total, and an eighth for one app.
    """

    def __init__(
        self,
        settings: HaproxySettings,
        store: Store,
        instances: Callable[[], list[Instance]],
        on_change: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._store = store
        self._instances = instances
        self._on_change = on_change
        self._stopping_instances: list[Instance] = []
        self._tasks = asyncio.TaskGroup()
        self._states: dict[str, tuple[SleepState, int]] = {}
        """Each app's state and its revision, by app ID."""
        self._waking_revisions: dict[str, int] = {}
        self._table = RoutingTable()
        self._backends_by_route: dict[str, Backend] = {}
        self._held_by_app = Counter[str]()
        self.held_by_service = Counter[str]()
        self.request_counts = Counter[str]()
        """By service, the number of requests that HAProxy has asked about."""
        self.changed = asyncio.Event()
        """Set and replaced when the routing table or a state changes."""
        self.is_current = asyncio.Event()

    def is_paused(self, app_id: str) -> bool:
        """Return whether an app's instances must get no requests."""
        return self._phase(app_id) in ("draining", "asleep")

    def is_usable(self, instance: Instance) -> bool:
        """Return whether an instance may get requests."""
        return not self.is_paused(instance.meta.get("app", "")) and instance not in self._stopping_instances

    def _phase(self, app_id: str) -> str:
        return self._states[app_id][0].phase if app_id in self._states else ""

    def update(self, table: RoutingTable) -> None:
        """Release the requests that `table` has a server for."""
        if table is not self._table:
            self._table = table
            self._backends_by_route = {backend.route_id: backend for backend in table.backends}
        self._notify()

    def wake(self, app_id: str) -> None:
        """Delete an app's state in the background if it is paused. A failure sets `changed`."""
        if self.is_paused(app_id) and self._waking_revisions.get(app_id) != (revision := self._states[app_id][1]):
            self._waking_revisions[app_id] = revision
            self._tasks.create_task(self._delete_state(app_id, revision))

    async def run(self) -> None:
        """Answer HAProxy and watch the apps' states until cancelled."""
        settings = self._settings

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._tasks.create_task(self._serve(reader, writer))

        async with self._tasks:
            server = await asyncio.start_unix_server(accept, settings.hold_socket, backlog=settings.connections_max)
            with contextlib.closing(server):
                settings.hold_socket.chmod(0o600)
                if settings.user:  # HAProxy connects after it has switched to this user.
                    shutil.chown(settings.hold_socket, settings.user)
                    settings.directory.chmod(0o711)
                await self._watch_states()

    async def _watch_states(self) -> None:
        async for event in self._store.watch(SLEEP_PREFIX):
            if event.is_current:
                self.is_current.set()
                continue
            app_id = event.key.removeprefix(SLEEP_PREFIX)
            was_paused = self.is_paused(app_id)
            self._states.pop(app_id, None)
            self._waking_revisions.pop(app_id, None)
            if event.value is not None:
                try:
                    self._states[app_id] = msgspec.json.decode(event.value, type=SleepState), event.revision
                except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                    log.error("ignoring malformed record %r: %s", event.key, error)
            instances = [instance for instance in self._instances() if instance.meta.get("app") == app_id]
            if instances and self._phase(app_id) == "asleep":
                self._stopping_instances += instances
                self._tasks.create_task(self._readmit(instances))
            if instances and self.is_paused(app_id) != was_paused:
                self._on_change()
            self._notify()

    async def _readmit(self, instances: list[Instance]) -> None:
        await asyncio.sleep(STOP_TIMEOUT_S)
        for instance in instances:
            self._stopping_instances.remove(instance)
        if any(instance in instances for instance in self._instances()):
            self._on_change()

    def _notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    async def _delete_state(self, app_id: str, revision: int) -> None:
        key = SLEEP_PREFIX + app_id
        try:
            await self._store.txn([compare_revision(key, revision)], [Delete(key)])
        except ServiceError as error:
            log.warning("failed to wake app %s: %s", app_id, error.message)
            await asyncio.sleep(RETRY_DELAY_S)
            self._waking_revisions.pop(app_id, None)
            self._notify()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            try:
                async with asyncio.timeout(UNKNOWN_ROUTE_TIMEOUT_S):
                    hex_id, server_count = (await reader.readline()).decode().split()
                    route_id = bytes.fromhex(hex_id).decode()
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
        addresses = {(instance.host, instance.port) for instance in self._instances()} if backend.servers else set()
        return [server for server in backend.servers if (server.host, server.port) in addresses]
