"""Test the Vagrant lab on three emulated machines: `make test-vagrant`.

Usage: python -m tests.vm.lab [up] [walkthrough] [patch] [down]

Without arguments, every stage runs. A failure leaves the machines up, so that its stage can be repeated.
Needs root, x86_64, a release file (see vagrant/Vagrantfile) and a running libvirtd. Without systemd, set
`cgroup_controllers = []` and `namespaces = []` in /etc/libvirt/qemu.conf, and run `virtlogd -d` and `libvirtd -d`.
"""

from __future__ import annotations

import itertools
import json
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg

from tests.e2e.readme import README_PATH, command_blocks
from tests.lab.observers import http_load
from tests.lab.support import receiving
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vm.__main__ import ROOT, VmError
from tests.vm.lab.box import build_box

STATE_DIR = Path("/var/cache/hostd-vagrant")
SSH_CONFIG = STATE_DIR / "ssh-config"
BOX_NAME = "hostd-test"
ADDRESSES = {f"node{number}": f"192.168.56.{10 + number}" for number in (1, 2, 3)}
HOST_ADDRESS = "192.168.56.1"
LOAD_INTERVAL_S, RECONNECT_DELAY_S = 1.0, 5.0
TIMEOUT_S = 2 * 3600
ENVIRONMENT = {
    "VAGRANT_CWD": str(ROOT / "vagrant"),
    "VAGRANT_HOME": str(STATE_DIR / "home"),
    "VAGRANT_DOTFILE_PATH": str(STATE_DIR / "machines"),
    "VAGRANT_DEFAULT_PROVIDER": "libvirt",
    "VAGRANT_CHECKPOINT_DISABLE": "1",
    "LIBVIRT_DEFAULT_URI": "qemu:///system",
    "LAB_BOX": BOX_NAME,
    "LAB_DRIVER": "qemu",
    "LAB_NODES": "3",
}
# The README asks for these in its text. The app gets a volume, for which the doctor would require a recovery kit.
USER_SETUP = "git config --global user.name Me; git config --global user.email me@lab.test; sudo hostd kit accept-risk"
DEPLOY_SITE = """
[ -d site ] || { flynn create site; cp -r /vagrant/examples/static site; }
cd site
curl -fs -o /dev/null http://site.localhost/ || flynn -a site deploy
flynn -a site scale web=2
"""
SHOW_LIBRARY = "dpkg-query --show libexpat1"
"""Debian updates this package often. Python links to it, so an upgrade needs a reboot."""
DOWNGRADE_LIBRARY = """
oldest=$(apt-cache madison libexpat1 | awk 'END { print $3 }')
sudo DEBIAN_FRONTEND=noninteractive apt-get install -qq --allow-downgrades --no-remove "libexpat1=$oldest"
"""


def run(*command: str, is_secret: bool = False) -> str:
    """Run a command, show its output unless it is secret, and return its standard output. Raises `VmError`."""
    lines = []
    bounded_command = ["timeout", "--foreground", str(TIMEOUT_S), *command]
    with subprocess.Popen(bounded_command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if not is_secret:
                print(line, end="", flush=True)
            lines.append(line)
    if process.returncode:
        raise VmError(f"exit status {process.returncode}: {shlex.join(command)}")
    return "".join(lines)


def ssh(node: str, script: str, *, is_secret: bool = False) -> str:
    """Run a script as the user of `vagrant ssh`."""
    print(f"{time.strftime('%T')} {node}$ {script}", flush=True)
    options = ("ControlMaster=auto", f"ControlPath={STATE_DIR}/%n.sock", "ControlPersist=60", "ServerAliveInterval=30")
    command = ("ssh", "-F", str(SSH_CONFIG), *(f"-o{option}" for option in options), node, f"set -e\n{script}")
    return run(*command, is_secret=is_secret)


def expect_three_nodes() -> None:
    rows = json.loads(ssh("node1", "sudo hostd nodes --json"))
    assert {row["id"]: row["state"] for row in rows} == dict.fromkeys(ADDRESSES, "up")


def up() -> None:
    if BOX_NAME not in run("vagrant", "box", "list"):
        with tempfile.TemporaryDirectory(dir=STATE_DIR) as directory:
            run("vagrant", "box", "add", "--no-tty", "--name", BOX_NAME, str(build_box(Path(directory))))
    output = run("vagrant", "up", "--no-tty")
    assert "user=join:" not in output
    SSH_CONFIG.write_text(run("vagrant", "ssh-config"))
    expect_three_nodes()


def walkthrough() -> None:
    """Run the README's commands, except `make`, which needs a clone. Resume at the command that failed last time."""
    progress_file, directory = STATE_DIR / "passed-commands", "/vagrant"
    passed_count = int(progress_file.read_text()) if progress_file.exists() else 0
    commands = [command for block in command_blocks(README_PATH.read_text()) for command in block]
    for number, command in enumerate([USER_SETUP, *commands], 1):
        if command.startswith("cd "):
            directory = command.removeprefix("cd ")
        elif number > passed_count and not command.startswith("make "):
            output = ssh("node1", f"cd {directory}; {'sudo ' if command.startswith('hostd ') else ''}{command}")
            assert not command.startswith("curl ") or "Hello from Flynn" in output
            progress_file.write_text(str(number))
    for address in ADDRESSES.values():
        assert "Hello from Flynn" in run("curl", "-fsS", "--noproxy", "*", "-H", "Host: www.example.test", address)


@contextmanager
def database_session(node: str, gateway: str, url: str) -> Iterator[psycopg.Connection[Any]]:
    """Connect to the address that the apps on a node use, through SSH. The session ends if the node does."""
    port = free_port()
    forward = f"-L127.0.0.1:{port}:{gateway}:{urlsplit(url).port}"
    command = ["ssh", "-qF", str(SSH_CONFIG), "-oServerAliveInterval=20", forward, node, "echo; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tunnel:
        assert tunnel.stdout is not None
        tunnel.stdout.readline()
        try:
            with psycopg.connect(url, host="127.0.0.1", port=port, autocommit=True, connect_timeout=60) as session:
                yield session
        finally:
            tunnel.kill()


@contextmanager
def checked_writes() -> Iterator[None]:
    """Insert rows during the block, through the next node after an error. Then check that no commit was lost."""
    url = ssh("node1", "flynn -a hello env get DATABASE_URL", is_secret=True).strip()
    gateways = {node: ssh(node, "ip -4 -br address show hostd0").split()[2].partition("/")[0] for node in ADDRESSES}
    commit_times_s: dict[int, float] = {}
    stop, ids, nodes = threading.Event(), itertools.count(), itertools.cycle(gateways.items())

    def write() -> None:
        while not stop.wait(RECONNECT_DELAY_S):
            with suppress(psycopg.Error), database_session(*next(nodes), url) as session:
                while not stop.wait(LOAD_INTERVAL_S):
                    id = next(ids)
                    session.execute("INSERT INTO ledger VALUES (%s)", [id])
                    commit_times_s[id] = time.monotonic()

    with database_session("node1", gateways["node1"], url) as session:
        session.execute("DROP TABLE IF EXISTS ledger; CREATE TABLE ledger (id bigint)")
    threading.Thread(target=write, daemon=True).start()
    try:
        yield
        count = len(commit_times_s)
        wait_until("the database accepts writes", lambda: len(commit_times_s) > count, 300)
    finally:
        stop.set()
    commits = commit_times_s.copy()
    with database_session("node1", gateways["node1"], url) as session:
        lost_ids = commits.keys() - {id for (id,) in session.execute("TABLE ledger")}
    pause_s = max(later_s - earlier_s for earlier_s, later_s in itertools.pairwise(commits.values()))
    print(f"{len(lost_ids)} of {len(commits)} commits were lost, and the longest pause took {pause_s:.0f} s")
    assert not lost_ids


def patch() -> None:
    """Upgrade a library and reboot each node, under requests and writes. The database is from the walkthrough."""
    with ThreadPoolExecutor() as threads:
        list(threads.map(ssh, ["node1", *ADDRESSES], [DEPLOY_SITE] + [DOWNGRADE_LIBRARY] * len(ADDRESSES)))
    probes = [(node, script) for node in ADDRESSES for script in (SHOW_LIBRARY, "cat /proc/sys/kernel/random/boot_id")]
    before = {probe: ssh(*probe) for probe in probes}
    alerts: list[dict[str, Any]] = []
    load = http_load("site", list(ADDRESSES.values()), has_fallback=True, interval_s=LOAD_INTERVAL_S)
    with receiving(HOST_ADDRESS, alerts) as url, checked_writes(), load as results:
        ssh("node1", f"flynn alert add hook-{secrets.token_hex(4)} {url}")
        alerts.pop()  # the test message, which proves that alerts arrive
        ssh("node1", "sudo hostd patch --no-images --detach")
        try:
            ssh("node1", "sudo hostd patch status --follow")
        except VmError:  # node1 reboots last. If the run has failed instead, node2 reports that too.
            ssh("node2", "sudo hostd patch status --follow")
    failures = [result for result in results if result.failure]
    print(f"{len(failures)} of {len(results)} requests failed, and {len(alerts)} alerts were sent")
    for probe in probes:
        assert ssh(*probe) != before[probe], probe
    expect_three_nodes()
    ssh("node1", "sudo hostd doctor")  # A silence only postpones the alert for a problem that remains.
    assert results
    assert (failures, alerts) == ([], []), (failures[:20], alerts)


def down() -> None:
    """Remove the machines and the box, including libvirt's copy of it."""
    run("vagrant", "destroy", "--force")
    for word in run("virsh", "vol-list", "default").split():
        if word.startswith(f"{BOX_NAME}_vagrant_box_image"):
            run("virsh", "vol-delete", "--pool", "default", word)
    shutil.rmtree(STATE_DIR)


def main() -> None:
    stages = {stage.__name__: stage for stage in (up, walkthrough, patch, down)}
    if not stages.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    os.environ.update(ENVIRONMENT)
    for name in sys.argv[1:] or stages:
        STATE_DIR.mkdir(mode=0o700, exist_ok=True)
        started_s = time.monotonic()
        try:
            stages[name]()
        except VmError as error:
            sys.exit(f"{name} failed: {error}\nRepeat it with STAGE={name}, or remove the machines with STAGE=down.")
        print(f"----- {name} passed in {time.monotonic() - started_s:.0f} s, load {os.getloadavg()[2]:.1f}", flush=True)


if __name__ == "__main__":
    main()
