"""The limits and the isolation of sign-in's child processes."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from controller.server.auth.signin.worker import CONCURRENCY_MAX, SigninWorkers
from discovery.wire.errors import Internal
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.real_time


@pytest.fixture
def interpreter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A script that the workers run instead of Python."""
    path = tmp_path / "python"
    path.touch(0o755)
    monkeypatch.setattr("sys.executable", str(path))
    return path


async def test_child_inherits_proxies_but_no_key(interpreter: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HTTPS_PROXY", "no_proxy", "PYTHONTEST", "AUTH_KEY"):
        monkeypatch.setenv(name, "1")
    interpreter.write_text('#!/bin/sh\necho "[$HTTPS_PROXY, $no_proxy, $PYTHONTEST, ${AUTH_KEY:-0}]"')
    assert await SigninWorkers().in_process("oidc:start", list[int]) == [1, 1, 1, 0]


async def test_output_of_a_crashed_child_is_not_a_result(interpreter: Path) -> None:
    interpreter.write_text("#!/bin/sh\necho 5; exit 1")
    with pytest.raises(Internal):
        await SigninWorkers().in_process("passkeys:authenticate", int)


async def test_slow_provider_delays_only_its_own_kind_and_cancelled_children_are_killed(interpreter: Path) -> None:
    pids = interpreter.with_name("pids")
    pids.touch()
    interpreter.write_text(
        f"#!/bin/sh\n[ $3 = oidc:start ] || exec echo 1\ncat >/dev/null; echo $$ >>{pids}; exec sleep 600"
    )
    workers = SigninWorkers()
    async with asyncio.TaskGroup() as group:
        stuck = [group.create_task(workers.in_process("oidc:start", int)) for _ in range(CONCURRENCY_MAX)]
        queued = group.create_task(workers.in_process("oidc:finish", int))
        await async_wait_until("the children run", lambda: len(pids.read_text().split()) == CONCURRENCY_MAX)
        assert await workers.in_process("strength:check", int) == 1
        assert await workers.in_thread(threading.get_ident) != threading.get_ident()
        assert not queued.done()
        for task in stuck:
            task.cancel()
    assert queued.result() == 1
    assert not [pid for pid in pids.read_text().split() if Path("/proc", pid).exists()]
