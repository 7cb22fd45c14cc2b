"""Deploy new apps in child processes, which outlive the browser's request, and keep their output in memory."""

from __future__ import annotations

import asyncio
import codecs
import logging
import os
import re
import secrets
import signal
import ssl
import sys
import tempfile
from asyncio.subprocess import PIPE
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from controller.server.changes.appconfig.creation import ControllerAccess, CreationOrder, CreationResult
from discovery import clock
from discovery.client import resolve
from discovery.kit.supervisor import Supervisor, supervise
from discovery.wire.errors import Conflict
from discovery.wire.http.sync_client import SyncHttpClient

log = logging.getLogger(__name__)

RUNNING_MAX, RUNNING_PER_OWNER_MAX = 6, 2
KEPT_MAX, KEPT_PER_OWNER_MAX = 50, 10
OUTPUT_LENGTH_MAX = 200_000
RESULT_MAX_BYTES = 256 * 1024
RUN_TIMEOUT_S, RETENTION_S, KEEP_AWAKE_INTERVAL_S = 7200.0, 3600.0, 60.0
_TERMINAL_CONTROL = re.compile(r"\x1b\[[0-9;:?]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f]")


@dataclass(kw_only=True)
class AppCreation:
    """One attempt to plan or deploy. `output` is the end of the `output_length` characters that it has printed."""

    owner: str
    order: CreationOrder
    id: str = field(default_factory=lambda: secrets.token_hex(16))
    started_at: float = field(default_factory=clock.now_s)
    output: str = ""
    output_length: int = 0
    result: CreationResult | None = None
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set and replaced at each change."""

    @property
    def state(self) -> str:
        if self.result is None:
            return "deploying" if self.order.build or self.order.confirmed_plan else "planning"
        return "failed" if self.result.error else "planned" if self.result.plan else "done"

    def output_from(self, position: int) -> str:
        return self.output[max(0, position - self.output_length + len(self.output)) :]

    def append(self, text: str) -> None:
        text = _TERMINAL_CONTROL.sub("", text)
        self.output = (self.output + text)[-OUTPUT_LENGTH_MAX:]
        self.output_length += len(text)
        self._notify()

    def finish(self, result: CreationResult) -> None:
        self.result = result
        self._notify()

    def _notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()


class AppCreations:
    """The running and recent attempts of all users, oldest first."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._creations: dict[str, AppCreation] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def owned_by(self, owner: str) -> list[AppCreation]:
        return [creation for creation in self._creations.values() if creation.owner == owner]

    def start(self, owner: str, order: CreationOrder, access: ControllerAccess, origin: str) -> AppCreation:
        """Start an attempt, which fails at once if too many are running. Raises `Conflict` for a duplicate."""
        own_names = [item.order.name for item in self.owned_by(owner) if item.result is None]
        if order.name in own_names:
            raise Conflict(f"{order.name} is already in progress", hint="follow it under New app")
        creation = AppCreation(owner=owner, order=order)
        running_count = sum(item.result is None for item in self._creations.values())
        if running_count >= RUNNING_MAX or len(own_names) >= RUNNING_PER_OWNER_MAX:
            creation.finish(CreationResult(error="too many new apps are in progress", hint="retry when one has ended"))
        self._make_space(self.owned_by(owner), KEPT_PER_OWNER_MAX)
        self._make_space(list(self._creations.values()), KEPT_MAX)
        self._creations[creation.id] = creation
        self._tasks[creation.id] = self._supervisor.once("new app", lambda: self._run(creation, access, origin))
        self._tasks[creation.id].add_done_callback(lambda _: self._forget(creation))
        return creation

    def _forget(self, creation: AppCreation) -> None:
        del self._tasks[creation.id]
        self._creations.pop(creation.id, None)
        if creation.result is None:
            creation.finish(CreationResult(error="the deploy ended unexpectedly", hint="check the app"))

    def _make_space(self, creations: list[AppCreation], count_max: int) -> None:
        if len(creations) >= count_max:
            self._remove(next(item for item in creations if item.result))

    def _remove(self, creation: AppCreation) -> None:
        del self._creations[creation.id]
        self._tasks[creation.id].cancel()

    async def _run(self, creation: AppCreation, access: ControllerAccess, origin: str) -> None:
        async with supervise(self._supervisor.health) as supervisor:
            supervisor.queue("keep awake", lambda _: _keep_awake(origin)).add_after(creation.id, KEEP_AWAKE_INTERVAL_S)
            creation.finish(creation.result or await _result_of(creation, access))
            if creation.state != "failed":
                supervisor.cancel()
            await asyncio.sleep(RETENTION_S)


async def _result_of(creation: AppCreation, access: ControllerAccess) -> CreationResult:
    try:
        with tempfile.TemporaryDirectory() as directory:
            async with asyncio.timeout(RUN_TIMEOUT_S):
                return msgspec.json.decode(await _run_process(creation, access, directory), type=CreationResult)
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("the process that deploys %s gave no result: %r", creation.order.name, error)
        reason = "took too long" if isinstance(error, TimeoutError) else "ended unexpectedly"
        return CreationResult(error=f"the deploy {reason}", hint="a rollout that has started continues; check the app")


async def _run_process(creation: AppCreation, access: ControllerAccess, directory: str) -> bytes:
    # A compose file can interpolate the environment, so the credentials go through a pipe.
    env = {"PATH": os.environ.get("PATH", os.defpath), "PYTHONPATH": _import_path()}
    args = (sys.executable, "-uP", "-Xutf8", "-m", "controller.cli.unattended")
    with tempfile.TemporaryFile() as result:
        process = await asyncio.create_subprocess_exec(
            *args, stdin=PIPE, stdout=result, stderr=PIPE, cwd=directory, env=env, start_new_session=True
        )
        assert process.stdin is not None
        assert process.stderr is not None
        try:
            process.stdin.write(msgspec.json.encode((access, creation.order)))
            process.stdin.close()
            decoder = codecs.getincrementaldecoder("utf-8")("replace")
            while chunk := await process.stderr.read(OUTPUT_LENGTH_MAX):
                creation.append(decoder.decode(chunk))
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()
        result.seek(0)
        return result.read(RESULT_MAX_BYTES)


def _import_path() -> str:
    return os.pathsep.join(str(Path(entry).absolute()) for entry in sys.path)


async def _keep_awake(origin: str) -> float:
    """Request the dashboard through a router at intervals. Without an open page, it would be put to sleep."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # No secret is sent, and no response is used.
    for host, _ in (await resolve("router"))[:1]:
        client = SyncHttpClient(origin, connect_to=host, tls=context, timeout_s=5)
        await asyncio.to_thread(client.request, "GET", "/ping")
    return KEEP_AWAKE_INTERVAL_S
