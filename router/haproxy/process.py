"""Supervise HAProxy: start it, apply changes at run time where possible, and otherwise reload it without a gap.

The router acts as HAProxy's master process. A reload starts a new process on the same listening sockets. The old
process is asked to finish only once the new one is serving, so a failed reload does not affect it. The files on disk
are written only for a start or a reload.

Source: HAProxy 2.6 management manual, sections 3 and 4.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pwd
import signal
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from pathlib import Path

from discovery.clock import monotonic_s, now_s
from discovery.kit.files import write_private
from discovery.wire.errors import Internal, Unavailable
from router.certs.loader import CertificateLoader
from router.haproxy import config, latency
from router.haproxy.hold import render_script
from router.haproxy.maps import REQUEST_DEADLINE_KEY, MapChange, map_changes, render_maps
from router.haproxy.ports import TLS_TERMINATOR_PORT, Descriptors, ListeningSockets, all_descriptors, bindable_udp_hosts
from router.haproxy.render import render
from router.haproxy.runtime_api import RuntimeApi
from router.haproxy.spares import BackendPool
from router.haproxy.tcp import render_tcp_script
from router.haproxy.tcp_ports import TcpFrontends
from router.table import Backend, RoutingTable, backend_name, server_changes, without_reload
from router.types import Route

log = logging.getLogger(__name__)

START_TIMEOUT_S = 60.0
"""Generous, because a starting process may already have accepted connections, which are lost if it is killed."""
START_TIMEOUT_PER_CERTIFICATE_S = 0.005
STOP_LISTENING_TIMEOUT_S = 10.0
OLD_PROCESSES_MAX = 8
"""Reloads are deferred while this many old processes are still draining.

Each uses about 6 MiB and wakes up for every new connection, because epoll keeps reporting the sockets that it shared.
That costs as much CPU as serving the connection (measured).
"""
OLD_PROCESS_GRACE_S = 900.0
"""An old process lives until its last connection ends. Only to make room for a reload is it stopped after this long."""
OLD_PROCESS_REQUEST_WINDOW_S = 120
"""How long an old process routes new requests, counted from the start of its successor.

Its table no longer changes, and an HTTP/2 client can ignore GOAWAY. Without a limit, such a client would be exempt from
later passwords and allow lists. The window covers the keep-alive timeout and a start of up to 45 s.
"""


class Haproxy:
    """The current HAProxy process and its draining predecessors. Not safe for concurrent calls to `apply`."""

    def __init__(self, settings: config.HaproxySettings) -> None:
        self.settings = settings
        self.running_table = RoutingTable()
        self._process: Process | None = None
        self._old_processes: dict[Process, float] = {}
        """The draining processes, oldest first, each with the monotonic time at which it was replaced."""
        self._backends = BackendPool(())
        self._api = RuntimeApi(settings)
        self.certificates = CertificateLoader(
            settings.directory / "certs", settings.crt_list, settings.tcp_crt_list, self._api.command
        )
        self._sockets = ListeningSockets(settings.bind_address)
        self._frontends = TcpFrontends(self._api, (), ListeningSockets(settings.bind_address))
        self.port_errors: dict[int, str] = {}
        self.is_reload_deferred = False
        """Whether a reload is deferred because too many old processes still have connections."""
        self.before_reload: Callable[[], Awaitable[None]] | None = None

    @property
    def is_alive(self) -> bool:
        """Whether the current process is running."""
        return self._process is not None and self._process.returncode is None

    @property
    def pid(self) -> int:
        return self._process.pid if self._process is not None else 0

    @property
    def has_old_processes(self) -> bool:
        """Whether a process from before a reload still has connections."""
        return self.old_process_count > 0

    @property
    def old_process_count(self) -> int:
        return sum(process.returncode is None for process in self._old_processes)

    def running_backends(self) -> dict[str, Backend]:
        """Return the routes' backends by their names in the current process.

        A backend that was added at run time has the name of a spare. A spare may have served a removed route before,
        and HAProxy's counters for it then do not start at zero.
        """
        names = self._backends.names
        return {names[backend.name]: backend for backend in self.running_table.backends if backend.name in names}

    async def apply(self, table: RoutingTable) -> None:
        """Make HAProxy serve `table`, reloading it only if necessary. See also `is_reload_deferred`.

        Raises:
            Internal: HAProxy rejected the configuration. The old process keeps serving, with the changes that need no
                reload.
            Unavailable: HAProxy did not start, or the HTTP or HTTPS port is in use.
        """
        table = replace(self._bind_ports(table), http3_hosts=self._http3_hosts() if table.settings.has_http3 else ())
        self.certificates.selection.set_settings(table.settings)
        if self.is_alive:
            has_backends = self._backends.assign(table.backends, self._api.draining_backends, monotonic_s())
            if (
                has_backends
                and self._frontends.available_ports(table.tcp_ports) == table.tcp_ports
                and table.static_config == self.running_table.static_config
                and await self._apply_at_runtime(table)
            ):
                self.is_reload_deferred = False
                return
            was_deferred, self.is_reload_deferred = self.is_reload_deferred, not await self._make_room()
            if self.is_reload_deferred:
                if not was_deferred:
                    log.warning("deferring the reload until one of %d old processes exits", len(self._old_processes))
                await self._apply_partially(table)
                return
            if self.before_reload:
                await self.before_reload()
        await self._reload(table)

    async def _reload(self, table: RoutingTable) -> None:
        spares = ListeningSockets(self.settings.bind_address)
        spares.open_spares(self._sockets.hosts(self.settings.http_port), self._tcp_owner_uid())
        try:
            await self._start(table, {**self._sockets.descriptors(), **spares.descriptors()})
        except BaseException:
            spares.close_except(())
            await self._apply_partially(table)
            raise
        self.running_table = table
        self._backends = BackendPool(table.backends)
        self._api.reset()
        self._frontends.close_spares()
        self._frontends = TcpFrontends(self._api, table.tcp_ports, spares)
        self._sockets.close_except(self._served_ports())
        await self._frontends.disable_spares()

    async def _apply_partially(self, table: RoutingTable) -> None:
        """Apply the parts of `table` that need no reload."""
        if self.is_alive:
            ports = self._frontends.available_ports(table.tcp_ports)
            await self._apply_at_runtime(without_reload(self.running_table, table, self._backends.names, ports))
        # The next attempt binds the other ports again.
        self._sockets.close_except(self._served_ports() if self.is_alive else ())

    async def _make_room(self) -> bool:
        """Return whether there is room for one more old process. Stop the oldest if it has had its grace period."""
        self._old_processes = {p: since_s for p, since_s in self._old_processes.items() if p.returncode is None}
        if len(self._old_processes) < OLD_PROCESSES_MAX:
            return True
        oldest, since_s = next(iter(self._old_processes.items()))
        if monotonic_s() - since_s < OLD_PROCESS_GRACE_S:
            return False
        log.warning("closing the connections of old HAProxy process %d, to make room for a reload", oldest.pid)
        await kill_process(oldest)
        del self._old_processes[oldest]
        return True

    async def _apply_at_runtime(self, table: RoutingTable) -> bool:
        """Apply `table` through the runtime API, and return whether that succeeded."""
        try:
            if table != self.running_table:
                await self._change_routes(table)
            await self._frontends.serve(table.tcp_ports, self._sockets)
        except (Internal, Unavailable) as error:
            log.warning("failed to apply a change through the runtime API: %s", error)
            return False
        return True

    async def _change_routes(self, table: RoutingTable) -> None:
        # A route may move to another backend, so the old one keeps its servers until the maps have changed.
        changes = server_changes(self.running_table, table)
        for change in (change for change in changes if change.verb == "add"):
            await self._api.change_server(change, self._backends.names)
        await self.certificates.set_tcp_names(table.terminated_names)
        await self._api.change_maps(map_changes(self.running_table, table, self._backends.names))
        for change in (change for change in changes if change.verb == "remove"):
            await self._api.change_server(change, self._backends.names)
        self.running_table = table
        self._backends.release_except(table.backends, monotonic_s())

    def serves(self, route: Route) -> bool:
        """Return whether a route is being served with its access rules, possibly with an outdated certificate."""
        if route.kind == "tcp":
            desired = backend_name(route), route.allowed_networks
            has_rule = any((rule.backend, rule.allowed_networks) == desired for rule in self.running_table.tcp)
            return has_rule and route.port in self._frontends.ports
        return route.id in self.running_table.http_route_ids

    def _served_ports(self) -> set[int]:
        return self._own_ports() | self._frontends.ports

    def _own_ports(self) -> set[int]:
        return {self.settings.http_port, self.settings.https_port, TLS_TERMINATOR_PORT}

    def tcp_ports(self) -> list[int]:
        """Return the ports that the router holds for TCP routes."""
        return sorted(self._sockets.descriptors().keys() - self._own_ports())

    def _bind_ports(self, table: RoutingTable) -> RoutingTable:
        """Bind the table's ports. Return it without the TCP routes whose port is in use, and set `port_errors`."""
        settings = self.settings
        http_ports = (settings.http_port, settings.https_port)
        for port in http_ports:
            try:
                self._sockets.open(port)
            except OSError as error:
                hint = "free the port; the router keeps retrying"
                raise Unavailable(f"cannot bind port {port}: {error.strerror}", hint=hint) from error
        self._sockets.open_tls_terminator(settings.tls_terminator_name)
        owner_uid = self._tcp_owner_uid()
        self.port_errors = {
            port: "reserved for HTTP routes" for port in http_ports if any(rule.port == port for rule in table.tcp)
        }
        for rule in table.tcp:
            try:
                self._sockets.open(rule.port, owner_uid)
            except OSError as error:
                self.port_errors[rule.port] = error.strerror or str(error)
        return replace(table, tcp=tuple(rule for rule in table.tcp if rule.port not in self.port_errors))

    def _tcp_owner_uid(self) -> int:
        return pwd.getpwnam(self.settings.user).pw_uid if self.settings.user else -1

    def _http3_hosts(self) -> tuple[str, ...]:
        """Return the addresses for HTTP/3. If another program has the UDP port, HAProxy must start without it."""
        if self.is_alive and self.running_table.http3_hosts:
            return self.running_table.http3_hosts
        hosts = bindable_udp_hosts(self.settings.bind_address, self.settings.https_port)
        if not hosts and not self.running_table.settings.has_http3:
            log.warning("not serving HTTP/3: another program uses UDP port %d", self.settings.https_port)
        return hosts

    async def wait_exited(self) -> int:
        """Wait for the current process to exit and return its status, which is negative for a signal."""
        assert self._process is not None
        return await self._process.wait()

    async def drain(self, timeout_s: float) -> None:
        """Stop listening, and wait up to `timeout_s` for open connections to finish."""
        self._sockets.close_except(())
        self._frontends.close_spares()
        await self._set_request_deadline()  # A failed reload may have left an earlier one.
        processes = [
            process for process in [*self._old_processes, *filter(None, [self._process])] if process.returncode is None
        ]
        for process in processes:
            self._soft_stop(process)
        try:
            async with asyncio.timeout(timeout_s):
                for process in processes:
                    await process.wait()
        except TimeoutError:
            log.warning("connections were still open after %g s", timeout_s)

    async def _set_request_deadline(self) -> None:
        """Tell the current process until when it may route requests if it is stopping. It cannot be reached later."""
        if self.is_alive:
            deadline = int(now_s()) + OLD_PROCESS_REQUEST_WINDOW_S
            try:
                await self._api.change_maps([MapChange("set", "settings", REQUEST_DEADLINE_KEY, str(deadline))])
            except (Internal, Unavailable) as error:
                log.warning("failed to set the request deadline of HAProxy process %d: %s", self.pid, error)

    def _soft_stop(self, process: Process) -> None:
        """Ask a process to stop listening and to exit after its last connection."""
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal.SIGUSR1)

    async def _wait_listeners_closed(self, old_process: Process) -> None:
        """Wait until an old process has closed the listening sockets, because it routes by the old table.

        If HAProxy runs as another user, its descriptors are not visible in /proc. It may then accept connections for a
        few more milliseconds.
        """
        listener_fd = self._sockets.descriptors()[self.settings.http_port][0]
        deadline_s = monotonic_s() + STOP_LISTENING_TIMEOUT_S
        with contextlib.suppress(OSError):
            while os.path.samestat(Path(f"/proc/{old_process.pid}/fd/{listener_fd}").stat(), os.fstat(listener_fd)):
                if monotonic_s() > deadline_s:
                    log.warning("old HAProxy process %d did not stop listening, killing it", old_process.pid)
                    await kill_process(old_process)
                    return
                await asyncio.sleep(0.002)

    async def stop(self) -> None:
        """Kill all processes immediately."""
        self._sockets.close_except(())
        self._frontends.close_spares()
        for process in [*self._old_processes, *([self._process] if self._process else [])]:
            await kill_process(process)
        self._old_processes.clear()
        self._process = None

    @property
    def has_draining_servers(self) -> bool:
        """Whether `delete_drained_servers` has work left."""
        return bool(self._api.draining_backends)

    async def delete_drained_servers(self) -> None:
        """Delete removed servers that have finished their requests."""
        await self._api.delete_drained_servers()

    def _write_config_files(self, table: RoutingTable, descriptors: Descriptors) -> None:
        settings = self.settings
        write_private(settings.ca_file, table.ca_pem)
        for name, text in render_maps(table).items():
            write_private(settings.map_file(name), text)
        write_private(settings.map_file(latency.MAP), latency.render_map())
        write_private(settings.tcp_script, render_tcp_script(settings))
        write_private(settings.hold_script, render_script(settings))
        write_private(settings.config_file, render(table, settings, descriptors))

    async def _start(self, table: RoutingTable, descriptors: Descriptors) -> None:
        self._write_config_files(table, descriptors)
        old_process = self._process if self.is_alive else None
        if old_process is None:
            self.settings.socket.unlink(missing_ok=True)
        async with self.certificates.starting(table.terminated_names) as certificate_count:
            await self._set_request_deadline()
            timeout_s = START_TIMEOUT_S + certificate_count * START_TIMEOUT_PER_CERTIFICATE_S
            self._process = await start_process(self.settings, all_descriptors(descriptors), timeout_s)
        if old_process is not None:
            self._old_processes[old_process] = monotonic_s()
            self._soft_stop(old_process)
            await self._wait_listeners_closed(old_process)


async def start_process(
    settings: config.HaproxySettings, descriptors: Iterable[int], timeout_s: float = START_TIMEOUT_S
) -> Process:
    """Start HAProxy with these listening sockets, and wait until it serves its admin socket.

    Raises:
        Internal: HAProxy rejected the configuration.
        Unavailable: HAProxy did not respond in time.
    """
    stderr_file = settings.directory / "haproxy.err"
    with stderr_file.open("wb") as stderr:
        process = await asyncio.create_subprocess_exec(
            "haproxy",
            "-db",
            "-f",
            settings.config_file,
            stdin=asyncio.subprocess.DEVNULL,
            stderr=stderr,
            start_new_session=True,  # The job's SIGTERM must reach only the router, which then drains HAProxy.
            pass_fds=tuple(descriptors),
        )
    try:
        await _wait_serving(process, RuntimeApi(settings), stderr_file, timeout_s)
    except BaseException:
        await kill_process(process)
        raise
    return process


async def _wait_serving(process: Process, api: RuntimeApi, stderr_file: Path, timeout_s: float) -> None:
    deadline_s = monotonic_s() + timeout_s
    while monotonic_s() < deadline_s:
        if process.returncode is not None:
            text = stderr_file.read_text(errors="replace").strip() or f"exit status {process.returncode}"
            raise Internal(f"HAProxy rejected its configuration: {text[-2000:]}")
        if await api.pid() == process.pid:
            return
        await asyncio.sleep(0.02)
    raise Unavailable(f"HAProxy did not respond within {timeout_s:g} s")


async def kill_process(process: Process) -> None:
    """Kill a process unless it has exited, and wait for it."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    await process.wait()
