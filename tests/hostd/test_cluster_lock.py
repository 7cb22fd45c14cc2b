"""The operations on the whole cluster exclude each other. Each is started by its real command line."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from importlib import import_module
from typing import Any, get_args

import pytest

from controller.admin.backup.archive import BackupWriter
from controller.admin.bootstrap import ports
from controller.state.recovery_kit.keys import RecoveryKey
from discovery import clock
from discovery.client import Store
from discovery.kit.table import Transaction, transact
from discovery.types import Put
from hostd import cluster_lock
from hostd.cli import background
from hostd.cli.external import ADMIN_COMMANDS
from hostd.cluster_lock import TTL_S, ClusterOperation, LockHolder, current_holder, hold, take
from hostd.errors import ClusterBusy, ClusterLockLost
from hostd.node.patching import runs
from hostd.tables import CLUSTER_LOCK, UPDATING_NODE
from hostd.types.cluster import Node
from tests.hostd.stand_in import HOST_STATUS, OLD, StandInNode
from tests.support.waiting import async_wait_until

BUCKET_URL = "https://s3.test/bucket"
COMMANDS: dict[ClusterOperation, tuple[str, ...]] = {
    "update": ("update",),
    "patch": ("patch --detach",),
    "rotate": ("rotate",),
    "rebase": ("rebase",),
    "restore": ("restore backup.tar.zst", "restore backup.tar.zst --app shop", f"restore --from {BUCKET_URL}"),
    "bootstrap": ("bootstrap",),
    "domain": ("domain set new.test", "domain forget old.test", "domain dashboard --reset"),
    "blobstore": (f"blobstore s3 {BUCKET_URL}", "blobstore disks", f"kit setup {BUCKET_URL}"),
}
COMMANDS_WITHOUT_LOCK = {"backup", "feed", "router", "acme", "signin", "recover"}
"""These only read, or write a setting that the running services apply. A node may be lost during any operation."""
OPERATIONS = {command: operation for operation, commands in COMMANDS.items() for command in commands}
MODULES = {
    "restore": "backup.restore",
    "rebase": "rebase.command",
    "bootstrap": "bootstrap.command",
    "kit": "recovery_kit",
}


class CommandRunner:
    """Runs commands on the test's event loop. Each stops as soon as it has the lock, and keeps it until cancelled."""

    def __init__(self, node: StandInNode, patch: pytest.MonkeyPatch) -> None:
        self.node, self.store, self._patch = node, node.store, patch
        self._admitted = asyncio.Event()

        @contextlib.asynccontextmanager
        async def hold_forever(*args: Any, **options: Any) -> AsyncIterator[None]:
            async with hold(*args, **options):
                self._admitted.set()
                await asyncio.Future()
                yield

        patch.setattr(cluster_lock, "hold", hold_forever)

    def parse(self, command: str) -> Coroutine[Any, Any, Any]:
        """Return what the command passes to `asyncio.run`."""
        name, *args = command.split()
        coroutines: list[Coroutine[Any, Any, Any]] = []
        with self._patch.context() as patch:
            patch.setattr(asyncio, "run", coroutines.append)
            if name in ADMIN_COMMANDS:
                assert import_module(f"controller.admin.{MODULES.get(name, name)}").main(args) == 0
            else:
                assert import_module("hostd.cli.main").main([name, *args]) == 0
        (coroutine,) = coroutines
        return coroutine

    @contextlib.asynccontextmanager
    async def running(self, command: str) -> AsyncIterator[None]:
        """Keep a command running during the block, and then interrupt it."""
        if command.startswith("patch"):
            await self.parse(command)
            yield
            await self.parse("patch cancel")
            return
        self._admitted = asyncio.Event()
        task = self.node.start(self.parse(command))
        await async_wait_until(f"{command} has the lock", lambda: self._admitted.is_set() or task.done(), 2 * TTL_S)
        assert not task.done(), task.exception()
        yield
        task.cancel()
        await asyncio.wait([task])

    async def contents(self) -> dict[str, bytes]:
        return {item.key: item.value for item in (await self.store.range("/")).items}


@pytest.fixture
async def runner(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> CommandRunner:
    stand_in.install(running=OLD, boot=OLD)
    stand_in.api.responses["GET /status"] = HOST_STATUS
    await stand_in.records.add(Node(id="a", address="192.0.2.1"))
    monkeypatch.setattr(background, "require_root", lambda: None)
    monkeypatch.setattr(ports, "check_ports_free", lambda *_: None)
    monkeypatch.chdir(stand_in.directory)
    with (stand_in.directory / "backup.tar.zst").open("wb") as file:
        BackupWriter(file).finish()
    for name, value in {
        "HOSTD_RUN_DIR": str(stand_in.directory),
        "HOSTD_RECOVERY_KEY": RecoveryKey.generate().text,
        "AWS_ACCESS_KEY_ID": "id",
        "AWS_SECRET_ACCESS_KEY": "secret",
    }.items():
        monkeypatch.setenv(name, value)
    return CommandRunner(stand_in, monkeypatch)


def test_every_operation_and_administrative_command_is_covered() -> None:
    assert COMMANDS.keys() == set(get_args(ClusterOperation))
    assert ADMIN_COMMANDS.keys() - {command.split()[0] for command in OPERATIONS} == COMMANDS_WITHOUT_LOCK


@pytest.mark.parametrize("first", OPERATIONS)
async def test_every_ordered_pair_is_exclusive(
    runner: CommandRunner, capsys: pytest.CaptureFixture[str], first: str
) -> None:
    async def is_refused(second: str) -> None:
        with pytest.raises(ClusterBusy, match=rf"`hostd {OPERATIONS[first]}` on node a since 20\d\d-.* UTC"):
            await asyncio.wait_for(runner.parse(second), 2 * TTL_S)

    before = await runner.contents()
    async with runner.running(first):
        during = await runner.contents()
        await asyncio.gather(*map(is_refused, OPERATIONS))
        assert await runner.contents() == during
    assert await runner.contents() == before
    waiting_count = "".join(capsys.readouterr()).count(f" s for `hostd {OPERATIONS[first]}` on node a since")
    assert waiting_count == (0 if first.startswith("patch") else len(OPERATIONS) - 1)  # A patch run never waits.


@pytest.mark.parametrize("outer", ["update", "patch --detach", "rotate"])
@pytest.mark.parametrize("inner", ["bootstrap --within-update", "rebase --within-patch"])
async def test_operation_runs_only_within_the_one_that_starts_it(runner: CommandRunner, outer: str, inner: str) -> None:
    async with runner.running(outer):
        lock = await CLUSTER_LOCK.get(runner.store)
        if inner.endswith(OPERATIONS[outer]):
            async with runner.running(inner):
                await asyncio.sleep(2 * TTL_S)
        else:
            with pytest.raises(ClusterBusy):
                await runner.parse(inner)
        assert await CLUSTER_LOCK.get(runner.store) == lock


async def test_update_of_release_1_0_excludes_all_but_its_own_bootstrap(runner: CommandRunner) -> None:
    await runner.store.put("/update/command", b"b")
    errors = await asyncio.gather(*map(runner.parse, OPERATIONS), return_exceptions=True)
    assert {str(error) for error in errors} == {"the cluster is locked by `hostd update` on node b"}
    async with runner.running("bootstrap --within-update"):
        assert await CLUSTER_LOCK.get(runner.store) == "b"


@pytest.mark.parametrize(
    ("value", "holder"),
    [("b", "`hostd update` on node b"), ("hostd patch", "`hostd patch`"), ("hostd rebase 12ab", "`hostd rebase`")],
)
async def test_switching_node_and_release_1_0_exclude_other_operations(
    runner: CommandRunner, value: str, holder: str
) -> None:
    await UPDATING_NODE.put(runner.store, "", value)
    with pytest.raises(ClusterBusy, match=f"locked by {holder}$"):
        await runner.parse("rotate")


async def test_update_can_begin_while_a_node_still_switches(runner: CommandRunner) -> None:
    await UPDATING_NODE.put(runner.store, "", "b")
    async with runner.running("update"):
        assert await UPDATING_NODE.get(runner.store) == "b"


async def test_only_a_switching_node_makes_its_databases_hand_over(runner: CommandRunner) -> None:
    for command in OPERATIONS:
        async with runner.running(command):
            assert await UPDATING_NODE.get(runner.store) is None


async def test_holder_is_read_from_its_record_unless_an_older_release_has_the_lock(stand_in: StandInNode) -> None:
    store, holder = stand_in.store, LockHolder("any text", "patch", "a", "today")
    await transact(store, lambda transaction: take(transaction, holder))
    assert await current_holder(Transaction(store)) == holder
    older = LockHolder.new("rotate", "b")
    await CLUSTER_LOCK.put(store, "", older.value)
    assert await current_holder(Transaction(store)) == older


async def crash(store: Store) -> None:
    await CLUSTER_LOCK.put(store, "", LockHolder.new("rotate", "b").value, lease=await store.lease_grant(TTL_S))


async def test_command_outwaits_the_lock_of_a_crashed_one(stand_in: StandInNode) -> None:
    await crash(stand_in.store)
    lines: list[str] = []
    async with hold(stand_in.store, "domain", "a", lines.append):
        (line,) = lines
        assert line.startswith("Waiting up to 45 s for `hostd rotate` on node b since")


async def test_operation_that_loses_the_lock_writes_nothing_and_is_stopped(stand_in: StandInNode) -> None:
    async def rotate() -> None:
        async with hold(stand_in.store, "rotate", "a", print) as lock:
            await crash(stand_in.store)
            with pytest.raises(ClusterLockLost):
                await lock.write(Put("/key", b""))
            await asyncio.sleep(TTL_S)

    started_s = clock.monotonic_s()
    with pytest.raises(ClusterLockLost):
        await rotate()
    assert clock.monotonic_s() - started_s < 5
    assert await CLUSTER_LOCK.get(stand_in.store) is not None


async def test_cancelled_patch_run_stops_its_rebase(runner: CommandRunner) -> None:
    await runner.parse("patch --detach")
    rebase = asyncio.ensure_future(runner.parse("rebase --within-patch"))
    await asyncio.sleep(TTL_S)
    await runs.cancel(runner.store)
    with pytest.raises(ClusterLockLost):
        await asyncio.wait_for(rebase, 5)


async def test_update_runs_without_the_store_and_takes_the_lock_once_it_works(stand_in: StandInNode) -> None:
    stand_in.set_quorum(False)
    async with hold(stand_in.store, "update", "a", print, needs_store=False):
        stand_in.set_quorum(True)
        await async_wait_until("the lock is taken", lambda: CLUSTER_LOCK.get(stand_in.store), TTL_S)
    assert await CLUSTER_LOCK.get(stand_in.store) is None
