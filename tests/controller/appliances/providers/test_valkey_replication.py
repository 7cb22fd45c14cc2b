"""Members of a real Valkey. The test plays the internal route, and sends the heartbeats."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers import valkey_replication
from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.valkey import ValkeyProvider
from controller.appliances.providers.valkey_cli import ValkeyCli
from controller.model.errors import EngineFailed
from controller.model.resources import VALKEY_LOSS_MAX_S, CopySet, MemberReport
from controller.state.resources import records
from discovery import clock
from discovery.client import Store
from discovery.kit.supervisor import supervise
from hostd.types.limits import MIB
from tests.controller.state.resources.inventories import local_member
from tests.support.image_programs import image_programs
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.needs_root, pytest.mark.real_time]


class ValkeyMembers:
    """`is_cut` stalls replication. A member in `silent` has no heartbeat."""

    def __init__(self, directory: Path, store: Store) -> None:
        self.store, self.database = store, records.new_database(0)
        self.members: dict[int, LocalMember] = {}
        self.providers = {number: ValkeyProvider() for number in (1, 2)}
        self.tasks: dict[int, asyncio.Task[None]] = {}
        self.silent: set[int] = set()
        self.is_cut = False
        self.route_port = free_port()
        for number in (1, 2):
            (directory / str(number)).mkdir()
            fields = {"id": "id", "databases": (self.database,), "port": self.route_port, "members": {}}
            member = self.members[number] = local_member(directory / str(number), store, **fields)
            member.number, member.ports, member.memory_bytes = number, (free_port(),), 256 * MIB

    def configure(self, **fields: Any) -> None:
        for member in self.members.values():
            member.config = replace(member.config, **fields)
            member.notifier.notify()

    async def send_heartbeats(self) -> None:
        for number, member in self.members.items():
            if number in self.tasks and number not in self.silent:
                report = MemberReport(job_id="job", role=member.role)
                await tables.MEMBER_REPORTS.put(self.store, f"id/members/{number}", report)
            else:
                await tables.MEMBER_REPORTS.delete(self.store, f"id/members/{number}")

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            with contextlib.closing(target), contextlib.suppress(OSError):
                while data := await source.read(MIB):
                    while self.is_cut:
                        await asyncio.sleep(0.05)
                    target.write(data)

        with contextlib.closing(writer), contextlib.suppress(OSError):
            port = self.members[(await self.record()).primary].ports[0]
            upstream = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

    def start(self, number: int) -> None:
        member = self.members[number]
        member.role = "starting"
        self.configure(members=member.config.members | {number: "127.0.0.1"})
        self.tasks[number] = asyncio.ensure_future(self.providers[number].serve(member))

    async def kill(self, *numbers: int) -> None:
        """Kill members at once. Their heartbeats last until all have ended, so none takes over meanwhile."""
        for number in numbers:
            os.kill(self.providers[number].server_pid, signal.SIGKILL)
        await asyncio.wait([self.tasks[number] for number in numbers])
        for number in numbers:
            with pytest.raises(EngineFailed, match="exited"):
                self.tasks.pop(number).result()
        await self.send_heartbeats()

    async def record(self) -> CopySet:
        return await tables.COPY_SETS.get(self.store, "id/copies") or CopySet(primary=0, in_sync=())

    async def settle(self, primary: int, *standbys: int) -> None:
        async def has_settled() -> bool:
            in_sync = set((await self.record()).in_sync)
            return self.members[primary].role == "primary" and in_sync == {primary, *standbys}

        await async_wait_until(f"member {primary} is the primary of {standbys}", has_settled, 60)

    def client(self, number: int) -> ValkeyCli:
        return ValkeyCli.for_url(
            f"redis://:{self.database.logins[0].password}@127.0.0.1:{self.members[number].ports[0]}"
        )

    @contextlib.asynccontextmanager
    async def counting(self, number: int) -> AsyncIterator[list[float]]:
        """Increment a counter over one connection. Yield the times of the replies, none of which may be an error."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.members[number].ports[0])
        times_s: list[float] = []

        async def count() -> None:
            writer.write(f"AUTH {self.database.logins[0].password}\r\n".encode())
            assert await reader.readline() == b"+OK\r\n"
            for value in itertools.count(1):
                writer.write(b"INCR counter\r\n")
                if not (reply := await reader.readline()):
                    return
                assert reply == b":%d\r\n" % value
                times_s.append(clock.monotonic_s())
                await asyncio.sleep(0.005)

        task = asyncio.ensure_future(count())
        with contextlib.closing(writer):
            await async_wait_until("writes are acknowledged", lambda: len(times_s) > 10)
            yield times_s
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError, ConnectionError):
                await task


@pytest.fixture(scope="module")
def valkey_image() -> Iterator[None]:
    with image_programs("valkey"):
        yield


@pytest.fixture
async def single(valkey_image: None, raw_store: Store, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ValkeyMembers]:
    monkeypatch.setattr(valkey_replication, "INTERNAL_ROUTER_HOST", "127.0.0.1")
    with tempfile.TemporaryDirectory() as name:  # The path of a socket must be short.
        valkey = ValkeyMembers(Path(name), raw_store)
        async with await asyncio.start_server(valkey.relay, "127.0.0.1", valkey.route_port):
            heartbeats = asyncio.ensure_future(_send_heartbeats(valkey))
            yield valkey
            valkey.is_cut = False
            for task in (tasks := [heartbeats, *valkey.tasks.values()]):
                task.cancel()
            await asyncio.wait(tasks)


async def _send_heartbeats(valkey: ValkeyMembers) -> None:
    async with supervise() as supervisor:
        supervisor.every("heartbeats", 0.1, valkey.send_heartbeats)
        await asyncio.Event().wait()


@pytest.fixture
async def pair(single: ValkeyMembers) -> ValkeyMembers:
    """The second member joins while a client of the first one writes, and that client stays connected."""
    single.start(1)
    await single.settle(1)
    await single.client(1).call("SET", "old", "kept")
    async with single.counting(1) as times_s:
        single.start(2)
        await single.settle(1, 2)
        count = len(times_s)
        await async_wait_until("the client still writes", lambda: len(times_s) > count)
    await single.client(1).call("DEL", "counter")
    return single


async def test_handover_loses_nothing_and_the_old_primary_follows(pair: ValkeyMembers) -> None:
    async with pair.counting(1) as times_s:
        pair.configure(leaving_members=(1,))
        await pair.settle(2, 1)
    assert await pair.client(2).call("MGET", "old", "counter") == f"kept\n{len(times_s)}"
    with pytest.raises(EngineFailed, match="refused"):
        await pair.client(1).call("PING")


async def test_replica_takes_over_from_a_killed_primary_that_returns_empty(pair: ValkeyMembers) -> None:
    await pair.kill(1)
    await pair.settle(2)
    shutil.rmtree(pair.members[1].data_dir / "valkey")
    pair.start(1)
    await pair.settle(2, 1)
    await pair.kill(1, 2)
    pair.start(1)
    pair.start(2)
    await pair.settle(2, 1)  # After a power cut, the replica waits for the primary.
    assert await pair.client(2).call("GET", "old") == "kept"


async def test_primary_with_an_emptied_volume_gives_way_to_its_replica(pair: ValkeyMembers) -> None:
    pair.silent = {2}
    await pair.send_heartbeats()
    await pair.kill(1)
    shutil.rmtree(pair.members[1].data_dir)
    pair.members[1].run_dir.mkdir(parents=True)
    pair.start(1)
    await pair.settle(2)
    assert await pair.client(2).call("GET", "old") == "kept"


async def test_stale_replica_never_takes_over_and_clients_see_no_error(pair: ValkeyMembers) -> None:
    async with pair.counting(1) as times_s:
        pair.is_cut = True
        await pair.settle(1)
        count = len(times_s)
        await async_wait_until("writes continue", lambda: len(times_s) > count + 10)
    assert clock.now_s() - 60 < ((await pair.record()).outdated_at or {})[2] < clock.now_s()
    await pair.kill(1)
    assert not await pair.members[2].notifier.wait_until(lambda: pair.members[2].role == "primary", 2)
    pair.is_cut = False
    pair.start(1)
    await pair.settle(1, 2)
    assert int(await pair.client(1).call("GET", "counter")) >= len(times_s)


@pytest.mark.timing
async def test_primary_that_is_cut_off_stops_within_the_bound(pair: ValkeyMembers) -> None:
    async with pair.counting(1) as times_s, Store("http://127.0.0.1:1") as unreachable:
        pair.members[1].store, pair.is_cut, cut_s = unreachable, True, clock.monotonic_s()
        await async_wait_until("writes have stopped", lambda: clock.monotonic_s() > times_s[-1] + 2)
        acknowledged_count, pair.silent = len(times_s), {1}
        await pair.settle(2)
        await async_wait_until("the old primary has stepped down", lambda: pair.members[1].role != "primary")
    assert len(times_s) == acknowledged_count
    assert times_s[-1] - cut_s < VALKEY_LOSS_MAX_S
    assert times_s[-1] - times_s[int(await pair.client(2).call("GET", "counter")) - 1] < VALKEY_LOSS_MAX_S


async def test_cache_evicts_keys_and_restarts_empty(single: ValkeyMembers) -> None:
    single.configure(is_cache=True)
    single.start(1)
    await single.settle(1)
    for number in range(40):
        await single.client(1).call("SETRANGE", f"key-{number}", "1000000", "x")
    assert 0 < int(await single.client(1).call("DBSIZE")) < 40
    await single.kill(1)
    single.start(1)
    await single.settle(1)
    assert await single.client(1).call("DBSIZE") == "0"


async def test_cache_that_was_handed_over_restarts_empty(single: ValkeyMembers) -> None:
    single.configure(is_cache=True)
    single.start(1)
    await single.settle(1)
    await single.client(1).call("SET", "price", "old")
    single.start(2)
    await single.settle(1, 2)
    single.configure(leaving_members=(1,))
    await single.settle(2, 1)
    assert not (single.members[2].data_dir / "valkey/dump.rdb").exists(), "the volume may be too small for it"
    await ValkeyCli.for_admin(single.members[2]).call("SAVE")
    await single.kill(1, 2)
    single.configure(leaving_members=(), members={})
    await tables.COPY_SETS.delete(single.store, "id/copies")
    single.start(2)
    await single.settle(2)
    assert await single.client(2).call("DBSIZE") == "0"


async def test_primary_without_a_free_connection_pauses_and_resumes(pair: ValkeyMembers) -> None:
    member = pair.members[1]
    await ValkeyCli.for_admin(member).call("CONFIG", "SET", "maxclients", "10")
    async with pair.counting(1) as times_s, Store("http://127.0.0.1:1") as unreachable:
        connections = [await asyncio.open_connection("127.0.0.1", member.ports[0]) for _ in range(10)]
        member.store, pair.is_cut = unreachable, True
        await async_wait_until("writes have stopped", lambda: clock.monotonic_s() > times_s[-1] + 2, 15)
        member.store, count = pair.store, len(times_s)
        await async_wait_until("writes continue", lambda: len(times_s) > count + 10)
        for _, writer in connections:
            writer.close()
