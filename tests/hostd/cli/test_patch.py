"""The decisions of `hostd patch`. No program runs here: tests/lab/test_patch.py uses apt and real nodes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.state.alerts.problems import from_condition, merge_by_id
from discovery import clock
from discovery.kit.informer import Informers
from discovery.wire.errors import DeadlineExceeded, Internal
from hostd.cli import background, patch_worker
from hostd.conditions import Conditions
from hostd.node.patching import agent, packages, runs
from hostd.tables import CLUSTER_LOCK, DRILL, PATCH_RUN, PATCH_WINDOW, PROBLEMS, STANDBYS, UPDATING_NODE, VOLUMES
from hostd.types.cluster import DATABASE_RESTART_NOTICE, ClusterReport, Node, NodeReport, StoreView
from hostd.types.conditions import Condition
from hostd.types.jobs import Job
from hostd.types.patching import PatchRun, PatchWindow
from hostd.types.platform import PLATFORM_SERVICES
from hostd.types.volumes import VolumeMount, VolumeRecord
from tests.hostd.stand_in import StandInNode, make_job
from tests.support.hints import ends_problem, hint_command

SIMULATION = """\
Inst libc6 [2.36-9] (2.36-9+deb12u4 Debian:12.5/stable, Debian-Security:12/stable-security [amd64]) [libc-bin:amd64 ]
Inst linux-image-6.8.0-40 (6.8.0-40.40 Ubuntu:24.04/noble-updates, Ubuntu:24.04/noble-security [amd64])
Inst debian-security-support [1:12] (1:12+1 Debian:12.5/stable [all])
Conf libc6 (2.36-9+deb12u4 Debian-Security:12/stable-security [amd64])
"""
WEB_LABELS = {"app": "1", "app_name": "shop", "type": "web"}


class PowerOff(BaseException):
    """Ends the worker, as a reboot does."""


class PatchRig:
    """The nodes `a` and `b`. `actions` are the changes to `a`, and `failing` are those that fail."""

    def __init__(self, node: StandInNode) -> None:
        self.node, self.store = node, node.store
        self.actions: list[str] = []
        self.failing: set[str] = set()
        self.jobs: list[Job] = []
        self.problems: list[Condition] = []
        self.network_problems: tuple[str, ...] = ()
        self.simulation = SIMULATION
        self.unit_state = "enabled"
        self.conditions = Conditions("a")

    def run_program(self, *command: str, timeout_s: float = 0) -> str:
        if "update" in self.failing.intersection(command):
            raise Internal("Failed to fetch")
        if "--simulate" in command:
            return self.simulation
        if command[:2] == ("systemctl", "show"):
            return f"UnitFileState={self.unit_state}\n"
        for action in {"upgrade", "reboot", "run", "rebase", "restart"}.intersection(command):
            if "--download-only" not in command:
                assert action != "rebase" or "--within-patch" in command
                self.actions.append(action)
                if action in self.failing:
                    raise Internal(f"{action} failed")
                if action == "reboot":
                    raise PowerOff
        return ""

    async def report(self) -> ClusterReport:
        nodes = await self.node.records.list()
        names = tuple(node.id for node in nodes)
        services = dict.fromkeys(("hostd", *PLATFORM_SERVICES), names)
        view = StoreView(members=(), services=services, controller_leader="a", problems=tuple(self.problems))
        reports = {
            name: NodeReport(host_id=name, version="1", store=view, network_problems=self.network_problems)
            for name in names
        }
        return ClusterReport(host_id="a", nodes=tuple(nodes), reports=reports)

    async def start(self, options: str = "") -> None:
        """Start a run in which `b` has had its turn."""
        assert (await self.node.hostd(f"patch --detach --timeout 30 {options}")).status == 0
        await PATCH_RUN.put(self.store, "", replace(await self.stored(), nodes=("a",)))

    async def stored(self) -> PatchRun:
        run = await PATCH_RUN.get(self.store)
        assert run is not None
        return run

    async def work(self) -> PatchRun:
        with suppress(PowerOff):
            await patch_worker.take_turn(self.node.config)
        return await self.stored()

    async def is_drained(self) -> bool:
        return (await self.node.records.roster()).nodes["a"].is_draining

    def start_agent(self) -> None:
        loops = agent.PatchAgent(self.node.config, self.store, self.conditions)
        self.node.supervise(lambda supervisor: loops.start(supervisor, Informers(self.store, supervisor)))


@pytest.fixture
async def rig(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> PatchRig:
    rig = PatchRig(stand_in)
    stand_in.add_program("setsid", "")
    monkeypatch.setenv("HOSTD_NO_SYSTEMD", "1")
    monkeypatch.setattr(packages, "run", rig.run_program)
    monkeypatch.setattr(packages, "RETRY_DELAYS_S", ())
    monkeypatch.setattr(packages, "is_interrupted", lambda: False)
    monkeypatch.setattr(packages, "reboot_reason", lambda _: "")
    monkeypatch.setattr(packages, "boot_id", lambda: str(rig.actions.count("reboot")))
    monkeypatch.setattr(background, "shut_down", lambda *_: rig.actions.append("down"))
    monkeypatch.setattr(background, "up", lambda _: rig.actions.append("up"))
    stand_in.api.responses |= {"GET /cluster/report": rig.report, "GET /jobs": lambda: rig.jobs}
    for name in "ab":
        await stand_in.records.add(Node(id=name, address="192.0.2.1"))
        await stand_in.add_peer(name, {"GET /jobs": lambda: rig.jobs})
    return rig


@pytest.mark.parametrize("was_drained", [False, True])
async def test_run_holds_the_lock_across_the_reboot_and_restores_the_drain(rig: PatchRig, was_drained: bool) -> None:
    await rig.node.records.set_draining("a", was_drained)
    await rig.start("--reboot always")
    assert ((await rig.work()).step, await rig.is_drained()) == ("reboot", True)
    await asyncio.sleep(120)
    assert "locked by `hostd patch` on node a" in (await rig.node.hostd("patch")).stderr
    await rig.work()
    assert rig.actions == ["upgrade", "down", "reboot", "run", "rebase"]
    assert (await rig.is_drained(), await CLUSTER_LOCK.get(rig.store)) == (was_drained, None)
    assert "is complete" in (await rig.node.hostd("patch status --follow")).stdout


async def test_slow_shutdown_does_not_leave_the_node_down(rig: PatchRig, monkeypatch: pytest.MonkeyPatch) -> None:
    def shut_down(*_: object) -> None:
        raise DeadlineExceeded("hostd is still running")

    monkeypatch.setattr(background, "shut_down", shut_down)
    await rig.start("--reboot always")
    assert ((await rig.work()).error, rig.actions) == ("", ["upgrade", "reboot"])


@pytest.mark.parametrize(
    ("unit_state", "actions"), [("enabled", ["down", "reboot", "restart"]), ("enabled-runtime", []), ("disabled", [])]
)
async def test_systemd_must_bring_hostd_back(
    rig: PatchRig, monkeypatch: pytest.MonkeyPatch, unit_state: str, actions: list[str]
) -> None:
    monkeypatch.setattr(background, "has_systemd", lambda: True)
    rig.unit_state, rig.failing = unit_state, {"reboot"}
    await rig.start("--reboot always")
    assert (await rig.work()).error
    assert rig.actions == ["upgrade", *actions]


async def test_run_resumes_although_the_store_is_slow(rig: PatchRig, monkeypatch: pytest.MonkeyPatch) -> None:
    async def time_out(*_: object) -> None:
        raise DeadlineExceeded("no response")

    await rig.start("--reboot always")
    await rig.work()
    with monkeypatch.context() as patch:
        patch.setattr(type(rig.store), "get", time_out)
        rig.start_agent()
        worker = rig.node.start(rig.work())
        await asyncio.sleep(20)
        assert (rig.node.config.state_dir / "patch.log").exists()
    assert not (await worker).nodes


async def test_cancel_ends_only_the_lock_of_a_run(rig: PatchRig) -> None:
    await CLUSTER_LOCK.put(rig.store, "", "b")
    await UPDATING_NODE.put(rig.store, "", "hostd patch")  # as release 1.0.0 stores it
    await rig.node.hostd("patch cancel")
    assert await CLUSTER_LOCK.get(rig.store) == "b"
    assert await UPDATING_NODE.get(rig.store) is None


async def test_rebase_runs_under_the_lock_of_the_run(rig: PatchRig) -> None:
    await rig.start()
    run, lock = await rig.stored(), await CLUSTER_LOCK.get(rig.store)
    await runs.swap(rig.store, run, replace(run, step="images"))
    assert await CLUSTER_LOCK.get(rig.store) == lock
    await rig.work()
    assert rig.actions == ["rebase"]
    assert await CLUSTER_LOCK.get(rig.store) is None


async def test_current_node_is_only_checked(rig: PatchRig) -> None:
    rig.simulation = ""
    await rig.start("--no-images")
    assert ("a: draining" in (await rig.work()).log, rig.actions) == (False, ["run"])


async def test_only_node_is_not_drained(rig: PatchRig) -> None:
    await rig.node.records.remove("b")
    rig.jobs = [replace(make_job("web", labels=WEB_LABELS), is_up=True)]
    await rig.start("--reboot always")
    assert ((await rig.work()).log[-1], await rig.is_drained()) == ("a: rebooting, which interrupts shop", False)


@pytest.mark.parametrize(("kind", "actions"), [("node-down", []), ("app-failing", ["upgrade", "run", "rebase"])])
async def test_only_problems_of_the_cluster_stop_a_run(rig: PatchRig, kind: str, actions: list[str]) -> None:
    rig.problems = [Condition(kind, "Broken.")]
    await rig.start("--allow-downtime")
    await rig.work()
    assert (rig.actions, await rig.is_drained()) == (actions, False)


async def test_only_a_newly_blocked_port_stops_a_run(rig: PatchRig) -> None:
    rig.network_problems = ("blocks tcp 2222",)
    await rig.start("--reboot always")
    assert (await rig.work()).step == "reboot"
    rig.network_problems = ("blocks tcp 80,2222",)
    for _ in range(2):
        assert "80,2222" in (await rig.work()).error
        await rig.start()
    rig.network_problems = ("blocks tcp 2222",)
    assert not (await rig.work()).nodes


async def test_recheck_does_not_hide_an_unreachable_archive(rig: PatchRig, monkeypatch: pytest.MonkeyPatch) -> None:
    def refresh() -> None:
        raise Internal("unreachable")

    with monkeypatch.context() as patch:
        patch.setattr(packages, "refresh", refresh)
        assert packages.check(rig.node.config, 0, should_refresh=True).security_updates
        assert packages.check(rig.node.config, 0, should_refresh=False).error == "unreachable"
    assert not packages.check(rig.node.config, 0, should_refresh=False).error


async def test_dead_source_is_reported_and_does_not_stop_a_run(rig: PatchRig) -> None:
    rig.failing = {"update"}
    await rig.start("--no-images")
    assert "a: warning: some upgrades may be missed: Failed to fetch" in (await rig.work()).log
    assert rig.actions == ["upgrade", "run"]
    (problem,) = packages.conditions_of("a", packages.read_status(rig.node.config))
    assert "Failed to fetch" in problem.message


async def test_updates_that_a_run_has_found_are_no_problem_until_it_ends(rig: PatchRig) -> None:
    await rig.start("--reboot always")
    await rig.work()
    rig.start_agent()
    await asyncio.sleep(10)
    assert not rig.conditions.current()
    await runs.cancel(rig.store)
    await asyncio.sleep(1)
    assert [item.kind for item in rig.conditions.current()] == ["security-updates"]


async def test_missing_standby_stops_a_run(rig: PatchRig) -> None:
    labels = {"app": "pg", "app_name": "postgres-1", "type": "member-1"}
    rig.jobs = [make_job("pg", labels=labels, store_prefixes=("/pg/",))]
    for name in ("member-1", "member-2"):
        volume = VolumeRecord(app_id="pg", app_name="postgres-1", name=name, id=name, host_id="b", state="ready")
        await VOLUMES.put(rig.store, f"pg.{name}", volume)
    await rig.start()
    assert ("0 of 1 standbys" in (await rig.work()).error, rig.actions) == (True, [])
    await STANDBYS.put(rig.store, "postgres-1/standbys/2", "job")
    await rig.start()
    assert not (await rig.work()).nodes


async def test_job_that_cannot_move_needs_permission_for_downtime(rig: PatchRig) -> None:
    rig.jobs = [replace(make_job("web", labels=WEB_LABELS), is_up=True)]
    await rig.start()
    assert ("jobs of shop" in (await rig.work()).error, rig.actions) == (True, [])
    await rig.start("--allow-downtime")
    assert ((await rig.work()).nodes, await rig.is_drained()) == ((), False)


@pytest.mark.parametrize(("failing_app", "remaining"), [("shop", ("a",)), ("other", ())])
async def test_app_with_a_volume_must_not_fail_after_the_reboot(
    rig: PatchRig, failing_app: str, remaining: tuple[str, ...]
) -> None:
    job = make_job("web", labels=WEB_LABELS, volumes=(VolumeMount(name="data", path="/data"),))
    rig.jobs = [replace(job, is_up=True)]
    await rig.start("--reboot always")
    await rig.work()
    rig.jobs, rig.problems = [], [Condition("app-failing", "It crashes.", app=failing_app)]
    assert (await rig.work()).nodes == remaining


async def test_replaced_standby_is_not_awaited(rig: PatchRig) -> None:
    await rig.node.add_database("b")
    await PATCH_RUN.put(rig.store, "", PatchRun(id="1", nodes=("a", "b"), step="check", pinned_apps={"pg": "pg"}))
    assert (await rig.work()).log == ("a: is in service", "a: is patched")


@ends_problem("patch-failed")
@pytest.mark.parametrize("action", ["upgrade", "reboot", "run"])
async def test_failure_keeps_the_node_drained_until_a_new_run_has_checked_it(rig: PatchRig, action: str) -> None:
    rig.failing = {action}
    await rig.start("--reboot always")
    await rig.work()
    assert f"{action} failed" in (await rig.work()).error
    assert ("up" in rig.actions) == (action == "reboot")
    assert (await rig.is_drained(), await CLUSTER_LOCK.get(rig.store)) == (True, None)
    rig.failing = set()
    (problem,) = await PROBLEMS.get(rig.store, "patch") or []
    await rig.node.hostd(" ".join([*hint_command(problem.hint, "patch")[1:], "--detach"]))
    assert (await rig.work()).step == "reboot"
    assert (await rig.work()).nodes == ("b",)
    assert (await rig.is_drained(), await PROBLEMS.get(rig.store, "patch")) == (False, None)


async def test_cancel_undrains_and_ends_the_worker(rig: PatchRig) -> None:
    rig.jobs = [replace(make_job("web", labels=WEB_LABELS), is_up=True)]
    await rig.start("--allow-downtime")
    worker = rig.node.start(patch_worker.take_turn(rig.node.config))
    await asyncio.sleep(10)
    assert await rig.is_drained()
    await rig.node.hostd("patch cancel")
    await worker
    assert (rig.actions, await rig.is_drained(), await CLUSTER_LOCK.get(rig.store)) == ([], False, None)


async def test_cancel_removes_an_unreadable_run(rig: PatchRig) -> None:
    await rig.start()
    await rig.store.put(PATCH_RUN.key(), b"{")
    await rig.node.hostd("patch cancel")
    await rig.start()


async def test_start_names_a_node_that_is_down(rig: PatchRig) -> None:
    await rig.node.register("a", ttl_s=60)
    warnings = (await rig.node.hostd("patch --detach --reboot never")).stderr
    assert warnings == f"{DATABASE_RESTART_NOTICE}\nNode b is down. The run waits up to 1200 s for it.\n"


async def test_another_node_stops_the_run_of_an_absent_one(rig: PatchRig) -> None:
    await rig.node.register("b", ttl_s=60)
    await rig.node.hostd("patch --detach --timeout 30")
    rig.start_agent()
    await asyncio.sleep(80)
    assert (await rig.stored()).is_active
    await asyncio.sleep(30)
    stderr = (await rig.node.hostd("patch status")).stderr
    assert "Patching stopped at node " in stderr
    assert "it has not come back within 30 s" in stderr


def test_stopped_run_says_that_its_node_stays_drained() -> None:
    run = PatchRun(id="1", nodes=("b",), step="reboot", has_drained=True, error="it has not come back")
    assert (
        runs.failure_condition(run).message == "Patching stopped at node b, which stays drained: it has not come back."
    )


def window_in(delay_s: int) -> PatchWindow:
    offset_s = (int(clock.now_s()) + delay_s - 4 * 86400) % (7 * 86400)
    return PatchWindow(offset_s=offset_s, duration_s=3600)


async def test_window_starts_one_run(rig: PatchRig) -> None:
    await PATCH_WINDOW.put(rig.store, "", window_in(100))
    rig.start_agent()
    await asyncio.sleep(90)
    assert await PATCH_RUN.get(rig.store) is None
    await asyncio.sleep(90)
    assert (await rig.stored()).nodes == ("b", "a")
    await runs.cancel(rig.store)
    await asyncio.sleep(90)
    assert await PATCH_RUN.get(rig.store) is None


@pytest.mark.parametrize("obstacle", ["", "drill", "broken node"])
async def test_window_retries_only_a_run_that_broke_no_node(rig: PatchRig, obstacle: str) -> None:
    stopped = PatchRun(id="1", nodes=("b",), step="reboot" if obstacle == "broken node" else "prepare", error="failed")
    await PATCH_RUN.put(rig.store, "", stopped)
    if obstacle == "drill":
        await DRILL.put(rig.store, "", "backup")
    await PATCH_WINDOW.put(rig.store, "", window_in(-10))
    rig.start_agent()
    await asyncio.sleep(10)
    assert (await rig.stored()).is_active == (not obstacle)


async def test_closed_window_drains_no_node(rig: PatchRig) -> None:
    await PATCH_RUN.put(rig.store, "", PatchRun(id="1", nodes=("a",), closes_at=clock.now_s() - 1))
    assert ("window closed" in (await rig.work()).error, await rig.is_drained()) == (True, False)


async def test_window_is_in_utc(rig: PatchRig) -> None:
    result = await rig.node.hostd("patch window Sun 23:30 --reboot never")
    assert result.stdout == "Weekly window: sun 23:30 UTC, for 4 h --reboot never\n"
    window, sunday_at = await PATCH_WINDOW.get(rig.store), datetime.fromisoformat("2024-06-02T23:30Z").timestamp()
    assert window is not None
    assert window.last_opening_at(sunday_at + 3600) == sunday_at
    await rig.node.hostd("patch window off")
    assert await PATCH_WINDOW.get(rig.store) is None


async def test_security_updates_of_all_nodes_are_one_problem(rig: PatchRig) -> None:
    status = packages.check(rig.node.config, 0, should_refresh=True)
    assert status.security_updates == ("libc6", "linux-image-6.8.0-40")
    conditions = [replace(item, node=node) for node in "abc" for item in packages.conditions_of(node, status)]
    assert (len(conditions), len(merge_by_id(map(from_condition, conditions)))) == (3, 1)
    assert conditions[0].message.startswith("Node a lacks security updates of libc6")


@pytest.mark.parametrize(
    ("path", "content", "uptime_s", "reason"),
    [
        ("boot/vmlinuz-6.1.0-9-amd64", "", 600, "a kernel was installed since it booted"),
        ("boot/vmlinuz-6.1.0-9-amd64", "", 0, ""),
        ("run/reboot-required", "", 0, "a package has created /run/reboot-required"),
        ("proc/7/maps", "1-2 r-xp 0 fe:01 9  /lib/libc.so.6 (deleted)\n", 0, "hostd still uses the old /lib/libc.so.6"),
        ("proc/7/maps", "1-2 r-xp 0 00:01 9  /memfd:libffi (deleted)\n", 0, ""),
    ],
)
def test_reboot_reason(tmp_path: Path, path: str, content: str, uptime_s: int, reason: str) -> None:
    for name, text in ((path, content), ("proc/uptime", f"{uptime_s} 0")):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert packages.reboot_reason(7, tmp_path) == reason
