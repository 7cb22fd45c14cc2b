"""Imports from a real Redis 8 into the image's Valkey."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from controller.appliances.providers import valkey_import
from discovery.wire.errors import Conflict, Invalid
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.snapshot_servers import SnapshotServer
from tests.controller.appliances.providers.valkey_support import LIBRARY
from tests.controller.appliances.providers.valkey_support import origin as origin
from tests.controller.appliances.providers.valkey_support import valkey_image as valkey_image
from tests.support import machine
from tests.support.ports import free_port
from vagrant.lab.import_sources import redis_8

pytestmark = [pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.slow, pytest.mark.timeout(600)]
BINARY = b"\xff\0\r\n"
WRITES = (
    b"SET %b %b EX 86400" % (BINARY, BINARY), b"SET empty ", b"RPUSH list b a b", b"SADD set 2 1", b"HSET hash a 1",
    b"ZADD ranks 0.1 a -inf b 1e-300 c", b"EXPIRE ranks 500", b"PFADD visitors a b", b"GEOADD map 13.4 52.5 Berlin",
    b"XADD log 1-1 a 1 a 2", b"XADD log 2-1 b 1", b"XADD log 10-1 c 1", b"XADD log 11-1 d 1",
    b"XGROUP CREATE log readers 0", b"XGROUP CREATE log idle $", b"XGROUP CREATECONSUMER log idle nobody",
    b"XREADGROUP GROUP readers one COUNT 3 STREAMS log >", b"XACK log readers 1-1", b"XCLAIM log readers two 0 10-1",
    b"XDEL log 2-1 11-1", b"XGROUP CREATE new readers $ MKSTREAM", b"SELECT 15", b"SET other 1",
    b"RPUSH long " + b" ".join(b"%d" % number for number in range(2500)),
    b"MSET " + b" ".join(b"%d" % number for number in range(2500)),
)  # fmt: skip
READS = (
    b"GET " + BINARY, b"GET empty", b"TTL empty", b"LRANGE list 0 -1", b"SMEMBERS set", b"HGETALL hash",
    b"ZRANGE ranks 0 -1 WITHSCORES", b"PFCOUNT visitors", b"GEOHASH map Berlin", b"XRANGE log - +", b"XINFO GROUPS log",
    b"XPENDING log readers", b"XINFO GROUPS new", b"FCALL one 0", b"DBSIZE", b"SELECT 15", b"LRANGE long 0 -1",
    b"DBSIZE",
)  # fmt: skip


@pytest.fixture
def source() -> Iterator[str]:
    machine.require(machine.X86_64, machine.MICROMAMBA)
    with redis_8("127.0.0.1", free_port()) as url:
        yield url


def run(url: str, *commands: bytes | tuple[str, ...]) -> list[Any]:
    parts = valkey_import.parse_source(url)
    with contextlib.closing(valkey_import._connect(parts)) as client:
        valkey_import._log_in(client, parts)
        return client.call_all([item.split(b" ") if isinstance(item, bytes) else item for item in commands])


def stream_state(url: str) -> list[Any]:
    stream = valkey_import._as_dict(*run(url, b"XINFO STREAM log FULL"))
    pending = [valkey_import._as_dict(group)[b"pending"] for group in stream[b"groups"]]
    return [pending, *(stream[name] for name in (b"last-generated-id", b"max-deleted-entry-id", b"entries-added"))]


async def test_all_types_are_copied_with_their_expiry(origin: SnapshotServer, source: str) -> None:
    run(source, *WRITES, ("FUNCTION", "LOAD", LIBRARY))
    await origin.provider.copy(source, origin.url, replaces_data=False)
    assert run(origin.url, *READS) == run(source, *READS)
    assert stream_state(origin.url) == stream_state(source)
    expiries = (b"EXPIRETIME " + BINARY, b"EXPIRETIME ranks")
    assert run(origin.url, *expiries) == pytest.approx(run(source, *expiries), abs=5)
    with pytest.raises(Conflict):
        await origin.provider.copy(source, origin.url, replaces_data=False)


async def test_refused_source_changes_nothing(
    origin: SnapshotServer, source: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async def refusal(url: str) -> str:
        with pytest.raises(Invalid) as failure:
            await origin.provider.copy(url, origin.url, replaces_data=True)
        return capsys.readouterr().err + failure.value.message

    run(origin.url, b"SET note kept")
    run(source, b"HSETEX session EX 500 FIELDS 1 a 1", b"HSET plain a 1", b"VADD vectors VALUES 2 1 2 a")
    run(source, b"XADD once IDMP producer 1 * a 1", b"SELECT 17", b"SET high 1")
    report = await refusal(source)
    for text in ("expire: 1, such as 'session'", "vectorset: 1", "producers: 1", "databases above 15: 1"):
        assert text in report, report
    run(source, b"FLUSHALL", *(b"SETRANGE key-%d 1000000 x" % number for number in range(40)))
    assert "more data than the server can hold" in await refusal(source)
    report = await refusal(source.replace("hunter", "hunter2"))
    assert ("refused the user name or password" in report, "hunter" in report) == (True, False)
    assert "refused" in await refusal(f"redis://127.0.0.1:{free_port()}")
    assert run(origin.url, b"KEYS *") == [[b"note"]]
