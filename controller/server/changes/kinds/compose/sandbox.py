"""Resolve and translate compose projects in a job, whose limits contain whatever a project makes it do.

Assume that a project's author controls the job. It has no keys, grants, volumes or log, and runs as nobody on a
read-only image. Without an app, it reaches no team's ports. Its reply is applied only with the author's permissions.
The translation runs there too, because port ranges and long values can make it cost any amount of time and memory.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TypeVar
from weakref import WeakValueDictionary

import msgspec

from controller import tables
from controller.compose.types import (
    CheckoutOrder,
    CheckoutPreview,
    CheckoutResult,
    ComposeReply,
    ProjectTranslation,
    ResolveOrder,
    TranslateOrder,
    check_service_count,
)
from controller.model.compose import ComposeResolution
from controller.model.errors import NoHosts
from controller.model.programs import python_arguments
from controller.state.dashboard import dashboard_app
from controller.state.fleet import translate
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.observed import claim_of
from controller.state.fleet.placement import PlacementConstraints, place
from controller.state.jobs.service import CALLER_GRACE_S, AppJobs
from controller.state.jobs.tasks import ONE_OFF_KIND
from controller.state.store import ControllerStore
from discovery.kit.stored_task import Attempt, StoredTask
from discovery.wire.attach import frames
from discovery.wire.errors import Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.fields import DECODE_ERRORS
from discovery.wire.http.client import exchange_observer
from discovery.wire.http.server import MessageSocket, iter_frames
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB, Resources

T = TypeVar("T")

JOB_COMMAND = ("python3", *python_arguments("compose"))
CHECKOUT_JOB_COMMAND = ("python3", *python_arguments("checkout"))
JOBS_MAX = 4
TIMEOUT_S = 60.0
CHECKOUT_TIMEOUT_S = 300.0
"""That job also receives a commit's files, unpacks them and reads them all."""
REPLY_MAX_BYTES = 4 * MIB
REPLY_ELEMENTS_MAX = 200_000
"""Estimated from the punctuation, because a decoded element can take a hundred times its size in memory."""
_LIMITS = Resources(memory_bytes=256 * MIB, temp_disk_bytes=64 * MIB, cpu_quota_millicores=1000, pids_max=256)
_CHECKOUT_DISK_BYTES = 5 * 1024 * MIB
"""A commit may have 4 GiB. Only what is written takes space on the node."""
_PAYLOAD_MAX_BYTES = frames.FRAME_MAX_BYTES - 2
_TOO_LARGE_HINT = "use fewer aliases and ports, or split the project"


def commits_caller(team_id: str) -> str:
    """Return the caller for the jobs of a team's commits. With one for each project, a team could occupy all slots."""
    return f"commits of {team_id}"


class ComposeSandbox:
    """Runs at most `JOBS_MAX` jobs at a time, and one for each user. `caller` is the name of a principal."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._jobs = jobs
        self._slots = asyncio.Semaphore(JOBS_MAX)
        self._caller_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def resolve(self, caller: str, order: ResolveOrder) -> ComposeResolution:
        """Run Compose on a project's files."""
        return await self.call(caller, order, ComposeReply[ComposeResolution])

    async def read_checkout(self, caller: str, order: CheckoutOrder, archive: AsyncIterator[bytes]) -> CheckoutResult:
        """Run Compose on the project in a tar archive."""
        return await self.call(caller, order, ComposeReply[CheckoutResult], CHECKOUT_JOB_COMMAND, archive=archive)

    async def preview_checkout(
        self, caller: str, order: CheckoutOrder, archive: AsyncIterator[bytes]
    ) -> CheckoutPreview:
        """Run Compose on the project in a tar archive, if it has one, even if required variables have no value."""
        order = msgspec.structs.replace(order, is_preview=True)
        return await self.call(caller, order, ComposeReply[CheckoutPreview], CHECKOUT_JOB_COMMAND, archive=archive)

    async def translate(self, caller: str, order: TranslateOrder) -> ProjectTranslation:
        """Translate a project to app configurations."""
        translation = await self.call(caller, order, ComposeReply[ProjectTranslation])
        check_service_count(max(len(translation.apps), len(translation.steps)))  # A plan compares them in pairs.
        return translation

    @asynccontextmanager
    async def turn(self, caller: str) -> AsyncIterator[None]:
        """Wait until the caller may run a job that counts against no quota."""
        user = caller.partition("/")[0]  # A token's name follows that of its user.
        async with self._caller_locks.setdefault(user, asyncio.Lock()), self._slots:
            yield

    async def call(
        self,
        caller: str,
        order: msgspec.Struct,
        into: type[ComposeReply[T]],
        command: tuple[str, ...] = JOB_COMMAND,
        *,
        inherits_proxy: bool = False,
        archive: AsyncIterator[bytes] | None = None,
    ) -> T:
        """Pass an order to a program in a new job. Raises `Invalid` for the program's error, or `ServiceError`.

        An `archive` follows the order, which is then one line of the job's input.
        """
        async with self.turn(caller):
            spec = await self._spec(command, inherits_proxy=inherits_proxy)
            if archive:
                limits = msgspec.structs.replace(_LIMITS, temp_disk_bytes=_CHECKOUT_DISK_BYTES)
                spec = msgspec.structs.replace(spec, resources=limits)
            output = await self._run(spec, _input(order, archive), CHECKOUT_TIMEOUT_S if archive else TIMEOUT_S)
        if charge := exchange_observer.get():
            charge(len(output))
        if sum(map(output.count, b"{[,")) > REPLY_ELEMENTS_MAX:
            raise Invalid(f"the project expands to over {REPLY_ELEMENTS_MAX} elements", hint=_TOO_LARGE_HINT)
        with suppress(*DECODE_ERRORS):
            reply = msgspec.json.decode(output, type=into)
            if reply.error:  # The job has read untrusted files, so any remedies in its reply are dropped.
                raise Invalid(reply.error.message, hint=reply.error.hint)
            if reply.result:
                return reply.result
        raise Invalid("the job that reads the compose file gave no valid result", hint="check the file")

    async def _spec(self, command: tuple[str, ...], *, inherits_proxy: bool) -> JobSpec:
        app = await dashboard_app(self._store)
        if app is None or not app.release_id:
            message = "Compose is part of the dashboard's image, and this cluster has no dashboard"
            raise NotFound(message, hint="try again after a restore has finished, or else run `hostd doctor` on a node")
        artifacts = await self._store.artifacts((await self._store.release(app.id, app.release_id)).artifact_ids)
        return JobSpec(
            id=f"compose-{secrets.token_hex(5)}",
            layers=translate.layers_of(artifacts),
            args=command,
            inherits_proxy=inherits_proxy,
            env={"PATH": translate.DEFAULT_PATH} | translate.config_of(artifacts).env,
            user="65534:65534",
            has_stdin=True,
            has_log=False,
            read_only_paths=("/",),
            resources=_LIMITS,
            stop_grace_s=1,
        )

    async def _run(self, spec: JobSpec, request: AsyncIterator[bytes], timeout_s: float) -> bytes:
        await self._jobs.wait_for_hosts()
        # It reserves no memory. Otherwise a node whose memory is all reserved could not deploy a lower limit.
        constraints = PlacementConstraints(("", ""), claim_of((), (), _LIMITS, is_platform=True))
        if not (host_id := place(constraints, self._hosts.fleet.hosts_by_load())):
            raise NoHosts("no node can run the job that reads the compose file", hint="run `hostd doctor` on a node")
        host = self._hosts.by_id[host_id].client
        # The task stops the job if this controller dies.
        task = StoredTask(timeout_s=timeout_s + CALLER_GRACE_S, state="running", attempt=Attempt(spec.id, host_id))
        await tables.TASKS.put(self._store.raw, f"{ONE_OFF_KIND}/{spec.id}", task)
        try:
            await self._jobs.start(host_id, spec)
            async with asyncio.timeout(timeout_s), host.attach(spec.id) as websocket:
                return await _exchange(websocket, request)
        except TimeoutError:
            raise Invalid(f"the compose file was not read within {timeout_s:g} s", hint=_TOO_LARGE_HINT) from None
        except OSError as error:
            raise Unavailable(f"node {host_id} was lost while it read the compose file", hint="try again") from error
        finally:
            with suppress(ServiceError):  # This has no effect on a job that has ended.
                await host.stop(spec.id, timeout_s=5)


async def _input(order: msgspec.Struct, archive: AsyncIterator[bytes] | None) -> AsyncIterator[bytes]:
    yield msgspec.json.encode(order) + b"\n"
    if archive:
        async for chunk in archive:
            yield chunk


async def _exchange(websocket: MessageSocket, request: AsyncIterator[bytes]) -> bytes:
    """Send the job's input, and return its output. Its error output is dropped, because it can quote secrets."""
    with suppress(OSError):  # The last frame says why the job has ended early.
        async for chunk in request:
            for start in range(0, len(chunk), _PAYLOAD_MAX_BYTES):
                payload = chunk[start : start + _PAYLOAD_MAX_BYTES]
                await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, payload)))
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"")))
    output, received_bytes = bytearray(), 0
    async for frame in iter_frames(websocket):
        match frame:
            case frames.DataFrame(stream, payload):
                received_bytes += len(payload)
                if received_bytes > REPLY_MAX_BYTES:
                    raise Invalid(f"the project expands to over {REPLY_MAX_BYTES // MIB} MiB", hint=_TOO_LARGE_HINT)
                if stream == frames.STDOUT:
                    output += payload
            case frames.ExitFrame(0):
                return bytes(output)
            case frames.ExitFrame(status):
                hint = f"it may have exceeded {_LIMITS.memory_bytes // MIB} MiB of memory; {_TOO_LARGE_HINT}"
                raise Invalid(f"the job that reads the compose file exited with status {status}", hint=hint)
            case frames.ErrorFrame(body):
                raise ServiceError.from_body(body)
    raise ConnectionError("the host closed the connection")
