"""git-receive: accept `git push` over SSH and turn it into a release.

Clients authenticate with SSH keys registered at the controller. They can push, fetch and transfer Git LFS objects for
the apps that their key allows. There is no shell, terminal, forwarding or SFTP. Connections, concurrent commands, login
time, and the size and duration of a push are limited. Any number of nodes can run an instance. They share repositories
through `buildpack.receive.bundles`. Clients connect through the router's TCP route 2222. The controller starts
other deploys through a second port (`buildpack.receive.remote.api`).

Usage: `python3 -m buildpack.receive.daemon [SSH_FD [API_FD] [CLIENT_FD]]`. With file descriptors, as passed by
`discovery.kit.activator`, the daemon exits when it is idle. Without them it listens on `PORT` until it is stopped.

Environment (defaults in parentheses):
    SSH_PRIVATE_KEYS: one or more host keys in PEM format.
    CONTROLLER_URL (https://controller.discoverd), CONTROLLER_KEY.
    BLOBSTORE_URL (https://blobstore.discoverd), BLOBSTORE_KEY.
    STORE_URL, STORE_CERT, STORE_KEY, STORE_CA: access to `/buildpack/` and to its own problems in the store.
    BUILD_ARTIFACT, STACK_ARTIFACT: the artifact IDs of the `build` and `stack` images.
    GIT_DATA (/data/repos), GIT_RESERVE_MIB (256): where repositories are stored, and the free space to keep.
    BUILD_DISK_MIB: the disk limit of a build (16384).
    BUILD_CACHE_MIB: the size limit of the build cache of an app without a Dockerfile (4096).
    SLUG_UNPACKED_MIB: the size limit of an unpacked slug (4096).
    BUILDS_MAX: the number of concurrent builds (derived from the node's cores and memory).
    ROUTER_TOKEN: the route's `proxy_token`.
    TLS_DIR: the CA bundle that verifies the controller and the blob store, and the certificate of the API.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import re
import shlex
import signal
import socket
import ssl
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import asyncssh
import msgspec

from buildpack.errors import PushRefused, RepositoryMissing
from buildpack.receive import lfs
from buildpack.receive.access import authorized_app
from buildpack.receive.audit import report_access
from buildpack.receive.bundles import RENEW_INTERVAL_S, BundleStore, GitLock, StoredChain
from buildpack.receive.cleanup import StorageCleanup
from buildpack.receive.fair_queue import FairSemaphore
from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.types import BuildSettings
from buildpack.receive.push import PUSH_TIMEOUT_S, REBUILD_OPTION, HookServer, Push
from buildpack.receive.remote.api import BuildApi
from buildpack.receive.remote.deploys import RemoteDeploys
from buildpack.receive.remote.fetch import BranchFetcher
from buildpack.receive.repositories import (
    GIT_STOP_TIMEOUT_S,
    Repositories,
    git_environment,
    limit_memory,
    wait_for_exit,
)
from buildpack.receive.ssh_server import CONNECTIONS_MAX, Pusher, SshAuthenticator, SshFrontend
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App
from controller.model.builds import GitAccess
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.errors import AppProtected
from controller.model.names import parse_app_name
from discovery import clock
from discovery.client import Store
from discovery.kit import activator
from discovery.kit import logging as wire_logging
from discovery.kit.activator import CLEANUP_INTERVAL_S
from discovery.kit.backoff import Backoff
from discovery.kit.heap import with_heap_trimming
from discovery.kit.sanitize import escape_controls
from discovery.kit.supervisor import Supervisor, supervise
from discovery.wire.acceptor import Acceptor, run_until_signal
from discovery.wire.errors import Forbidden, Invalid, ServiceError
from discovery.wire.tls.contexts import store_context
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.problems import FALLBACK_REPORT_TASK, REPORT_TASK, report_task_failures
from hostd.types.limits import MIB

log = logging.getLogger("buildpack.receive.daemon")  # __name__ is "__main__" here

COMMANDS_MAX = 32
KEY_COMMANDS_MAX = 16
KEY_REQUESTS_MAX = 64
"""The limit on one key's running and queued commands together."""
CHUNK_BYTES = 64 * 1024
GIT_SERVICES = ("git-receive-pack", "git-upload-pack", "git-lfs-transfer")
NOT_REBUILT_MESSAGE = b""" !     Nothing was rebuilt, because the push has no new commit.
 !     Run `git commit --allow-empty -m Rebuild`, and push again.
"""
OBJECTS_REFUSED_MESSAGE = b""" !     git refused the push before the build started. See its output above.
 !     If the history contains a corrupt object, find it with `git fsck --strict` and repair it with `git rebase`.
"""
REPOSITORY_LOST_MESSAGE = b""" !     This app's repository was lost: no node in the cluster has a copy.
 !     This push starts a new one. Push other branches and tags again if you need them.
"""
LINGER_S = 2 * PUSH_TIMEOUT_S
"""How long the daemon keeps running after a command starts. More pushes often follow, and git gc may be running."""
_PING_VALID_S = 0.2
"""One lookup of the controller serves a burst of requests. A controller that is being stopped drains for longer."""
_CLEANUP_BACKOFF = Backoff(max_s=60.0)
_PEM_BLOCK_PATTERN = re.compile(r"-----BEGIN [^-]+-----.+?-----END [^-]+-----", re.DOTALL)


@dataclass(frozen=True, kw_only=True)
class ReceiveSettings:
    """The daemon's configuration."""

    host_keys: str
    controller_url: str
    controller_key: str
    blobstore_url: str
    blobstore_key: str
    store_url: str
    store_tls: ssl.SSLContext | None = None
    controller_peer: ServicePeer | None = None
    blobstore_peer: ServicePeer | None = None
    api_keys: tuple[str, ...] = ()
    api_tls: TlsFiles | None = None
    data_dir: Path
    reserve_bytes: int
    builds_max: int
    router_token: str = ""
    idle_timeout_s: float = 5.0
    """How long to wait for the first command before exiting."""
    build: BuildSettings

    @classmethod
    def read(cls, environment: Mapping[str, str]) -> ReceiveSettings:
        """Read the settings from the job's environment. Raises `Invalid`."""
        get = environment.get
        try:
            return cls(
                host_keys=environment["SSH_PRIVATE_KEYS"],
                controller_url=get("CONTROLLER_URL", "https://controller.discoverd"),
                controller_key=environment["CONTROLLER_KEY"].split(",")[0],
                blobstore_url=get("BLOBSTORE_URL", "https://blobstore.discoverd"),
                blobstore_key=environment["BLOBSTORE_KEY"],
                store_url=environment["STORE_URL"],
                store_tls=store_context(environment),
                controller_peer=ServicePeer.from_environment("controller", environment),
                blobstore_peer=ServicePeer.from_environment("blobstore", environment),
                api_keys=tuple(environment["CONTROLLER_KEY"].split(",")),
                api_tls=TlsFiles.from_environment(environment, is_server=True),
                data_dir=Path(get("GIT_DATA", "/data/repos")),
                reserve_bytes=int(get("GIT_RESERVE_MIB", "256")) * MIB,
                builds_max=int(get("BUILDS_MAX", "0")) or default_builds_max(),
                router_token=get("ROUTER_TOKEN", ""),
                build=BuildSettings(
                    build_artifact=environment["BUILD_ARTIFACT"],
                    stack_artifact=environment["STACK_ARTIFACT"],
                    temp_disk_bytes=int(get("BUILD_DISK_MIB", "16384")) * MIB,
                    cache_bytes=int(get("BUILD_CACHE_MIB", "4096")) * MIB,
                    slug_unpacked_max_bytes=int(get("SLUG_UNPACKED_MIB", "4096")) * MIB,
                ),
            )
        except KeyError as error:
            raise Invalid(f"{error.args[0]} is not set") from error
        except ValueError as error:
            raise Invalid(f"invalid number in the environment: {error}") from error


def default_builds_max() -> int:
    """Return the default number of concurrent builds: two per core, at most one per 4 GiB, and at least three."""
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return max(3, min(2 * (os.cpu_count() or 1), memory_bytes // (4096 * MIB)))


def host_keys(text: str) -> list[asyncssh.SSHKey]:
    """Parse the server's private keys. Raises `Invalid`."""
    try:
        keys = [
            asyncssh.import_private_key(pem + "\n") for pem in _PEM_BLOCK_PATTERN.findall(text.replace("\\n", "\n"))
        ]
    except asyncssh.KeyImportError as error:
        raise Invalid(f"SSH_PRIVATE_KEYS: {error}") from error
    if not keys:
        raise Invalid("SSH_PRIVATE_KEYS contains no private key", hint="use the PEM format that ssh-keygen writes")
    return keys


@dataclass
class ClientInput:
    """What a client has sent to git, to explain a push that never reached the hook.

    A client that is up to date still sends its push options and shallow commits, but no NUL byte. The first ref update
    has one before its capabilities (gitprotocol-pack(5)).
    """

    has_updates: bool = False
    mentions_rebuild: bool = False

    def observe(self, chunk: bytes) -> None:
        """Take note of the next bytes."""
        if not self.has_updates:
            self.has_updates = b"\0" in chunk
            self.mentions_rebuild |= REBUILD_OPTION.encode() in chunk


@dataclass(frozen=True)
class GitCommand:
    """A parsed SSH command. `service` is `receive-pack`, `upload-pack`, or `lfs-transfer` with an `operation`."""

    service: str
    app: str
    operation: str = ""


def parse_command(command: str | None) -> GitCommand:
    """Parse the command that a git client sent. Raises `PushRefused`, or `InvalidName` for a bad app name."""
    if not command:
        raise PushRefused("authentication succeeded, but there is no shell access; use git push or git clone")
    try:
        argv = shlex.split(command)
    except ValueError:
        argv = []
    if argv[:1] == ["git"] and len(argv) == 3:
        argv = [f"git-{argv[1]}", argv[2]]
    service, *details = argv or [""]
    if service == "git-lfs-authenticate":
        raise PushRefused("large files need Git LFS 3.0 or newer", hint="check with: git lfs version")
    operations = ("upload", "download") if service == "git-lfs-transfer" else ("",)
    path, operation = (*details, "", "")[:2]
    if service not in GIT_SERVICES or len(details) > 2 or operation not in operations:
        raise PushRefused("only git push and git clone are supported")
    name = path.removeprefix("/").removesuffix("/").removesuffix(".git")
    return GitCommand(service.removeprefix("git-"), parse_app_name(name), operation)


class GitServer:
    """Serves git commands to authenticated clients."""

    def __init__(
        self,
        controller: ControllerClient,
        blobstore: BlobClient,
        repositories: Repositories,
        bundles: BundleStore,
        hooks: HookServer,
    ) -> None:
        self._controller = controller
        self._blobstore = blobstore
        self._repositories = repositories
        self._bundles = bundles
        self._hooks = hooks
        self._slots = FairSemaphore(COMMANDS_MAX, KEY_COMMANDS_MAX)
        self.linger_until_s = 0.0

    def linger(self) -> None:
        """Keep the daemon running for `LINGER_S`."""
        self.linger_until_s = clock.monotonic_s() + LINGER_S

    async def handle(self, process: asyncssh.SSHServerProcess[bytes]) -> None:
        """Run one client command, and report any error to the client."""

        async def report_position(position: int) -> None:
            process.stderr.write(f"Waiting for other pushes and clones: position {position} in the queue\n".encode())

        status = 1
        self.linger()
        connection = cast(SshAuthenticator, process.channel.get_connection().get_owner()).connection
        access = GitAccess(fingerprint=connection.fingerprint, address=connection.address)
        try:
            if self._slots.request_count(connection.fingerprint) >= KEY_REQUESTS_MAX:
                raise PushRefused(f"this key has {KEY_REQUESTS_MAX} pushes and clones in progress; try again later")
            with connection.busy():
                async with (
                    self._slots.slot(connection.fingerprint, report_position),
                    asyncio.timeout(PUSH_TIMEOUT_S) as deadline,
                ):
                    status = await self._serve(process, await connection.pusher(), deadline, access)
        except ServiceError as error:
            is_refused = isinstance(error, Forbidden) or access.outcome == "refused"
            access.outcome, access.error = "refused" if is_refused else "failed", error.code
            log.info("refused %s from %s: %s", connection.fingerprint, connection.address, error.message)
            _refuse(process, error)
        except TimeoutError:
            _refuse(process, PushRefused(f"the push timed out after {PUSH_TIMEOUT_S:g} s"))
        except (OSError, asyncssh.Error):
            log.info("client disconnected")
        except Exception:
            log.exception("command failed")
            _refuse(process, PushRefused("internal error; see the log of the gitreceive app"))
        else:
            if access.outcome == "interrupted" and not access.commit:  # Otherwise the hook decides.
                access.outcome = "failed" if status else "ok"
        await report_access(self._controller, access)
        with contextlib.suppress(OSError, asyncssh.Error):
            await process.stdout.drain()
            process.exit(status)

    async def _serve(
        self, process: asyncssh.SSHServerProcess[bytes], pusher: Pusher, deadline: asyncio.Timeout, access: GitAccess
    ) -> int:
        command: Any = process.command  # bytes when the session has no encoding
        request = parse_command(command.decode("utf-8", "replace") if isinstance(command, bytes) else command)
        access.app = request.app
        access.action = (
            "git_lfs" if request.operation else "git_fetch" if request.service == "upload-pack" else "git_push"
        )
        is_read = request.service == "upload-pack" or request.operation == "download"
        async with authorized_app(self._controller, pusher, access, is_read=is_read) as app:
            push = Push(app, self._repositories.path(app.id), pusher, deadline, access)
            return await self._run_command(process, request, push)

    async def _run_command(self, process: asyncssh.SSHServerProcess[bytes], request: GitCommand, push: Push) -> int:
        app, pusher, access = push.app, push.pusher, push.access
        if request.service == "upload-pack":
            if not self._hooks.is_recording(app.id):
                await self._bundles.update(app.id)
            log.info("clone of %s by %s", app.name, pusher)
            command = self._repositories.upload_command(self._repositories.path(app.id))
            return await _run_git_session(process, command, {})
        if "system" in app.meta:
            raise AppProtected(f"{app.name} is part of the platform and cannot be deployed by a push")
        if request.service == "lfs-transfer":
            log.info("LFS %s for %s by %s", request.operation, app.name, pusher)
            digests, scratch_dir = set(await self._bundles.last_push_lfs_digests(app.id)), self._repositories.directory
            if request.operation == "upload":  # an earlier push may have omitted objects that its build did not need
                digests &= await self._blobstore.all_digests()
            quota = await self._bundles.lfs_quota(app.id)
            return await lfs.LfsSession(
                process, request.operation, self._blobstore, digests, scratch_dir, quota
            ).serve()
        self._repositories.check_space()
        log.info("push to %s by %s", app.name, pusher)
        await report_access(self._controller, msgspec.structs.replace(access, outcome="started"))

        async def report(line: str) -> None:
            process.stderr.write(f"{escape_controls(line)}\n".encode())

        async with push.locks:
            if REVIEW_TEMPLATE_META_KEY not in app.meta:  # If it waits now, the client sees the other push's commit.
                await self._hooks.lock_target(push, app, report)
            async with self._bundles.lock(GitLock.REPOSITORY, app.id, push.description, report):
                push.stored_chain = await self._update_for_push(app, process)
            with self._hooks.registered(push) as token:
                return await self._receive_pack(process, push, token)

    async def _update_for_push(self, app: App, process: asyncssh.SSHServerProcess[bytes]) -> StoredChain:
        """Update the local copy of the repository, or start with an empty one if it is permanently lost."""
        try:
            return await self._bundles.update(app.id)
        except RepositoryMissing:
            stored_chain = await self._bundles.reset_if_lost(
                app.id, (await self._controller.send(GET_CLUSTER())).member_count
            )
            if stored_chain is None:
                raise
        log.warning("the repository of %s is lost; this push replaces it", app.name)
        process.stderr.write(REPOSITORY_LOST_MESSAGE)
        return stored_chain

    async def _receive_pack(self, process: asyncssh.SSHServerProcess[bytes], push: Push, token: str) -> int:
        """Run `git receive-pack`. The pre-receive hook decides whether the push is accepted."""
        extra_env = {"HOSTD_PUSH_TOKEN": token, "HOSTD_PUSH_SOCKET": str(self._hooks.socket_path)}
        sent = ClientInput()
        status = await _run_git_session(process, self._repositories.receive_command(push.repository), extra_env, sent)
        if sent.has_updates and not push.has_hook_run:
            push.access.outcome = "failed"
            process.stderr.write(OBJECTS_REFUSED_MESSAGE)
        elif sent.mentions_rebuild and not sent.has_updates:
            process.stderr.write(NOT_REBUILT_MESSAGE)
        if push.is_recording:  # Otherwise it lacks the lock, and has changed no ref.
            await self._repositories.pack_refs(push.repository)
        return 1 if push.deferred_error else status


class IdleExit:
    """Cleans up periodically, and ends the daemon when nothing needs it."""

    def __init__(
        self, server: GitServer, cleanup: StorageCleanup, acceptor: Acceptor, has_clients: Callable[[], bool]
    ) -> None:
        self._server = server
        self._cleanup = cleanup
        self._acceptor = acceptor
        self._has_clients = has_clients

    def start(self, supervisor: Supervisor, idle_timeout_s: float, *, is_cleanup_due: bool) -> None:
        """Start both loops. The daemon waits `idle_timeout_s` for its first command."""
        self._health = supervisor.health
        self._earliest_exit_s = clock.monotonic_s() + idle_timeout_s
        self._next_cleanup_s = clock.monotonic_s() + (0 if is_cleanup_due else CLEANUP_INTERVAL_S)
        supervisor.loop("cleanup", self._clean_up, backoff=_CLEANUP_BACKOFF)
        supervisor.loop("idle exit", self._exit_if_idle)

    async def _clean_up(self) -> float:
        if clock.monotonic_s() >= self._next_cleanup_s:
            await self._cleanup.run()
            self._next_cleanup_s = clock.monotonic_s() + CLEANUP_INTERVAL_S
        return self._next_cleanup_s - clock.monotonic_s()

    async def _exit_if_idle(self) -> float | None:
        now_s = clock.monotonic_s()
        remaining_s = max(self._earliest_exit_s, self._server.linger_until_s) - now_s
        # A failing task keeps the daemon running, because its problem would end with the process.
        # If only the two reports fail, there is no published problem to keep.
        failing_tasks = {failure.task for failure in self._health.problems()}
        has_problem = bool(failing_tasks) and failing_tasks != {REPORT_TASK, FALLBACK_REPORT_TASK}
        has_work = has_problem or now_s >= self._next_cleanup_s
        if remaining_s > 0 or has_work or self._acceptor.has_pending_handshakes or self._has_clients():
            return min(max(remaining_s, 1.0), LINGER_S)
        self._acceptor.stop_accepting()
        signal.raise_signal(signal.SIGTERM)
        return None


def _refuse(process: asyncssh.SSHServerProcess[bytes], error: ServiceError) -> None:
    """Report an error on stderr (`PushRefused`) or as an ERR packet, which avoids git's hint about access rights."""
    text = f"{error.message}\n{error.hint}".strip()
    with contextlib.suppress(OSError, asyncssh.Error):
        if isinstance(error, PushRefused):
            process.stderr.write(f"{text}\n".encode())
        else:
            payload = f"ERR {text}".encode()[:60000]
            process.stdout.write(b"%04x" % (len(payload) + 4) + payload)


async def _run_git_session(
    process: asyncssh.SSHServerProcess[bytes],
    command: list[str],
    extra_env: Mapping[str, str],
    sent: ClientInput | None = None,
) -> int:
    """Run git on the client's streams and return its exit status. Stop git and its hook if the client disconnects."""
    git = await asyncio.create_subprocess_exec(
        *command,
        env={**git_environment(), **extra_env},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        limit=CHUNK_BYTES * 4,
    )
    limit_memory(git.pid)
    assert git.stdin is not None
    assert git.stdout is not None
    assert git.stderr is not None
    try:
        async with asyncio.TaskGroup() as tasks:
            stdin_task = tasks.create_task(_relay_stdin(process, git.stdin, sent or ClientInput()))
            disconnect_task = tasks.create_task(_stop_on_disconnect(process, git))
            stdout_task = tasks.create_task(_relay(git.stdout, process.stdout))
            stderr_task = tasks.create_task(_relay(git.stderr, process.stderr))
            status = await git.wait()
            await asyncio.wait({stdout_task, stderr_task}, timeout=GIT_STOP_TIMEOUT_S)
            for task in (stdin_task, disconnect_task, stdout_task, stderr_task):
                task.cancel()
    finally:
        if git.returncode is None:
            _signal_group(git, signal.SIGKILL)
            await wait_for_exit(git)
    return status if status >= 0 else 128 - status


async def _relay_stdin(
    process: asyncssh.SSHServerProcess[bytes], stdin: asyncio.StreamWriter, sent: ClientInput
) -> None:
    with contextlib.suppress(OSError, asyncssh.Error):  # `_run_git_session` handles an exit of git or the client
        while chunk := await process.stdin.read(CHUNK_BYTES):
            sent.observe(chunk)
            stdin.write(chunk)
            await stdin.drain()
        stdin.close()


async def _relay(source: asyncio.StreamReader, target: asyncssh.SSHWriter[bytes]) -> None:
    with contextlib.suppress(OSError, asyncssh.Error):
        while chunk := await source.read(CHUNK_BYTES):
            target.write(chunk)
            await target.drain()


async def _stop_on_disconnect(process: asyncssh.SSHServerProcess[bytes], git: asyncio.subprocess.Process) -> None:
    await process.channel.wait_closed()
    _signal_group(git, signal.SIGTERM)
    await asyncio.sleep(GIT_STOP_TIMEOUT_S)
    _signal_group(git, signal.SIGKILL)


def _signal_group(git: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Signal git's process group, which contains only git and its children."""
    if git.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(git.pid, number)


def _controller_client(settings: ReceiveSettings) -> ControllerClient:
    return ControllerClient(
        settings.controller_url, settings.controller_key, peer=settings.controller_peer, ping_valid_s=_PING_VALID_S
    )


@asynccontextmanager
async def running(
    settings: ReceiveSettings,
    listener: socket.socket,
    clients: Sequence[socket.socket] = (),
    api_listener: socket.socket | None = None,
) -> AsyncIterator[int]:
    """Run git-receive on a listening socket and yield its port. `clients` are connections already accepted.

    When idle, it stops accepting and sends SIGTERM to this process. Later clients wait in the socket's backlog. The
    socket is closed on exit.
    """
    keys = host_keys(settings.host_keys)
    with listener, tempfile.TemporaryDirectory(prefix="git-receive-") as scratch_dir:
        repositories = Repositories(settings.data_dir, Path(scratch_dir, "hooks"), reserve_bytes=settings.reserve_bytes)
        repositories.open(may_have_crashed=not clients)  # the first run after a crash never has a client
        async with (
            BlobClient(settings.blobstore_url, settings.blobstore_key, peer=settings.blobstore_peer) as blobstore,
            _controller_client(settings) as controller,
            Store(settings.store_url, tls=settings.store_tls) as store,
        ):
            bundles = BundleStore(store, blobstore, repositories)
            builder = Builder(controller, blobstore, settings.build)
            hook_socket = Path(scratch_dir, "push.sock")
            hooks = HookServer(
                controller, builder, blobstore, repositories, bundles, hook_socket, builds_max=settings.builds_max
            )
            server = GitServer(controller, blobstore, repositories, bundles, hooks)
            ssh_server = SshFrontend(controller, settings.router_token, keys, server.handle)
            fetcher = BranchFetcher(builder, blobstore, settings.build)
            deploys = RemoteDeploys(controller, builder, fetcher, blobstore, bundles, hooks.build_slots)
            api = BuildApi(deploys, repositories, blobstore, settings.api_keys, server.linger)
            port = listener.getsockname()[1]
            ssh_clients = [client for client in clients if client.getsockname()[1] == port]
            api_clients = [client for client in clients if client not in ssh_clients]
            acceptor = Acceptor(listener, None, ssh_server.connection, CONNECTIONS_MAX)
            cleanup = StorageCleanup(controller, blobstore, repositories, bundles)
            idle_exit = IdleExit(server, cleanup, acceptor, lambda: bool(ssh_server.connections) or api.has_clients())
            async with (
                api.listening(api_listener, api_clients, settings.api_tls) if api_listener else nullcontext(),
                hooks.listening(),
                supervise() as supervisor,
            ):
                report_task_failures(supervisor, store, "gitreceive", socket.gethostname())
                unserved_clients = iter(ssh_clients)  # A restarted listener must not serve them again.
                supervisor.start("SSH listener", lambda: acceptor.serve(unserved_clients))
                supervisor.every("push locks", RENEW_INTERVAL_S, bundles.renew_leases)
                # An unauthenticated client must not be able to trigger a cluster-wide scan.
                idle_exit.start(supervisor, settings.idle_timeout_s, is_cleanup_due=not clients)
                try:
                    yield port
                finally:
                    ssh_server.close()


def main() -> None:
    """Run the daemon. It exits with status 0 when it is idle or receives SIGTERM."""
    wire_logging.configure()
    settings = ReceiveSettings.read(os.environ)
    listeners, clients = activator.inherited_sockets()
    if not listeners:
        settings, listeners = replace(settings, idle_timeout_s=math.inf), activator.listen_all()
    server = running(settings, listeners[0], clients, *listeners[1:])
    asyncio.run(with_heap_trimming(run_until_signal(server)))


if __name__ == "__main__":
    main()
