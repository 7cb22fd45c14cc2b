"""The states of real jobs: on a node, or in this process where a test must control the order of events."""

from __future__ import annotations

import asyncio
import os
import select
import signal
import socket
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery import clock
from discovery.client import Services
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor, supervise
from discovery.wire.errors import Unavailable
from hostd.conditions import Conditions
from hostd.errors import InvalidSpec, JobNotRunning, SpawnerUnavailable
from hostd.files.retained import RetainedFileStore
from hostd.jobs.batch import BatchQueue
from hostd.jobs.context import HostContext
from hostd.jobs.execs import ExecManager
from hostd.jobs.health import ExecProbe
from hostd.jobs.jobs import JobManager
from hostd.jobs.lifecycle import JobRun
from hostd.jobs.records import JobRecords
from hostd.jobs.recovery import JobRecovery
from hostd.jobs.routers import ClusterRouters
from hostd.jobs.store import JobStore
from hostd.logs.logs import LogManager
from hostd.node.checks import NodeChecks
from hostd.node.registry import LEASE_TTL_S, DiscoveryRegistry, Registry
from hostd.runtime.cgroup.tree import LimitEvents
from hostd.runtime.network.isolation import JobIsolation
from hostd.types.health import HealthCheck
from hostd.types.jobs import GUESSED_PORT_LABEL, ExecSpec, Job, SecretFile
from hostd.types.limits import Resources
from hostd.types.network import Port
from tests.hostd.node.support import pid_of
from tests.hostd.runtime.isolation import wait_for_exit, wait_for_exit_event
from tests.hostd.runtime.support import RealLauncher
from tests.hostd.runtime.support import external_network as external_network
from tests.hostd.runtime.support import real_launcher as real_launcher
from tests.hostd.stand_in import StandInNode
from tests.hostd.support import module_node as module_node
from tests.hostd.support import node as node
from tests.hostd.support import registered_ports
from tests.netns import topology
from tests.support.task_faults import InjectedFault
from tests.support.virtual_time import VirtualTimeLoop, real_time
from tests.support.waiting import async_wait_until, wait_until
from vagrant.lab.node import LabNode, is_dead

pytestmark = pytest.mark.needs_root


UNCHECKED_PORT = Port(service="web", check=HealthCheck(kind="none"))
IGNORE_SIGNALS = "trap '' TERM HUP; echo ready; exec sleep 600"


def outcome(job: Job) -> tuple[str, str, int | None]:
    return job.status, job.end_reason, job.exit_status


def start_script(node: LabNode, job_id: str, script: str = "exec sleep 600", **fields: Any) -> Job:
    node.start(node.spec(job_id, "sh", "-c", script, **fields))
    wait_until(f"{job_id} has a process", lambda: node.job(job_id).pid)
    return node.job(job_id)


def listen_in(job: Job, port: int) -> socket.socket:
    with Path(f"/proc/{job.pid}/ns/net").open() as netns:
        return topology.serve(port, netns.fileno())


def connect_in(job: Job, port: int) -> socket.socket:
    with Path(f"/proc/{job.pid}/ns/net").open() as netns:
        return topology.connect("127.0.0.1", port, netns.fileno())


def test_passive_check_makes_no_connection(node: LabNode) -> None:
    check = HealthCheck(requires_connection=False, interval_s=0.1, failures_until_down=1)
    job = start_script(node, "passive", ports=(Port(service="game", check=check),))
    assert not node.job("passive").is_up
    with listen_in(job, job.ports[0]) as listener:
        node.wait_up("passive")
        assert not select.select([listener], [], [], 0)[0]
    wait_until("the port is down", lambda: not node.job("passive").is_up)


async def test_instances_describe_their_job_and_end_with_it(node: LabNode) -> None:
    port = replace(UNCHECKED_PORT, protocol="udp")
    start_script(node, "labeled", ports=(port,), labels={"app": "x", "job_id": "forged"})
    job = node.wait_up("labeled")
    number, meta = job.ports[0], {"app": "x", "job_id": "labeled", "host_id": "testhost"}
    async with Services(f"unix://{node.run_dir}/discovery/discovery.sock") as services:
        (instance,) = await services.instances("web")
    assert (instance.id, instance.host, instance.port) == (f"testhost-{number}", node.host_ip, number)
    assert (instance.protocol, instance.meta) == ("udp", meta)
    os.kill(job.pid, signal.SIGKILL)
    job = node.wait_ended("labeled")
    assert (job.is_up, job.is_stop_requested, node.log("labeled")) == (False, False, ["hostd: ended with signal 9"])
    await asyncio.to_thread(wait_until, "the job is deregistered", lambda: not registered_ports(node, "web"))


@pytest.mark.parametrize(
    ("job_id", "script", "fields", "log"),
    [
        ("highest-status", "exit 128", {}, ["hostd: ended with exit status 128"]),
        ("unlogged", "exit 1", {"has_log": False}, []),
        ("named-user", "echo $(id -u):$(id -g) $HOME", {"user": "games"}, ["5:60 /usr/games"]),
        ("own-home", "echo $HOME", {"user": "games", "env": {"HOME": "/own"}}, ["/own"]),
    ],
)
def test_log_of_a_job_that_exits(
    node: LabNode, job_id: str, script: str, fields: dict[str, Any], log: list[str]
) -> None:
    start_script(node, job_id, script, **fields)
    assert (node.wait_ended(job_id).end_reason, node.log(job_id)) == ("exited", log)


def test_waiting_job_that_ends_never_counts_as_started(node: LabNode) -> None:
    for name in ("stopped", "killed"):
        start_script(node, name, has_stdin=True, attach_timeout_s=600)
    with pytest.raises(JobNotRunning):
        node.client().request("POST", "/jobs/stopped/signal", body={"number": 1})
    os.kill(node.job("killed").pid, signal.SIGKILL)
    node.start(node.spec("broken", "nosuchprogram", has_stdin=True, attach_timeout_s=0.01))
    jobs = [node.stop("stopped"), node.wait_ended("killed"), node.wait_ended("broken")]
    assert [(job.status, job.started_at) for job in jobs] == [("done", 0), ("crashed", 0), ("failed", 0)]
    assert outcome(jobs[-1]) == ("failed", "start-failed", None)
    assert "could not be started" in node.log("broken")[0]


def test_waiting_job_is_launched_again_after_the_spawner_died(node: LabNode) -> None:
    old_pid = start_script(node, "waiting", has_stdin=True, attach_timeout_s=600).pid
    os.kill(pid_of(node, "spawner"), signal.SIGKILL)
    wait_until("the job has a new process", lambda: node.job("waiting").pid != old_pid)
    assert node.job("waiting").status == "starting"


def test_stop_drains_then_signals_then_kills(node: LabNode) -> None:
    ports = (replace(UNCHECKED_PORT, target=80),)
    start_script(node, "stubborn", IGNORE_SIGNALS, ports=ports, drain_timeout_s=0.1, stop_signal=1, stop_grace_s=0.2)
    job = node.wait_up("stubborn")
    wait_until("the job is ready", lambda: node.log("stubborn"))
    with listen_in(job, 80) as server, connect_in(job, 80), server.accept()[0]:
        job = node.stop("stubborn")
    assert (outcome(job), job.is_stop_requested) == (("done", "stopped", 137), True)
    assert node.log("stubborn")[1:] == [
        "hostd: 1 connections were still open after 0.1 s",
        "hostd: still running 0.2 s after signal 1: killed",
    ]


@pytest.mark.parametrize(
    ("job_id", "port"),
    [
        ("private", Port()),
        ("down", Port(service="web", check=HealthCheck(kind="command", command=("false",)))),
        ("shared", replace(UNCHECKED_PORT, number=55999, is_shared=True)),
    ],
)
def test_only_unshared_service_ports_that_are_up_are_drained(node: LabNode, job_id: str, port: Port) -> None:
    job = start_script(node, job_id, ports=(port,), has_host_network=port.is_shared, drain_timeout_s=0.1)
    if job_id != "down":
        node.wait_up(job_id)
    with listen_in(job, job.ports[0]) as server, connect_in(job, job.ports[0]), server.accept()[0]:
        node.stop(job_id)
    assert "still open" not in "".join(node.log(job_id))


def test_stopping_job_is_deregistered_and_keeps_draining_across_a_restart_of_hostd(node: LabNode) -> None:
    start_script(node, "draining", ports=(UNCHECKED_PORT,), drain_timeout_s=600, stop_signal=10, stop_grace_s=60)
    job, neighbor = node.wait_up("draining"), start_script(node, "neighbor")
    with listen_in(job, job.ports[0]) as server, connect_in(job, job.ports[0]), server.accept()[0]:
        job = node.client().request("POST", "/jobs/draining/stop", into=Job)
        assert (job.status, job.is_up) == ("stopping", False)
        wait_until("the job is deregistered", lambda: not registered_ports(node, "web"))
        node.kill_daemon()
        node.up()
        jobs = [job, neighbor, start_script(node, "fresh")]
        assert len({Path(f"/proc/{job.pid}/uid_map").read_text() for job in jobs}) == len({job.ip for job in jobs}) == 3
        assert (node.job("draining"), node.job("neighbor")) == (job, neighbor)
        node.client().request("POST", "/jobs/draining/signal", body={"number": int(signal.SIGCONT)})
        node.client().request("POST", "/jobs/draining/exec", body=ExecSpec(args=("true",)))
    assert outcome(node.wait_ended("draining")) == ("done", "stopped", 138)
    assert node.log("draining") == []


def test_job_is_up_only_while_all_its_service_ports_are(node: LabNode) -> None:
    ports = (UNCHECKED_PORT, Port(service="api", check=HealthCheck(interval_s=0.2)))
    job = start_script(node, "two-ports", ports=ports)
    wait_until("the first port is registered", lambda: registered_ports(node, "web"))
    assert not node.job("two-ports").is_up
    with listen_in(job, job.ports[1]):
        node.wait_up("two-ports")
    wait_until("the job is down", lambda: not node.job("two-ports").is_up)
    assert f"hostd: port {job.ports[1]} is down: the connection was refused" in node.log("two-ports")


def test_stopping_job_is_not_registered_when_its_port_opens(node: LabNode) -> None:
    ports = (Port(service="late"),)
    job = start_script(node, "leaving", IGNORE_SIGNALS, ports=ports, stop_grace_s=600)
    wait_until("the job is ready", lambda: node.log("leaving"))
    node.client().request("POST", "/jobs/leaving/stop")
    with listen_in(job, job.ports[0]):
        successor = start_script(node, "arriving", ports=ports)
        with listen_in(successor, successor.ports[0]):
            node.wait_up("arriving")
            registered_ids = list(registered_ports(node, "late"))
    os.kill(job.pid, signal.SIGKILL)
    assert registered_ids == ["arriving"]


def test_job_with_a_store_grant_keeps_its_own_secrets(node: LabNode) -> None:
    secrets = (SecretFile(path="own", content="text"),)
    start_script(node, "granted", "cat /run/secrets/own", secrets=secrets, store_prefixes=("/service/a/",))
    assert (node.wait_ended("granted").exit_status, node.log("granted")) == (0, ["text"])


SkipTime = Callable[[float], Awaitable[None]]


@pytest.fixture
async def skip_time(stand_in: StandInNode) -> AsyncIterator[SkipTime]:
    """Run on real time, except in calls of the returned function. Request this before `real_launcher`."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)

    async def skip(duration_s: float) -> None:
        loop.selector.set_real_time(False)
        await asyncio.sleep(duration_s)
        loop.selector.set_real_time(True)

    with real_time():
        yield skip


class InProcessJobHost:
    """A job manager on the real launch steps. A test can hold its only launch slot to delay launches."""

    def __init__(self, steps: RealLauncher, context: HostContext, supervisor: Supervisor) -> None:
        self.steps, self.context, self.supervisor, self.records = steps, context, supervisor, context.records
        self.execs = ExecManager(context, supervisor)
        self.jobs = JobManager(context, self.execs, supervisor)
        self.recovery = JobRecovery(context, self.jobs, self.execs)

    async def open(self, *, is_new_boot: bool = False) -> None:
        await self.jobs.open(await self.steps.spawner.listing(), self.recovery.leftovers(), is_new_boot=is_new_boot)
        self.recovery.start(self.supervisor)

    async def submit(self, job_id: str, script: str = "exec sleep 600", **fields: Any) -> Job:
        return await self.jobs.start(self.steps.spec(job_id, "sh", "-c", script, **fields))

    async def start(self, job_id: str, script: str = "exec sleep 600", **fields: Any) -> Job:
        await self.submit(job_id, script, **fields)
        await async_wait_until(f"{job_id} has a process", lambda: self.job(job_id).pid)
        return self.job(job_id)

    async def inherit(self, job_id: str, status: Any, restart_count: int = 0, **fields: Any) -> None:
        """Add the record that a previous hostd with another address left behind."""
        job = Job(spec=self.steps.spec(job_id, "echo", "ran", **fields), host_id="h", host_ip="old", status=status)
        await self.records.add(job, restart_count=restart_count)

    def job(self, job_id: str) -> Job:
        return self.records.get(job_id).job

    def log(self, job_id: str) -> list[str]:
        return [line.text.removeprefix("hostd: ") for line in self.context.logs.reader(job_id, {}).iterate()]


@asynccontextmanager
async def job_host(
    steps: RealLauncher, directory: Path, registry: Registry | None = None
) -> AsyncIterator[InProcessJobHost]:
    """Yield a host, and remove its processes afterwards. A task group cannot span a fixture."""
    config, conditions = topology.config(directory, "testlaunch", has_discovery=False), Conditions("h")
    steps.network.isolation = JobIsolation(config)  # Without discovery, apps do not wait for a network policy.
    store, logs = JobStore(config.database), LogManager(config.logs_dir)
    await store.open()
    records, registry = JobRecords(store), registry or Registry()
    checks = NodeChecks(config, steps.cgroups, conditions)
    context = HostContext(
        config=config, conditions=conditions, checks=checks, retirement=None,
        batch_queue=BatchQueue("h", checks, steps.cgroups), retained_files=RetainedFileStore(config, steps.storage),
        store=store, records=records, logs=logs, spawner=steps.spawner, network=steps.network,
        storage=steps.storage, cgroups=steps.cgroups, launcher=steps.launcher, launch_slots=asyncio.Semaphore(),
        download_slots=asyncio.Semaphore(), registry=registry, discovery=None, cluster=None,
        join_server=None, peer_prober=None, routers=ClusterRouters(config, registry, records),
    )  # fmt: skip
    await steps.storage.resolve_user(steps.spec("any").layers, "0")  # Unpack the layer, so that no job downloads it.
    try:
        async with supervise() as supervisor:
            host = InProcessJobHost(steps, context, supervisor)
            yield host
            await host.jobs.stop_all()
    finally:
        for job_id in steps.cgroups.list_job_ids():
            await steps.launcher.undo(job_id)
        logs.close()
        await store.close()


async def test_job_that_ignores_its_port_gets_a_hint(real_launcher: RealLauncher, tmp_path: Path) -> None:
    port = Port(service="web", check=HealthCheck(start_timeout_s=0.01))
    listens = "the job listens on 0.0.0.0:3000"
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()

        async def diagnose(job_id: str, port: Port, *numbers: int, **fields: Any) -> tuple[list[str], int]:
            job = await host.start(job_id, ports=(port,), has_stdin=True, attach_timeout_s=600, **fields)
            run = host.jobs.run_of(job_id)
            assert run is not None
            with ExitStack() as listeners:
                for number in numbers:
                    listeners.enter_context(listen_in(job, number))
                run.release()
                lines = await async_wait_until("the timeout is logged", lambda: host.log(job_id))
                return lines[0].split("; ")[1:], (await host.jobs.stop(job_id, wait=True)).detected_port

        assert await diagnose("silent", port) == (["the job is not listening on any port"], 0)
        guessed = {GUESSED_PORT_LABEL: "true"}
        assert await diagnose("moved", replace(port, target=80), 3000, labels=guessed) == ([listens], 3000)
        assert await diagnose("plain", port, 3000) == ([listens], 3000)
        assert await diagnose("fixed", replace(port, number=55999), 3000, labels={"app": "x"}) == ([listens], 0)
        assert await diagnose("target", replace(port, target=80), 3000) == ([listens], 0)
        assert await diagnose("host", port, 3000, has_host_network=True) == ([], 0)
        assert await diagnose("two", port, 3000, 3001) == ([f"{listens}, 0.0.0.0:3001"], 0)


async def test_job_is_accepted_only_while_the_host_is_open_and_can_save_it(
    real_launcher: RealLauncher, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(tmp_path / "hostd.db")) as database:
        database.execute("CREATE TABLE jobs (wrong_column)")
    async with job_host(real_launcher, tmp_path) as host:
        with pytest.raises(Unavailable, match="starting up"):
            await host.submit("a")
        await host.open()
        results = await asyncio.gather(host.submit("a"), host.submit("a"), return_exceptions=True)
        assert ([type(result) for result in results], host.jobs.list({})) == ([Unavailable] * 2, [])
        host.jobs.refuse_all("retired")
        with pytest.raises(Unavailable, match="retired"):
            await host.submit("a")


async def test_singleton_needs_a_lease_when_it_is_accepted_and_when_it_is_launched(
    skip_time: SkipTime, stand_in: StandInNode, real_launcher: RealLauncher, tmp_path: Path
) -> None:
    async def save_lease(lease: int) -> None:
        pass

    registry = DiscoveryRegistry(f"unix://{stand_in.config.discovery_socket}", old_lease=0, save_lease=save_lease)
    async with job_host(real_launcher, tmp_path, await stand_in.enter_closing(registry)) as host:
        await host.open()
        with pytest.raises(Unavailable):
            await host.submit("early", is_singleton=True)
        renewals = stand_in.supervise(registry.start)
        async with host.context.launch_slots:
            await async_wait_until("the job is accepted", lambda: host.submit("late", "true", is_singleton=True))
            renewals.cancel()
            await skip_time(LEASE_TTL_S)
        assert outcome(await host.jobs.wait("late")) == ("failed", "start-failed", None)


async def test_recovery_is_retried_until_a_spawner_starts(
    caplog: pytest.LogCaptureFixture, real_launcher: RealLauncher, tmp_path: Path
) -> None:
    spawner, run_dir = real_launcher.spawner, tmp_path / "run"
    async with job_host(real_launcher, tmp_path) as host:
        await host.jobs.open(await spawner.listing(), ())
        os.kill(spawner.pid, signal.SIGKILL)
        await wait_for_exit(spawner.pid)
        run_dir.rename(tmp_path / "old-run")
        run_dir.touch()
        try:
            host.recovery.start(host.supervisor)
            await async_wait_until("the failure is logged", lambda: "could not be restarted" in caplog.text)
        finally:
            run_dir.unlink()
        await async_wait_until("a spawner runs", lambda: "started a new spawner" in caplog.text)


@pytest.mark.parametrize("step", ["_open_pipes", "_start", "_health_checker", "_deregister", "_log_end", "_record_end"])
async def test_bug_in_the_lifecycle_of_one_job_is_reported_and_the_job_resumes(
    real_launcher: RealLauncher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    original = getattr(JobRun, step)

    def fail_for_victim(run: JobRun, *args: Any) -> Any:
        if run.spec.id == "victim":
            raise InjectedFault(step)
        return original(run, *args)

    monkeypatch.setattr(Backoff, "delay_s", lambda *_: 0.01)
    monkeypatch.setattr(JobRun, step, fail_for_victim)
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        is_long_running = step == "_health_checker"
        await host.submit("victim", f"echo ran; exec sleep {600 * is_long_running}", ports=(Port(service="web"),))
        (failure,) = await async_wait_until("the failure persists", host.supervisor.health.problems)
        assert (failure.task, failure.key) == ("job lifecycle", "victim")
        await host.submit("other", "true")
        assert (await host.jobs.wait("other")).status == "done"
        if is_long_running:
            await async_wait_until("its output is still logged", lambda: host.log("victim"))
            await host.jobs.stop("victim", wait=True)
        monkeypatch.setattr(JobRun, step, original)
        assert ((await host.jobs.wait("victim")).status, host.log("victim")) == ("done", ["ran"])
        await async_wait_until("the failure is cleared", lambda: not host.supervisor.health.problems())


async def test_launch_is_retried_twice_and_only_after_the_spawner_died(
    real_launcher: RealLauncher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The errors are injected: no input causes a bug, or kills each new spawner just before its first spawn."""
    errors: list[Exception] = []

    async def spawn(*arguments: Any) -> object:
        if errors:
            raise errors.pop()
        return await real_launcher.spawner.spawn(*arguments)

    monkeypatch.setattr(real_launcher.launcher.process, "apply", spawn)
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        for job_id, error, count, line in (
            ("a", SpawnerUnavailable("died"), 2, "ran"),
            ("b", SpawnerUnavailable("died"), 3, "the job could not be started: died"),
            ("c", KeyError("secret"), 1, "the job could not be started: internal error"),
        ):
            errors += [error] * count
            await host.submit(job_id, "echo ran")
            await host.jobs.wait(job_id)
            assert host.log(job_id) == [line]


async def test_limit_events_are_logged_once_and_blame_a_host_without_memory(
    real_launcher: RealLauncher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel's counters are simulated, because a test must not exhaust the memory of its machine."""
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        await host.start("a", resources=Resources(pids_max=17))
        run = host.jobs.run_of("a")
        assert run is not None
        for count in (1, 1, 3):
            events = LimitEvents(oom_kill_count=count, refused_fork_count=count * 2, is_host_oom=True)
            monkeypatch.setattr(real_launcher.cgroups, "limit_events", {"a": events}.get)
            run.poll_limits()
            assert host.jobs.limit_events("a") == events
        await host.jobs.signal("a", signal.SIGTERM)
        await host.jobs.wait("a")
        assert host.log("a") == [
            "1 process was killed because the host ran out of memory",
            "pids limit of 17 reached: 2 new processes or threads refused",
            "2 processes were killed because the host ran out of memory",
            "pids limit of 17 reached: 4 new processes or threads refused",
            "ended with signal 15",
        ]


async def test_launch_record_is_kept_until_the_start_is_saved(
    real_launcher: RealLauncher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stalled write is simulated, because the store locks its file exclusively, so no lock can delay it."""
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        stalled_save = asyncio.get_running_loop().create_future()
        with monkeypatch.context() as patch:
            async with host.context.launch_slots:
                await host.submit("a", "exit 1")
                patch.setattr(host.context.store, "save", lambda *_, **__: stalled_save)
            await async_wait_until("the exit is logged", lambda: host.log("a"))
        await host.start("later", "true")
        await host.jobs.wait("later")
        assert real_launcher.launcher.read_record("a")
        stalled_save.set_result(None)
        await host.jobs.wait("a")
        assert not real_launcher.launcher.read_record("a")


async def test_restart_backs_off_follows_the_host_address_and_can_be_cancelled(
    skip_time: SkipTime, real_launcher: RealLauncher, tmp_path: Path
) -> None:
    async with job_host(real_launcher, tmp_path) as host:
        for name, address in {"a": "old", "b": "own", "c": "old", "stopped": "", "removed": ""}.items():
            env = {"HOST_IP": address}
            await host.inherit(name, "crashed", 9, restart="always", has_host_network=name != "c", env=env)
        async with host.context.launch_slots:
            opened_at = clock.now_s()
            await host.open()
            await asyncio.gather(skip_time(6), host.jobs.stop("stopped"), host.jobs.remove("removed"))
            assert min(record.job.created_at for record in host.records.active()) > opened_at + 4.9
            successors = {
                record.first_job_id: (record.restart_count, record.job.spec.env["HOST_IP"])
                for record in host.records.active()
            }
            assert successors == {"a": (10, topology.NODE_IP), "b": (10, "own"), "c": (10, "old")}
            shutdown = asyncio.ensure_future(host.jobs.stop_all())
            await skip_time(1)
        await shutdown
        await skip_time(10)
        assert [(outcome(job), job.pid) for job in host.jobs.list({})[4:]] == [(("done", "stopped", None), 0)] * 3
        assert [record.job.spec.id for record in host.records if record.is_stop_requested] == ["stopped"]


async def test_shutdown_stops_the_newest_job_first(real_launcher: RealLauncher, tmp_path: Path) -> None:
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        for name in "abc":
            await host.start(name)
        events = host.records.watch({})
        await anext(events)
        await host.jobs.stop_all()
        order = ""
        while len(order) < 3:
            event = await anext(events)
            if event.kind == "stopping" and event.job:
                order += event.job.spec.id
        assert order == "cba"


async def test_cleanup_spares_active_jobs_and_recent_logs(
    skip_time: SkipTime, real_launcher: RealLauncher, tmp_path: Path
) -> None:
    async with job_host(real_launcher, tmp_path) as host:
        logs, cgroups = host.context.logs, real_launcher.cgroups
        await host.open()
        await host.start("active")
        await host.start("ended", "exit 1")
        await async_wait_until("the job is cleaned up", lambda: not host.jobs.run_of("ended"))
        assert [child.id for child in (await real_launcher.spawner.listing()).children] == ["active"]
        assert logs.get_open("ended") is None
        for name in ("active", "orphan"):
            logs.write_message(name, "text")
        await cgroups.apply("leftover", Resources())
        await skip_time(60)
        await host.jobs.sweep(cgroups.list_job_ids)
        await async_wait_until("the leftover is removed", lambda: cgroups.list_job_ids() == ("active",))
        assert logs.job_ids() == ["active", "ended"]
        await host.jobs.remove_ended(["ended"])
        assert logs.job_ids() == [record.job.spec.id for record in await host.context.store.records()] == ["active"]


@pytest.mark.parametrize(("is_new_boot", "reason"), [(False, "unknown"), (True, "lost")])
async def test_recovery_runs_no_command_twice_and_removes_what_belongs_to_no_job(
    real_launcher: RealLauncher, tmp_path: Path, is_new_boot: bool, reason: str
) -> None:
    launcher, spawner = real_launcher.launcher, real_launcher.spawner
    async with job_host(real_launcher, tmp_path) as host:
        for name in ("new", "prepared", "ran", "alive", "singleton"):
            await host.inherit(name, "pending", is_singleton=name == "singleton")
        for name in ("running", "stopping"):
            await host.inherit(name, name)
        pids = {}
        for name in ("prepared", "ran", "alive", "unknown"):
            fds = (await launcher.launch(real_launcher.spec(name, "sleep", "600", has_stdin=name == "prepared"))).fds
            pids[name] = fds.pid
            fds.close()
        for name in ("prepared", "ran"):
            await spawner.kill(name)
            await wait_for_exit_event(spawner, name)
            await spawner.ack(name)
        await real_launcher.cgroups.apply("leftover", Resources())
        await host.open(is_new_boot=is_new_boot)
        for name in ("new", "prepared"):
            assert (outcome(await host.jobs.wait(name)), host.log(name)) == (("done", "exited", 0), ["ran"])
        for job in map(host.job, ("ran", "singleton", "running")):
            assert (outcome(job), job.is_stop_requested) == (("crashed", reason, None), False)
            assert job.error is not None
            assert (job.error.code, job.error.retry) == ("job_lost", True)
        assert ("the host went down" in host.log("running")[0]) == is_new_boot
        job = host.job("stopping")
        assert (outcome(job), job.is_stop_requested, job.error) == (("done", "stopped", None), True, None)
        assert (host.job("alive").status, host.job("alive").pid) == ("running", pids["alive"])
        assert is_dead(pids["unknown"])
        assert "unknown" not in [child.id for child in (await spawner.listing()).children]
        assert real_launcher.cgroups.list_job_ids() == ("alive",)


async def test_terminated_exec_gets_sighup_unless_one_request_denied_it(
    real_launcher: RealLauncher, tmp_path: Path
) -> None:
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        await host.start("a")
        with pytest.raises(InvalidSpec):
            await host.execs.start("a", ExecSpec(args=()))
        spec = ExecSpec(args=("sleep", "600"))
        abandoned = asyncio.ensure_future(host.execs.start("a", spec))
        await asyncio.sleep(0)
        abandoned.cancel()
        graceful, forced = [await host.execs.start("a", spec) for _ in range(2)]
        graceful.terminate()
        forced.terminate(is_graceful=False)
        forced.terminate()

        async def has_no_execs() -> bool:
            return [child.id for child in (await real_launcher.spawner.listing()).children] == ["a"]

        await async_wait_until("all exec processes are gone", has_no_execs)
        assert (graceful.status, forced.status) == (129, 137)


async def test_command_probe_passes_only_on_exit_status_zero(real_launcher: RealLauncher, tmp_path: Path) -> None:
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        await host.start("a")
        probe, check = ExecProbe(host.execs, "a"), HealthCheck(kind="command", timeout_s=600)
        for script, problem in (
            ("echo fine", ""),
            ("exit 2", "exit status 2"),
            (r"printf 'first\n last \n \n'; exit 1", "exit status 1: last"),
        ):
            assert (await probe(replace(check, command=("sh", "-c", script)))).problem == problem
        assert (await probe(replace(check, command=("nosuchprogram",)))).lacks_program
        hanging_check = replace(check, command=("sleep", "600"), timeout_s=0.1)
        assert (await probe(hanging_check)).problem == "the command was killed after 0.1 s"


async def test_job_that_waits_for_a_slot_can_be_stopped(real_launcher: RealLauncher, tmp_path: Path) -> None:
    async with job_host(real_launcher, tmp_path) as host:
        await host.open()
        async with host.context.launch_slots, asyncio.timeout(20):
            await host.submit("stopped")
            await host.submit("next", "true")
            assert outcome(await host.jobs.stop("stopped")) == ("done", "stopped", None)
            assert host.job("next").status == "pending"
        assert (await host.jobs.wait("next")).exit_status == 0
