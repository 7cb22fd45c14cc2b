"""A client for one member's etcd JSON gateway that classifies every failure by its outcome.

A request counts as `refused`, meaning certainly not applied, only if the connection could not be established or the
member returned gRPC UNAVAILABLE (14). Timeouts, broken connections and unrecognized responses count as `unknown`. The
revision is 0 if the implementation under test does not report one.
"""

from __future__ import annotations

import base64
import math
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from discovery.wire.errors import DeadlineExceeded, Unavailable
from discovery.wire.http.client import HttpClient
from tests.discovery.crash import values
from tests.discovery.crash.checkers.history import Observation, RequestOutcome
from tests.support.web import HttpSession

UNAVAILABLE, DEADLINE_EXCEEDED = 14, 4


class RequestFailed(Exception):
    """A request failed. `outcome` indicates whether it may have been applied."""

    def __init__(self, outcome: RequestOutcome, reason: str, *, is_invalid_response: bool = False) -> None:
        super().__init__(f"{outcome}: {reason}")
        self.outcome = outcome
        self.is_invalid_response = is_invalid_response
        """Whether the response itself is a bug: an internal error or an unparsable body."""


@dataclass(frozen=True)
class OperationResult:
    """The key's state as observed by an operation, whether the operation succeeded, and its revision."""

    observed: Observation | None
    succeeded: bool = True
    revision: int = 0


class GatewayClient:
    """A client for one member."""

    def __init__(self, socket: Path, timeout_s: float = 2.0) -> None:
        self._timeout_s = timeout_s
        self._http = HttpClient(f"unix://{socket}", timeout_s=timeout_s)
        self._session = HttpSession(unix=str(socket))

    async def close(self) -> None:
        await self._http.close()

    async def get(self, key: str, *, is_serializable: bool = False, is_raw: bool = False) -> OperationResult:
        """Read a key. With `is_raw`, the value is not decoded or verified."""
        body: dict[str, Any] = {"key": _base64(key.encode())}
        if is_serializable:
            body["serializable"] = True
        reply = await self.call("kv/range", body)
        return OperationResult(_observation(reply.get("kvs", []), is_raw=is_raw), True, _revision(reply))

    async def put(self, key: str, value: bytes, *, wants_previous: bool, lease: int = 0) -> OperationResult:
        body: dict[str, Any] = {"key": _base64(key.encode()), "value": _base64(value)}
        if wants_previous:
            body["prev_kv"] = True
        if lease:
            body["lease"] = str(lease)
        reply = await self.call("kv/put", body)
        return OperationResult(
            _observation([reply["prev_kv"]] if "prev_kv" in reply else []) if wants_previous else None,
            True,
            _revision(reply),
        )

    async def delete(self, key: str) -> OperationResult:
        reply = await self.call("kv/deleterange", {"key": _base64(key.encode()), "prev_kv": True})
        return OperationResult(_observation(reply.get("prev_kvs", [])), True, _revision(reply))

    async def delete_prefix(self, prefix: str) -> None:
        await self.call("kv/deleterange", {"key": _base64(prefix.encode()), "range_end": _base64(_prefix_end(prefix))})

    async def swap(self, key: str, expected: bytes | None, value: bytes) -> OperationResult:
        """Write the key if it has the expected value (`None`: if it does not exist). Otherwise read it."""
        key_field = {"key": _base64(key.encode())}
        compare: dict[str, Any] = {"target": "VALUE", "result": "EQUAL", "value": _base64(expected or b"")}
        if expected is None:
            compare = {"target": "VERSION", "result": "EQUAL", "version": "0"}
        reply = await self.call(
            "kv/txn",
            {
                "compare": [key_field | compare],
                "success": [{"requestPut": key_field | {"value": _base64(value)}}],
                "failure": [{"requestRange": key_field}],
            },
        )
        if reply.get("succeeded", False):
            return OperationResult(None, True, _revision(reply))
        return OperationResult(
            _observation(reply["responses"][0]["response_range"].get("kvs", [])), False, _revision(reply)
        )

    async def range(self, prefix: str, *, is_serializable: bool = False) -> tuple[dict[str, Observation], int]:
        """Return all keys under a prefix, and the revision at which they were read."""
        body: dict[str, Any] = {"key": _base64(prefix.encode()), "range_end": _base64(_prefix_end(prefix))}
        if is_serializable:
            body["serializable"] = True
        reply = await self.call("kv/range", body)
        keys: dict[str, Observation] = {}
        for kv in reply.get("kvs", []):
            observed = _observation([kv])
            keys[base64.b64decode(kv["key"]).decode()] = observed
        return keys, _revision(reply)

    async def grant(self, ttl_s: int) -> int:
        """Create a lease and return its ID."""
        return int((await self.call("lease/grant", {"TTL": str(ttl_s)}))["ID"])

    async def keep_alive(self, lease: int) -> bool:
        """Renew a lease and return whether it exists."""
        return int((await self.call("lease/keepalive", {"ID": str(lease)}))["result"].get("TTL", 0)) > 0

    async def stream_lines(self, path: str, body: dict[str, Any]) -> AsyncGenerator[Any, None]:
        """Open a stream and yield its decoded lines.

        Raises:
            RequestFailed: The stream could not be opened, or it broke.
        """
        try:
            async with self._session.post(f"/v3/{path}", msgspec.json.encode(body)) as response:
                if response.status != 200:
                    _decode_response(response.status, await response.read())
                while line := await response.line(math.inf):
                    yield _decode_response(200, line)
        except (ConnectionRefusedError, FileNotFoundError) as error:
            raise RequestFailed("refused", str(error)) from error
        except OSError as error:
            raise RequestFailed("unknown", repr(error)) from error

    async def call(self, path: str, body: dict[str, Any]) -> Any:
        """Send one request and return the decoded response. Raise `RequestFailed` on failure."""
        try:
            status, raw = await self._http.exchange(
                "POST", f"/v3/{path}", data=msgspec.json.encode(body), timeout_s=self._timeout_s
            )
        except DeadlineExceeded as error:
            raise RequestFailed("unknown", repr(error)) from error
        except Unavailable as error:
            raise RequestFailed("refused", str(error)) from error
        return _decode_response(status, raw)


def _decode_response(status: int, raw: bytes) -> Any:
    try:
        body = msgspec.json.decode(raw)
    except msgspec.MsgspecError as error:
        raise RequestFailed("unknown", f"{status}: {raw[:200]!r}", is_invalid_response=True) from error
    if status == 200:
        return body
    code = body.get("code") if isinstance(body, dict) else None
    is_invalid_response = code not in (UNAVAILABLE, DEADLINE_EXCEEDED)
    raise RequestFailed(
        "refused" if code == UNAVAILABLE else "unknown",
        f"{status}: {raw[:200]!r}",
        is_invalid_response=is_invalid_response,
    )


def _observation(kvs: list[dict[str, Any]], *, is_raw: bool = False) -> Observation:
    if not kvs:
        return Observation(None, 0)
    if is_raw:
        return Observation(None, int(kvs[0].get("version", 0)))
    return Observation(values.decode(base64.b64decode(kvs[0].get("value", ""))), int(kvs[0].get("version", 0)))


def _revision(reply: dict[str, Any]) -> int:
    return int(reply.get("header", {}).get("revision", 0))


def _base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()


def _prefix_end(prefix: str) -> bytes:
    raw = prefix.encode()
    return raw[:-1] + bytes((raw[-1] + 1,))
