"""A local image registry for tests and benchmarks: Debian's `docker-registry`, over plain HTTP.

    with open_registry(sandbox.gateway) as registry:
        reference = registry.add("python:3.13-slim")  # HOST:PORT/library/python:3.13-slim

Official names are stored under `library/`, so the registry also works as a mirror.
"""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from controller.model.builds import DEFAULT_REGISTRY
from vagrant.lab.sandbox import COMMAND_TIMEOUT_S, Sandbox, sh
from vagrant.lab.stand_ins import build_stand_in

_START_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class LabRegistry:
    """A running registry. `address` is `HOST:PORT`. If `password` is empty, clients need no credentials."""

    address: str
    password: str = ""
    username: str = "reader"

    @property
    def url(self) -> str:
        return f"http://{self.address}"

    def add(self, image: str, name: str = "") -> str:
        """Publish a stand-in, such as `tiny` or `node:22-slim`, and return its full reference.

        `name` publishes it under another name, such as `team/app:v1`. Raises `ValueError` if there is no such stand-in.
        """
        return self.push(build_stand_in(image), name or image, "--format=v2s2")

    def push(self, source: str, name: str, *options: str) -> str:
        """Copy `source`, such as `oci:DIRECTORY`, to `name` with skopeo's `options`. Return the full reference."""
        reference = f"{self.address}/{name if '/' in name else f'library/{name}'}"
        credentials = [f"--dest-creds={self.username}:{self.password}"] if self.password else []
        copy = ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false", *credentials, *options]
        sh(*copy, source, f"docker://{reference}", timeout_s=COMMAND_TIMEOUT_S)
        return reference


@contextmanager
def open_registry(host: str = "127.0.0.1", *, port: int = 0, password: str = "") -> Iterator[LabRegistry]:
    """Run an empty registry, by default on a free port. A sandbox's jobs can reach it if `host` is its `gateway`."""
    with tempfile.TemporaryDirectory(prefix="hostd-registry-", dir="/var/tmp") as directory:
        config_file, log_file, users_file = (Path(directory, name) for name in ("config.json", "log", "htpasswd"))
        config = {
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": f"{directory}/data"}},
            "http": {"addr": f"{host}:{port}"},
        }
        if password:
            sh("htpasswd", "-Bbc", str(users_file), LabRegistry.username, password)
            config["auth"] = {"htpasswd": {"realm": "lab", "path": str(users_file)}}
        config_file.write_text(json.dumps(config))
        command = ["setpriv", "--pdeathsig", "KILL", "docker-registry", "serve", str(config_file)]
        with log_file.open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                yield LabRegistry(_wait_for_address(process, log_file), password)
            finally:
                process.kill()


@contextmanager
def mirrored_stand_ins(sandbox: Sandbox, images: Sequence[str]) -> Iterator[None]:
    """Let a sandbox's builds find stand-ins under the official names, such as `nginx` or `astral-sh/uv`."""
    with ExitStack() as stack:
        if images:
            registry = stack.enter_context(open_registry(sandbox.gateway))
            for image in images:
                registry.add(image)
            sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
            stack.callback(sandbox.run, "flynn", "registry", "remove", registry.address)
            sandbox.run("flynn", "registry", "mirror", registry.address)
            stack.callback(sandbox.run, "flynn", "registry", "remove", DEFAULT_REGISTRY)
        yield


def _wait_for_address(process: subprocess.Popen[bytes], log_file: Path) -> str:
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline_s:
        if match := re.search(r'listening on (\S+:\d+)"', log_file.read_text()):
            return match[1]
        time.sleep(0.02)
    raise AssertionError(f"docker-registry did not start:\n{log_file.read_text()}")
