"""`hostd exec` and command health checks on a real node. Every test also checks that no process is left behind."""

from __future__ import annotations

import contextlib
import os
import pty
import resource
import select
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.wire.errors import NotFound
from hostd.errors import JobNotRunning
from hostd.types.health import HealthCheck
from hostd.types.jobs import ExecSpec, ExecStarted
from hostd.types.network import Port
from tests.support.waiting import TIMEOUT_MULTIPLIER, wait_until
from vagrant.lab.node import LabNode
from vagrant.lab.node import node as new_node
from vagrant.lab.sandbox import cgroups

pytestmark = pytest.mark.needs_root


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with new_node(has_discovery=False) as lab_node:
        lab_node.up()
        spec = lab_node.spec("host", "/bin/sh", "-c", "sleep 100000 & wait", env={"JOB_VAR": "yes"})
        lab_node.start(spec)
        wait_until(
            "the job is running", lambda: any(line.startswith("sleep 100000") for line in job_processes(lab_node))
        )
        yield lab_node
        lab_node.down()


@pytest.fixture(autouse=True)
def check_no_leaked_processes(node: LabNode) -> Iterator[None]:
    initial_processes = job_processes(node)
    yield
    wait_until("only the job's own processes remain", lambda: job_processes(node) == initial_processes)


def job_processes(node: LabNode) -> list[str]:
    """Return the command lines of all processes in the job's cgroup."""
    entries = set()
    for file in [path / "cgroup.procs" for path in cgroups() if path.match(f"{node.name}/host")]:
        with contextlib.suppress(OSError):
            for pid in file.read_text().split():
                with contextlib.suppress(OSError):
                    entries.add((pid, Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()))
    return sorted(line for _, line in entries)


def run_exec(node: LabNode, *args: str, stdin: str = "") -> tuple[int, str, str]:
    result = node.hostd("exec", *args, stdin=stdin)
    return result.returncode, result.stdout, result.stderr


def start_exec(node: LabNode, *args: str, **streams: object) -> subprocess.Popen[bytes]:
    command = node.netns_command(sys.executable, "-m", "hostd.cli", "exec", *args)
    return subprocess.Popen(command, env=node.environment(), **streams)  # type: ignore[call-overload,no-any-return]


def test_exec_runs_in_the_job_and_returns_its_exit_status(node: LabNode) -> None:
    assert run_exec(node, "host", "--", "/bin/sh", "-c", "echo out; echo err >&2; exit 7") == (7, "out\n", "err\n")
    assert run_exec(node, "host", "--", "/bin/sh", "-c", "kill -9 $$")[0] == 137
    code, out, _ = run_exec(node, "host", "--", "/bin/sh", "-c", "cat /proc/1/cmdline; hostname")
    assert code == 0
    assert out.endswith("host\n")
    assert "init" in out


def test_exec_inherits_environment_user_and_limits_unless_overridden(node: LabNode) -> None:
    script = 'echo "$JOB_VAR $EXTRA $(id -u):$(id -g) $(pwd) $(ulimit -n)"'
    files_max = min(16384, resource.getrlimit(resource.RLIMIT_NOFILE)[1])  # 64 per MiB of memory
    assert run_exec(node, "host", "--", "/bin/sh", "-c", script)[1] == f"yes  0:0 / {files_max}\n"
    result = run_exec(
        node, "-e", "EXTRA=more", "-u", "1000:1001", "--cwd", "/tmp", "host", "--", "/bin/sh", "-c", script
    )
    assert result[1] == f"yes more 1000:1001 /tmp {files_max}\n"


def test_exec_runs_in_the_job_sandbox(node: LabNode) -> None:
    script = "grep -E 'CapBnd|NoNewPrivs|Seccomp:' /proc/self/status; cat /proc/self/uid_map; ls /proc/self/ns -l"
    output = run_exec(node, "host", "--", "/bin/sh", "-c", script)[1]
    assert "NoNewPrivs:\t1" in output
    assert "Seccomp:\t2" in output
    assert run_exec(node, "host", "--", "/bin/sh", "-c", "mount -t tmpfs none /mnt")[0] != 0


def test_missing_command_job_or_user_is_reported(node: LabNode) -> None:
    code, _, err = run_exec(node, "host", "--", "/no/such/program")
    assert code == 127
    assert "/no/such/program" in err
    assert "Traceback" not in err
    assert run_exec(node, "nosuchjob", "--", "/bin/true")[0] == 66
    assert run_exec(node, "host", "--")[0] == 64
    assert run_exec(node, "-u", "no-such-user", "host", "--", "/bin/true")[0] == 64


def test_user_is_resolved_in_the_image(node: LabNode) -> None:
    command = ("host", "--", "/bin/sh", "-c", "id -u; id -g; echo $HOME")
    assert run_exec(node, "-u", "games", *command)[1].split() == ["5", "60", "/usr/games"]
    assert run_exec(node, "-u", "0", *command)[1].split() == ["0", "0", "/root"]
    assert run_exec(node, "-u", "1234:7", *command)[1].split() == ["1234", "7", "/"]


def test_exec_in_an_ended_job_is_rejected(node: LabNode) -> None:
    node.start(node.spec("ended", "/bin/true"))
    node.wait_ended("ended")
    assert run_exec(node, "ended", "--", "/bin/true")[0] == 75
    for path, error_type in (("/jobs/ended/exec", JobNotRunning), ("/jobs/nosuch/exec", NotFound)):
        with pytest.raises(error_type):
            node.client().request("POST", path, body=ExecSpec(args=("/bin/true",)), into=ExecStarted)


def test_stdin_is_forwarded_completely_and_closed(node: LabNode) -> None:
    data = bytes(range(256)) * 8192  # 2 MiB
    with start_exec(node, "-i", "host", "--", "/bin/cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        out, _ = process.communicate(data, timeout=60 * TIMEOUT_MULTIPLIER)
    assert process.returncode == 0
    assert out == data


def test_stdin_is_empty_without_the_interactive_option(node: LabNode) -> None:
    assert run_exec(node, "host", "--", "/bin/cat", stdin="ignored")[:2] == (0, "")


def test_large_output_arrives_complete_and_in_order(node: LabNode) -> None:
    code, out, _ = run_exec(node, "host", "--", "/usr/bin/seq", "300000")
    assert code == 0
    assert out == "".join(f"{number}\n" for number in range(1, 300001))


@pytest.mark.timing
def test_background_child_does_not_delay_exit(node: LabNode) -> None:
    started_s = time.monotonic()
    assert run_exec(node, "host", "--", "/bin/sh", "-c", f"sleep {6 * TIMEOUT_MULTIPLIER} & echo done")[:2] == (
        0,
        "done\n",
    )
    assert time.monotonic() - started_s < 5.5 * TIMEOUT_MULTIPLIER


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1])
def test_signals_are_forwarded_without_a_terminal(node: LabNode, number: signal.Signals) -> None:
    script = f"trap 'echo got; exit 9' {number.value}; echo ready; while :; do sleep 0.05; done"
    with start_exec(node, "host", "--", "/bin/sh", "-c", script, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(number)
        assert process.stdout.readline() == b"got\n"
        assert process.wait(20) == 9


def test_killing_the_client_terminates_its_process(node: LabNode) -> None:
    script = "trap '' HUP; sleep 1000 & echo ready; wait; sleep 1000"
    with start_exec(node, "host", "--", "/bin/sh", "-c", script, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.kill()


def test_stopping_the_job_kills_the_exec_process(node: LabNode) -> None:
    node.start(node.spec("short", "/bin/sleep", "1000"))
    wait_until("the job is running", lambda: node.job("short").status == "running")
    with start_exec(node, "short", "--", "/bin/sh", "-c", "echo ready; sleep 1000", stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        node.stop("short")
        assert process.wait(20) == 137


def test_detached_process_runs_until_hostd_restarts(node: LabNode) -> None:
    result = node.hostd("exec", "-d", "host", "--", "/bin/sh", "-c", "while :; do echo tick; sleep 0.01; done")
    assert result.stdout.startswith("host.exec-")
    wait_until("the detached process is running", lambda: any("echo tick" in line for line in job_processes(node)))
    with start_exec(node, "host", "--", "/bin/sh", "-c", "echo ready; sleep 1000", stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        node.kill_daemon()
        assert process.wait(20) == 69
    node.up()
    assert node.job("host").status == "running"
    assert run_exec(node, "host", "--", "/bin/true")[0] == 0


def test_concurrent_execs_return_their_own_exit_statuses(node: LabNode) -> None:
    clients = [start_exec(node, "host", "--", "/bin/sh", "-c", f"exit {number}") for number in range(8)]
    assert [process.wait(60) for process in clients] == list(range(8))


def is_idle(pid: int) -> bool:
    def cpu_ticks() -> list[str]:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]

    initial_ticks = cpu_ticks()
    time.sleep(0.5)
    return cpu_ticks() == initial_ticks


def test_signal_is_delivered_while_stdin_is_blocked(node: LabNode) -> None:
    script = "trap 'exit 7' INT; echo ready; while :; do sleep 0.05; done"
    command = node.netns_command(
        sys.executable, "-m", "hostd.cli", "run", "-i", "--name", "no-reader", "--", "/bin/sh", "-c", script
    )
    with (
        Path("/dev/zero").open("rb") as zeros,
        subprocess.Popen(command, env=node.environment(), stdin=zeros, stdout=subprocess.PIPE) as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        wait_until("the client is blocked on stdin", lambda: is_idle(process.pid))
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == 7


def start_with_check(node: LabNode, job_id: str, script: str, **options: float) -> None:
    check = HealthCheck(kind="command", command=("/bin/sh", "-c", script), interval_s=0.2, **options)  # type: ignore[arg-type]
    node.start(node.spec(job_id, "/bin/sleep", "1000", ports=(Port(service=job_id, check=check),)))


def test_command_check_tracks_health_and_logs_the_failure_reason(node: LabNode) -> None:
    script = "test -e /tmp/healthy || { echo noise; echo not yet; exit 3; }"
    start_with_check(node, "checked", script, start_timeout_s=0.1, failures_until_down=1, timeout_s=20)
    wait_until("the failure is logged", lambda: any("exit status 3: not yet" in line for line in node.log("checked")))
    assert not node.job("checked").is_up
    run_exec(node, "checked", "--", "/bin/touch", "/tmp/healthy")
    wait_until("the job is up", lambda: node.job("checked").is_up)
    run_exec(node, "checked", "--", "/bin/rm", "/tmp/healthy")
    wait_until("the job is down", lambda: not node.job("checked").is_up)
    node.stop("checked")


def test_command_check_can_require_a_connection(node: LabNode) -> None:
    start_with_check(node, "closed", "true", start_timeout_s=0.1, requires_connection=True)
    wait_until("the failure is logged", lambda: any("was refused" in line for line in node.log("closed")))
    assert not node.job("closed").is_up
    node.stop("closed")


def test_hanging_command_checks_are_killed_and_do_not_accumulate(node: LabNode) -> None:
    start_with_check(
        node, "hanging", "echo $$ >> /tmp/probes; sleep 1000 & sleep 1000", start_timeout_s=0.1, timeout_s=0.5
    )
    wait_until("the timeout is logged", lambda: any("killed after 0.5 s" in line for line in node.log("hanging")))

    def probe_count() -> int:
        return len(run_exec(node, "hanging", "--", "/bin/cat", "/tmp/probes")[1].split())

    wait_until("four probes have run", lambda: probe_count() >= 4)
    script = "grep -l '^sleep' /proc/[0-9]*/cmdline | wc -l"
    assert int(run_exec(node, "hanging", "--", "/bin/sh", "-c", script)[1]) <= 3  # 1 for the job, 2 for a probe
    node.stop("hanging")


# With a terminal


class TerminalSession:
    """A `hostd` command running on a pseudo-terminal."""

    def __init__(self, node: LabNode, *args: str) -> None:
        self.master_fd, slave_fd = pty.openpty()
        termios.tcsetwinsize(self.master_fd, (33, 111))
        self.slave_fd = slave_fd
        self.initial_attributes = termios.tcgetattr(slave_fd)
        self.process = subprocess.Popen(
            node.netns_command("setsid", "-c", "-w", sys.executable, "-m", "hostd.cli", *args),
            env=node.environment() | {"TERM": "vt100"},
            stdin=slave_fd,
            stdout=slave_fd,
            stderr=slave_fd,
        )
        self.text = b""

    def type(self, data: bytes) -> None:
        os.write(self.master_fd, data)

    def expect(self, expected: bytes, timeout_s: float = 20.0 * TIMEOUT_MULTIPLIER) -> None:
        deadline_s = time.monotonic() + timeout_s
        while expected not in self.text:
            assert time.monotonic() < deadline_s, self.text
            if select.select([self.master_fd], [], [], 0.2)[0]:
                self.text += os.read(self.master_fd, 65536)

    def are_attributes_restored(self) -> bool:
        return termios.tcgetattr(self.slave_fd) == self.initial_attributes

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        os.close(self.master_fd)
        os.close(self.slave_fd)


@contextlib.contextmanager
def terminal_session(node: LabNode, *args: str) -> Iterator[TerminalSession]:
    session = TerminalSession(node, *args)
    try:
        yield session
    finally:
        session.close()


def test_interactive_shell_handles_control_c_and_restores_the_terminal(node: LabNode) -> None:
    with terminal_session(
        node, "exec", "-t", "host", "--", "/bin/sh", "-c", "stty size; echo $TERM; exec sh"
    ) as terminal:
        terminal.expect(b"33 111\r\nvt100\r\n")
        terminal.type(b"sleep 1234\n")
        wait_until("sleep is running", lambda: any(line.startswith("sleep 1234") for line in job_processes(node)))
        terminal.type(b"\x03")
        terminal.type(b"exit 5\n")
        assert terminal.process.wait(20) == 5
        assert terminal.are_attributes_restored()
        assert b"job control" not in terminal.text


def test_last_of_many_resizes_applies(node: LabNode) -> None:
    with terminal_session(
        node, "exec", "-t", "host", "--", "/bin/sh", "-c", "echo ready; read line; stty size"
    ) as terminal:
        terminal.expect(b"ready")
        for count in range(300):
            termios.tcsetwinsize(terminal.master_fd, (20 + count % 50, 60 + count % 90))
        termios.tcsetwinsize(terminal.master_fd, (44, 155))
        terminal.type(b"\n")
        terminal.expect(b"44 155")
        assert terminal.process.wait(20) == 0


def test_control_d_and_the_end_of_piped_input_send_eof(node: LabNode) -> None:
    with terminal_session(node, "exec", "-t", "host", "--", "/bin/cat") as terminal:
        terminal.type(b"typed\n")
        terminal.expect(b"typed\r\ntyped\r\n")
        terminal.type(b"\x04")
        assert terminal.process.wait(20) == 0
    code, out, _ = run_exec(node, "-t", "host", "--", "/bin/sh", "-c", "cat; echo after", stdin="piped\n")
    assert (code, "after" in out) == (0, True)


def test_terminal_is_restored_when_hostd_dies(node: LabNode) -> None:
    with terminal_session(node, "exec", "-t", "host", "--", "/bin/sh", "-c", "echo ready; sleep 1000") as terminal:
        terminal.expect(b"ready")
        assert not terminal.are_attributes_restored()
        node.kill_daemon()
        assert terminal.process.wait(20) == 69
        assert terminal.are_attributes_restored()
    node.up()


def test_closing_the_terminal_terminates_the_process(node: LabNode) -> None:
    with terminal_session(node, "exec", "-t", "host", "--", "/bin/sh", "-c", "echo ready; sleep 1000") as terminal:
        terminal.expect(b"ready")


def test_detaching_from_a_job_leaves_it_running(node: LabNode) -> None:
    with terminal_session(node, "run", "-t", "--name", "shell", "--", "/bin/sh") as terminal:
        terminal.type(b"echo $((6*7))\n")
        terminal.expect(b"42")
        terminal.type(b"\x10")
        terminal.type(b"\x11")
        terminal.expect(b"detached")
        assert terminal.process.wait(20) == 0
        assert terminal.are_attributes_restored()
    assert node.job("shell").status == "running"
    with terminal_session(node, "attach", "--detach-keys", "ctrl-x", "shell") as terminal:
        terminal.type(b"echo $((7*7))\n")
        terminal.expect(b"49")
        terminal.type(b"\x18")
        assert terminal.process.wait(20) == 0
    assert node.job("shell").status == "running"
    node.stop("shell")
