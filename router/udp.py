"""Forward UDP routes with nginx's stream module, because HAProxy cannot.

Each route has its own unprivileged nginx. nginx cannot hand UDP sessions over to a new configuration, so with a shared
process every deployment would end the sessions of all apps. The router owns each route's socket, and the kernel queues
datagrams there while nginx is replaced.

A session is the exchange with one client address and port. It stays with one instance.

Source: nginx documentation, ngx_stream_proxy_module, ngx_stream_upstream_module and ngx_stream_limit_conn_module.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import pwd
import signal
import socket
import tempfile
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import msgspec

from discovery.client import Store
from discovery.wire.errors import ServiceError
from hostd.types import ROUTED_UDP_PORTS_PREFIX
from router.haproxy.config import HaproxySettings
from router.table import UdpRule

log = logging.getLogger(__name__)

NGINX = "/usr/sbin/nginx"
STREAM_MODULE = "/usr/lib/nginx/modules/ngx_stream_module.so"
NGINX_USER = "nobody"
ROUTES_MAX = 64
SESSIONS_MAX = 16384
"""The limit for all routes together. Each session takes one of the host's 28,232 ephemeral UDP ports."""
SESSION_TIMEOUT_S = 30
"""A session ends after this long without a datagram. This is also the default of Linux's connection tracking."""
RETRY_DELAY_S = 1.0
STOP_TIMEOUT_S = 2.0
_ALGORITHMS = {"round_robin": "", "least_connections": "least_conn;", "random": "random;"}


def sessions_per_route(route_count: int) -> int:
    """Return each route's share of `SESSIONS_MAX`. It changes only at powers of two, because a change ends sessions."""
    return SESSIONS_MAX // max(4, 1 << (route_count - 1).bit_length())


def render(rule: UdpRule, host: str, sessions_max: int) -> str:
    """Render nginx's configuration for one route, whose socket is bound to `host`."""
    listen = _address(host, rule.port) + (" udp ipv6only=off" if host == "::" else " udp")
    # Discovery tracks the instances' health. nginx needs at least one server, even if it is down.
    servers = [f"server {_address(*server)} max_fails=0;" for server in rule.servers] or ["server 127.0.0.1:1 down;"]
    access = [*(f"allow {network};" for network in rule.allowed_networks), "deny all;"] if rule.allowed_networks else []
    return f"""
load_module {STREAM_MODULE};
daemon off;
pid nginx.pid;
error_log stderr crit;  # Lower levels write a line for every dropped datagram.
worker_rlimit_nofile {sessions_max + 64};
events {{ worker_connections {2 * sessions_max + 64}; }}
stream {{
    limit_conn_zone $server_port zone=route:32k;
    limit_conn_zone $binary_remote_addr zone=client:512k;
    upstream instances {{ {_ALGORITHMS[rule.balance]} {" ".join(servers)} }}
    server {{
        listen {listen};
        {" ".join(access)}
        limit_conn route {sessions_max};
        limit_conn client {sessions_max // 4};
        proxy_timeout {SESSION_TIMEOUT_S}s;
        proxy_pass instances;
    }}
}}
"""


def _address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _bind(settings: HaproxySettings, port: int) -> socket.socket:
    """Bind a UDP port. Only the router that replaces this one can share it. Raises `OSError`."""
    host = settings.bind_address or "::"
    try:
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT or settings.bind_address:
            raise
        host, sock = "", socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        os.fchown(sock.fileno(), pwd.getpwnam(settings.user).pw_uid if settings.user else -1, -1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            # nginx replies from each datagram's destination address, also for datagrams that arrive before it starts.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        sock.setblocking(False)
        sock.bind((host, port))
    except OSError:
        sock.close()
        raise
    return sock


@contextlib.asynccontextmanager
async def _running_nginx(config: str, sock: socket.socket, *, switches_user: bool) -> AsyncIterator[Process]:
    """Run nginx on a bound socket. Raises `OSError` if it cannot be executed."""
    user = pwd.getpwnam(NGINX_USER) if switches_user else None
    with tempfile.TemporaryDirectory(prefix="router-udp-") as directory:
        config_file = Path(directory, "nginx.conf")
        config_file.write_text(config)
        if user:
            for path in (config_file, directory):
                os.chown(path, user.pw_uid, user.pw_gid)
        process = await asyncio.create_subprocess_exec(
            *(NGINX, "-e", "stderr", "-p", directory, "-c", config_file),
            stdin=asyncio.subprocess.DEVNULL,
            env={"NGINX": f"{sock.fileno()};"},  # This is how nginx passes its sockets to an upgraded binary.
            pass_fds=(sock.fileno(),),
            start_new_session=True,
            user=user.pw_uid if user else None,
            group=user.pw_gid if user else None,
            extra_groups=() if user else None,
        )
        try:
            yield process
        finally:
            try:
                with contextlib.suppress(ProcessLookupError, TimeoutError):
                    process.terminate()
                    async with asyncio.timeout(STOP_TIMEOUT_S):
                        await process.wait()
            finally:
                with contextlib.suppress(ProcessLookupError):  # The worker outlives a master that was killed.
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()


class _Forwarder:
    """The socket and the nginx of one route. `on_status` is called when `is_bound` or `problem` changes."""

    def __init__(self, rule: UdpRule, sessions_max: int, on_status: Callable[[], None]) -> None:
        self.rule = rule
        self.is_bound = False
        self.problem = ""
        self._sessions_max = sessions_max
        self._on_status = on_status
        self._changed = asyncio.Event()

    def update(self, rule: UdpRule, sessions_max: int) -> None:
        if (rule, sessions_max) != (self.rule, self._sessions_max):
            self.rule, self._sessions_max = rule, sessions_max
            self._changed.set()

    async def run(self, settings: HaproxySettings) -> None:
        """Serve the route until cancelled."""
        while True:
            try:
                sock = _bind(settings, self.rule.port)
                break
            except OSError as error:
                self._set_problem(f"not served: UDP port {self.rule.port}: {error.strerror}")
                await asyncio.sleep(RETRY_DELAY_S)
        with sock:
            self.is_bound = True
            self._on_status()
            while True:
                try:
                    await self._serve_until_changed(sock, switches_user=bool(settings.user))
                except OSError as error:
                    self._set_problem(f"not served: {error}; see `flynn -a router log`")
                    await asyncio.sleep(RETRY_DELAY_S)

    async def _serve_until_changed(self, sock: socket.socket, *, switches_user: bool) -> None:
        self._changed.clear()
        config = render(self.rule, sock.getsockname()[0], self._sessions_max)
        async with _running_nginx(config, sock, switches_user=switches_user) as process, asyncio.TaskGroup() as group:
            waits = [group.create_task(process.wait()), group.create_task(self._changed.wait())]
            done, _ = await asyncio.wait(waits, timeout=RETRY_DELAY_S, return_when=asyncio.FIRST_COMPLETED)
            if not done:  # nginx has accepted its configuration.
                self._set_problem("")
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            exit_status = process.returncode
            for task in waits:
                task.cancel()
        if exit_status is not None:
            raise ChildProcessError(f"nginx exited with status {exit_status}")

    def _set_problem(self, problem: str) -> None:
        if problem != self.problem:
            log.log(logging.ERROR if problem else logging.INFO, "route %s: %s", self.rule.route_id, problem or "served")
            self.problem = problem
            self._on_status()


class UdpRouter:
    """Runs an nginx for each UDP route. Failures are reported through `problems` and `on_problems`, and not raised."""

    def __init__(self, settings: HaproxySettings, on_problems: Callable[[], None]) -> None:
        self._settings = settings
        self._on_problems = on_problems
        self._rules: Sequence[UdpRule] = ()
        self._forwarders: dict[int, _Forwarder] = {}
        self._http3_ports: list[int] = []
        self._rules_changed = asyncio.Event()
        self._ports_changed = asyncio.Event()

    def update(self, rules: Sequence[UdpRule]) -> None:
        """Set the routes to serve, oldest first."""
        if rules != self._rules:
            self._rules = rules
            self._rules_changed.set()

    def set_has_http3(self, has_http3: bool) -> None:
        """Set whether HAProxy serves HTTP/3, whose port is published along with those of the routes."""
        if has_http3 != bool(self._http3_ports):
            self._http3_ports = [self._settings.https_port] if has_http3 else []
            self._ports_changed.set()

    def problems(self) -> dict[str, str]:
        """Return the problem of each route that is not served, by route ID."""
        excess = {
            rule.route_id: f"not served: a cluster can have only {ROUTES_MAX} UDP routes"
            for rule in self._rules[ROUTES_MAX:]
        }
        return excess | {f.rule.route_id: f.problem for f in self._forwarders.values() if f.problem}

    def backend_ports(self) -> set[int]:
        """Return the ports that datagrams may be forwarded to."""
        return {port for forwarder in self._forwarders.values() for _, port in forwarder.rule.servers}

    async def run(self) -> None:
        """Serve until cancelled, then stop every nginx."""
        tasks: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while await self._rules_changed.wait():
                self._rules_changed.clear()
                rules = {rule.port: rule for rule in self._rules[:ROUTES_MAX]}
                sessions_max = sessions_per_route(len(rules))
                for port in tasks.keys() - rules.keys():
                    tasks.pop(port).cancel()
                    del self._forwarders[port]
                for port, rule in rules.items():
                    if port not in tasks:
                        self._forwarders[port] = _Forwarder(rule, sessions_max, self._report_status)
                        tasks[port] = group.create_task(self._forwarders[port].run(self._settings))
                    self._forwarders[port].update(rule, sessions_max)
                self._report_status()

    def _report_status(self) -> None:
        self._ports_changed.set()
        self._on_problems()

    async def publish_ports(self, store: Store, host_ip: str) -> None:
        """Publish the bound ports until cancelled, so that hostd opens them to jobs."""
        key = ROUTED_UDP_PORTS_PREFIX + host_ip
        while True:
            self._ports_changed.clear()
            ports = self._http3_ports + sorted(port for port, f in self._forwarders.items() if f.is_bound)
            try:
                item, value = await store.get(key), msgspec.json.encode(ports)
                if (item.value if item else b"[]") != value:
                    await (store.put(key, value) if ports else store.delete(key))
                await self._ports_changed.wait()
            except ServiceError:
                await asyncio.sleep(RETRY_DELAY_S)
