"""One node's switch to another version, with scripts in place of the installed programs."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace
from starlette.responses import Response

from discovery.wire.errors import Unavailable
from discovery.wire.http.server import application, listen_tcp
from discovery.wire.tls.contexts import server_context
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.cli import background, switch
from hostd.cluster_lock import ClusterOperation, LockHolder
from hostd.node import ca, compatibility, discovery_process, self_update, state_format, updates
from hostd.node.cluster import roster as rosters
from hostd.node.updates import UpdateAttempt
from hostd.tables import CLUSTER_LOCK, UPDATING_NODE
from hostd.types.cluster import HostStatus, Node, Roster
from tests.hostd.stand_in import HOST_STATUS, NEW, OLD, StandInNode, write_script

SUCCESSFUL_EVENTS = ["import new", "run old", "up new", "store new", "run new", "activate new"]


class SwitchRig:
    """A node that runs `OLD` and has `NEW` installed. An event such as `up new` fails if it is in `faults`."""

    def __init__(self, node: StandInNode, patch: pytest.MonkeyPatch) -> None:
        self.node, self._directory = node, node.directory
        self.faults: set[str] = set()
        self.lock_holders: set[bytes | None] = set()
        self.store_version, self._store_pid = OLD, 100
        self._registered_pid = 0
        self.process_file = node.directory / "hostd-process"
        self.process_file.write_text(f"{OLD} 1")
        node.install(running=NEW, boot=OLD)
        node.install(running=OLD, boot=OLD)
        node.config.daemon_log.write_text("an earlier line\n")
        for version, name in ((OLD, "old"), (NEW, "new")):
            self._write_programs(version, name)
        store_status = node.raft.responses["GET /status"]
        node.raft.responses["GET /status"] = lambda: self._respond("store status", self.store_version, store_status)
        node.api.responses["GET /status"] = self._status
        node.api.responses["GET /update"] = lambda: self._respond("tcp", self._hostd_process()[0], None)
        patch.setenv("HOSTD_NO_SYSTEMD", "1")
        patch.setattr(background, "daemon_pid", lambda _: self._hostd_process()[1])
        patch.setattr(background, "stop_daemon", lambda *_: self.process_file.write_text(" 0"))
        patch.setattr(background, "terminate", self._restart_store)
        patch.setattr(discovery_process, "find_pid", self._find_store)
        patch.setattr(self_update, "version_of_process", lambda _: self.store_version)

    def _write_programs(self, version: str, name: str) -> None:
        root, log = self_update.version_dir(version), self.node.config.daemon_log
        record = f'cd {self._directory}; echo "$1 {name}" >>events'
        fail = f'[ ! -e "faults/$1 {name}" ] || {{ echo "$1 is broken"; echo "$1 was logged" >>{log}; exit 1; }}'
        write_script(root / "source" / compatibility.VERSION_FILE, f"MAX_CLUSTER_VERSION = {MAX_CLUSTER_VERSION}")
        write_script(root / "bin/python3", f"set import; {record}; {fail}")
        write_script(root / "bin/hostd", f'{record}; {fail}; [ $1 != up ] || echo "{version} $$" >hostd-process')
        write_script(root / "source/packaging/provision.sh", f"{record}; ln -sfn programs/{version} venv; {fail}")

    def _fault(self, name: str, version: str) -> bool:
        return version == NEW and f"{name} new" in self.faults

    async def _respond(self, name: str, version: str, response: object) -> object:
        if self._fault(name, version):
            await asyncio.sleep(2)  # fewer retries cost less CPU
            raise Unavailable(f"{name} is broken")
        return response

    def _hostd_process(self) -> tuple[str, int]:
        version, pid = self.process_file.read_text().split(" ")
        return version, int(pid)

    async def _status(self) -> HostStatus:
        version, pid = self._hostd_process()
        if not pid:
            raise Unavailable("hostd is not running")
        if self.faults:
            await asyncio.sleep(2)  # fewer retries cost less CPU
        if self.node.has_quorum:
            lock = await self.node.store.get(UPDATING_NODE.key())
            self.lock_holders.add(lock.value if lock else None)
            if pid != self._registered_pid and not self._fault("registration", version):
                await self.node.register("a", ttl_s=10)
                self._registered_pid = pid
        return replace(HOST_STATUS, version_id=OLD if self._fault("version", version) else version)

    def _restart_store(self, pid: int, grace_s: float) -> None:
        candidate_file = self_update.store_candidate_file(self.node.config)
        self.store_version = candidate_file.read_text() if candidate_file.exists() else self_update.boot_version()
        self._store_pid += 1
        with (self._directory / "events").open("a") as file:
            print("store", "new" if self.store_version == NEW else "old", file=file)

    def _find_store(self, _: object) -> int:
        self._store_pid += self._fault("store process", self.store_version)
        return self._store_pid

    async def run(self, *faults: str, has_systemd: bool = False) -> UpdateAttempt:
        self.faults = set(faults)
        for fault in faults:
            write_script(self._directory / "faults" / fault, "")
        config = self.node.config
        updates.save_attempt(config, UpdateAttempt(id="request", version_id=NEW, outcome="running"))
        async with updates.open_store(config) as store:
            version_switch = switch.VersionSwitch(config, store)
            version_switch._has_systemd |= has_systemd
            await version_switch.run()
        return updates.last_attempt(config)

    def events(self) -> list[str]:
        """Return the events in order, without retries."""
        return list(dict.fromkeys((self._directory / "events").read_text().splitlines()))

    def versions(self) -> tuple[str, str, str]:
        """Return the versions of hostd, of the store and of the next boot."""
        return self._hostd_process()[0], self.store_version, self_update.boot_version()


@pytest.fixture
async def rig(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> SwitchRig:
    config = stand_in.config
    ca.ensure_node_certificates(config.tls_dir, "a", [config.host_ip])
    tls = server_context(config.tls_dir / "ca.pem", ca.server_file(config.tls_dir))
    app = application("stand-in", "0", stand_in.api.endpoints())
    port = await stand_in.enter(listen_tcp(app, config.host_ip, 0, lambda: tls))
    stand_in.configure(api_listen=f"host:{port}")
    return SwitchRig(stand_in, monkeypatch)


async def test_boot_version_changes_last_and_the_lock_is_held_throughout(rig: SwitchRig) -> None:
    attempt = await rig.run()
    steps = ("restarting hostd; jobs keep running", "restarting the store", "checking the node")
    assert attempt == UpdateAttempt(id="request", version_id=NEW, outcome="updated", steps=steps)
    assert (rig.events(), rig.versions()) == (SUCCESSFUL_EVENTS, (NEW, NEW, NEW))
    assert (rig.lock_holders, await rig.node.store.get(UPDATING_NODE.key())) == ({b"a"}, None)
    assert [request.rpartition("-")[0] for request in rig.node.api.changes()] == ["DELETE /jobs/update-check"] * 2


@pytest.mark.parametrize(
    ("faults", "last_events", "error"),
    [
        (["up new"], ["up new", "up old"], "hostd did not start (exit status 1)\n    up was logged"),
        (["version new"], ["up new", "up old"], f"hostd is not healthy after 15 s: it runs version {OLD}"),
        (["registration new"], ["up new", "up old"], "after 15 s: it has not registered in the store"),
        (["store status new"], ["store new", "store old", "up old"], "not healthy after 20 s: store status is broken"),
        (["store status new", "store process new"], ["store old", "up old"], "the store exited after it started"),
        (["store process new"], ["run new", "store old", "up old"], "the store exited shortly after it started"),
        (["tcp new"], ["store new", "store old", "up old"], "hostd is unreachable by TCP after 15 s: tcp is broken"),
        (["run new"], ["run new", "store old", "up old"], "a test job failed (exit status 1)\n    run is broken"),
        (["activate new"], ["activate new", "activate old", "store old", "up old"], "activate is broken"),
    ],
)
async def test_failed_check_rolls_the_node_back(
    rig: SwitchRig, faults: list[str], last_events: list[str], error: str
) -> None:
    attempt = await rig.run(*faults)
    assert (attempt.outcome, attempt.error[-len(error) :]) == ("rolled-back", error)
    assert (rig.events()[-len(last_events) :], rig.versions()) == (last_events, (OLD, OLD, OLD))


async def test_failed_rollback_reports_both_errors(rig: SwitchRig) -> None:
    attempt = await rig.run("activate new", "up old")
    assert attempt.outcome == "failed"
    assert f"activate is broken\n  the rollback to version {OLD} also failed: hostd did not start" in attempt.error


async def test_version_that_cannot_be_imported_restarts_nothing(rig: SwitchRig) -> None:
    attempt = await rig.run("import new")
    assert (attempt.outcome, rig.events()) == ("failed", ["import new"])
    assert attempt.error == f"cannot import version {NEW} (exit status 1)\n    import is broken"


async def test_check_that_failed_before_the_update_is_skipped(rig: SwitchRig) -> None:
    assert (await rig.run("run old", "run new")).outcome == "updated"


async def test_node_without_a_working_store_can_be_updated(rig: SwitchRig) -> None:
    rig.node.set_quorum(False)
    attempt = await rig.run()
    assert (attempt.outcome, attempt.steps[0]) == ("updated", "the store was not working before the update")
    assert rig.events() == SUCCESSFUL_EVENTS


async def test_store_restart_is_postponed_until_the_other_voters_have_a_quorum(rig: SwitchRig) -> None:
    rig.node.set_store_status("abc", learners="d")
    await rig.node.add_peer("b", {"GET /update/store": None})
    await rig.node.add_peer("d", {"GET /update/store": None})
    peer = await rig.node.add_peer("c", {"GET /update/store": Unavailable("no leader")})
    attempt = await rig.run()
    assert (attempt.outcome, attempt.steps[-1]) == ("postponed", "to keep the quorum, the store's restart waits for c")
    assert (rig.events()[-2:], rig.versions()) == (["up new", "run new"], (NEW, OLD, OLD))
    peer.responses["GET /update/store"] = None
    attempt = await rig.run()
    assert (attempt.steps, rig.versions()) == (("restarting the store", "checking the node"), (NEW, NEW, NEW))


@pytest.mark.parametrize(("holder", "has_waited"), [(b"b", True), (b"a", False)])
async def test_update_waits_only_for_the_lock_of_another_node(rig: SwitchRig, holder: bytes, has_waited: bool) -> None:
    store, loop = rig.node.store, asyncio.get_running_loop()
    await store.put(UPDATING_NODE.key(), holder, lease=await store.lease_grant(8))
    started_s = loop.time()
    assert ((await rig.run()).outcome, rig.lock_holders) == ("updated", {b"a"})
    assert (loop.time() - started_s > 8) == has_waited


@pytest.mark.parametrize(("operation", "has_waited"), [("rotate", True), ("update", False)])
async def test_node_that_catches_up_waits_for_other_operations(
    rig: SwitchRig, operation: ClusterOperation, has_waited: bool
) -> None:
    store, loop = rig.node.store, asyncio.get_running_loop()
    await CLUSTER_LOCK.put(store, "", LockHolder.new(operation, "b").value, lease=await store.lease_grant(8))
    started_s = loop.time()
    assert (await rig.run()).outcome == "updated"
    assert (loop.time() - started_s > 8) == has_waited


async def test_update_keeps_its_leases_while_it_waits_in_vain_for_a_switchover(rig: SwitchRig) -> None:
    await rig.node.add_database("a", "b")
    lease = await rig.node.register("a", ttl_s=10)
    rig.process_file.write_text(f"{NEW} 0")  # hostd is down, so only the update renews the lease
    attempt = await rig.run()
    assert attempt.steps[:2] == (
        "waiting for database primaries to hand over",
        "continuing without a switchover after 45 s: no other node is the primary of pg",
    )
    assert (attempt.outcome, rig.lock_holders) == ("updated", {b"a"})
    assert await rig.node.store.lease_keep_alive(lease)


@pytest.mark.parametrize(
    ("install_command", "error"),
    [
        ("touch", ""),
        ("true", f"the downloaded source does not have the hash {NEW}"),
        ("false", f"cannot install version {NEW} (exit status 1)"),
    ],
)
async def test_missing_version_is_installed_from_a_node_that_has_it(
    rig: SwitchRig, tmp_path: Path, install_command: str, error: str
) -> None:
    marker_file = self_update.version_dir(NEW) / ".program"
    marker_file.unlink()
    write_script(tmp_path / "source/packaging/provision.sh", f"[ $1 = install ] && {install_command} {marker_file}")
    archive = await asyncio.to_thread(lambda: subprocess.check_output(["tar", "--zstd", "-cC", tmp_path, "source"]))
    rosters.write(rig.node.config, Roster(nodes={id: Node(id=id, address="192.0.2.1") for id in "abc"}))
    await rig.node.add_peer("b", {})
    await rig.node.add_peer("c", {f"GET /programs/{NEW}": Response(archive)})
    attempt = await rig.run()
    assert (attempt.error, rig.versions()) == (error, (OLD if error else NEW,) * 3)


async def test_rollback_under_systemd_removes_the_override_and_quotes_the_journal(
    rig: SwitchRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop_in, calls_file = tmp_path / "hostd.service.d/update.conf", tmp_path / "calls"
    monkeypatch.setattr(switch, "_SYSTEMD_DROP_IN", drop_in)
    start = f"$(sed -n 's/^ExecStart=\\(.*\\) daemon$/\\1/p' {drop_in}) up"
    rig.node.add_program("systemctl", f"echo $1 >>{calls_file}; [ $1 != start ] || {start}")
    rig.node.add_program("journalctl", "echo from the journal")
    attempt = await rig.run("up new", has_systemd=True)
    assert attempt.error == "hostd did not start (exit status 1)\n    from the journal"
    assert calls_file.read_text().split() == [*["daemon-reload", "stop", "start"] * 2, "daemon-reload"]
    assert (rig.events()[-2:], rig.versions(), drop_in.exists()) == (["up new", "up old"], (OLD, OLD, OLD), False)


@pytest.mark.parametrize(("has_discovery", "store_version"), [("false", OLD), ("true", NEW)])
async def test_store_that_is_disabled_or_current_is_not_restarted(
    rig: SwitchRig, has_discovery: str, store_version: str
) -> None:
    rig.node.configure(has_discovery=has_discovery)
    rig.store_version = store_version
    stale_candidate = self_update.store_candidate_file(rig.node.config)
    stale_candidate.write_text(NEW)
    attempt = await rig.run()
    assert (attempt.outcome, rig.versions(), stale_candidate.exists()) == ("updated", (NEW, store_version, NEW), False)
    assert "restarting the store" not in attempt.steps


@pytest.mark.parametrize("is_hung", [False, True])
async def test_hostd_that_fails_soon_after_its_checks_is_not_activated(rig: SwitchRig, is_hung: bool) -> None:
    def fail() -> None:
        if is_hung:
            rig.node.api.responses["GET /status"] = Unavailable("hung")
        else:
            rig.process_file.write_text(f"{NEW} 2")

    def on_check() -> None:
        if rig.store_version == NEW:
            asyncio.get_running_loop().call_later(2, fail)

    rig.node.api.responses["GET /update"] = on_check
    attempt = await rig.run()
    assert attempt.error.startswith("hung" if is_hung else "hostd exited shortly after it started\n    an earlier line")
    assert (attempt.steps[-1], rig.versions()) == (f"rolling back to version {OLD}", (OLD, OLD, OLD))


async def test_version_that_no_node_has_fails_with_each_reason(rig: SwitchRig) -> None:
    (self_update.version_dir(NEW) / ".program").unlink()
    rosters.write(rig.node.config, Roster(nodes={id: Node(id=id, address="192.0.2.1") for id in "ab"}))
    await rig.node.add_peer("b", {f"GET /programs/{NEW}": Unavailable("busy")})
    attempt = await rig.run()
    assert (attempt.outcome, attempt.steps) == ("failed", (f"installing version {NEW}",))
    assert attempt.error == f"no reachable node has version {NEW} (b: busy)"


async def test_program_gives_its_commands_a_clean_environment(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.install(running=NEW, boot=OLD)
    script = "seq 20; echo $(umask) $HOME $HOSTD_PREFIX $JOIN_URL $PROVISION_HAS_LOCK; exit 1"
    write_script(self_update.version_dir(NEW) / "bin/python3", script)
    updates.save_attempt(stand_in.config, UpdateAttempt(id="request", version_id=NEW, outcome="running"))
    for name in ("HOME", "HOSTD_PREFIX", "JOIN_URL", "PROVISION_HAS_LOCK"):
        monkeypatch.setenv(name, "inherited")
    monkeypatch.delenv("HOME")
    umask = os.umask(0o077)
    try:
        await asyncio.to_thread(lambda: switch.main([], standalone_mode=False))
    finally:
        os.umask(umask)
    _, *output = updates.last_attempt(stand_in.config).error.split("\n    ")
    assert output == [*map(str, range(14, 21)), f"0022 /root {stand_in.directory}"]


@pytest.mark.parametrize(("supported", "format_number", "is_safe"), [(2, 3, False), (2, 2, True), (1, 1, False)])
async def test_downgrade_starts_only_if_it_is_safe(
    rig: SwitchRig, monkeypatch: pytest.MonkeyPatch, supported: int, format_number: int, is_safe: bool
) -> None:
    monkeypatch.setattr(state_format, "MAX_CLUSTER_VERSION", 3)
    version_file = self_update.version_dir(NEW) / "source" / compatibility.VERSION_FILE
    version_file.write_text(f"MAX_CLUSTER_VERSION = {supported}")
    state_format.advance(rig.node.config.state_dir, format_number)
    attempt = await rig.run()
    assert rig.versions() == (NEW if is_safe else OLD,) * 3
    if not is_safe:
        assert (attempt.outcome, attempt.steps) == ("failed", ())
        assert "the downgrade is not safe" in attempt.error


def test_settings_of_a_newer_release_are_ignored() -> None:
    context = switch.main.make_context("switch", ["--newer-setting", "-1", "--host-id", "a", "--newest-setting", ""])
    assert context.params["host_id"] == "a"
