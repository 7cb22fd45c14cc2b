"""Backups and imports on the real Valkey and restic of its image."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.appliances.providers.restic import ResticRepository
from controller.appliances.providers.valkey_cli import ValkeyCli
from controller.model.errors import EngineFailed
from controller.model.resources import Login, RepositoryAccess
from discovery import clock
from discovery.wire.errors import Invalid
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.snapshot_servers import SnapshotServer, with_new_passphrase
from tests.controller.appliances.providers.snapshot_servers import repository as repository
from tests.controller.appliances.providers.valkey_support import LIBRARY
from tests.controller.appliances.providers.valkey_support import origin as origin
from tests.controller.appliances.providers.valkey_support import valkey_image as valkey_image

pytestmark = [pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.slow, pytest.mark.timeout(1800)]
WRITES = (
    "SET note old EX 86400", "-n 15 HSET hash a 1", "ZADD ranks 0.1 a", "XADD log 1-1 a 1",
    "XGROUP CREATE log readers 0", "XREADGROUP GROUP readers one STREAMS log >",
)  # fmt: skip
READS = ("GET note", "-n 15 HGETALL hash", "ZSCORE ranks a", "XPENDING log readers", "FCALL one 0")


async def run(url: str, *commands: str) -> list[str]:
    return [await ValkeyCli.for_url(url).call(*command.split()) for command in commands]


async def test_backups_are_restored_and_expire_across_passphrases(
    origin: SnapshotServer, repository: RepositoryAccess, tmp_path: Path
) -> None:
    await origin.configure(repository=repository)
    await run(origin.url, *WRITES)
    await ValkeyCli.for_url(origin.url).call("FUNCTION", "LOAD", LIBRARY)
    await origin.back_up()
    expected, before_at, old = await run(origin.url, *READS), clock.now_s(), repository
    await origin.configure(repository=(new := with_new_passphrase(with_new_passphrase(old))))
    assert not await origin.provider.verify(origin.member.config)
    await run(origin.url, "SET note new")
    await origin.back_up()
    assert len(await ResticRepository(old, tmp_path).snapshots()) == 1
    async with origin.provider.scratch_database(0) as url:
        await origin.restore(url, before_at)
        assert await run(url, *READS) == expected
        assert 80000 < int(*await run(url, "TTL note")) <= 86400
        await ResticRepository(new, tmp_path).expire(lambda snapshots: snapshots[:1])
        assert await ResticRepository(old, tmp_path).snapshots() == []
        await origin.restore(url)
        assert await run(url, "GET note") == ["new"]


async def test_backup_that_does_not_fit_into_an_equal_server_fails_its_test(origin: SnapshotServer) -> None:
    with pytest.raises(EngineFailed, match="OOM"):
        await run(origin.url, *(f"SETRANGE key-{number} 1000000 x" for number in range(40)))
    await origin.back_up()
    with pytest.raises(Invalid, match="the server can hold 32 MiB"):
        await origin.provider.verify(origin.member.config)


async def test_dump_of_a_newer_redis_is_refused_with_a_remedy(origin: SnapshotServer) -> None:
    def dump(version: int) -> bytes:
        return b"REDIS%04d\0\x04note\x04kept\xff" % version + bytes(8)  # 0 turns the checksum off.

    await origin.load(gzip.compress(dump(11)))
    with pytest.raises(Invalid, match="RDB format version 13") as failure:
        await origin.load(dump(13))
    assert "Redis 7.2" in failure.value.hint
    note, setting = await run(origin.url, "GET note", "CONFIG GET notify-keyspace-events")
    assert (note, set(setting.split()[1])) == ("kept", set("KEgx"))


async def test_sessions_are_counted(origin: SnapshotServer) -> None:
    (usage,) = await origin.provider.session_usage(origin.member)
    assert 0 < usage.used < usage.maximum <= 10_000


async def test_reader_cannot_write_and_is_revoked(origin: SnapshotServer) -> None:
    await run(origin.url, "SET note kept")
    database = origin.database
    reader = Login("reader_one", "secret")
    await origin.configure(databases=(replace(database, reader=reader),))
    url = origin.provider.url(replace(origin.database, logins=(reader,)), origin.member.ports[0])
    url = url.replace(INTERNAL_ROUTER_HOST, "127.0.0.1")
    assert await run(url, "GET note", "KEYS n*", "-n 1 DBSIZE") == ["kept", "note", "0"]
    for command in ("SET note x", "GETDEL note", "FLUSHALL", "EVAL return 0", "PUBLISH a b", "CLIENT PAUSE 1"):
        with pytest.raises(EngineFailed, match="NOPERM"):
            await run(url, command)
    await origin.configure(databases=(database,))
    with pytest.raises(EngineFailed, match=r"WRONGPASS|NOAUTH"):
        await run(url, "GET note")
