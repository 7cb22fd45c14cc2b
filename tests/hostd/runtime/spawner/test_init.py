"""The job's init process: exit status, signal forwarding, reaping and command lookup."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from hostd.runtime.spawner import native
from tests.support.c_programs import SANITIZED_COMMAND
from tests.support.waiting import wait_until


@pytest.fixture(params=["release", "sanitized"])
def init_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Path:
    if request.param == "sanitized":
        monkeypatch.setitem(native.COMPILE_COMMANDS, "init", SANITIZED_COMMAND)
    return native.executable("init")


def run_init(init_path: Path, *args: str, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [init_path, "--", *args],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={"PATH": os.environ["PATH"]} if env is None else env,
    )


def test_no_memory_is_writable_and_executable(init_path: Path) -> None:
    mappings = run_init(init_path, "/bin/sh", "-c", "cat /proc/$PPID/maps").stdout
    assert (" r-xp " in mappings, " rwx" in mappings) == (True, False)


@pytest.mark.parametrize("status", [0, 1, 7, 127, 255])
def test_exits_with_command_status(init_path: Path, status: int) -> None:
    assert run_init(init_path, "sh", "-c", f"exit {status}").returncode == status


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM, signal.SIGSEGV])
def test_death_by_signal_exits_with_128_plus_signal(init_path: Path, number: int) -> None:
    assert run_init(init_path, "sh", "-c", f"kill -{int(number)} $$").returncode == 128 + number


def test_passes_arguments_and_environment(init_path: Path) -> None:
    result = run_init(init_path, "sh", "-c", 'echo "$0:$1:$X"', "a b", "", env={"PATH": "/bin", "X": "y z"})
    assert result.stdout == "a b::y z\n"


def test_finds_first_executable_in_path(init_path: Path, tmp_path: Path) -> None:
    for directory, mode, text in (("none", 0o644, "no"), ("first", 0o755, "first"), ("second", 0o755, "second")):
        (tmp_path / directory).mkdir()
        (tmp_path / directory / "tool").write_text(f"#!/bin/sh\necho {text}\n")
        (tmp_path / directory / "tool").chmod(mode)
    path = ":".join(["/nosuch", "x" * 5000, *(str(tmp_path / item) for item in ("none", "first", "second"))])
    assert run_init(init_path, "tool", env={"PATH": path}).stdout == "first\n"


def test_script_without_shebang_runs_in_shell(init_path: Path, tmp_path: Path) -> None:
    script = tmp_path / "script"
    script.write_text('echo "$0:$1"\n')
    script.chmod(0o755)
    assert run_init(init_path, str(script), "one").stdout == f"{script}:one\n"
    assert run_init(init_path, "script", "two", env={"PATH": f"/nosuch:{tmp_path}"}).stdout == f"{script}:two\n"


def test_exec_failure_is_reported(init_path: Path, tmp_path: Path) -> None:
    (tmp_path / "plain").write_text("no program")
    (tmp_path / "broken").write_bytes(b"\x7fELF" + bytes(60))
    (tmp_path / "broken").chmod(0o755)
    missing_result = run_init(init_path, "nosuch")
    assert (missing_result.returncode, missing_result.stderr[:15]) == (127, 'exec: "nosuch":')
    denied_result = run_init(init_path, str(tmp_path / "plain"))
    assert (denied_result.returncode, "permission denied" in denied_result.stderr) == (126, True)
    assert run_init(init_path, str(tmp_path / "broken")).returncode in (126, 127, 2)  # It may be run as a shell script.
    assert run_init(init_path, "tool", env={}).returncode == 127


def test_exits_without_command(init_path: Path) -> None:
    assert subprocess.run([init_path], timeout=60, check=False).returncode == 0
    assert subprocess.run([init_path, "--version"], timeout=60, check=False).returncode == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGRTMIN])
def test_forwards_signals(init_path: Path, number: int) -> None:
    code = (
        f"import signal\nsignal.pthread_sigmask(signal.SIG_BLOCK, [{int(number)}])\nprint('ready', flush=True)\n"
        f"raise SystemExit(signal.sigwait([{int(number)}]))"
    )
    with subprocess.Popen([init_path, "--", sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(number)
        assert process.wait(60) == number


_SERVER_SCRIPT = """
import os, signal, subprocess, sys
worker = subprocess.Popen(["sleep", "60"])
signals = [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH]
signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # A handler with pause() could miss an early signal.
for number in signals:
    signal.signal(number, print)
os.write(2, b"ready\\n")
number = signal.sigtimedwait(signals, 60).si_signo
is_disturbed = signal.sigtimedwait(signals, 0.3) or worker.poll() is not None
print("disturbed" if is_disturbed else f"finished after signal {number}", flush=True)
"""
"""A server whose work fails if it gets a second signal, or if its worker gets one. It leaves the worker behind."""


def stop_server(init_path: Path, directory: Path, script: str, number: int = signal.SIGTERM, count: int = 1) -> str:
    """Stop a shell script that runs `./server`, and return the output that was written before the init exited."""
    (directory / "server").write_text(f"#!{sys.executable}{_SERVER_SCRIPT}")
    (directory / "server").chmod(0o755)
    env = {"PATH": os.environ["PATH"], "HOSTD_STOP_SIGNAL": str(int(number))}
    with (
        (directory / "output").open("w") as output,
        subprocess.Popen(
            [init_path, "--", "sh", "-c", script], cwd=directory, env=env, stdout=output, stderr=subprocess.PIPE
        ) as process,
    ):
        assert process.stderr is not None
        assert b"ready\n" in process.stderr
        # On a busy machine, the server can be ready before its shell has set a trap or built the rest of a pipeline.
        wait_until("the script has started all its commands", lambda: is_idle(psutil.Process(process.pid)))
        for _ in range(count):
            process.send_signal(number)
            wait_until("the init has the signal", lambda: not has_pending_signal(process.pid))
        process.wait(30)
    return (directory / "output").read_text()


def is_idle(process: psutil.Process) -> bool:
    """Return whether a process and all its descendants are waiting for an event or have exited."""
    try:
        # The status is read before the children are listed, so that a child that is about to be forked is not missed.
        if process.status() not in (psutil.STATUS_SLEEPING, psutil.STATUS_ZOMBIE):
            return False
        return all(is_idle(child) for child in process.children())
    except psutil.NoSuchProcess:
        # The parent of this process has woken up to reap it, and may go on to its next command.
        return False


def has_pending_signal(pid: int) -> bool:
    return "ShdPnd:\t0000000000000000" not in Path(f"/proc/{pid}/status").read_text()


@pytest.mark.parametrize(
    "script",
    [
        "exec ./server",
        "./server && echo next",
        "while true; do ./server; done",
        "./server | cat | while read -r line; do echo $line; done",
        "sleep 600 | ./server",
        "exec bash -c \"exec -a pnpm sh -c ': | ./server'\"",
        "exec bash -c 'exec > >(cat); exec ./server'",
        "sh -c './server & wait'; true",
        "exec bash -c 'exec -a \"\" sleep 600 & ./server; true'",
        "exec bash -c 'trap : EXIT; ./server'",
        "./server & trap 'kill $!; wait' TERM; wait",
        f"exec {sys.executable} -c 'import subprocess; subprocess.run(\"./server\")'",
        "exec tini -s -- sh -c './server; true'",
    ],
)
def test_only_the_main_process_gets_sigterm_and_finishes(init_path: Path, tmp_path: Path, script: str) -> None:
    assert stop_server(init_path, tmp_path, script) == "finished after signal 15\n"


@pytest.mark.parametrize("shell", ["sh", "bash", "busybox sh"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH])
def test_stop_signal_passes_through_a_shell(init_path: Path, tmp_path: Path, shell: str, number: int) -> None:
    script = f"exec bash -c \"exec -a {shell.split()[-1]} {shell.split()[0]} -c './server; echo next'\""
    assert stop_server(init_path, tmp_path, script, number) == f"finished after signal {int(number)}\n"


def test_repeated_stop_does_not_signal_again(init_path: Path, tmp_path: Path) -> None:
    """hostd repeats the signal if it restarts during a stop."""
    assert stop_server(init_path, tmp_path, "exec ./server", count=2) == "finished after signal 15\n"


def test_command_does_not_see_the_stop_signal_variable(init_path: Path) -> None:
    assert run_init(init_path, "/usr/bin/env", env={"HOSTD_STOP_SIGNAL": "3", "A": "b"}).stdout == "A=b\n"


def test_sigterm_does_not_wait_for_separate_process_group(init_path: Path) -> None:
    code = (
        "import subprocess; p = subprocess.Popen(['sleep', '600'], start_new_session=True); print(p.pid, flush=True); "
    )
    with subprocess.Popen(
        [init_path, "--", sys.executable, "-c", code + "p.wait()"], stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        detached_pid = int(process.stdout.readline())
        process.terminate()
        try:
            assert process.wait(60) == 143
        finally:
            os.kill(detached_pid, signal.SIGKILL)


def test_exits_with_command_if_no_sigterm_was_sent(init_path: Path) -> None:
    with subprocess.Popen([init_path, "--", "sh", "-c", "sleep 600 & echo $!"], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        background_pid = int(process.stdout.readline())
        assert process.wait(60) == 0
        os.kill(background_pid, signal.SIGKILL)


def test_init_blocks_and_ignores_no_signals_for_the_command(init_path: Path) -> None:
    result = run_init(init_path, "grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status")
    without_init = subprocess.run(
        ["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"], capture_output=True, text=True, check=True
    )
    assert result.stdout == without_init.stdout


def test_detects_exit_if_sigchld_was_ignored(init_path: Path) -> None:
    command = ["sh", "-c", "trap '' CHLD; exec \"$0\" -- sh -c 'exit 5'", str(init_path)]
    assert subprocess.run(command, timeout=60, check=False).returncode == 5


@pytest.mark.needs_root
def test_reaps_orphans_as_pid_1(init_path: Path) -> None:
    script = (
        'for i in 1 2 3 4 5; do sh -c \'sh -c "exit 3" & sh -c "sleep 0.05" &\'; done; '
        "while grep -qs sleep /proc/[0-9]*/comm; do :; done; "
        "while grep -qs '^State:.Z' /proc/[0-9]*/status; do :; done; exit 9"
    )
    command = ["unshare", "--pid", "--fork", "--mount", "--mount-proc", str(init_path), "--", "sh", "-c", script]
    assert subprocess.run(command, timeout=120, check=False).returncode == 9


def test_command_is_in_terminal_foreground(init_path: Path) -> None:
    code = (
        "import os; print(os.tcgetpgrp(0) == os.getpgrp(), os.getpgrp() == os.getpid(), os.getppid() != os.getsid(0))"
    )
    pid, master = pty.fork()
    if pid == 0:
        os.execv(init_path, [str(init_path), "--", sys.executable, "-c", code])
    try:
        output = b""
        while not output.endswith(b"\n"):
            output += os.read(master, 1000)
        assert output.split()[:2] == [b"True", b"True"]
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    finally:
        os.close(master)
