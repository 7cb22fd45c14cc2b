"""A store member built on stock pysyncobj, which is expected to fail the crash test.

It serves a small versioned key-value store through the subset of the etcd gateway that the test client uses. The
library is used as its documentation recommends, and is configured only through its own options. A failure is reported
as unknown unless it is documented to mean that the command was not applied. Reads go through the log unless
`--reads leader` is given.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, SyncObjConsumer, replicated
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from discovery.wire.http import server

NOT_APPLIED_REASONS = (FAIL_REASON.QUEUE_FULL, FAIL_REASON.MISSING_LEADER, FAIL_REASON.REQUEST_DENIED)
VersionedValue = tuple[str, int] | None


class ReplicatedKeys(SyncObjConsumer):  # type: ignore[misc]  # untyped library
    """Base64-encoded values and their versions. Each method returns the previous state."""

    def __init__(self) -> None:
        super().__init__()
        self.keys: dict[str, tuple[str, int]] = {}

    @replicated  # type: ignore[untyped-decorator]
    def get(self, key: str) -> VersionedValue:
        return self.keys.get(key)

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: str, value: str) -> VersionedValue:
        before = self.keys.get(key)
        self.keys[key] = (value, before[1] + 1 if before else 1)
        return before

    @replicated  # type: ignore[untyped-decorator]
    def swap(self, key: str, expected: str | None, value: str) -> tuple[bool, VersionedValue]:
        before = self.keys.get(key)
        if (before[0] if before else None) != expected:
            return False, before
        self.put(key, value, _doApply=True)
        return True, before

    @replicated  # type: ignore[untyped-decorator]
    def delete(self, key: str, end: str | None) -> list[tuple[str, str, int]]:
        deleted = [name for name in self.keys if (name == key if end is None else key <= name < end)]
        return [(name, *self.keys.pop(name)) for name in sorted(deleted)]

    @replicated  # type: ignore[untyped-decorator]
    def range(self, key: str, end: str) -> list[tuple[str, str, int]]:
        return [(name, *self.keys[name]) for name in sorted(self.keys) if key <= name < end]


class GatewayError(Exception):
    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class StockMember:
    """A `SyncObj` that runs its event loop in its own thread, which is the default."""

    def __init__(self, address: str, peers: list[str], directory: Path, compact_entries: int, reads: str) -> None:
        self.keys = ReplicatedKeys()
        self._read_mode = reads
        self.core = SyncObj(
            address,
            peers,
            SyncObjConf(
                journalFile=str(directory / "journal"),
                fullDumpFile=str(directory / "dump"),
                appendEntriesUseBatch=False,
                logCompactionMinEntries=compact_entries,
                commandsWaitLeader=False,
                connectionRetryTime=0.5,
            ),
            consumers=[self.keys],
        )

    async def replicate(self, method: Callable[..., None], *arguments: Any) -> Any:
        """Replicate a call and wait for its result."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[tuple[Any, int]] = loop.create_future()

        def set_result(result: Any, reason: int) -> None:
            if not future.done():
                future.set_result((result, reason))

        method(*arguments, callback=lambda result, reason: loop.call_soon_threadsafe(set_result, result, reason))
        async with asyncio.timeout(5.0):
            result, reason = await future
        if reason == FAIL_REASON.SUCCESS:
            return result
        raise GatewayError(14 if reason in NOT_APPLIED_REASONS else 4)

    async def read(self, key: str, end: str | None) -> list[tuple[str, str, int]]:
        if self._read_mode == "log":
            if end is not None:
                return [tuple(entry) for entry in await self.replicate(self.keys.range, key, end)]
            entry = await self.replicate(self.keys.get, key)
            return [(key, *entry)] if entry else []
        if not self.core._isLeader() or not self.core.isReady():
            raise GatewayError(14)
        keys = self.keys.keys
        return [(name, *keys[name]) for name in sorted(keys) if (name == key if end is None else key <= name < end)]


class StockGateway:
    """The subset of the etcd gateway that the test client uses."""

    def __init__(self, member: StockMember) -> None:
        self._member = member

    def application(self) -> server.Application:
        handlers = {
            "kv/range": self.range,
            "kv/put": self.put,
            "kv/deleterange": self.delete,
            "kv/txn": self.txn,
            "maintenance/status": self.status,
        }
        routes = [Route(f"/v3/{path}", self._endpoint(handler), methods=["POST"]) for path, handler in handlers.items()]
        return server.Application(routes)

    def _endpoint(self, handler: Callable[[Any], Any]) -> Callable[[Request], Any]:
        async def endpoint(request: Request) -> Response:
            try:
                return JSONResponse(await handler(await request.json()))
            except GatewayError as error:
                return JSONResponse({"code": error.code}, 503)
            except TimeoutError:
                return JSONResponse({"code": 4}, 504)

        return endpoint

    async def status(self, _: Any) -> Any:
        if not self._member.core.isReady() or self._member.core._getLeader() is None:
            raise GatewayError(14)
        return {"leader": str(self._member.core._getLeader()), "is_leader": self._member.core._isLeader()}

    async def range(self, body: Any) -> Any:
        return {"kvs": _kvs(await self._member.read(_decode_key(body["key"]), _range_end(body)))}

    async def put(self, body: Any) -> Any:
        before = await self._member.replicate(self._member.keys.put, _decode_key(body["key"]), body["value"])
        return {"prev_kv": _kvs([("", *before)])[0]} if before and body.get("prev_kv") else {}

    async def delete(self, body: Any) -> Any:
        deleted = await self._member.replicate(self._member.keys.delete, _decode_key(body["key"]), _range_end(body))
        return {"deleted": str(len(deleted)), "prev_kvs": _kvs([tuple(entry) for entry in deleted])}

    async def txn(self, body: Any) -> Any:
        key = _decode_key(body["compare"][0]["key"])
        expected = body["compare"][0]["value"] if body["compare"][0]["target"] == "VALUE" else None
        value = body["success"][0]["requestPut"]["value"]
        succeeded, before = await self._member.replicate(self._member.keys.swap, key, expected, value)
        if succeeded:
            return {"succeeded": True}
        return {"responses": [{"response_range": {"kvs": _kvs([(key, *before)] if before else [])}}]}


def _kvs(entries: list[tuple[str, str, int]]) -> list[dict[str, str]]:
    return [
        {"key": base64.b64encode(name.encode()).decode(), "value": value, "version": str(version)}
        for name, value, version in entries
    ]


def _decode_key(raw: str) -> str:
    return base64.b64decode(raw).decode()


def _range_end(body: Any) -> str | None:
    return _decode_key(body["range_end"]) if "range_end" in body else None


async def run(arguments: argparse.Namespace) -> None:
    arguments.directory.mkdir(parents=True, exist_ok=True)
    peers = [peer for peer in arguments.peers.split(",") if peer]
    member = StockMember(arguments.address, peers, arguments.directory, arguments.compact_entries, arguments.reads)
    async with server.listen_unix(StockGateway(member).application(), arguments.socket):
        await asyncio.Event().wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--socket", type=Path, required=True)
    parser.add_argument("--address", required=True)
    parser.add_argument("--peers", default="")
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--compact-entries", type=int, default=200)
    parser.add_argument("--reads", choices=["log", "leader"], default="log")
    logging.basicConfig(level=logging.WARNING)
    asyncio.run(run(parser.parse_args()))
