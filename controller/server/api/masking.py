"""Hide an app's secrets in the job output of a response, for a request whose path starts with `MASKED_PREFIX`.

The controller does this because a client may not be allowed to read the secrets. It protects a client from seeing them
by accident. It is not access control, since the same token can omit the prefix.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

import msgspec
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from controller import tables
from controller.model.builds import BUILD_COMMAND, PULL_COMMAND
from controller.model.masking import MASKED_PREFIX, MASKED_TEXT_CHARS_MAX, SecretMask, release_secrets
from controller.server.api.routing import ApiRequest
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.http.client import exchange_observer
from discovery.wire.http.server import Application
from hostd.types.jobs import JobSpec

_OUTPUT_FIELDS = frozenset({"text", "lines", "log", "error", "message", "reason", "hint", "remedies", "wait_reason"})
"""The fields that can quote a job. Others stay intact, as a variable's value may equal a name, a state or an ID."""
_PUBLIC_VARIABLES = frozenset(
    {"FLYNN_APP_ID", "FLYNN_APP_NAME", "FLYNN_COMMIT", "FLYNN_RELEASE_ID", "FLYNN_PROCESS_TYPE", "HOME", "PATH", "TERM"}
)
_BUILD_CREDENTIAL_SUFFIXES = ("_URL", "_TICKET", "_TOKEN")
_LOG_SLOTS_PER_MASK = 4
_EVENT_DATA = b"data: "


class MaskingApplication(Application):
    """An application that also serves each path under `MASKED_PREFIX`. See `ApiRequest.is_masked`."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["raw_path"].startswith(f"{MASKED_PREFIX}/".encode()):
            scope["raw_path"] = scope["raw_path"][len(MASKED_PREFIX) :]
            scope["is_masked"] = True
        await super().__call__(scope, receive, send)


async def call_masked(
    handler: Callable[[ApiRequest[Any]], Awaitable[object]], request: ApiRequest[Any], *, is_stream: bool
) -> object:
    """Call a handler and mask its response. If the secrets cannot be read, no change or stream starts."""
    if request.target_app is None:
        if is_stream:
            raise Invalid("only the streams of one app can be masked", hint=f"omit {MASKED_PREFIX} from the path")
        return await handler(request)
    masker = _ResponseMasker(request)
    with request.flow.log_buffer(_LOG_SLOTS_PER_MASK) if request.flow else nullcontext():
        if is_stream or request.http.method != "GET":
            await masker.load_secrets()
        if is_stream:
            return await handler(replace(request, http=replace(request.http, send=masker.send_events)))
        result = await handler(request)
        return result if isinstance(result, Response) else await masker.mask(msgspec.to_builtins(result))


class _ResponseMasker:
    """The secrets of one app, for the duration of one response."""

    def __init__(self, request: ApiRequest[Any]) -> None:
        self._request = request
        self._mask = SecretMask()
        self._is_current = False
        self._release_number: int | None = -1
        self._job_ids: set[str] = set()
        self._variable_hashes: set[int] = set()

    async def load_secrets(self) -> None:
        """Add the secrets that are new. Raises `RecordUnreadable`, `Unavailable` or `Conflict`."""
        backend, app = self._request.backend, self._request.app
        await backend.jobs.wait_for_hosts()
        # A log lasts as long as its job's spec, which still has a rotated password or a collected release's values.
        specs = [job.spec for job in backend.hosts.jobs_of(app.id) if job.spec.id not in self._job_ids]
        release_number = await tables.RELEASE_NUMBERS.get(backend.store.raw, app.id)
        if release_number != self._release_number:
            for release in await backend.store.history(app.id):
                await self._add(release_secrets(release))
        await self._add((await backend.store.resource_env(app.id)).items())
        for spec in specs:
            await self._add_job(spec)
        self._release_number, self._is_current = release_number, True

    async def _add_job(self, spec: JobSpec) -> None:
        await self._add(_job_secrets(spec))
        self._job_ids.add(spec.id)

    async def _add(self, variables: Iterable[tuple[str, str]]) -> None:
        for name, value in variables:
            # Releases and jobs mostly repeat each other's variables.
            if (variable_hash := hash((name, value))) not in self._variable_hashes:
                self._mask.add(name, value)
                self._variable_hashes.add(variable_hash)
                await _account_for_work(len(value) * 8)

    async def mask(self, value: Any, field: str = "") -> Any:
        """Return a decoded JSON value with masked `_OUTPUT_FIELDS`. In a remedy, every text is masked."""
        if isinstance(value, dict):
            is_remedy = field == "remedies"
            return {key: await self.mask(item, field if is_remedy else key) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [await self.mask(item, field) for item in value]
        if not (value and isinstance(value, str) and field in _OUTPUT_FIELDS):
            return value
        if not self._is_current:
            await self.load_secrets()
        await _account_for_work(self._mask.secret_count * (1 + min(len(value), MASKED_TEXT_CHARS_MAX) // 128))
        return self._mask.apply(value)

    async def send_events(self, message: Message) -> None:
        """Mask and send a part of a response, which consists of whole Server-Sent Events."""
        http = self._request.http
        try:
            if body := message.get("body"):
                message = {**message, "body": b"\n".join([await self._mask_line(line) for line in body.split(b"\n")])}
        except ServiceError as error:
            await http.write(b"event: error\n" + _EVENT_DATA + msgspec.json.encode(error.to_body()) + b"\n\n")
            await http.end_response()
            raise ConnectionAbortedError("the secrets cannot be read") from error
        await http.send(message)

    async def _mask_line(self, line: bytes) -> bytes:
        if not line.startswith(_EVENT_DATA):
            return line
        event = msgspec.json.decode(line.removeprefix(_EVENT_DATA))
        # A deploy can create secrets, such as those of app.json. Only the secrets of a known job cannot change.
        job_id = event.get("job_id")
        if job_id not in self._job_ids:
            self._is_current = False
            if job_id and "text" in event:  # A log line can arrive before the host's event about its job.
                await self._add_job((await self._request.backend.jobs.find(self._request.app, job_id)).spec)
        return _EVENT_DATA + msgspec.json.encode(await self.mask(event))


async def _account_for_work(equivalent_bytes: int) -> None:
    """Let other requests run. Charge significant work to the caller's share, like a transfer that takes as long."""
    charge = exchange_observer.get()
    if charge and equivalent_bytes > 1024:
        charge(equivalent_bytes)
    await asyncio.sleep(0)


def _job_secrets(spec: JobSpec) -> Iterator[tuple[str, str]]:
    if spec.args not in (BUILD_COMMAND, PULL_COMMAND):
        yield from (item for item in spec.env.items() if item[0] not in _PUBLIC_VARIABLES)
        return
    yield from (item for item in spec.env.items() if item[0].endswith(_BUILD_CREDENTIAL_SUFFIXES))
    with suppress(msgspec.DecodeError):  # The builder would not have started with this value.
        yield from msgspec.json.decode(spec.env.get("APP_ENV", "{}"), type=dict[str, str]).items()
