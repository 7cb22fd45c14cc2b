"""git-receive: takes `git push` over SSH, as a job of the platform, and turns it into a release.

The controller has the SSH keys of those who may push. A client may run `git-receive-pack` and `git-upload-pack` on apps
that its key may use, and nothing else: no shell, terminal, forwarding or files. Connections, commands, the time to log
in, and the size and duration of a push are limited. Every node may have one: what they know of a repository is in
`buildpack.receive.bundles`. Reached through the router's TCP route 2222. `buildpack.receive.activator` starts it as
`python3 -m buildpack.receive.daemon LISTENING_FD [CLIENT_FD]`, and it ends when it is idle. Without arguments it
listens at
`PORT`, and stays.

Environment: `SSH_PRIVATE_KEYS` (PEM, one or more), `CONTROLLER_URL` (https://controller.discoverd),
`CONTROLLER_KEY`, `BLOBSTORE_URL` (https://blobstore.discoverd), `BLOBSTORE_KEY`, `STORE_URL`, `STORE_CERT`, `STORE_KEY`
and `STORE_CA` (discovery's store, of which it needs `/buildpack/`), `BUILD_ARTIFACT` and `STACK_ARTIFACT`
(ids of the images' artifacts), `GIT_DATA` (/data/repos), `BUILD_MEMORY_MIB` (2048), `BUILD_DISK_MIB` (16384),
`BUILD_CACHE_MIB` (4096, of each app), `SLUG_UNPACKED_MIB` (4096, at most), `GIT_RESERVE_MIB` (256),
`BUILDS_MAX` (how many builds at a time; by default what fits the machine), `ROUTER_TOKEN` (the route's `proxy_token`),
`TLS_DIR` (the CA bundle that verifies the controller and the blob store).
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
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import asyncssh

from buildpack.errors import PushRefused, RepositoryMissing
from buildpack.receive import activator, lfs
from buildpack.receive.activator import TIDY_EVERY_S
from buildpack.receive.build import Builder, BuildSettings
from buildpack.receive.bundles import History, Seen
from buildpack.receive.fair_queue import Places
from buildpack.receive.push import PUSH_TIMEOUT_S, Hooks, Push
from buildpack.receive.repositories import Repositories, git_environment, limit_memory
from buildpack.receive.ssh_server import CONNECTIONS_MAX, Doorkeeper, Login, Pusher
from buildpack.types import Recorded
from controller.blobstore.client import Shelf
from controller.client import ControllerClient
from controller.errors import AppNotFound, AppProtected
from controller.types import App, parse_app_name
from discovery.client import Store
from discovery.wire import clock
from discovery.wire import logging as wire_logging
from discovery.wire.acceptor import Acceptor, run_until_signal
from discovery.wire.errors import Invalid, NotFound, ServiceError
from discovery.wire.tls.contexts import client_context
from discovery.wire.tls.services import ServicePeer
from hostd.types import MIB

log = logging.getLogger("buildpack.receive.daemon")  # it is started as __main__

COMMANDS_MAX = 32
KEY_COMMANDS_MAX = 16
KEY_WISHES_MAX = 64
"""Commands that run or wait."""
CHUNK_BYTES = 64 * 1024
SERVICES = ("git-receive-pack", "git-upload-pack", "git-lfs-transfer")
NOTHING_TO_PUSH = b"0000"
"""What a client sends if its branches are here already."""
OBJECTS_REFUSED = b""" !     git refused the push before anything was built; its lines above say why.
 !     If an object of your history is broken, `git fsck --strict` finds it, and `git rebase` can repair it.
"""
REPOSITORY_LOST = b""" !     This app's repository was lost: no node of the cluster has it.
 !     This push starts a new one. Push other branches and tags again if you need them.
"""
STAY_S = 2 * PUSH_TIMEOUT_S
"""How long the daemon stays after a command began: more pushes tend to follow, and git may pack in the background."""
UNNAMED_KEEP_S = 2 * PUSH_TIMEOUT_S
"""How long a blob stays that nobody names: a push names its bundle only once the release serves."""
GIT_STOP_S = 5.0
_PEM = re.compile(r"-----BEGIN [^-]+-----.+?-----END [^-]+-----", re.DOTALL)


@dataclass(frozen=True, kw_only=True)
class Settings:
    """What the daemon is told."""

    host_keys: str
    controller_url: str
    controller_key: str
    blobstore_url: str
    blobstore_key: str
    store_url: str
    store_tls: ssl.SSLContext | None = None
    controller_peer: ServicePeer | None = None
    blobstore_peer: ServicePeer | None = None
    data: Path
    reserve_bytes: int
    builds_max: int
    router_token: str = ""
    idle_s: float = 5.0
    """How long it waits for a first command before it ends."""
    build: BuildSettings

    @classmethod
    def read(cls, environment: Mapping[str, str]) -> Settings:
        """Read the job's environment. Raises `Invalid`."""
        get = environment.get
        try:
            build_memory_bytes = int(get("BUILD_MEMORY_MIB", "2048")) * MIB
            return cls(
                host_keys=environment["SSH_PRIVATE_KEYS"],
                controller_url=get("CONTROLLER_URL", "https://controller.discoverd"),
                controller_key=environment["CONTROLLER_KEY"].split(",")[0],
                blobstore_url=get("BLOBSTORE_URL", "https://blobstore.discoverd"),
                blobstore_key=environment["BLOBSTORE_KEY"],
                store_url=environment["STORE_URL"],
                store_tls=_store_tls(environment),
                controller_peer=ServicePeer.from_environment("controller", environment),
                blobstore_peer=ServicePeer.from_environment("blobstore", environment),
                data=Path(get("GIT_DATA", "/data/repos")),
                reserve_bytes=int(get("GIT_RESERVE_MIB", "256")) * MIB,
                builds_max=int(get("BUILDS_MAX", "0")) or builds_that_fit(build_memory_bytes),
                router_token=get("ROUTER_TOKEN", ""),
                build=BuildSettings(
                    build_artifact=environment["BUILD_ARTIFACT"],
                    stack_artifact=environment["STACK_ARTIFACT"],
                    memory_bytes=build_memory_bytes,
                    temp_disk_bytes=int(get("BUILD_DISK_MIB", "16384")) * MIB,
                    cache_bytes=int(get("BUILD_CACHE_MIB", "4096")) * MIB,
                    slug_unpacked_bytes_max=int(get("SLUG_UNPACKED_MIB", "4096")) * MIB,
                ),
            )
        except KeyError as error:
            raise Invalid(f"{error.args[0]} is not set") from error
        except ValueError as error:
            raise Invalid(f"the environment has a wrong number: {error}") from error


def _store_tls(environment: Mapping[str, str]) -> ssl.SSLContext | None:
    if "STORE_CERT" not in environment:
        return None
    authority = Path(environment["STORE_CA"]).read_text(encoding="ascii")
    return client_context(environment["STORE_CERT"], environment["STORE_KEY"], authority)


def builds_that_fit(build_memory_bytes: int) -> int:
    """Return how many builds this machine runs at a time: two a core, in half of its memory, but three at least."""
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return max(3, min(2 * (os.cpu_count() or 1), memory_bytes // (2 * build_memory_bytes)))


def host_keys(text: str) -> list[asyncssh.SSHKey]:
    """Read the server's private keys. Raises `Invalid`."""
    try:
        keys = [asyncssh.import_private_key(pem + "\n") for pem in _PEM.findall(text.replace("\\n", "\n"))]
    except asyncssh.KeyImportError as error:
        raise Invalid(f"SSH_PRIVATE_KEYS: {error}") from error
    if not keys:
        raise Invalid("SSH_PRIVATE_KEYS holds no private key", hint="PEM, as ssh-keygen writes it")
    return keys


@dataclass
class Sent:
    """How much a client has sent to git."""

    count_bytes: int = 0


@dataclass(frozen=True)
class Request:
    """A command that we know: `service` is `receive-pack`, `upload-pack`, or `lfs-transfer` with its `operation`."""

    service: str
    app: str
    operation: str = ""


def parse_command(command: str | None) -> Request:
    """Read what the client's git asks for. Raises `PushRefused`, or `InvalidName` for the app."""
    if not command:
        raise PushRefused("you are known here, but there is no shell: only git push and git clone work")
    try:
        words = shlex.split(command)
    except ValueError:
        words = []
    if words[:1] == ["git"] and len(words) == 3:
        words = [f"git-{words[1]}", words[2]]
    service, *details = words or [""]
    if service == "git-lfs-authenticate":
        raise PushRefused("large files need Git LFS 3.0 or newer", hint="git lfs version")
    operations = ("upload", "download") if service == "git-lfs-transfer" else ("",)
    path, operation = (*details, "", "")[:2]
    if service not in SERVICES or len(details) > 2 or operation not in operations:
        raise PushRefused("only git push and git clone work here")
    name = path.removeprefix("/").removesuffix("/").removesuffix(".git")
    return Request(service.removeprefix("git-"), parse_app_name(name), operation)


class GitServer:
    """Serves git to clients that have logged in."""

    def __init__(
        self,
        controller: ControllerClient,
        shelf: Shelf,
        repositories: Repositories,
        history: History,
        hooks: Hooks,
    ) -> None:
        self._controller = controller
        self._shelf = shelf
        self._repositories = repositories
        self._history = history
        self._hooks = hooks
        self._places = Places(COMMANDS_MAX, KEY_COMMANDS_MAX)
        self._needed_until_s = 0.0

    async def handle(self, process: asyncssh.SSHServerProcess[bytes]) -> None:
        """Serve one command of a client, who is also told what is wrong with it."""

        async def say(position: int) -> None:
            process.stderr.write(f"Waiting for other pushes and clones: number {position} in the queue\n".encode())

        status = 1
        self._needed_until_s = max(self._needed_until_s, clock.monotonic_s() + STAY_S)
        connection = cast(Login, process.channel.get_connection().get_owner()).connection
        try:
            if self._places.wishes(connection.fingerprint) >= KEY_WISHES_MAX:
                raise PushRefused(f"this key has {KEY_WISHES_MAX} pushes and clones under way; try again later")
            with connection.busy():
                async with self._places.held(connection.fingerprint, say), asyncio.timeout(PUSH_TIMEOUT_S) as deadline:
                    status = await self._serve(process, await connection.pusher(), deadline)
        except ServiceError as error:
            log.info("%s from %s is refused: %s", connection.fingerprint, connection.address, error.message)
            _refuse(process, error)
        except TimeoutError:
            _refuse(process, PushRefused(f"the push took longer than {PUSH_TIMEOUT_S:g} s"))
        except (OSError, asyncssh.Error):
            log.info("a client went away")
        except Exception:
            log.exception("a command failed")
            _refuse(process, PushRefused("internal error; the log of the gitreceive app has the cause"))
        with contextlib.suppress(OSError, asyncssh.Error):
            await process.stdout.drain()
            process.exit(status)

    async def _serve(self, process: asyncssh.SSHServerProcess[bytes], pusher: Pusher, deadline: asyncio.Timeout) -> int:
        command: Any = process.command  # bytes when the session has no encoding
        request = parse_command(command.decode("utf-8", "replace") if isinstance(command, bytes) else command)
        app = await self._app(request.app, pusher)
        if request.service == "upload-pack":
            if not self._hooks.is_taking(app.id):
                await self._history.update(app.id)
            log.info("clone of %s by %s", app.name, pusher)
            command = self._repositories.upload_command(self._repositories.path(app.id))
            return await _bridge(process, command, {})
        if "system" in app.meta:
            raise AppProtected(f"{app.name} is part of the platform: it is not deployed by a push")
        if request.service == "lfs-transfer":
            log.info("%s of large files of %s by %s", request.operation, app.name, pusher)
            files, folder = set(await self._history.files(app.id)), self._repositories.folder
            if request.operation == "upload":  # a push may leave out what the app does not need
                files &= await self._shelf.all_kept()
            quota = await self._history.lfs_quota(app.id)
            return await lfs.Transfer(process, request.operation, self._shelf, files, folder, quota).serve()
        self._repositories.check_space()
        log.info("push to %s by %s", app.name, pusher)
        push = Push(app, self._repositories.path(app.id), pusher, deadline)
        with self._hooks.admitted(push) as token:
            async with self._history.claimed(app.id, lambda text: process.stderr.write(f"{text}\n".encode())):
                push.seen = await self._update_for_push(app, process)
                return await self._take(process, push, token)

    async def _update_for_push(self, app: App, process: asyncssh.SSHServerProcess[bytes]) -> Seen:
        """Bring this node's copy up to date, or start with an empty one if the repository is lost for good."""
        try:
            return await self._history.update(app.id)
        except RepositoryMissing:
            seen = await self._history.restart_if_lost(app.id, (await self._controller.cluster()).member_count)
            if seen is None:
                raise
        log.warning("the repository of %s is lost; this push replaces it", app.name)
        process.stderr.write(REPOSITORY_LOST)
        return seen

    async def _take(self, process: asyncssh.SSHServerProcess[bytes], push: Push, token: str) -> int:
        """Let git take a push; our hook has the last word."""
        extra = {"HOSTD_PUSH_TOKEN": token, "HOSTD_PUSH_SOCKET": str(self._hooks.socket)}
        sent = Sent()
        status = await _bridge(process, self._repositories.receive_command(push.repository), extra, sent)
        if sent.count_bytes > len(NOTHING_TO_PUSH) and not push.has_hook_run:
            process.stderr.write(OBJECTS_REFUSED)
        await self._repositories.pack_refs(push.repository)
        return status

    async def tidy_until_idle(self, idle_s: float, has_clients: Callable[[], bool]) -> None:
        """Tidy now and then until no client is connected; stay at least `idle_s`, and `STAY_S` after each command."""
        self._needed_until_s = max(self._needed_until_s, clock.monotonic_s() + idle_s)
        while True:
            next_s = clock.monotonic_s() + TIDY_EVERY_S
            while clock.monotonic_s() < next_s:
                await asyncio.sleep(min(1.0, TIDY_EVERY_S))
                if clock.monotonic_s() > self._needed_until_s and not has_clients():
                    return
            await self.tidy()

    async def tidy(self) -> None:
        """Remove what is of deleted apps, and keep anew the repositories whose bundles are missing."""
        try:
            recorded = await self._history.all()
            uploads = await self._history.lfs_uploads()  # before the blobs, so that a new upload is not seen as gone
            blobs = await self._forget_blobs()
            await self._history.forget_lfs_uploads(uploads, blobs)
            for id in sorted({*self._repositories.ids(), *recorded}):
                await self._look_after(id, recorded.get(id), blobs)
        except ServiceError as error:
            log.info("repositories and slugs cannot be looked through: %s", error)

    async def _forget_blobs(self) -> set[str]:
        """Remove blobs that nobody names (their app was deleted, or their push failed); return the digests of all."""
        kept = {place: {blob.digest for blob in await self._shelf.kept(place)} for place in await self._shelf.places()}
        named = {layer.digest for artifact in await self._controller.artifacts() for layer in artifact.layers}
        for recorded in (await self._history.all()).values():
            named |= {*recorded.files, *(bundle.digest for bundle in recorded.bundles)}
        for place, digests in kept.items():
            for digest in sorted(digests - named):
                await self._shelf.drop_kept(place, digest, min_age_s=UNNAMED_KEEP_S)
        return set().union(*kept.values())

    async def _look_after(self, id: str, recorded: Recorded | None, blobs: set[str]) -> None:
        is_here = id in self._repositories.ids()
        try:
            await self._controller.app(id)
            if is_here and not (recorded and blobs.issuperset(bundle.digest for bundle in recorded.bundles)):
                async with self._history.claimed(id, log.info):
                    await self._history.keep_whole(id, recorded)
        except AppNotFound:
            log.info("app %s is deleted: removing its repository", id)
            await self._history.forget(id)
            if is_here:
                await self._repositories.remove(id)
        except ServiceError as error:
            log.info("the repository of app %s cannot be looked after: %s", id, error)

    async def _app(self, name: str, pusher: Pusher) -> App:
        try:
            app = await self._controller.app(name)
        except (AppNotFound, NotFound) as error:
            pusher.check(name, None)
            raise AppNotFound(f"there is no app named {name!r}", hint=f"to make it: flynn create {name}") from error
        pusher.check(name, app)
        return app


def _refuse(process: asyncssh.SSHServerProcess[bytes], error: ServiceError) -> None:
    """Report an error to git in its own protocol, so that it prints nothing about access rights, or on stderr."""
    text = f"{error.message}\n{error.hint}".strip()
    with contextlib.suppress(OSError, asyncssh.Error):
        if isinstance(error, PushRefused):
            process.stderr.write(f"{text}\n".encode())
        else:
            payload = f"ERR {text}".encode()[:60000]
            process.stdout.write(b"%04x" % (len(payload) + 4) + payload)


async def _bridge(
    process: asyncssh.SSHServerProcess[bytes], command: list[str], extra: Mapping[str, str], sent: Sent | None = None
) -> int:
    """Run git between the client's streams; if the client disconnects, git and its hook are stopped."""
    git = await asyncio.create_subprocess_exec(
        *command,
        env={**git_environment(), **extra},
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
            feed = tasks.create_task(_feed(process, git.stdin, sent or Sent()))
            watch = tasks.create_task(_end_with_client(process, git))
            out = tasks.create_task(_relay(git.stdout, process.stdout))
            err = tasks.create_task(_relay(git.stderr, process.stderr))
            status = await git.wait()
            await asyncio.wait({out, err}, timeout=GIT_STOP_S)
            for task in (feed, watch, out, err):
                task.cancel()
    finally:
        _signal_group(git, signal.SIGKILL)
    return status if status >= 0 else 128 - status


async def _feed(process: asyncssh.SSHServerProcess[bytes], stdin: asyncio.StreamWriter, sent: Sent) -> None:
    with contextlib.suppress(OSError, asyncssh.Error):  # git or the client has ended; `_bridge` handles both
        while chunk := await process.stdin.read(CHUNK_BYTES):
            sent.count_bytes += len(chunk)
            stdin.write(chunk)
            await stdin.drain()
        stdin.close()


async def _relay(source: asyncio.StreamReader, target: asyncssh.SSHWriter[bytes]) -> None:
    with contextlib.suppress(OSError, asyncssh.Error):
        while chunk := await source.read(CHUNK_BYTES):
            target.write(chunk)
            await target.drain()


async def _end_with_client(process: asyncssh.SSHServerProcess[bytes], git: asyncio.subprocess.Process) -> None:
    await process.channel.wait_closed()
    _signal_group(git, signal.SIGTERM)
    await asyncio.sleep(GIT_STOP_S)
    _signal_group(git, signal.SIGKILL)


def _signal_group(git: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Signal git and the programs that it started; its group is its own."""
    if git.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(git.pid, number)


@asynccontextmanager
async def running(
    settings: Settings, listening: socket.socket, clients: Sequence[socket.socket] = ()
) -> AsyncIterator[int]:
    """Run git-receive on a socket, which it closes, and yield its port; `clients` have been accepted already.

    Once it is idle it sends this process a SIGTERM. Who connects from then on waits in the socket's backlog.
    """
    keys = host_keys(settings.host_keys)
    with listening, tempfile.TemporaryDirectory(prefix="git-receive-") as scratch:
        repositories = Repositories(settings.data, Path(scratch, "hooks"), reserve_bytes=settings.reserve_bytes)
        repositories.open(may_have_crashed=not clients)  # the first run after a crash never has a client
        shelf = Shelf(settings.blobstore_url, settings.blobstore_key, peer=settings.blobstore_peer)
        async with (
            ControllerClient(
                settings.controller_url, settings.controller_key, peer=settings.controller_peer
            ) as controller,
            Store(settings.store_url, tls=settings.store_tls) as store,
        ):
            history = History(store, shelf, repositories)
            builder = Builder(controller, shelf, settings.build)
            hooks = Hooks(
                controller, builder, repositories, history, Path(scratch, "push.sock"), builds_max=settings.builds_max
            )
            server = GitServer(controller, shelf, repositories, history, hooks)
            doorkeeper = Doorkeeper(
                controller,
                settings.router_token,
                server_host_keys=keys,
                process_factory=server.handle,
                encoding=None,
                line_editor=False,
                allow_pty=False,
                agent_forwarding=False,
                x11_forwarding=False,
                keepalive_interval=30,
                keepalive_count_max=4,
                server_version="hostd",
            )
            door = Acceptor(listening, None, doorkeeper.connection, CONNECTIONS_MAX)

            async def tidy() -> None:
                if not clients:  # or any stranger could have the whole cluster looked through
                    await server.tidy()
                await server.tidy_until_idle(
                    settings.idle_s, lambda: door.has_pending_handshakes or bool(doorkeeper.connections)
                )
                door.stop_accepting()
                signal.raise_signal(signal.SIGTERM)

            async with hooks.listening(), asyncio.TaskGroup() as tasks:
                background = [tasks.create_task(work) for work in (door.serve(clients), history.renew(), tidy())]
                try:
                    yield listening.getsockname()[1]
                finally:
                    for task in background:
                        task.cancel()
                    doorkeeper.close()


def main() -> None:
    """Start the daemon; it ends with the status 0 when it is idle, as when it is told to."""
    wire_logging.configure()
    settings = Settings.read(os.environ)
    if sys.argv[1:]:
        listening, *clients = (socket.socket(fileno=int(number)) for number in sys.argv[1:])
        listening.setblocking(False)
    else:  # as in older manifests, of which operators may have copies
        settings, listening, clients = replace(settings, idle_s=math.inf), activator.listen(), []
    asyncio.run(run_until_signal(running(settings, listening, clients)))


if __name__ == "__main__":
    main()
