"""Compare the installed `flynn` command with that of the last release: its speed on a slow link, and its size."""

from __future__ import annotations

import json
import socket
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.idle import running_platform
from bench.measure import BASELINE_RELEASE, Row, interleave, mean_ms, row
from bench.support.latency import distant_namespace
from discovery import clock
from rootfs.build.client import build_wheel
from vagrant.lab.apps import new_app
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import ROOT, Sandbox, entered_namespace, sh

ROUND_TRIP_MS = 50
APP_NAME = "distant"


class DistantClient:
    """A `flynn` with its own environment and home directory, which reaches its node over the slow link."""

    def __init__(self, node: Sandbox, netns: str) -> None:
        self._node = node
        self._netns = netns
        self._home = node.directory / "laptop"
        self._venv = self._home / "venv"

    def install(self, distribution: Path) -> None:
        sh(sys.executable, "-m", "venv", "--without-pip", str(self._venv))
        sh(sys.executable, "-m", "pip", "--python", str(self._venv), "install", str(distribution), timeout_s=900)
        (profile,) = tomllib.loads((self._node.home / ".flynnrc").read_text())["cluster"]
        options = ("-p", profile["pin"], "--address", self._node.host_ip)
        self.run("cluster", "add", *options, "default", profile["url"], profile["key"])

    def run(self, *args: str) -> str:
        with entered_namespace(self._netns):
            return sh("env", "-i", f"HOME={self._home}", f"FLYNN_APP={APP_NAME}", f"{self._venv}/bin/flynn", *args)

    def size_mib(self) -> float:
        return sum(path.stat().st_size for path in (self._venv / "lib").rglob("*") if path.is_file()) / 2**20

    def ps_ms(self) -> float:
        return mean_ms(lambda: self.run("ps"), 1)

    def env_set_ms(self) -> float:
        """Return the time from the command's start to that of its deployment. Both use this machine's clock."""
        started_s = clock.now_s()
        self.run("env", "set", f"STARTED={started_s}")
        deployments = json.loads(self._node.run("flynn", "-a", APP_NAME, "deployment", "list", "--json").out)
        (created_at,) = (deployment["created_at"] for deployment in deployments if deployment["created_at"] > started_s)
        return float(created_at - started_s) * 1000


@contextmanager
def distant_client(checkout: Path, distribution: Path, suffix: str = "") -> Iterator[DistantClient]:
    """Start a node with one app from `checkout`, and install its client from `distribution`."""
    with running_platform(checkout, suffix) as node, distant_namespace(node.name, ROUND_TRIP_MS / 1000) as netns:
        node.run("flynn", "key-add")
        node.run("git", "push", "flynn", "main", cwd=new_app(node, APP_NAME, ROOT / "examples/static", "main"))
        client = DistantClient(node, netns)
        client.install(distribution)
        with entered_namespace(netns):
            handshake_ms = mean_ms(lambda: socket.create_connection((node.host_ip, 443), 10).close(), 5)
        print(f"client: a TCP handshake takes {handshake_ms:.1f} ms")
        yield client


def _build_own_wheel(checkout: Path) -> Path:
    """Build a release's client with that release's code, which knows its modules."""
    script = "import pathlib, rootfs.build.client as c; print(c.build_wheel(pathlib.Path.cwd(), pathlib.Path.cwd()))"
    return Path(sh("env", "-C", str(checkout), sys.executable, "-c", script).strip())


def measure(rounds: int) -> list[Row]:
    """Return the rows `client_env_set`, `client_ps` and `client_size`."""
    baseline_name = f"release {BASELINE_RELEASE}"
    with tempfile.TemporaryDirectory(prefix="hostd-release-") as directory:
        release_dir = export_release(BASELINE_RELEASE, Path(directory, "release"))
        with (
            distant_client(ROOT, build_wheel(ROOT, Path(directory))) as current,
            distant_client(release_dir, _build_own_wheel(release_dir), "b") as baseline,
        ):
            ps = interleave({"current": current.ps_ms, "baseline": baseline.ps_ms}, rounds)
            env_set = interleave({"current": current.env_set_ms, "baseline": baseline.env_set_ms}, rounds)
            return [
                row("client_env_set", env_set["current"], env_set["baseline"], baseline_name, "ms"),
                row("client_ps", ps["current"], ps["baseline"], baseline_name, "ms"),
                row("client_size", [current.size_mib()], [baseline.size_mib()], baseline_name, "MiB"),
            ]
