"""Tests for the launch steps: their inputs, rollback on failure, and the real steps together."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import signal
import socket
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.wire.errors import Unavailable
from hostd.admission import DEFAULT_CAPABILITIES, exec_id
from hostd.errors import InvalidSpec, LaunchFailed, PortTaken, SpawnerUnavailable
from hostd.runtime.cgroup.tree import CgroupState
from hostd.runtime.launch import Launcher, NullGrantIssuer, environment, proxy_variables
from hostd.runtime.network.manager import NetworkState
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.spawner.messages import SpawnedProcess, SpawnRequest
from hostd.runtime.storage.manager import StorageState
from hostd.types.images import LayerRef
from hostd.types.jobs import ExecSpec, JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from netns.errors import KernelError
from tests.hostd.runtime.isolation import TIMEOUT_S, read_all, wait_for_exit, wait_for_exit_event
from tests.hostd.runtime.support import RealLauncher
from tests.hostd.runtime.support import external_network as external_network
from tests.hostd.runtime.support import real_launcher as real_launcher
from tests.netns import topology
from tests.rootfs import tars
from tests.support import machine


class CallRecorder:
    """Records the calls of all fake steps and injects failures."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.requests: list[SpawnRequest] = []
        self.failures: dict[str, BaseException] = {}

    def record(self, text: str) -> None:
        self.calls.append(text)
        if text in self.failures:
            raise self.failures[text]


class FakeStep:
    def __init__(self, recorder: CallRecorder, name: str) -> None:
        self._recorder, self._name = recorder, name

    async def undo(self, job_id: str) -> None:
        self._recorder.record(f"undo {self._name}")

    async def discard(self, job_id: str) -> None:
        self._recorder.record(f"discard {self._name}")


class FakeCgroups(FakeStep):
    def procs(self, job_id: str) -> tuple[str, ...]:
        return (f"/cg/{job_id}/cgroup.procs",)

    async def apply(self, job_id: str, resources: Resources) -> CgroupState:
        self._recorder.record("cgroup")
        return CgroupState(procs=("/cg/cgroup.procs",))

    def set_priority(self, job_id: str, priority: object) -> None:
        pass

    def limit_disk(self, job_id: str, resources: Resources, device: str) -> None:
        self._recorder.record("disk limits")

    def pids(self, job_id: str) -> tuple[int, ...]:
        return ()


class FakeNetwork(FakeStep):
    async def apply(self, job_id: str, ports: tuple[Port, ...], has_host_network: bool, **_: object) -> NetworkState:
        self._recorder.record("network")
        numbers = tuple(55000 + index for index in range(len(ports)))
        return NetworkState(netns_name=None if has_host_network else "n1", ip="100.100.0.5", host_ports=numbers)


class FakeStorage(FakeStep):
    async def apply(
        self, spec: JobSpec, *, hostname: str, nameserver: str, ip: str, uid_base: int, cgroups: Mapping[str, str]
    ) -> StorageState:
        self._recorder.record("storage")
        assert (hostname, nameserver, ip) == ("job", "100.100.0.1", "100.100.0.5")
        return StorageState(root="/jobs/job/root", plan=(("mkdir", "/x", 0o755),))

    def write_record(self, job_id: str, content: bytes) -> str:
        self._recorder.record("record")
        return "/jobs/job/launch.json"

    def read_record(self, job_id: str) -> bytes:
        return b""


class FakeProcess(FakeStep):
    async def apply(self, request: SpawnRequest, pipes: Sequence[int]) -> SpawnedProcess:
        self._recorder.requests.append(request)
        self._recorder.record("process")
        return SpawnedProcess(pid=4711)


@pytest.fixture
def recorder() -> CallRecorder:
    return CallRecorder()


@pytest.fixture
def launcher(recorder: CallRecorder, tmp_path: Path) -> Launcher:
    steps: dict[str, Any] = {
        "cgroups": FakeCgroups(recorder, "cgroup"),
        "network": FakeNetwork(recorder, "network"),
        "storage": FakeStorage(recorder, "storage"),
        "process": FakeProcess(recorder, "process"),
    }
    return Launcher(
        **steps,
        seccomp=SeccompCache(tmp_path / "seccomp"),
        nameserver="100.100.0.1",
        proxy_env={"http_proxy": "http://192.0.2.9:3128"},
    )


def spec(**fields: Any) -> JobSpec:
    settings: dict[str, Any] = {"id": "job", "layers": (), "args": ("true",)} | fields
    return JobSpec(**settings)


ALL_UNDO_CALLS = ["undo process", "undo cgroup", "undo storage", "undo network"]


async def test_steps_run_in_order(launcher: Launcher, recorder: CallRecorder) -> None:
    launched = await launcher.launch(spec(ports=(Port(), Port())))
    assert recorder.calls == ["cgroup", "network", "storage", "record", "process"]
    assert (launched.fds.pid, launched.is_waiting, launched.network.host_ports) == (4711, False, (55000, 55001))


async def test_spawn_request_reflects_spec(launcher: Launcher, recorder: CallRecorder) -> None:
    resources = Resources(open_files_max=77, pids_max=20)
    await launcher.launch(spec(user="12:34", has_tty=True, rows=9, columns=8, resources=resources, ports=(Port(),)))
    (request,) = recorder.requests
    assert request.namespaces == ("mount", "pid", "uts", "ipc", "cgroup")
    assert (request.netns, request.root, request.mounts) == ("n1", "/jobs/job/root", (("mkdir", "/x", 0o755),))
    assert (request.uid, request.gid, request.rlimits) == (12, 34, {"NOFILE": 77, "NPROC": 28})
    assert request.cgroup_procs == ("/cg/cgroup.procs",)
    assert set(request.capabilities or ()) == set(DEFAULT_CAPABILITIES)
    assert request.has_no_new_privs
    assert request.has_init
    assert Path(request.seccomp_path).stat().st_size % 8 == 0
    assert (request.starts_paused, request.rows, request.columns) == (True, 9, 8)


async def test_init_is_told_an_unusual_stop_signal(launcher: Launcher, recorder: CallRecorder) -> None:
    await launcher.launch(spec(stop_signal=3))
    assert recorder.requests[0].env["HOSTD_STOP_SIGNAL"] == "3"


async def test_host_network_uses_no_namespace(launcher: Launcher, recorder: CallRecorder) -> None:
    await launcher.launch(spec(has_host_network=True))
    assert recorder.requests[0].netns == ""
    assert "net" not in recorder.requests[0].namespaces


@pytest.mark.parametrize(
    ("failing_step", "undo_calls"),
    [
        ("cgroup", ["undo cgroup"]),
        ("network", ["undo network", "undo cgroup"]),
        ("storage", ["undo storage", "undo network", "undo cgroup"]),
        ("process", ["discard process", "undo storage", "undo network", "undo cgroup"]),
    ],
)
async def test_failed_step_undoes_itself_and_earlier_steps(
    launcher: Launcher, recorder: CallRecorder, failing_step: str, undo_calls: list[str]
) -> None:
    recorder.failures[failing_step] = KernelError(28, "mkdir", "/somewhere")
    with pytest.raises(LaunchFailed) as caught:
        await launcher.launch(spec())
    assert (caught.value.detail["step"], caught.value.detail["errno"]) == (failing_step, 28)
    assert "mkdir(/somewhere): No space left" in caught.value.message
    assert isinstance(caught.value.__cause__, KernelError)
    assert recorder.calls[-len(undo_calls) :] == undo_calls


async def test_spec_error_is_raised_unchanged(launcher: Launcher, recorder: CallRecorder) -> None:
    recorder.failures["network"] = PortTaken("55000 is in use")
    with pytest.raises(PortTaken):
        await launcher.launch(spec())
    assert recorder.calls[-2:] == ["undo network", "undo cgroup"]


async def test_child_failure_keeps_its_message(launcher: Launcher, recorder: CallRecorder) -> None:
    recorder.failures["process"] = LaunchFailed('exec: "x": nope', step="exec", errno=2, target="x")
    with pytest.raises(LaunchFailed) as caught:
        await launcher.launch(spec())
    assert caught.value.message == 'exec: "x": nope'
    assert caught.value.detail == {"step": "process", "substep": "exec", "errno": 2, "target": "x"}


async def test_a_cancelled_launch_is_undone(launcher: Launcher, recorder: CallRecorder) -> None:
    recorder.failures["process"] = asyncio.CancelledError()
    with pytest.raises(asyncio.CancelledError):
        await launcher.launch(spec())
    assert recorder.calls[-4:] == ["discard process", "undo storage", "undo network", "undo cgroup"]


async def test_one_failing_undo_does_not_stop_the_others(launcher: Launcher, recorder: CallRecorder) -> None:
    recorder.failures["undo process"] = SpawnerUnavailable("connection lost")
    recorder.failures["undo storage"] = Unavailable("try again later")
    with pytest.raises(SpawnerUnavailable):
        await launcher.undo("job")
    assert recorder.calls == ALL_UNDO_CALLS
    recorder.failures.clear()
    recorder.calls.clear()
    await launcher.undo("job")
    assert recorder.calls == ALL_UNDO_CALLS


async def test_invalid_spec_is_rejected_before_any_step(launcher: Launcher, recorder: CallRecorder) -> None:
    for fields in ({"user": "root"}, {"user": "1:2:3"}, {"user": "-1"}, {"user": ""}, {"capabilities_add": ("ALL",)}):
        with pytest.raises(InvalidSpec):
            await launcher.launch(spec(**fields))
    assert recorder.calls == []


def test_environment_is_not_inherited_and_ports_take_precedence() -> None:
    env = environment(spec(env={"PORT": "1", "A": "b"}, ports=(Port(), Port())), (55000, 55001), {"http_proxy": "p"})
    assert env == {
        "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "HOME": "/root",
        "HOSTNAME": "job",
        "TINI_SUBREAPER": "1",
        "A": "b",
        "PORT": "55000",
        "PORT_0": "55000",
        "PORT_1": "55001",
    }
    env = environment(spec(env={"PORT": "1"}, inherits_proxy=True, has_tty=True, user="9"), (), {"http_proxy": "p"})
    assert (env["PORT"], env["http_proxy"], env["TERM"], env["HOME"]) == ("1", "p", "xterm", "/")


def test_default_capabilities_match_containers_common() -> None:
    # Debian 13 lists the built-in defaults as a comment.
    text = Path("/usr/share/containers/containers.conf").read_text()
    defaults = re.search(r"^#?default_capabilities = \[([^]]*)\]", text, re.MULTILINE)
    assert defaults is not None
    assert sorted(re.findall(r'"(\w+)"', defaults[1])) == sorted(DEFAULT_CAPABILITIES)


@pytest.mark.needs_root
async def test_real_job_serves_on_published_port_and_leaks_nothing(real_launcher: RealLauncher) -> None:
    server_script = (
        "import os, socket; s = socket.create_server(('', int(os.environ['PORT']))); print('up', flush=True)\n"
        "c, _ = s.accept(); c.sendall(os.uname().nodename.encode()); c.close()"
    )
    launched = await real_launcher.launcher.launch(
        real_launcher.spec("web", "/usr/bin/python3", "-Ic", server_script, ports=(Port(),))
    )
    assert real_launcher.cgroups.pids("web") != ()
    assert await asyncio.to_thread(os.read, launched.fds.stdout_fd, 100) == b"up\n"
    with socket.create_connection((topology.NODE_IP, launched.network.host_ports[0]), TIMEOUT_S) as connection:
        connection.settimeout(TIMEOUT_S)
        assert connection.recv(100) == b"web"
    assert (await wait_for_exit_event(real_launcher.spawner, "web")).status == 0
    launched.fds.close()
    await real_launcher.launcher.undo("web")
    await real_launcher.launcher.undo("web")
    await real_launcher.spawner.ack("web")


@pytest.mark.needs_root
async def test_undo_kills_all_processes_of_running_job(real_launcher: RealLauncher) -> None:
    script = "setsid sh -c 'trap \"\" TERM; exec sleep 60' & echo ready; wait"
    launched = await real_launcher.launcher.launch(real_launcher.spec("job", "sh", "-c", script))
    assert await asyncio.to_thread(os.read, launched.fds.stdout_fd, 100) == b"ready\n"
    pids = real_launcher.cgroups.pids("job")
    assert len(pids) >= 3
    await real_launcher.launcher.undo("job")
    for pid in pids:
        await wait_for_exit(pid)
    # The exit is still reported, because it has not been acknowledged.
    assert (await wait_for_exit_event(real_launcher.spawner, "job")).status == 137
    await real_launcher.spawner.ack("job")
    launched.fds.close()


@pytest.mark.needs_root
async def test_job_that_exits_before_spawn_reply_keeps_its_output(
    real_launcher: RealLauncher, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def spawn_without_reply(*arguments: Any) -> SpawnedProcess:
        """Simulate a spawner that is killed before it replies and loses all its state."""
        (await real_launcher.spawner.spawn(*arguments)).close()
        await wait_for_exit_event(real_launcher.spawner, "job")
        await real_launcher.spawner.ack("job")
        raise SpawnerUnavailable("lost the connection to the spawner")

    monkeypatch.setattr(real_launcher.launcher.process, "apply", spawn_without_reply)
    fds = (await real_launcher.launcher.launch(real_launcher.spec("job", "sh", "-c", "echo out; echo err >&2"))).fds
    assert [await read_all(fd) for fd in fds.stream_fds().values()] == ["out\n", "err\n"]
    await real_launcher.launcher.undo("job")
    await real_launcher.spawner.ack("job")


@pytest.mark.needs_root
async def test_failed_real_launch_leaks_nothing(real_launcher: RealLauncher) -> None:
    with pytest.raises(LaunchFailed) as caught:
        await real_launcher.launcher.launch(real_launcher.spec("job", "no-such-command", ports=(Port(),)))
    assert caught.value.message == 'exec: "no-such-command": executable file not found in $PATH'
    assert caught.value.detail["step"] == "process"
    assert (await real_launcher.spawner.listing()).children == ()
    relaunched = await real_launcher.launcher.launch(real_launcher.spec("job", "echo", "fine", ports=(Port(),)))
    assert relaunched.network.host_ports == (55001,)
    assert await read_all(relaunched.fds.stdout_fd) == "fine\n"
    os.close(relaunched.fds.stderr_fd)
    await wait_for_exit_event(real_launcher.spawner, "job")
    await real_launcher.launcher.undo("job")


@pytest.mark.parametrize("credentials", ["", "user@", "user:marker@", "user:m/a#r@ker@"])
@pytest.mark.parametrize("scheme", ["", "http://", "socks5h://"])
def test_jobs_get_proxy_credentials_only_if_the_operator_shares_them(scheme: str, credentials: str) -> None:
    proxies = {"HTTPS_PROXY": f"{scheme}{credentials}proxy.test:3128", "no_proxy": "a.test,b.test"}
    host_env = proxies | {"OTHER": "x"}
    assert proxy_variables(host_env, include_credentials=False) == proxies | {"HTTPS_PROXY": f"{scheme}proxy.test:3128"}
    assert proxy_variables(host_env, include_credentials=True) == proxies


@pytest.mark.needs_root
async def test_job_and_its_execs_get_only_the_requested_privileges(real_launcher: RealLauncher) -> None:
    launcher, spawner = real_launcher.launcher, real_launcher.spawner
    script = "echo $(id -u) $(id -G) $(uname -n) $HOSTNAME $(grep -E 'CapBnd|NoNewPrivs' /proc/self/status | cut -f2)"
    net_raw, sys_admin = 1 << 13, 1 << 21  # linux/capability.h
    cases: list[tuple[dict[str, Any], int]] = [
        ({"can_mount_overlay": True}, 0),
        ({"can_bind_mount": True}, sys_admin),
        ({"capabilities_add": ("NET_RAW",)}, net_raw),
        ({"can_bind_mount": True, "capabilities_add": ("SYS_ADMIN",)}, sys_admin),
    ]
    for index, (fields, capabilities) in enumerate(cases):
        args = ("sh", "-c", f"{script}; exec sleep 600")
        job = real_launcher.spec(f"job{index}", *args, user="1:2,3", hostname="name", **fields)
        launched = await launcher.launch(job)
        process = await spawner.exec(launcher.exec_request(exec_id(job.id, "1"), job, (), ExecSpec(args=args)))
        lines = set()
        for fds in (launched.fds, process):
            lines.add((await asyncio.to_thread(os.read, fds.stdout_fd, 100)).decode())
            fds.close()
        await launcher.undo(job.id)
        (line,) = lines
        *identity, bounding_set, no_new_privs = line.split()
        assert (identity, no_new_privs) == (["1", "2", "3", "name", "name"], "1")
        assert int(bounding_set, 16) & (net_raw | sys_admin) == capabilities
        assert launched.network.needs_anti_spoofing == ("capabilities_add" in fields)


@pytest.mark.needs_root
@pytest.mark.needs(machine.LOOP_EXT4)
async def test_launch_limits_every_disk_and_records_its_state(real_launcher: RealLauncher) -> None:
    volumes = (VolumeMount(name="data", path="/data", size_bytes=64 * MIB),)
    resources = Resources(io_write_bytes_per_s=64 * MIB)
    job = real_launcher.spec("job", "stat", "-c", "%Hd:%Ld", "/data", volumes=volumes, resources=resources)
    launched = await real_launcher.launcher.launch(job)
    volume_device = (await read_all(launched.fds.stdout_fd)).strip()
    os.close(launched.fds.stderr_fd)
    record = real_launcher.launcher.read_record("job")
    names = ("io.max", "blkio.throttle.write_bps_device")
    files = [Path(procs).with_name(name) for procs in real_launcher.cgroups.procs("job") for name in names]
    limits = "".join(file.read_text() for file in files if file.exists())
    await real_launcher.launcher.undo("job")
    assert record is not None
    assert (record.network, record.uid_base, record.has_started) == (launched.network, launched.uid_base, True)
    assert {record.device, volume_device} <= set(limits.split())


@pytest.mark.parametrize("failing_step", ["process", "cgroup", "storage"])
async def test_uids_are_reused_only_after_all_processes_are_gone(
    launcher: Launcher, recorder: CallRecorder, failing_step: str
) -> None:
    """The steps are simulated, because a test cannot safely create a process that survives SIGKILL."""
    launched = await launcher.launch(spec())
    recorder.failures[f"undo {failing_step}"] = OSError("busy")
    with pytest.raises(OSError, match="busy"):
        await launcher.undo("job")
    assert (launcher.uid_allocator.allocate("next") == launched.uid_base) == (failing_step == "storage")


@pytest.mark.needs_root
async def test_launch_that_lost_its_namespace_can_be_retried_and_frees_its_uids(real_launcher: RealLauncher) -> None:
    class NamespaceDropper(NullGrantIssuer):
        """Drops the real namespace between the network step and the spawn, as the death of a spawner does."""

        async def apply(self, spec: JobSpec) -> tuple[SecretFile, ...]:
            for name in (await real_launcher.spawner.listing()).netns:
                await real_launcher.spawner.drop_netns(name)
            return ()

    launcher = replace(real_launcher.launcher, grants=NamespaceDropper())
    uid_base = launcher.uid_allocator.allocate("job")
    with pytest.raises(SpawnerUnavailable):
        await launcher.launch(real_launcher.spec("job", "true"))
    assert launcher.uid_allocator.allocate("next") == uid_base


async def test_host_without_a_store_refuses_store_prefixes() -> None:
    with pytest.raises(InvalidSpec, match="store_prefixes"):
        await NullGrantIssuer().apply(spec(store_prefixes=("/a",)))


@pytest.mark.needs_root
@pytest.mark.parametrize(("target", "expected"), [("s6-overlay-3", "1 7"), ("/var", "2 0"), ("s6-overlay", "2 0")])
async def test_command_is_pid_1_and_owns_run_only_in_an_image_with_s6_overlay(
    real_launcher: RealLauncher, target: str, expected: str
) -> None:
    """`/var` exists only on the host, and the last symlink is a loop."""
    launcher, spawner = real_launcher.launcher, real_launcher.spawner
    directories = map(tars.directory, ("run", "package", "package/admin", "package/admin/s6-overlay-3"))
    blob = tars.tar_of(*directories, tars.link("package/admin/s6-overlay", target))
    real_launcher.storage.images.add_blob(blob)
    layer = LayerRef(digest="sha256:" + hashlib.sha256(blob).hexdigest(), size_bytes=len(blob))
    script = "trap 'exit 3' TERM; owner=$(stat -c %u /run); echo $$ $owner; while :; do sleep 0.1; done"
    job = real_launcher.spec("job", "sh", "-c", script, user="7", secrets=(SecretFile(path="a"),))
    launched = await launcher.launch(msgspec.structs.replace(job, layers=(*job.layers, layer)))
    output = await asyncio.to_thread(os.read, launched.fds.stdout_fd, 100)
    handle = launcher.find("job")
    assert handle is not None
    os.close(handle.pidfd)
    os.kill(handle.pid, signal.SIGTERM)
    status = (await wait_for_exit_event(spawner, "job")).status
    launched.fds.close()
    await launcher.undo("job")
    assert (output.decode().strip(), status, handle.pid) == (expected, 3, launched.fds.pid)


@pytest.mark.needs_root
@pytest.mark.parametrize("user", ["0", "7"])
async def test_job_can_change_only_its_writable_files_up_to_a_limit(real_launcher: RealLauncher, user: str) -> None:
    files = [SecretFile(path=path, mode=0o644, is_writable=True) for path in ("/etc/a", "b")]
    files += [SecretFile(path=path, mode=0o666) for path in ("/etc/c", "d")]
    script = """
        for file in /etc/a /etc/c /run/secrets/b /run/secrets/d /run/secrets/new; do
            echo x >>$file && chown 7 $file && chmod 600 $file && echo $file
        done
        head -c 5M /dev/zero >/etc/a || echo full
    """
    job = real_launcher.spec("job", "sh", "-c", script, user=user, secrets=tuple(files))
    launched = await real_launcher.launcher.launch(job)
    output = await read_all(launched.fds.stdout_fd)
    os.close(launched.fds.stderr_fd)
    await real_launcher.launcher.undo("job")
    assert output.split() == ["/etc/a", "/run/secrets/b", "full"]
