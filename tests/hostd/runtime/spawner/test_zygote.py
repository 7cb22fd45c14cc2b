"""The build of the C programs, and the parts of `zygote.c` that a valid request cannot reach."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest

from discovery.wire.errors import Unavailable
from hostd.runtime.spawner import native
from hostd.runtime.spawner.plan import decode_failure
from hostd.runtime.spawner.zygote import Zygote
from tests.fuzz.plans import PlanFuzzer, plan_for
from tests.support.c_programs import compile_with_zygote


@pytest.mark.parametrize("name", native.COMPILE_COMMANDS)
def test_compiles_without_warnings(name: str, tmp_path: Path) -> None:
    command = [*native.COMPILE_COMMANDS[name], "-Wall", "-Wextra", native.SOURCE_DIR / f"{name}.c"]
    result = subprocess.run(list(map(str, command)), cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")


def test_only_changed_source_needs_a_compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "LIBEXEC_DIR", tmp_path)
    path = native.executable("init")
    monkeypatch.setenv("PATH", "/nonexistent")
    assert native.executable("init") == path
    with pytest.raises(Unavailable, match=r"cannot compile init\.c") as caught:
        native.compile_source("init", "int main(void) {}", native.COMPILE_COMMANDS["init"])
    assert "musl-tools" in caught.value.hint
    assert list(tmp_path.iterdir()) == [path]


def test_parser_accepts_only_complete_and_safe_plans() -> None:
    with contextlib.closing(PlanFuzzer()) as parser:
        parser.open()
        for plan in parser.seeds():
            assert parser.run(plan) == "valid"
            assert "valid" not in {parser.run(plan[:length]) for length in range(len(plan))}
            assert parser.run(plan + b"\0") == "wrong filter size"
        assert parser.run(plan_for(uid=2**32 - 1)) == parser.run(plan_for(gid=2**32)) == "number out of range"
        assert parser.run(plan_for(uid=-1)) == "not an unsigned number"
        assert parser.run(plan_for(mounts=[("format", "/")])) == "unknown mount step"
        assert parser.run(plan_for(mounts=[], namespaces=())) == "a root needs a mount namespace"


@pytest.mark.parametrize("fields", [{"hostname": "a\0b"}, {"env": {"A": "\0"}}, {"mounts": [("file", "/a\0")]}])
def test_string_cannot_supply_other_fields(fields: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="NUL"):
        plan_for(**fields)


@pytest.mark.needs_root
def test_working_directory_outside_root_is_rejected(tmp_path: Path) -> None:
    program = compile_with_zygote(
        'int main(void) { channel_fd = 0; check(chroot("root"), "chroot", ""); enter_working_dir("/"); _exit(0); }'
    )
    (tmp_path / "root").mkdir()
    channel, peer = socket.socketpair()
    with channel, peer:
        assert subprocess.run([program], stdin=peer.fileno(), cwd=tmp_path, check=False).returncode == 127
        assert decode_failure(channel.recv(1000))["message"] == 'working directory "/" is outside the root of the job'


def test_child_that_a_killed_zygote_did_not_report_is_reaped(tmp_path: Path) -> None:
    def lose_reply() -> dict[str, int]:
        zygote._socket.recv(4)
        os.kill(zygote._pid, signal.SIGKILL)
        return {"stdin": 0}

    children = Path("/proc/thread-self/children")
    pids = children.read_text().split()
    with contextlib.closing(Zygote(str(native.executable("zygote")), str(tmp_path), 2)) as zygote:
        child = zygote.spawn(lose_reply, False, -1, map(int, pids))
    child.channel.close()
    os.close(child.pidfd)
    os.waitpid(child.pid, 0)
    assert set(children.read_text().split()) <= set(pids)
