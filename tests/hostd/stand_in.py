"""Stand-ins for the daemons and programs of a node, at their real sockets and paths."""

from __future__ import annotations

import asyncio
import inspect
import io
import os
import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, cast

import msgspec
import pytest
from starlette.requests import Request

from discovery.client import Services, Store
from discovery.daemon import Daemon
from discovery.kit.supervisor import Supervisor
from discovery.raft.member import Member
from discovery.types import Instance, StoreMember, StoreStatus
from discovery.wire.errors import NotFound, Unavailable
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_unix, routes_of
from discovery.wire.tls.certificates import CLIENT_AUTH, SERVER_AUTH, create_self_signed
from hostd.cli.main import main
from hostd.client import NodeRecords
from hostd.config import HostdConfig, load, with_host_ip
from hostd.node import ca, rotation, self_update, state_format, tls_listener
from hostd.node.cluster import join
from hostd.node.identity import ensure_key, node_uuid
from hostd.tables import REDUNDANT_VOLUMES, VOLUMES
from hostd.types.cluster import HostStatus, Node
from hostd.types.jobs import Job, JobSpec
from hostd.types.platform import API_VERSION, HOST_SERVICE
from hostd.types.volumes import VolumeRecord
from tests.support.memory_store import MemoryMember
from tests.support.ports import free_port
from tests.support.supervised import run_supervised

T = TypeVar("T")
OLD, NEW = "0" * 12, "1" * 12
"""Version IDs."""
HOST_STATUS = HostStatus(
    host_id="a", version="1", host_ip="127.0.0.1", subnet="", bridge="", nat_backend="", cgroup_version=2,
    running_job_count=0, discovery="",
)  # fmt: skip


def write_script(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def make_job(id: str, status: Any = "running", **spec: Any) -> Job:
    return Job(spec=JobSpec(id=id, layers=(), args=("/bin/true",), **spec), host_id="a", status=status)


async def create_identity(config: HostdConfig) -> Node:
    """Create a node's ID and key without the cost of a subprocess, and return its record."""
    uuid = node_uuid(config)
    config.tls_dir.mkdir(exist_ok=True)
    config.node_pem.write_bytes(create_self_signed(uuid, purposes=(SERVER_AUTH, CLIENT_AUTH)).pem)
    return Node(id=config.host_id, uuid=uuid, address=config.host_ip, certificate=await ensure_key(config))


class CannedApi:
    """Records each request, and looks up its response by `METHOD PATH`. An exception is raised, a function called."""

    def __init__(self) -> None:
        self.responses: dict[str, Any] = {}
        self.requests: list[str] = []

    async def handle(self, request: RequestContext) -> Any:
        query, body = request.raw.url.query, await cast(Request, request.raw).body()
        key = f"{request.method} {request.target}"
        self.requests.append(f"{key}?{query}".rstrip("?") + f" {body.decode()}".rstrip())
        response = self.responses.get(key, NotFound(f"no response for {key}") if request.method == "GET" else None)
        response = response() if inspect.isroutine(response) else response
        response = await response if inspect.isawaitable(response) else response
        if isinstance(response, Exception):
            raise response
        return response

    def endpoints(self) -> list[Endpoint]:
        return [Endpoint(method, "/{path:path}", self.handle, "") for method in ("GET", "POST", "PUT", "DELETE")]

    def changes(self) -> list[str]:
        return [request for request in self.requests if not request.startswith("GET")]


class HostdResult(NamedTuple):
    status: int
    stdout: str
    stderr: str


class StandInNode:
    """The node `a`. `api` replaces hostd. The store is in memory, and `raft` replaces its status and membership API."""

    def __init__(
        self, directory: Path, stack: AsyncExitStack, patch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        self.directory, self._stack, self._patch, self._capsys = directory, stack, patch, capsys
        self.api, self.raft = CannedApi(), CannedApi()
        self.has_quorum = True
        self._settings: dict[str, object] = {"state_dir": directory / "state", "run_dir": directory}
        self.configure(host_id="a", host_ip="127.0.0.1", subnet="10.77.0.0/24", peer_port=free_port())
        self.set_store_status("a")

    def configure(self, **settings: object) -> None:
        """Change `config` and the settings file that commands read."""
        self._settings |= settings
        file = self.directory / "hostd.toml"
        file.write_text("".join(f'{name} = "{value}"\n' for name, value in self._settings.items()))
        self._patch.setenv("HOSTD_CONFIG", str(file))
        self.config = with_host_ip(load())

    def set_store_status(self, voters: str, *, learners: str = "", **fields: Any) -> None:
        """Each letter is a member. The first voter is the leader."""
        members = [StoreMember(id=id, is_voter=id in voters, is_leader=id == voters[0]) for id in voters + learners]
        defaults: dict[str, Any] = {"role": "follower", "store_id": "first", "leader_id": voters[0], "members": members}
        self.raft.responses["GET /status"] = StoreStatus(member_id="a", **defaults | fields)

    async def open(self) -> None:
        config = self.config
        for directory in (config.state_dir, config.discovery_socket.parent, config.api_socket.parent / "nodes"):
            directory.mkdir(parents=True)
        state_format.initialize(config.state_dir)
        member = MemoryMember([])
        daemon = Daemon.from_member(cast(Member, member))
        member.on_leader.notify(member.status())
        store_app = daemon.application()
        self._store_router, self._store_routes = store_app.router, store_app.router.routes
        for method, path in (("GET", "/status"), ("POST", "/members/{id}/{action}")):
            self._store_routes[:0] = routes_of(Endpoint(method, path, self.raft.handle, ""))
        self.start(run_supervised(daemon.start))
        await self.enter(listen_unix(store_app, config.discovery_socket))
        await self._serve(self.api, config.api_socket)
        self.store = await self.enter(Store(f"unix://{config.discovery_socket}"))
        self.services = await self.enter(Services(f"unix://{config.discovery_socket}"))
        self.records = NodeRecords(self.store)

    def set_quorum(self, has_quorum: bool) -> None:
        """Without a quorum, the store refuses to read or write keys."""

        async def refuse(_: RequestContext) -> None:
            raise Unavailable("no leader")

        refusing_routes = [] if has_quorum else routes_of(Endpoint("POST", "/v3/{path:path}", refuse, ""))
        self._store_router.routes = [*refusing_routes, *self._store_routes]
        self.has_quorum = has_quorum

    async def enter(self, context: AbstractAsyncContextManager[T]) -> T:
        """Enter a context until the test ends."""
        return await self._stack.enter_async_context(context)

    async def enter_closing(self, resource: T) -> T:
        """Await the resource's `close` when the test ends."""
        self._stack.push_async_callback(cast(Any, resource).close)
        return resource

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a task until the test ends. Its exception fails the test."""
        task = asyncio.create_task(coroutine)  # noqa: TID251 — a task group cannot span a fixture's setup and teardown

        async def stop() -> None:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

        self._stack.push_async_callback(stop)
        return task

    def supervise(self, start: Callable[[Supervisor], object]) -> asyncio.Task[None]:
        """Run a component's tasks until the test ends, or until the returned task is cancelled."""
        return self.start(run_supervised(start))

    async def _serve(self, api: CannedApi, path: Path) -> None:
        await self.enter(listen_unix(application("stand-in", "0", api.endpoints(), api_version=API_VERSION), path))

    async def add_peer(self, node_id: str, responses: dict[str, Any]) -> CannedApi:
        """Serve another node's API where this node's proxy to it listens."""
        api = CannedApi()
        api.responses = responses
        await self._serve(api, self.config.api_socket.parent / f"nodes/{node_id}.sock")
        return api

    async def register(self, node_id: str, ttl_s: int = 3600) -> int:
        """Register a node's hostd under a new lease, and return the lease."""
        lease = await self.store.lease_grant(ttl_s)
        await self.services.register(Instance(service=HOST_SERVICE, id=node_id, host="192.0.2.1", port=1), lease=lease)
        return lease

    async def add_database(self, *node_ids: str) -> None:
        """Record the volumes of a database, which has its primary on the first node. Another call replaces them."""
        for number, node_id in enumerate(node_ids):
            volume = VolumeRecord(
                app_id="pg", app_name="pg", name=f"member-{number}", id=node_id, host_id=node_id, state="ready"
            )
            await self.store.put(f"{VOLUMES.prefix}pg.{volume.name}", msgspec.json.encode(volume))
        await self.store.put(REDUNDANT_VOLUMES.key("pg"), msgspec.json.encode(node_ids[1:]))

    async def hostd(self, command: str) -> HostdResult:
        """Run the `hostd` command in a thread. Virtual time stands still meanwhile."""
        return HostdResult(await asyncio.to_thread(main, command.split()), *self._capsys.readouterr())

    def add_program(self, name: str, script: str) -> None:
        """Put a shell script first on `PATH`."""
        write_script(self.directory / "bin" / name, script)
        self._patch.setenv("PATH", f"{self.directory}/bin", prepend=os.pathsep)

    def install(self, *, running: str, boot: str) -> None:
        """Make this process an installed version. The installation prefix is `directory`."""
        self._patch.setattr(self_update, "INSTALL_PREFIX", self.directory)
        self._patch.setattr(self_update, "_VERSION_DIR", self_update.version_dir(running))
        self._patch.setattr(self_update, "SOURCE_DIR", self_update.version_dir(running) / "source")
        for version in (running, boot):
            (self_update.version_dir(version) / "source").mkdir(parents=True, exist_ok=True)
            (self_update.version_dir(version) / ".program").touch()
        (self.directory / "venv").unlink(missing_ok=True)
        (self.directory / "venv").symlink_to(f"programs/{boot}")

    def end_updates_with(self, outcome: str) -> Path:
        """Replace the update process with one that ends at once. Return a file that has a line for each start."""
        starts_file = self.directory / "update-starts"
        starts_file.touch()
        self.add_program("setsid", f"echo >>{starts_file}; sed -i s/running/{outcome}/ {self.directory}/update.json")
        return starts_file

    def run_ca_in_process(self) -> None:
        """Avoid the subprocess of `run_ca`, which costs more than the rest of a test."""

        async def run_ca(*args: str, stdin: bytes = b"") -> bytes:
            with self._patch.context() as patch, redirect_stdout(io.StringIO()) as stdout:
                patch.setattr(sys, "stdin", io.StringIO(stdin.decode()))
                assert ca.main(args) == 0
            return stdout.getvalue().encode()

        for module in (tls_listener, join, rotation):
            self._patch.setattr(module, "run_ca", run_ca)
