"""A release on a server with 1 GiB of memory. The tests run in order, and judge events, because emulation is slow.

They run only in the virtual machine of `make test-vm PART=small-server`. The limit is then the machine's real memory,
so the kernel's global reclaim and OOM killer take part, as do cgroup v2 and systemd.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.VM_WITH_RELEASE), pytest.mark.timeout(3600)]

UPLINK_SCRIPT = """
ip link add up0 type veth peer name out0
ip addr add 192.0.2.1/24 dev up0
ip link set up0 up
ip link set out0 up
ip route add default via 192.0.2.2
"""
USER_SCRIPT = """
git config --global user.name Me
git config --global user.email me@lab.test
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
flynn key-add
"""
SERVER = """
const blocks = [];
require("http").createServer((request, response) => {
  if (request.url == "/leak") setInterval(() => blocks.push(Buffer.alloc(2 ** 20, 1)), 20);
  response.end("Hello");
}).listen(process.env.PORT);
"""
SERVER_PATTERNS = (
    "^haproxy",
    "^python3 -m controller.start router",
    "/hostd daemon$",
    "^[^ ]*/postgres -D /data",
    "^postgres: .*checkpointer",
)
"""PostgreSQL replaces its checkpointer when the kernel kills any of the server's processes."""
APP_DIR = Path("/root/site")


def run(script: str, cwd: Path = APP_DIR, *, status: int = 0) -> str:
    """Run a script without the checkout's programs, and return all its output."""
    env = {"HOME": "/root", "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"}
    options: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    result = subprocess.run(["sh", "-ec", script], cwd=cwd, env=env, **options)
    assert result.returncode == status, result.stdout
    return str(result.stdout)


def push(build_command: str, *, status: int = 0) -> str:
    manifest = {"scripts": {"start": "node server.js", "build": build_command}}
    (APP_DIR / "package.json").write_text(json.dumps(manifest))
    return run("git add . && git commit -qm Change && git push flynn main", status=status)


def evicted_apps() -> list[str]:
    jobs = json.loads(run("hostd ps --all --json"))
    return [job["spec"]["labels"].get("app_name") for job in jobs if job["end_reason"] == "evicted"]


@pytest.fixture
def servers_keep_their_processes() -> Iterator[None]:
    def pids() -> list[str]:
        return [run(f"pgrep --oldest --full '{pattern}'") for pattern in SERVER_PATTERNS]

    before = pids()
    yield
    assert pids() == before
    assert "42" in run("flynn pg psql -- -c 'SELECT answer FROM notes'")
    wait_until("the app serves", lambda: run("curl -fsS http://site.localhost/") == "Hello", 300)


def test_release_installs() -> None:
    APP_DIR.mkdir()
    run(UPLINK_SCRIPT)
    print(run(f"sh {os.environ['VM_RELEASE_FILE']}"))
    assert json.loads(run("hostd stats --json"))["node"]["memory_bytes"] < 2**30
    assert run("systemctl is-active hostd") == "active\n"
    assert Path("/sys/fs/cgroup/hostd/cgroup.controllers").exists()
    assert Path("/sys/fs/cgroup/hostd.service/memory.swap.max").read_text() == "0\n"
    lower_score = "echo 0 >/proc/self/oom_score_adj; cat /proc/self/oom_score_adj"
    assert run(f"hostd run --image base -- sh -c '{lower_score}'").split()[-1] == "600"


def test_app_with_postgresql_is_deployed() -> None:
    (APP_DIR / "server.js").write_text(SERVER)
    run(USER_SCRIPT)
    run("git init -qb main && flynn create site && flynn resource add postgres")
    print(push("true"))
    run("flynn pg psql -- -c 'CREATE TABLE notes AS SELECT 42 AS answer'")
    assert run("curl -fsS http://site.localhost/") == "Hello"


@pytest.mark.usefixtures("servers_keep_their_processes")
def test_build_that_allocates_without_end_is_stopped() -> None:
    output = push("tail /dev/zero", status=1)
    print(output)
    assert "hostd swap enable" in output, "only a shortage of memory gets this hint"
    jobs = json.loads(run("hostd ps --all --json"))
    statuses = [job["status"] for job in jobs if job["spec"]["labels"].get("purpose") == "build"]
    assert statuses
    assert "failed" not in statuses, "the shortage must have stopped the build, and not prevented its start"


@pytest.mark.usefixtures("servers_keep_their_processes")
def test_app_that_allocates_without_end_is_evicted() -> None:
    count_before = len(evicted_apps())
    run("curl -fsS http://site.localhost/leak")
    assert wait_until("a job is evicted", lambda: evicted_apps()[count_before:], 300) == ["site"]
    log = run("flynn log")
    print(log)
    assert "evicted because" in log
