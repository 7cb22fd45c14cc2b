"""An exec process shares the job's namespaces and restrictions, and the job cannot inspect it before execve."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict
from hostd.errors import JobExists, JobNotFound, LaunchFailed
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.spawner.messages import ExecRequest, SpawnedProcess
from tests.hostd.runtime.isolation import (
    PATH,
    IsolatedRequestFactory,
    read_all,
    run,
    running_spawner,
    wait_for_exit_event,
)
from tests.hostd.runtime.spawner.support import plain_request, read_line, remove_cgroup

pytestmark = pytest.mark.needs_root
CAPABILITIES = ("CHOWN", "KILL", "SETUID", "SETGID")


@pytest.fixture
def isolation(tmp_path: Path) -> IsolatedRequestFactory:
    return IsolatedRequestFactory(tmp_path / "jobs")


@pytest.fixture
async def spawner(tmp_path: Path, zygote_build: None) -> AsyncIterator[Spawner]:
    async with running_spawner(tmp_path / "run") as spawner:
        yield spawner
    assert (tmp_path / "run" / "spawner.log").read_text() == ""


@pytest.fixture
async def job(spawner: Spawner, isolation: IsolatedRequestFactory) -> AsyncIterator[SpawnedProcess]:
    """A job that runs until it is killed."""
    fds = await spawner.spawn(isolation.request("job", "sh", "-c", "echo mine > /tmp/mine; echo ready; exec sleep 600"))
    assert await read_line(fds.stdout_fd) == "ready\n"
    yield fds
    fds.close()


def exec_request(*args: str, **fields: object) -> ExecRequest:
    settings: dict[str, object] = {"id": "job.exec-1", "job_id": "job", "env": {"PATH": PATH}}
    settings |= {"capabilities": CAPABILITIES} | fields
    return ExecRequest(args=args, **settings)  # type: ignore[arg-type]


async def run_exec(spawner: Spawner, request: ExecRequest) -> tuple[int | None, str, str]:
    fds = await spawner.exec(request)
    out, err = await read_all(fds.stdout_fd), await read_all(fds.stderr_fd)
    status = (await wait_for_exit_event(spawner, request.id)).status
    await spawner.ack(request.id)
    return status, out, err


async def test_exec_shares_namespaces_and_root_of_job(spawner: Spawner, job: SpawnedProcess) -> None:
    names = ("mnt", "pid", "net", "uts", "ipc", "cgroup", "user")
    script = f"cd /proc/self/ns; readlink {' '.join(names)}; hostname; cat /tmp/mine; pwd; ps -e -o comm="
    status, out, err = await run_exec(spawner, exec_request("sh", "-c", script, working_dir="/tmp"))
    assert (status, err) == (0, "")
    job_values = [os.readlink(f"/proc/{job.pid}/ns/{name}") for name in names]
    assert out.split("\n")[:7] == job_values
    fields = out.split()[7:]
    assert fields[:2] == ["job", "mine"]
    assert {".hostd-init", "sleep", "ps"} <= set(fields)


async def test_exec_starts_in_working_dir_without_leaked_fds(spawner: Spawner, job: SpawnedProcess) -> None:
    assert (await run_exec(spawner, exec_request("pwd", working_dir="/tmp")))[1] == "/tmp\n"
    _, out, _ = await run_exec(spawner, exec_request("ls", "/proc/self/fd"))
    assert out.split() == ["0", "1", "2", "3"]  # ls opens fd 3 itself.
    _, out, _ = await run_exec(spawner, exec_request("env"))
    assert out == f"PATH={PATH}\n"


async def test_exec_has_same_restrictions_as_job(spawner: Spawner, job: SpawnedProcess, tmp_path: Path) -> None:
    seccomp = str(SeccompCache(tmp_path / "seccomp").path_for(CAPABILITIES))
    request = exec_request(
        "cat", "/proc/self/status", "/proc/self/limits", seccomp_path=seccomp, rlimits={"NOFILE": 123}
    )
    _, out, _ = await run_exec(spawner, request)
    status_fields = dict(line.split(":\t", 1) for line in out.splitlines() if ":\t" in line)
    capability_mask = f"{1 << 0 | 1 << 5 | 1 << 6 | 1 << 7:016x}"
    assert [status_fields[name] for name in ("CapPrm", "CapEff", "CapBnd")] == [capability_mask] * 3
    assert (status_fields["NoNewPrivs"], status_fields["Seccomp"]) == ("1", "2")
    assert status_fields["SigIgn"] == status_fields["SigBlk"] == "0" * 16
    assert [line.split()[3:5] for line in out.splitlines() if line.startswith("Max open files")] == [["123", "123"]]
    _, out, _ = await run_exec(spawner, exec_request("id", uid=12, gid=34))
    assert out == "uid=12 gid=34 groups=34\n"


async def test_exec_supports_terminal_and_stdin(spawner: Spawner, job: SpawnedProcess) -> None:
    fds = await spawner.exec(
        exec_request("sh", "-c", "tty; stty size; read x; echo got $x", has_tty=True, rows=7, columns=9)
    )
    first = await read_line(fds.pty_fd)
    os.write(fds.pty_fd, b"word\n")
    out = first + await read_all(fds.pty_fd)
    assert "/dev/pts/0" in out
    assert "7 9" in out
    assert "got word" in out
    assert (await wait_for_exit_event(spawner, "job.exec-1")).status == 0
    await spawner.ack("job.exec-1")
    fds = await spawner.exec(exec_request("cat", has_stdin=True))
    os.write(fds.stdin_fd, b"through\n")
    assert await read_line(fds.stdout_fd) == "through\n"
    await spawner.close_stdin("job.exec-1")
    os.close(fds.stdin_fd)
    assert (await wait_for_exit_event(spawner, "job.exec-1")).status == 0
    SpawnedProcess(0, fds.stdout_fd, fds.stderr_fd).close()


async def test_exec_ends_when_it_exits_or_is_signalled_or_its_job_exits(spawner: Spawner, job: SpawnedProcess) -> None:
    assert (await run_exec(spawner, exec_request("sh", "-c", "exit 3")))[0] == 3
    first = await spawner.exec(exec_request("sleep", "600"))
    await spawner.signal("job.exec-1", signal.SIGTERM)
    assert (await wait_for_exit_event(spawner, "job.exec-1")).status == 128 + signal.SIGTERM
    second = await spawner.exec(exec_request("sleep", "600", id="job.exec-2"))
    job_ids = {child.id: child.job_id for child in (await spawner.listing()).children}
    assert job_ids == {"job": "", "job.exec-1": "job", "job.exec-2": "job"}
    await spawner.kill("job")
    assert (await wait_for_exit_event(spawner, "job.exec-2")).status == 128 + signal.SIGKILL
    first.close()
    second.close()


async def test_exec_joins_given_cgroup(spawner: Spawner, job: SpawnedProcess) -> None:
    root = Path("/sys/fs/cgroup/pids")
    cgroup_dir = (root if root.is_dir() else root.parent) / f"hostd-test-exec-{os.getpid()}"
    cgroup_dir.mkdir()
    try:
        fds = await spawner.exec(exec_request("sleep", "600", cgroup_procs=(str(cgroup_dir / "cgroup.procs"),)))
        assert (cgroup_dir / "cgroup.procs").read_text().split() == [str(fds.pid)]
        await spawner.kill("job.exec-1")
        fds.close()
    finally:
        await remove_cgroup(cgroup_dir)


async def test_invalid_exec_is_rejected(
    spawner: Spawner, job: SpawnedProcess, isolation: IsolatedRequestFactory
) -> None:
    with pytest.raises(JobNotFound):
        await spawner.exec(exec_request("true", job_id="missing"))
    with pytest.raises(JobExists):
        await spawner.exec(exec_request("true", id="job"))
    with pytest.raises(LaunchFailed) as caught:
        await spawner.exec(exec_request("no-such-thing"))
    assert caught.value.message == 'exec: "no-such-thing": executable file not found in $PATH'
    paused_process = await spawner.spawn(isolation.request("paused", "true", starts_paused=True))
    with pytest.raises(Conflict):
        await spawner.exec(exec_request("true", job_id="paused"))
    await spawner.kill("paused")
    with pytest.raises(Conflict):
        await spawner.exec(exec_request("true", job_id="paused"))
    paused_process.close()
    # The spawner is unaffected.
    assert os.readlink(f"/proc/{spawner.pid}/ns/pid_for_children") == os.readlink("/proc/self/ns/pid")
    assert (await run(spawner, plain_request("after", "echo $$")))[1].strip() != "2"


async def test_job_never_sees_exec_process_in_host_namespaces(
    spawner: Spawner, job: SpawnedProcess, tmp_path: Path
) -> None:
    """Anyone may read /proc/PID/net and /proc/PID/mountinfo. A FIFO as the cgroup blocks the process's first step."""
    os.mkfifo(tmp_path / "fifo")
    request = exec_request("true", id="blocked", cgroup_procs=(f"{tmp_path}/fifo",))
    script = "for p in /proc/[0-9]*; do (cat $p/mountinfo; stat -c %i $p/net/dev) | cksum; done"
    async with asyncio.TaskGroup() as tasks:
        blocked = tasks.create_task(spawner.exec(request))
        _, views, _ = await tasks.create_task(run_exec(spawner, exec_request("sh", "-c", script)))
        assert (tmp_path / "fifo").read_text() == "0"
    blocked.result().close()
    assert views.splitlines() == views.splitlines()[:1] * 4  # The init, the program, the blocked process and the shell.
    _, out, _ = await run(spawner, plain_request("after", "readlink /proc/self/ns/mnt /proc/self/ns/net"))
    assert out.split() == [os.readlink(f"/proc/self/ns/{name}") for name in ("mnt", "net")]


async def test_job_cannot_inspect_exec_process_before_execve(spawner: Spawner, job: SpawnedProcess) -> None:
    """The process has the spawner's privileges until just before execve. This test pauses it at that point."""
    paused_process = await spawner.exec(exec_request("true", starts_paused=True))
    status_path = f"/proc/{paused_process.pid}/status"
    inner_pid = next(line for line in Path(status_path).read_text().splitlines() if line.startswith("NSpid")).split()[
        -1
    ]
    script = """
import ctypes, os, sys
pid = int(sys.argv[1])
os.kill(pid, 0)  # The process exists.
def attempt(name, action):
    try:
        action()
    except OSError as error:
        print(name, error.errno)
    else:
        print(name, "OK")
for name in ("mem", "environ", "maps", "auxv", "map_files", "fdinfo"):
    path = f"/proc/{pid}/{name}"
    attempt(name, lambda: os.listdir(path) if name in ("map_files", "fdinfo") else open(path, "rb").read(1))
for name in ("exe", "cwd", "root", "fd/0", "ns/mnt"):
    attempt(name, lambda: os.open(f"/proc/{pid}/{name}", os.O_PATH))
    attempt(name, lambda: os.readlink(f"/proc/{pid}/{name}"))
libc = ctypes.CDLL(None, use_errno=True)
def attach():
    if libc.ptrace(0x4206, pid, 0, 0):
        raise OSError(ctypes.get_errno(), "seize")
attempt("ptrace", attach)
def pidfd_getfd():
    if libc.syscall(438, os.pidfd_open(pid), 0, 0) < 0:
        raise OSError(ctypes.get_errno(), "getfd")
attempt("pidfd_getfd", pidfd_getfd)
"""
    request = exec_request("/usr/bin/python3", "-Ic", script, inner_pid, id="job.exec-2")
    status, out, err = await run_exec(spawner, request)
    assert (status, err) == (0, "")
    results = [line.split() for line in out.splitlines()]
    assert len(results) >= 18
    assert [name for name, result in results if result == "OK"] == []
    await spawner.kill("job.exec-1")
    paused_process.close()


async def test_job_cannot_redirect_stdin_to_privileged_file(
    spawner: Spawner, isolation: IsolatedRequestFactory
) -> None:
    """The kernel log checks permission on open, not on read."""
    script = "rm /dev/null; ln -s /proc/kmsg /dev/null; echo ready; exec sleep 600"
    job = await spawner.spawn(isolation.request("job", "sh", "-c", script))
    assert await read_line(job.stdout_fd) == "ready\n"
    with pytest.raises(LaunchFailed, match="/dev/null"):
        await run_exec(spawner, exec_request("readlink", "/proc/self/fd/0"))
    job.close()
