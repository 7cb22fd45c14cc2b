"""Tests of a real spawner: isolation, errors, streams and process lifetime."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import resource
import signal
import socket
import struct
import subprocess
import termios
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict, Invalid
from hostd.errors import HostFull, JobExists, JobNotFound, LaunchFailed
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.spawner.children import create_output_pipe
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.spawner.connect import daemon_command
from hostd.runtime.spawner.connection import close_fds
from hostd.runtime.spawner.messages import AdoptionInfo, ExecRequest, SpawnedProcess, SpawnRequest
from rootfs.mounts import Bind
from tests.hostd.runtime.isolation import (
    PATH,
    TIMEOUT_S,
    IsolatedRequestFactory,
    read_all,
    run,
    running_spawner,
    wait_for_exit,
    wait_for_exit_event,
)
from tests.hostd.runtime.spawner.support import plain_request, read_line, remove_cgroup

pytestmark = pytest.mark.needs_root


@pytest.fixture
def isolation(tmp_path: Path) -> IsolatedRequestFactory:
    return IsolatedRequestFactory(tmp_path / "jobs")


@pytest.fixture
async def spawner(tmp_path: Path, zygote_build: None) -> AsyncIterator[Spawner]:
    async with running_spawner(tmp_path / "run") as spawner:
        yield spawner
    assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text()
    assert sorted(os.listdir(tmp_path / "run")) == ["root", "spawner.log"]
    assert (tmp_path / "run" / "spawner.log").read_text() == ""


class TestIsolation:
    async def test_job_has_its_own_processes_hostname_network_and_environment(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        script = "echo $$; hostname; ls /sys/class/net; ps -e -o comm=; ls /proc/1/fd; env"
        status, out, err = await run(spawner, isolation.request("alone", "sh", "-c", script))
        assert (status, err) == (0, "")
        fields = out.split("\n")
        assert fields[1:3] == ["alone", "lo"]
        assert int(fields[0]) < 5
        assert fields[3:6] == [".hostd-init", "sh", "ps"]
        assert fields[6:9] == ["0", "1", "2"]
        assert set(fields[9:]) == {f"PATH={PATH}", "PWD=/", ""}

    async def test_job_has_its_own_namespaces(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        names = ("mnt", "pid", "net", "uts", "ipc", "cgroup")
        paths = [f"/proc/self/ns/{name}" for name in names]
        _, out, _ = await run(spawner, isolation.request("ns", "readlink", *paths))
        assert len(out.split()) == len(names)
        assert not set(out.split()) & {os.readlink(path) for path in paths}

    async def test_privileges_are_dropped_permanently(
        self, spawner: Spawner, isolation: IsolatedRequestFactory, tmp_path: Path
    ) -> None:
        seccomp_path = str(SeccompCache(tmp_path / "seccomp").path_for(("CHOWN", "KILL", "SETUID", "SETGID")))
        request = isolation.request("privileges", "cat", "/proc/self/status", seccomp_path=seccomp_path)
        _, out, _ = await run(spawner, request)
        status_fields = dict(line.split(":\t", 1) for line in out.splitlines())
        allowed_mask = f"{1 << 0 | 1 << 5 | 1 << 6 | 1 << 7:016x}"
        assert [status_fields[name] for name in ("CapPrm", "CapEff", "CapBnd")] == [allowed_mask] * 3
        assert [status_fields[name] for name in ("CapInh", "CapAmb")] == ["0" * 16] * 2
        assert (status_fields["NoNewPrivs"], status_fields["Seccomp"]) == ("1", "2")
        assert status_fields["SigIgn"] == status_fields["SigBlk"] == "0" * 16

    async def test_seccomp_profile_is_enforced(
        self, spawner: Spawner, isolation: IsolatedRequestFactory, tmp_path: Path
    ) -> None:
        seccomp_path = str(SeccompCache(tmp_path / "seccomp").path_for(()))
        script = "import ctypes; libc = ctypes.CDLL(None, use_errno=True); print(libc.syscall(246), ctypes.get_errno())"
        machine = os.uname().machine
        script = script.replace("246", {"x86_64": "246", "aarch64": "104"}[machine])  # kexec_load
        request = isolation.request("kexec", "/usr/bin/python3", "-Ic", script, seccomp_path=seccomp_path)
        _, out, err = await run(spawner, request)
        assert out.split() == ["-1", "1"], err  # EPERM from the seccomp profile

    async def test_host_keyring_is_inaccessible(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        script = "import ctypes; print(ctypes.CDLL(None).syscall(NUMBER, 0, -3, 0))"  # the session keyring's id
        script = script.replace("NUMBER", {"x86_64": "250", "aarch64": "219"}[os.uname().machine])
        keyring_ids = set()
        for name in ("one", "two"):
            _, out, _ = await run(spawner, isolation.request(name, "/usr/bin/python3", "-Ic", script))
            keyring_ids.add(int(out))
        _, out, _ = await run(spawner, plain_request("plain", f"/usr/bin/python3 -Ic '{script}'"))
        assert len(keyring_ids) == 2
        assert int(out) not in keyring_ids

    async def test_proc_and_sys_cannot_be_written(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        script = "echo 1 > /proc/sys/kernel/hostname; echo 1 > /proc/sys/vm/swappiness; echo 1 > /sys/kernel/mm/ksm/run"
        status, _, err = await run(spawner, isolation.request("ro", "sh", "-c", script))
        assert status != 0
        assert err.count("Read-only file system") == 3

    async def test_non_root_user_has_no_capabilities(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        request = isolation.request("user", "sh", "-c", "id; grep CapEff /proc/self/status", uid=1234, gid=55)
        _, out, _ = await run(spawner, request)
        assert out.startswith("uid=1234 gid=55 groups=55\n")
        assert out.split()[-1] == "0" * 16

    async def test_image_symlink_cannot_redirect_mount_to_host(
        self, spawner: Spawner, isolation: IsolatedRequestFactory, tmp_path: Path
    ) -> None:
        outside = tmp_path / "outside"
        outside.mkdir()
        (tmp_path / "secret").write_text("mounted\n")
        request = isolation.request(
            "escape",
            "cat",
            f"{outside}/file",
            binds=[Bind(source=str(tmp_path / "secret"), target="/trap/file", is_read_only=True, is_file=True)],
        )
        (isolation.directory / "lower" / "trap").symlink_to(outside)
        (isolation.directory / "lower" / str(outside)[1:]).mkdir(parents=True)
        status, out, err = await run(spawner, request)
        assert (status, out, err) == (0, "mounted\n", "")
        assert list(outside.iterdir()) == []

    async def test_mount_points_are_created_with_parents(
        self, spawner: Spawner, isolation: IsolatedRequestFactory, tmp_path: Path
    ) -> None:
        (tmp_path / "volume").mkdir()
        (tmp_path / "file").write_text("f")
        binds = [
            Bind(source=str(tmp_path / "volume"), target="/data/deep/volume", is_read_only=False),
            Bind(source=str(tmp_path / "file"), target="/etc/some/where/file", is_read_only=True, is_file=True),
        ]
        script = "echo kept > /data/deep/volume/x; cat /etc/some/where/file; echo no > /etc/some/where/file"
        _, out, err = await run(spawner, isolation.request("binds", "sh", "-c", script, binds=binds))
        assert out == "f"
        assert "Read-only" in err
        assert (tmp_path / "volume" / "x").read_text() == "kept\n"

    async def test_directory_may_have_extra_slashes(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        request = isolation.request("slashes", "pwd", working_dir="/new//app/")
        assert isinstance(request.mounts, list)
        request.mounts.append(("mkdir", request.working_dir, 0o755))
        assert await run(spawner, request) == (0, "/new/app\n", "")

    async def test_dangling_symlink_is_replaced_by_bind_target(
        self, spawner: Spawner, isolation: IsolatedRequestFactory, tmp_path: Path
    ) -> None:
        (tmp_path / "resolv").write_text("nameserver 192.0.2.1\n")
        bind = Bind(source=str(tmp_path / "resolv"), target="/etc/resolv.conf", is_read_only=True, is_file=True)
        request = isolation.request("link", "cat", "/etc/resolv.conf", binds=[bind])
        (isolation.directory / "lower" / "etc" / "resolv.conf").symlink_to("../run/nobody/resolv.conf")
        assert await run(spawner, request) == (0, "nameserver 192.0.2.1\n", "")

    async def test_open_files_limit_is_capped_at_hard_limit(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        request = isolation.request("limit", "sh", "-c", "ulimit -n; ulimit -Hn", rlimits={"NOFILE": 321})
        assert (await run(spawner, request))[1].split() == ["321", "321"]
        request = isolation.request("limit2", "sh", "-c", "ulimit -n", rlimits={"NOFILE": 1 << 40})
        assert 1024 <= int((await run(spawner, request))[1]) < 1 << 40

    async def test_job_starts_in_its_cgroup(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        name = f"hostd-test-{os.getpid()}"
        roots = [Path("/sys/fs/cgroup") / item for item in ("pids", "memory")]
        if not all((root / "cgroup.procs").exists() for root in roots):
            roots = [Path("/sys/fs/cgroup")]
        for root in roots:
            (root / name).mkdir()
        try:
            procs = tuple(str(root / name / "cgroup.procs") for root in roots)
            request = isolation.request("group", "sh", "-c", "cat /proc/self/cgroup; sleep 60", cgroup_procs=procs)
            fds = await spawner.spawn(request)
            for item in procs:
                assert str(fds.pid) in Path(item).read_text().split()
            await spawner.kill("group")
            cgroup_view = await read_all(fds.stdout_fd)
            os.close(fds.stderr_fd)
            assert name not in cgroup_view  # The job's cgroup is the root of its cgroup namespace.
            await spawner.ack("group")
        finally:
            for root in roots:
                await remove_cgroup(root / name)

    async def test_job_joins_named_network_namespace(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        netns = await spawner.create_netns("n1")
        request = isolation.request(
            "net", "readlink", "/proc/self/ns/net", netns="n1", namespaces=("mount", "pid", "uts", "ipc", "cgroup")
        )
        _, out, _ = await run(spawner, request)
        assert out.strip() == f"net:[{os.fstat(netns.netns_fd).st_ino}]"
        os.close(netns.netns_fd)
        os.close(netns.netlink_fd)
        await spawner.drop_netns("n1")


class TestNetns:
    async def test_netlink_socket_belongs_to_namespace(self, spawner: Spawner) -> None:
        netns = await spawner.create_netns("inside")
        with socket.socket(fileno=netns.netlink_fd) as netlink:
            assert (netlink.family, netlink.type) == (socket.AF_NETLINK, socket.SOCK_DGRAM)
            # An RTM_GETLINK dump, see rtnetlink(7). A new namespace has lo and none of the host's links.
            netlink.send(struct.pack("=IHHII", 17, 18, 0x301, 1, 0) + b"\0")
            reply = netlink.recv(65536)
            assert b"lo\0" in reply
        assert os.fstat(netns.netns_fd).st_ino != os.stat("/proc/self/ns/net").st_ino
        os.close(netns.netns_fd)

    async def test_namespace_name_is_reserved_until_dropped(self, spawner: Spawner) -> None:
        first = await spawner.create_netns("a")
        with pytest.raises(JobExists):
            await spawner.create_netns("a")
        assert (await spawner.listing()).netns == ("a",)
        await spawner.drop_netns("a")
        await spawner.drop_netns("a")
        assert (await spawner.listing()).netns == ()
        for fd in first:
            os.close(fd)

    async def test_the_spawner_itself_stays_in_the_hosts_network(self, spawner: Spawner) -> None:
        netns_before = os.readlink(f"/proc/{spawner.pid}/ns/net")
        for fd in await spawner.create_netns("b"):
            os.close(fd)
        assert os.readlink(f"/proc/{spawner.pid}/ns/net") == netns_before


class TestErrors:
    @pytest.mark.parametrize(
        ("args", "message"),
        [
            (("no-such-thing",), 'exec: "no-such-thing": executable file not found in $PATH'),
            (("/no/such",), 'exec: "/no/such": no such file or directory'),
            (("/etc",), 'exec: "/etc": permission denied'),
        ],
    )
    async def test_missing_command_is_reported(
        self, spawner: Spawner, isolation: IsolatedRequestFactory, args: tuple[str, ...], message: str
    ) -> None:
        with pytest.raises(LaunchFailed) as caught:
            await spawner.spawn(isolation.request("job", *args))
        assert caught.value.message == message
        assert caught.value.detail["step"] == "exec"
        assert (await spawner.listing()).children == ()

    async def test_failure_names_step_and_target(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        bind = Bind(source="/no/such/source", target="/data", is_read_only=False)
        with pytest.raises(LaunchFailed) as caught:
            await spawner.spawn(isolation.request("job", "true", binds=[bind], uid_base=0))
        assert caught.value.detail == {"step": "mount", "errno": 2, "syscall": "mount", "target": "/data"}
        with pytest.raises(LaunchFailed) as caught:
            await spawner.spawn(isolation.request("job2", "true", working_dir="/no/where"))
        assert (caught.value.detail["step"], caught.value.detail["target"]) == ("working_dir", "/no/where")
        with pytest.raises(LaunchFailed) as caught:
            await spawner.spawn(isolation.request("job3", "true", cgroup_procs=("/no/cgroup.procs",)))
        assert caught.value.detail["step"] == "cgroup"
        assert (await spawner.listing()).children == ()

    async def test_oversized_mount_options_are_rejected(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        request = isolation.request("long", "true")
        assert request.mounts is not None
        steps = [("mount", "overlay", "/", "overlay", 0, "lowerdir=" + ":".join(["/usr"] * 1000)), *request.mounts[1:]]
        with pytest.raises(LaunchFailed, match="exceed 4095 bytes"):
            await spawner.spawn(isolation.request("long2", "true", mounts=steps))

    async def test_invalid_spawn_requests_are_refused(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        with pytest.raises(Invalid):
            await spawner.spawn(isolation.request("job", "true", namespaces=("pid",)))
        with pytest.raises(JobNotFound):
            await spawner.spawn(plain_request("job", "true", netns="missing"))
        with pytest.raises(Invalid):
            await spawner.spawn(SpawnRequest(id="", args=("true",)))

    async def test_non_root_peer_is_rejected(self, spawner: Spawner, tmp_path: Path) -> None:
        path = tmp_path / "run" / "spawner.sock"
        private_parents = [parent for parent in path.parents if parent.stat().st_mode & 0o007 == 0]
        for parent in private_parents:
            parent.chmod(parent.stat().st_mode | 0o005)
        path.chmod(0o666)
        script = (
            "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); "
            's.send(b\'\\0\\0\\0\\x13{"n":1,"op":"list"}\'); print(s.recv(100))'
        )
        result = await asyncio.to_thread(
            subprocess.run,
            ["/usr/bin/python3", "-Ic", script, str(path)],
            cwd="/",
            user=65534,
            group=65534,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.stdout.strip() != "" or "ConnectionResetError" in result.stderr or "BrokenPipe" in result.stderr
        assert result.stdout.strip() in ("", "b''"), result
        log = tmp_path / "run" / "spawner.log"
        assert log.read_text() == "rejected a connection from uid 65534\n"
        log.write_text("")
        for parent in private_parents:
            parent.chmod(parent.stat().st_mode & ~0o007)

    async def test_malformed_message_closes_only_its_connection(self, spawner: Spawner, tmp_path: Path) -> None:
        path = str(tmp_path / "run" / "spawner.sock")
        for malformed_message in (
            b"\0\0\0\x04what",
            b"\xff\xff\xff\xff",
            b"\0\0\0\x01[",
            b"\0\0\0\x021x",
            b"\0\0\0\x0211",
        ):
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(TIMEOUT_S)
                connection.connect(path)
                connection.sendall(malformed_message)
                assert connection.recv(100) == b""
        assert (await spawner.listing()).children == ()
        (tmp_path / "run" / "spawner.log").write_text("")

    async def test_second_spawner_in_same_directory_is_rejected(self, spawner: Spawner, tmp_path: Path) -> None:
        command = daemon_command(tmp_path / "run")
        second = await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert second.returncode == 1
        assert "another spawner holds" in second.stderr
        assert (await spawner.listing()).children == ()


class TestStreams:
    async def test_stdin_gets_eof_when_both_copies_are_closed(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        fds = await spawner.spawn(isolation.request("cat", "cat", has_stdin=True))
        os.write(fds.stdin_fd, b"hello")
        await spawner.close_stdin("cat")
        os.close(fds.stdin_fd)
        assert await read_all(fds.stdout_fd) == "hello"
        assert (await wait_for_exit_event(spawner, "cat")).status == 0
        os.close(fds.stderr_fd)

    async def test_paused_job_does_not_keep_other_stdin_open(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        cat = await spawner.spawn(isolation.request("cat", "cat", has_stdin=True))
        paused = await spawner.spawn(isolation.request("paused", "true", starts_paused=True))
        await spawner.close_stdin("cat")
        os.close(cat.stdin_fd)
        assert (await wait_for_exit_event(spawner, "cat")).status == 0
        await spawner.kill("paused")
        SpawnedProcess(0, cat.stdout_fd, cat.stderr_fd).close()
        paused.close()

    async def test_job_without_stdin_reads_eof(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        assert await run(spawner, isolation.request("null", "cat")) == (0, "", "")

    async def test_output_can_go_to_file(self, spawner: Spawner, tmp_path: Path) -> None:
        path = tmp_path / "daemon.log"
        path.write_text("before\n")
        fds = await spawner.spawn(plain_request("daemon", "echo out; echo err >&2", log_path=str(path)))
        assert fds[1:] == (-1, -1, -1, -1)
        assert (await wait_for_exit_event(spawner, "daemon")).status == 0
        assert path.read_text() == "before\nout\nerr\n"

    async def test_job_gets_its_own_terminal(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        request = isolation.request(
            "tty", "sh", "-c", "tty; stty size; read x; stty size", has_tty=True, rows=40, columns=99
        )
        fds = await spawner.spawn(request)
        assert fds[1:4] == (-1, -1, -1)
        assert "/dev/pts/0" in await read_line(fds.pty_fd)
        fcntl.ioctl(fds.pty_fd, termios.TIOCSWINSZ, struct.pack("HHHH", 11, 22, 0, 0))
        os.write(fds.pty_fd, b"\n")
        out = await read_all(fds.pty_fd)
        assert re.findall(r"\d+ \d+", out)[-1] == "11 22"
        assert (await wait_for_exit_event(spawner, "tty")).status == 0

    async def test_control_c_interrupts_the_program(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        fds = await spawner.spawn(isolation.request("int", "sh", "-c", "echo ready; exec sleep 60", has_tty=True))
        assert "ready" in await read_line(fds.pty_fd)
        os.write(fds.pty_fd, b"\x03")
        assert (await wait_for_exit_event(spawner, "int")).status == 128 + signal.SIGINT
        os.close(fds.pty_fd)

    async def test_control_z_does_not_hang_the_job(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        fds = await spawner.spawn(isolation.request("tstp", "sh", "-c", "echo ready; read x; exit $x", has_tty=True))
        assert "ready" in await read_line(fds.pty_fd)
        os.write(fds.pty_fd, b"\x1a7\n")
        assert (await wait_for_exit_event(spawner, "tstp")).status == 7
        os.close(fds.pty_fd)

    async def test_non_root_user_owns_terminal(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        request = isolation.request(
            "tty", "sh", "-c", "stat -c %u $(tty); echo x > $(tty)", has_tty=True, uid=77, gid=77
        )
        fds = await spawner.spawn(request)
        assert (await read_all(fds.pty_fd)).split() == ["77", "x"]


class TestLifecycle:
    async def test_a_signal_reaches_the_program_through_its_init(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        script = "trap 'echo caught; exit 5' USR1; echo ready; while :; do sleep 0.1; done"
        fds = await spawner.spawn(isolation.request("sig", "sh", "-c", script))
        assert await read_line(fds.stdout_fd) == "ready\n"
        await spawner.signal("sig", signal.SIGUSR1)
        assert await read_all(fds.stdout_fd) == "caught\n"
        assert (await wait_for_exit_event(spawner, "sig")).status == 5
        os.close(fds.stderr_fd)

    async def test_kill_terminates_all_processes_of_job(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        script = "setsid sh -c 'trap \"\" TERM; sleep 60' & echo ready; wait"
        fds = await spawner.spawn(isolation.request("tree", "sh", "-c", script))
        assert await read_line(fds.stdout_fd) == "ready\n"
        assert (await spawner.kill("tree")).status == 128 + signal.SIGKILL
        assert await read_all(fds.stdout_fd) == ""  # The write end is closed.
        os.close(fds.stderr_fd)

    async def test_externally_killed_process_is_reported(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        fds = await spawner.spawn(isolation.request("victim", "sleep", "60"))
        os.kill(fds.pid, signal.SIGKILL)
        assert (await wait_for_exit_event(spawner, "victim")).status == 137
        fds.close()

    async def test_paused_command_runs_after_start(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        fds = await spawner.spawn(isolation.request("paused", "echo", "now", starts_paused=True))
        assert [child.state for child in (await spawner.listing()).children] == ["waiting"]
        await spawner.start("paused")
        await spawner.start("paused")
        assert await read_all(fds.stdout_fd) == "now\n"
        os.close(fds.stderr_fd)
        assert (await wait_for_exit_event(spawner, "paused")).status == 0

    @pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGRTMIN])
    async def test_signal_that_arrives_before_the_init_runs_reaches_the_command(
        self, spawner: Spawner, isolation: IsolatedRequestFactory, number: int
    ) -> None:
        fds = await spawner.spawn(isolation.request("early", "sleep", "5", starts_paused=True))
        os.kill(fds.pid, number)
        await spawner.start("early")
        assert (await wait_for_exit_event(spawner, "early")).status == 128 + number
        fds.close()

    async def test_jobs_and_output_outlive_hostd(self, tmp_path: Path, isolation: IsolatedRequestFactory) -> None:
        async with running_spawner(tmp_path / "run") as first:
            finished = await first.spawn(isolation.request("finished", "sh", "-c", "echo final output; exit 3"))
            running = await first.spawn(isolation.request("running", "sh", "-c", "echo ready; exec sleep 60"))
            paused = await first.spawn(isolation.request("paused", "echo", "hi", starts_paused=True))
            for fd in await first.create_netns("net-1"):
                os.close(fd)
            for fds in (finished, running, paused):
                fds.close()
            await first.close()

            second = await Spawner.open(tmp_path / "run", may_start=False)
            assert second.pid == first.pid
            assert (await wait_for_exit_event(second, "finished")).status == 3
            listing = await second.listing()
            assert {child.id: child.state for child in listing.children} == {
                "finished": "exited",
                "running": "running",
                "paused": "waiting",
            }
            assert listing.netns == ("net-1",)
            job_fds = await second.take("finished")
            assert await read_all(job_fds.stdout_fd) == "final output\n"
            os.close(job_fds.stderr_fd)
            await second.ack("finished")
            job_fds = await second.take("running")
            assert await read_line(job_fds.stdout_fd) == "ready\n"
            job_fds.close()
            await second.start("paused")
            assert (await wait_for_exit_event(second, "paused")).status == 0
            await second.close()

    async def test_quit_fails_while_processes_run(self, spawner: Spawner) -> None:
        fds = await spawner.spawn(plain_request("job", "exec sleep 60"))
        with pytest.raises(Conflict):
            await spawner.quit()
        with pytest.raises(Conflict):
            await spawner.ack("job")
        assert (await spawner.kill("job")).status == 137
        fds.close()

    async def test_spawner_ignores_sighup_sigint_and_sigterm(self, spawner: Spawner) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.kill(spawner.pid, number)
        status, out, _ = await run(spawner, plain_request("job", "grep SigIgn /proc/self/status"))
        assert (status, out.split()[1]) == (0, "0" * 16)

    async def test_no_fds_leak_after_many_jobs(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        def open_fd_count() -> int:
            return len(os.listdir(f"/proc/{spawner.pid}/fd"))

        await run(spawner, isolation.request("first", "true"))
        fd_count_before = open_fd_count()
        for number in range(10):
            await run(spawner, isolation.request(f"ok{number}", "true"))
            with pytest.raises(LaunchFailed):
                await spawner.spawn(isolation.request(f"bad{number}", "no-such"))
            with pytest.raises(Invalid, match="NUL"):
                await spawner.spawn(isolation.request(f"invalid{number}", "a\0b"))
        assert len(Path(f"/proc/{spawner.pid}/task/{spawner.pid}/children").read_text().split()) == 1  # the zygote
        assert open_fd_count() == fd_count_before


async def test_zygote_start_failure_reports_reason(tmp_path: Path) -> None:
    command = daemon_command(tmp_path / "run")
    command[command.index("--zygote") + 1] = os.devnull
    result = await asyncio.to_thread(subprocess.run, command, env={}, capture_output=True, timeout=TIMEOUT_S)
    assert result.returncode == 1
    assert b"no job can run: [Errno 8] Exec format error" in result.stderr


@pytest.mark.timing
async def test_spawner_survives_running_out_of_fds(spawner: Spawner) -> None:
    limit = len(os.listdir(f"/proc/{spawner.pid}/fd")) + 9
    resource.prlimit(spawner.pid, resource.RLIMIT_NOFILE, (limit, limit))
    requests = [plain_request(f"job-{index}", "true", has_tty=True, starts_paused=True) for index in range(8)]
    for result in await asyncio.gather(*map(spawner.spawn, requests), return_exceptions=True):
        if isinstance(result, SpawnedProcess):
            os.close(result.pty_fd)
        else:
            assert "Too many open files" in str(result)


@pytest.mark.parametrize("is_client_full", [False, True])
async def test_fds_that_do_not_fit_fail_one_request_and_keep_the_connection(
    spawner: Spawner, is_client_full: bool
) -> None:
    (await spawner.spawn(plain_request("running", "exec sleep 600"))).close()
    pid, pipes = os.getpid() if is_client_full else spawner.pid, [create_output_pipe(), create_output_pipe()]
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        with pytest.raises(HostFull, match="out of file descriptors"):
            await spawner.spawn(plain_request("refused", "true"), pipes)
        assert spawner.is_alive("running")
        assert (await spawner.kill("running")).status == 128 + signal.SIGKILL
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        close_fds(pipes)
    (await spawner.spawn(plain_request("later", "true"))).close()


async def test_fence_kills_processes_unless_renewed(tmp_path: Path) -> None:
    async with running_spawner(tmp_path / "run") as spawner:
        for job_id in ("fenced", "free"):
            (await spawner.spawn(plain_request(job_id, "exec sleep 600"))).close()
        for _ in range(4):
            await spawner.fence(["fenced", "unknown"], 1.0)
            await asyncio.sleep(0.5)
            assert spawner.is_alive("fenced")
        assert (await wait_for_exit_event(spawner, "fenced")).status == 128 + signal.SIGKILL
        assert spawner.is_alive("free")
        for invalid_timeout_s in (-1.0, 1e9):
            with pytest.raises(Invalid):
                await spawner.fence(["free"], invalid_timeout_s)
    assert (tmp_path / "run" / "spawner.log").read_text().count("\n") == 1


class TestZygote:
    @pytest.fixture
    async def spawner(self, tmp_path: Path) -> AsyncIterator[Spawner]:
        async with running_spawner(tmp_path / "run") as spawner:
            yield spawner
        assert (tmp_path / "run" / "spawner.log").read_text() == ""

    def zygote_pid(self, spawner: Spawner) -> int:
        children = Path(f"/proc/{spawner.pid}/task/{spawner.pid}/children").read_text().split()
        (zygote_pid,) = [int(pid) for pid in children if Path(f"/proc/{pid}/comm").read_text() == "hostd-zygote\n"]
        return zygote_pid

    async def test_zygote_has_no_spawner_memory_or_host_executable(self, spawner: Spawner) -> None:
        zygote_pid = self.zygote_pid(spawner)
        names = {
            line.split(maxsplit=5)[-1].strip() for line in Path(f"/proc/{zygote_pid}/maps").read_text().splitlines()
        }
        assert {name for name in names if name.startswith("/")} == {os.readlink(f"/proc/{zygote_pid}/exe")}
        paused = await spawner.spawn(plain_request("paused", "true", starts_paused=True))
        for pid in (zygote_pid, paused.pid):
            assert os.readlink(f"/proc/{pid}/exe").startswith("/memfd:hostd-child:")
            assert Path(f"/proc/{pid}/exe").stat().st_mode & 0o777 == 0
            with pytest.raises(OSError, match=r"busy|permitted"):
                Path(f"/proc/{pid}/exe").write_bytes(b"#!")
        await spawner.kill("paused")
        paused.close()

    async def test_proc_self_exe_interpreter_cannot_run_host_binary(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        request = isolation.request("self", "/self", has_init=False)
        script = isolation.directory / "lower" / "self"
        script.write_text("#!/proc/self/exe\n")
        script.chmod(0o755)
        with pytest.raises(LaunchFailed) as caught:
            await spawner.spawn(request)
        assert caught.value.detail["step"] == "exec"

    async def test_killed_zygote_is_restarted(self, spawner: Spawner, isolation: IsolatedRequestFactory) -> None:
        await run(spawner, isolation.request("first", "true"))
        open_fd_count = len(os.listdir(f"/proc/{spawner.pid}/fd"))
        zygote_pid = self.zygote_pid(spawner)
        os.kill(zygote_pid, signal.SIGTERM)  # The zygote blocks this signal.
        running = await spawner.spawn(isolation.request("running", "sleep", "60"))
        assert self.zygote_pid(spawner) == zygote_pid
        os.kill(zygote_pid, signal.SIGKILL)
        assert await run(spawner, isolation.request("next", "echo", "ready")) == (0, "ready\n", "")
        assert self.zygote_pid(spawner) != zygote_pid
        await spawner.kill("running")
        running.close()
        await spawner.ack("running")
        assert not (await spawner.listing()).children
        assert len(os.listdir(f"/proc/{spawner.pid}/fd")) == open_fd_count

    async def test_stopped_zygote_does_not_block_the_spawner(self, spawner: Spawner) -> None:
        os.kill(self.zygote_pid(spawner), signal.SIGSTOP)
        assert await run(spawner, plain_request("next", "echo ready")) == (0, "ready\n", "")

    async def test_zygote_exits_with_spawner(self, tmp_path: Path) -> None:
        spawner = await Spawner.open(tmp_path / "other")
        zygote_pid = self.zygote_pid(spawner)
        os.kill(spawner.pid, signal.SIGKILL)
        await wait_for_exit(zygote_pid)
        await spawner.close()

    async def test_oom_during_setup_kills_only_that_job(
        self, spawner: Spawner, isolation: IsolatedRequestFactory
    ) -> None:
        v1_root = Path("/sys/fs/cgroup/memory")
        limit_file = "memory.limit_in_bytes" if v1_root.is_dir() else "memory.max"
        group = (v1_root if v1_root.is_dir() else v1_root.parent) / f"hostd-test-memory-{os.getpid()}"
        zygote_pid = self.zygote_pid(spawner)
        group.mkdir()
        try:
            (group / limit_file).write_text("65536")
            request = isolation.request("limited", "sleep", "60", cgroup_procs=(str(group / "cgroup.procs"),))
            try:
                fds = await spawner.spawn(request)
                fds.close()
                await spawner.kill("limited")
            except LaunchFailed:
                pass
        finally:
            await remove_cgroup(group)
        assert self.zygote_pid(spawner) == zygote_pid
        assert await run(spawner, isolation.request("unlimited", "echo", "ready")) == (0, "ready\n", "")


async def test_user_namespace_is_not_reused_after_a_job_that_could_mount(
    spawner: Spawner, isolation: IsolatedRequestFactory
) -> None:
    await spawner.spawn(isolation.request("holder", "sleep", "600"))  # The kernel reuses the number of a freed one.
    outputs = []
    for job_id, capabilities in (("build", ("SYS_ADMIN",)), ("second", ()), ("third", ())):
        request = isolation.request(job_id, "readlink", "/proc/self/ns/user", capabilities=capabilities)
        outputs.append(await run(spawner, request))
    assert [status for status, _, _ in outputs] == [0, 0, 0]
    assert outputs[0] != outputs[1] == outputs[2]


@pytest.mark.parametrize("zygote_build", ["release"], indirect=True)
async def test_requests_are_checked_against_limits_and_process_states(spawner: Spawner) -> None:
    for name, uid_base in (("", 0), ("n" * 129, 0), ("n", 65537), ("n", -65536), ("n", 2**31)):
        with pytest.raises(Invalid):
            await spawner.create_netns(name, uid_base)
    await spawner.fence([], 3600)
    with pytest.raises(Invalid):
        await spawner.fence([], 3601)
    job_id = "j" * 128
    (await spawner.spawn(plain_request(job_id, "true", starts_paused=True))).close()
    with pytest.raises(Conflict, match="not running"):
        await spawner.exec(ExecRequest(id="exec", job_id=job_id, args=("true",)))
    for name in (job_id, "unknown"):
        await spawner.close_stdin(name)
    exited = await spawner.kill(job_id)
    assert await spawner.kill(job_id) == exited
    await spawner.signal(job_id, signal.SIGTERM)
    await spawner.start(job_id)
    await spawner.adopt(None, "adopted", AdoptionInfo("n", 65536, 5.0))
    killed, adopted = (await spawner.listing()).children
    assert (killed.state, killed.status, killed.pid, killed.ended_at) == ("exited", 137, exited.pid, exited.ended_at)
    assert 0 < killed.started_at < killed.ended_at
    assert (adopted.state, adopted.status, adopted.netns, adopted.uid_base, adopted.started_at) == (
        "exited",
        None,
        "n",
        65536,
        5,
    )
