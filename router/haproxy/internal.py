"""Configure and supervise the HAProxy process that serves the internal routes.

It is separate from the main HAProxy and is never reloaded, so that changes to public routes do not affect database
sessions. Every port of `INTERNAL_PORTS` has a server in the configuration, which is changed through the runtime API.

Source: HAProxy 2.6 configuration manual, section 4.2 (`use-server`); management manual, section 9.3.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from asyncio.subprocess import Process
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from discovery.kit.files import write_private
from discovery.wire.errors import Internal, Unavailable
from router.haproxy.config import HaproxySettings
from router.haproxy.ports import Descriptors, ListeningSockets, all_descriptors, bind_line
from router.haproxy.process import kill_process, start_process
from router.haproxy.runtime_api import RuntimeApi
from router.validation import INTERNAL_PORTS

THREADS_MAX = 4
DISCONNECT_ATTEMPTS_MAX = 3
DRAIN_POLL_INTERVAL_S = 0.1


@dataclass(frozen=True)
class PrimaryTarget:
    """The job that an internal route forwards to. `host` is an IP address."""

    service: str
    job_id: str
    host: str
    port: int


Targets = Mapping[int, PrimaryTarget | None]
"""The target of each internal route, by port. It is None while the route's service has no primary."""


def render(targets: Targets, settings: HaproxySettings, descriptors: Descriptors, thread_count: int) -> str:
    """Render the configuration file."""
    lines = [
        "global",
        f"    stats socket {settings.socket} mode 600 level admin",
        # Inherited descriptors must be below HAProxy's computed descriptor limit. This setting raises that limit.
        f"    stats maxconn {max(all_descriptors(descriptors)) + 1}",
        f"    maxconn {settings.connections_max}",
        f"    nbthread {thread_count}",
        "    httpclient.ssl.verify none",  # HAProxy's HTTP client is unused, and would otherwise load all public CAs.
        *([f"    user {settings.user}", f"    group {settings.user}"] if settings.user else []),
        "defaults",
        "    mode tcp",
        "    retries 0",  # With retries, HAProxy 3.0 leaves some clients hanging during a failover.
        "    timeout connect 3s",
        "    option abortonclose",  # Otherwise `shutdown sessions` skips a connecting session that has data to send.
        # Pooled connections may be idle indefinitely. Only half-closed ones time out, and keepalives find dead peers.
        "    timeout client-fin 10s",
        "    timeout server-fin 10s",
        "    option tcpka",
        *(f"    {side}tcpka-{option}" for side in ("cli", "srv") for option in ("idle 30s", "intvl 10s", "cnt 3")),
        "frontend internal",
        *(bind_line(descriptors, port) for port in descriptors),
        "    stick-table type ip size 100k expire 1m store conn_cur",
        "    tcp-request connection track-sc0 src",
        f"    tcp-request connection reject if {{ sc0_conn_cur gt {settings.source_connections_max} }}",
        # In HAProxy 3.0.11, `shutdown sessions` leaves the client of a connecting session open forever, unless a
        # filter inspects the client's data. This filter changes and logs nothing, but it rules out splicing.
        "    .if version_atleast(2.7)",
        "    filter trace quiet",
        "    .endif",
        "    default_backend primaries",
        "backend primaries",
        # If the port's server is disabled, HAProxy falls back to load balancing. Weight 0 makes that fail, where it
        # would otherwise send the client to another database.
        "    default-server weight 0",
        "    use-server port-%[dst_port] if TRUE",
    ]
    for port in INTERNAL_PORTS:
        target = targets.get(port)
        address = f"{target.host}:{target.port}" if target else "127.0.0.1:1 disabled"
        lines.append(f"    server port-{port} {address}")
    return "\n".join([*lines, ""])


class InternalHaproxy:
    """The process that listens on `settings.bind_address`, which may be a name. `on_exit` is called when it exits."""

    def __init__(self, settings: HaproxySettings, on_exit: Callable[[], None]) -> None:
        self._settings = settings
        self._on_exit = on_exit
        self._api = RuntimeApi(settings)
        self._sockets = ListeningSockets(settings.bind_address)
        self._process: Process | None = None
        self._exit_future: asyncio.Future[int] | None = None
        self._running_targets: Targets = {}
        self._pending_ports: set[int] = set()
        """The ports whose change to `_running_targets` is incomplete."""
        self._disconnect_failure_count = 0
        self._is_draining = False
        self._lock = asyncio.Lock()
        self.port_errors: dict[int, str] = {}
        """The bind error of each routed port that is not served."""

    @property
    def pid(self) -> int:
        """The ID of the process, or 0 if it is not running."""
        return self._process.pid if self._process is not None and self._process.returncode is None else 0

    async def apply(self, targets: Targets) -> None:
        """Serve `targets`, and close the sessions of each port whose target changed. Without routes, stop the process.

        After an error, call this again. A running process keeps the sessions of the unchanged ports meanwhile.

        Raises:
            Internal: HAProxy rejected its configuration or a command.
            Unavailable: The address cannot be bound, or HAProxy does not respond.
            OSError: The name cannot be resolved, or HAProxy cannot be executed.
        """
        async with self._lock:
            if not targets:
                await self.stop()
            elif self.pid and (self._is_draining or not self._bind_missing_ports(targets)):
                await self._change_targets(targets)
            elif not self._is_draining:
                try:
                    await self._start(targets)
                except Exception:
                    await self.stop()
                    raise

    def _bind_missing_ports(self, targets: Targets) -> bool:
        """Bind the routed ports that were in use before. Return whether any succeeded, which requires a restart."""
        missing_ports = targets.keys() - self._sockets.descriptors().keys()
        self.port_errors = {}
        for port in missing_ports:
            try:
                self._sockets.open(port)
            except OSError as error:
                self.port_errors[port] = error.strerror or str(error)
        return len(self.port_errors) < len(missing_ports)

    async def _start(self, targets: Targets) -> None:
        settings = self._settings
        if self._process is not None:
            await kill_process(self._process)
        if not self._sockets.descriptors():  # After a crash they are still open, and queue the clients.
            self._sockets = ListeningSockets(await asyncio.to_thread(socket.gethostbyname, settings.bind_address))
        for port in INTERNAL_PORTS:
            with contextlib.suppress(OSError):  # A port that another program uses must not affect the other ports.
                self._sockets.open(port)
        self._bind_missing_ports(targets)
        if not (descriptors := self._sockets.descriptors()):
            raise Unavailable(f"cannot bind {settings.bind_address}: {self.port_errors[min(targets)]}")
        settings.directory.mkdir(mode=0o700, exist_ok=True)
        settings.socket.unlink(missing_ok=True)
        thread_count = min(len(os.sched_getaffinity(0)), THREADS_MAX)
        write_private(settings.config_file, render(targets, settings, descriptors, thread_count))
        self._process = await start_process(settings, all_descriptors(descriptors))
        self._running_targets, self._pending_ports, self._disconnect_failure_count = targets, set(), 0
        self._exit_future = asyncio.ensure_future(self._process.wait())
        self._exit_future.add_done_callback(lambda _: self._on_exit())

    async def _change_targets(self, targets: Targets) -> None:
        previous, self._running_targets = self._running_targets, targets
        self._pending_ports |= {port for port in {*targets, *previous} if targets.get(port) != previous.get(port)}
        await self._disconnect_pending_ports()
        rejection: Internal | None = None
        for port in sorted(self._pending_ports):
            server = f"primaries/port-{port}"
            try:
                if target := targets.get(port):
                    # The response contains "changed" or "no need to change".
                    await self._api.expect(f"set server {server} addr {target.host} port {target.port}", "change")
                    await self._api.expect(f"set server {server} state ready", "")
                self._pending_ports.remove(port)
            except Internal as error:  # One rejected target must not keep the other ports disabled.
                rejection = error
        if rejection is not None:
            raise rejection

    async def _disconnect_pending_ports(self) -> None:
        """Close the sessions to former primaries. If that keeps failing, only stopping the process closes them."""
        try:
            for port in sorted(self._pending_ports):
                # Disable the server first, so that no session to the old target can start after the shutdown.
                await self._api.expect(f"set server primaries/port-{port} state maint", "")
                await self._api.expect(f"shutdown sessions server primaries/port-{port}", "")
        except Exception:
            self._disconnect_failure_count += 1
            if self._disconnect_failure_count >= DISCONNECT_ATTEMPTS_MAX:
                await self.stop()
            raise
        self._disconnect_failure_count = 0

    async def drain(self, timeout_s: float) -> None:
        """Stop listening, and wait up to `timeout_s` for the sessions to end. `apply` still changes their targets."""
        self._is_draining = True
        with contextlib.suppress(Internal, Unavailable, TimeoutError):
            async with asyncio.timeout(timeout_s):
                async with self._lock:
                    self._sockets.close_except(())
                    if self.pid:  # A soft stop would also close the admin socket.
                        await self._api.expect("shutdown frontend internal", "")
                while self.pid and "\nCurrConns: 0\n" not in await self._api.command("show info"):
                    await asyncio.sleep(DRAIN_POLL_INTERVAL_S)

    async def stop(self) -> None:
        """Close the ports and kill the process immediately."""
        self._sockets.close_except(())
        self.port_errors = {}
        if self._process is not None:
            await kill_process(self._process)
