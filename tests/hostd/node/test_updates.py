"""Update logic that can be tested without a cluster."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

import pytest

from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd.cli.update import ClusterUpdate
from hostd.config import load
from hostd.node import discovery_process, identity, self_update, updates
from hostd.node.updates import UpdateAttempt, UpdateRequest, UpdateStatus, is_needed_for_quorum
from hostd.tables import PENDING_UPDATES, UPDATE_VERSION
from rootfs.files import try_lock
from tests.hostd.node.support import process_of
from tests.hostd.stand_in import NEW, OLD, StandInNode, write_script
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until
from vagrant.lab.releases import export_release

REPO_ROOT = Path(__file__).parents[3]


def assert_previous_release_accepts(python_arguments: list[str], directory: Path) -> None:
    export_release("1.0.0", directory, "hostd", "discovery", "netns", "rootfs")
    result = subprocess.run([sys.executable, *python_arguments, "--help"], cwd=directory, capture_output=True)
    assert result.returncode == 0, result.stderr


async def catch_up(node: StandInNode) -> None:
    async with updates.open_store(node.config) as store, supervise() as supervisor:
        updates.catch_up(node.config, store, supervisor, Informers(store, supervisor))
        await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("voters", "healthy_ids", "is_needed"),
    [("a", "a", False), ("abc", "abc", False), ("abc", "ab", True), ("abc", "abd", True), ("bcd", "abc", False),
     ("abcde", "abcd", False), ("abcde", "abc", True)],
)  # fmt: skip
def test_store_restarts_only_if_the_other_voters_have_a_quorum(voters: str, healthy_ids: str, is_needed: bool) -> None:
    assert is_needed_for_quorum("a", set(voters), set(healthy_ids)) == is_needed


@pytest.mark.parametrize("id", ["", "..", "../../../etc", "0123456789ab/", "0123456789ab\n"])
def test_malformed_version_id_never_becomes_a_path(id: str) -> None:
    with pytest.raises(Invalid):
        self_update.version_dir(id)


def test_spawner_files_are_the_modules_that_the_spawner_imports() -> None:
    code = (
        "import sys, hostd.runtime.spawner.daemon; print(*(getattr(m, '__file__', None) for m in sys.modules.values()))"
    )
    result = subprocess.run(
        [sys.executable, "-S", "-c", code], cwd=REPO_ROOT, capture_output=True, text=True, check=True
    )
    files = [Path(name) for name in result.stdout.split() if not name.endswith("__init__.py")]
    assert {str(file.relative_to(REPO_ROOT)) for file in files if file.is_relative_to(REPO_ROOT)} == {
        name for name in self_update.SPAWNER_FILES if name.endswith(".py")
    }


async def test_update_on_a_removed_node_reports_the_removal(tmp_path: Path) -> None:
    config = load({"host_id": "a", "state_dir": str(tmp_path), "run_dir": "/nonexistent"}, file=tmp_path / "none")
    identity.retire(config, "removed")
    async with Store(f"unix://{config.discovery_socket}") as store:
        with pytest.raises(Unavailable, match="Node a was removed"):
            await ClusterUpdate(config, store).update_cluster([])


async def test_one_update_runs_at_a_time_from_the_boot_version_and_its_death_is_reported(stand_in: StandInNode) -> None:
    config, fifo = stand_in.config, stand_in.directory / "fifo"
    stand_in.install(running=NEW, boot=OLD)
    os.mkfifo(fifo)
    write_script(self_update.version_dir(OLD) / "bin/python3", f'exec <{fifo}; echo "$*"; read line')
    request = UpdateRequest(id="first", version_id=NEW)
    with real_time():
        with fifo.open("r+b", buffering=0):
            for _ in range(2):
                await updates.start(config, request)
            await async_wait_until("the process runs", updates.log_path(config).read_text)
            with pytest.raises(Conflict, match="already being updated"):
                await updates.start(config, UpdateRequest(id="second", version_id=NEW))
            attempt = UpdateAttempt(id="first", version_id=NEW, outcome="running")
            assert await updates.status(config) == UpdateStatus(
                running_version=NEW, boot_version=OLD, last_attempt=attempt
            )
        await async_wait_until("the update has failed", lambda: updates.last_attempt(config).outcome == "failed")
    assert updates.last_attempt(config).error == "the update process was killed"
    command = updates.log_path(config).read_text()
    assert command.startswith(f"-I -m hostd.cli.switch --state-dir {config.state_dir} ")
    assert_previous_release_accepts(command.removesuffix("\n").split(" ")[1:], stand_in.directory / "release")


@pytest.mark.parametrize(
    ("running", "boot", "voters", "outcome", "start_count", "is_pending"),
    [
        pytest.param(NEW, NEW, "a", "", 0, False, id="already updated"),
        pytest.param(OLD, OLD, "abc", "rolled-back", 1, False, id="a rollback is final"),
        pytest.param(OLD, OLD, "a", "failed", 2, True, id="a failure is retried after a minute"),
        pytest.param(NEW, OLD, "abc", "", 0, True, id="the store waits for the other voters"),
        pytest.param(NEW, OLD, "a", "rolled-back", 1, False, id="the store follows hostd"),
    ],
)
async def test_node_catches_up_with_a_pending_update(
    stand_in: StandInNode, running: str, boot: str, voters: str, outcome: str, start_count: int, is_pending: bool
) -> None:
    config, store = stand_in.config, stand_in.store
    stand_in.install(running=running, boot=boot)
    stand_in.set_store_status(voters)
    starts_file = stand_in.end_updates_with(outcome)
    updates.save_attempt(config, UpdateAttempt(id="earlier", version_id=NEW, outcome="rolled-back"))
    stand_in.start(catch_up(stand_in))
    cluster_version = await async_wait_until("it is recorded", lambda: store.get(UPDATE_VERSION.key()))
    key = PENDING_UPDATES.key(identity.node_uuid(config))
    await store.put(key, NEW.encode())
    await asyncio.sleep(70)
    assert (len(starts_file.read_text()), bool(await store.get(key))) == (start_count, is_pending)
    assert (cluster_version.value.decode(), updates.last_attempt(config).version_id) == (boot, NEW)


async def test_pending_update_that_is_withdrawn_is_not_retried(stand_in: StandInNode) -> None:
    stand_in.install(running=OLD, boot=OLD)
    starts_file = stand_in.end_updates_with("failed")
    key = PENDING_UPDATES.key(identity.node_uuid(stand_in.config))
    await stand_in.store.put(key, NEW.encode())
    stand_in.start(catch_up(stand_in))
    await asyncio.sleep(30)
    await stand_in.store.delete(key)
    await asyncio.sleep(60)
    assert len(starts_file.read_text()) == 1


async def test_store_runs_the_boot_version_until_the_running_one_is_the_candidate(stand_in: StandInNode) -> None:
    stand_in.install(running=NEW, boot=OLD)
    config = stand_in.config
    supervisor = discovery_process.DiscoveryProcess(config, cast(Any, None), cast(Any, None))
    with process_of(OLD) as supervisor.pid:
        for candidate, version in (("", OLD), ("2" * 12, OLD), (NEW, NEW)):
            if candidate:
                self_update.store_candidate_file(config).write_text(candidate)
            assert discovery_process.command(config)[0] == f"{stand_in.directory}/programs/{version}/bin/python3"
            assert supervisor.has_current_settings() == (version == OLD)


async def test_spawner_is_outdated_only_if_its_source_differs(stand_in: StandInNode) -> None:
    stand_in.install(running=NEW, boot=OLD)
    for version in (OLD, NEW):
        for name in self_update.SPAWNER_FILES:
            write_script(self_update.version_dir(version) / "source" / name, "")
    old_file = self_update.version_dir(OLD) / "source" / self_update.SPAWNER_FILES[-1]
    with process_of(OLD) as old_pid, process_of(NEW) as new_pid:
        assert not self_update.is_spawner_outdated(old_pid)
        old_file.write_text("changed")
        assert (self_update.is_spawner_outdated(old_pid), self_update.is_spawner_outdated(new_pid)) == (True, False)
        old_file.unlink()
        assert self_update.is_spawner_outdated(old_pid)


async def test_update_of_a_checkout_or_to_a_malformed_version_does_not_start(stand_in: StandInNode) -> None:
    config, starts_file = stand_in.config, stand_in.end_updates_with("updated")
    stand_in.start(catch_up(stand_in))
    await asyncio.sleep(1)
    assert await UPDATE_VERSION.get(stand_in.store) is None
    with pytest.raises(Unavailable, match="not installed"):
        await updates.start(config, UpdateRequest(id="first", version_id=NEW))
    stand_in.install(running=OLD, boot=OLD)
    with pytest.raises(Invalid):
        await updates.start(config, UpdateRequest(id="second", version_id=".."))
    assert (starts_file.read_text(), updates.last_attempt(config)) == ("", UpdateAttempt())


async def test_update_stays_pending_while_another_runs_or_the_store_is_down(stand_in: StandInNode) -> None:
    config, store = stand_in.config, stand_in.store
    stand_in.install(running=NEW, boot=NEW)
    key = PENDING_UPDATES.key(identity.node_uuid(config))
    await store.put(key, NEW.encode())
    updates.save_attempt(config, UpdateAttempt(id="other", version_id=OLD, outcome="running"))
    with (config.run_dir / "update.lock").open("a") as lock:
        assert try_lock(lock)
        stand_in.start(catch_up(stand_in))
        await asyncio.sleep(5)
        assert await store.get(key)
        stand_in.set_quorum(False)
    await asyncio.sleep(8)
    stand_in.set_quorum(True)
    await asyncio.sleep(8)
    assert await store.get(key) is None


async def test_earlier_failure_does_not_delay_a_pending_update(stand_in: StandInNode) -> None:
    config = stand_in.config
    stand_in.install(running=OLD, boot=NEW)
    stand_in.end_updates_with("rolled-back")
    updates.save_attempt(config, UpdateAttempt(id="earlier", outcome="failed"))
    await stand_in.store.put(PENDING_UPDATES.key(identity.node_uuid(config)), NEW.encode())
    stand_in.start(catch_up(stand_in))
    await asyncio.sleep(1)
    assert updates.last_attempt(config).version_id == NEW


async def test_only_voters_block_the_restart_of_a_store_that_has_a_quorum(stand_in: StandInNode) -> None:
    stand_in.set_store_status("abc", learners="d")
    assert await updates.quorum_blockers(stand_in.config) == ["b", "c"]
    stand_in.set_quorum(False)
    assert await updates.quorum_blockers(stand_in.config) == []
