"""Fixtures that run the builder in process, with stand-ins for its tools and for the blob store."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from buildpack.builder import context, debian, output
from buildpack.builder.errors import BuildError
from buildpack.builder.shared import MountedRuntime, RuntimeRequired, RuntimeSpec, SharedLayers
from tests.support.build_tools import FakeBuildTools


@pytest.fixture
def tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeBuildTools]:
    """Stand-ins. `debian-install` and `pull-runtime` replace the installers, so that no test changes this machine."""

    def debian_install(packages: Sequence[str], ctx: context.BuildContext, *, is_for_runtime: bool = False) -> None:
        ctx.run(["debian-install", "runtime" if is_for_runtime else "build", *packages], "apt failed")

    monkeypatch.setattr(debian, "install", debian_install)
    tools = FakeBuildTools(tmp_path)
    tools.add("debian-install")
    tools.add("pull-runtime")
    yield tools
    output.failure_lines.clear()


def pull_runtime(tools: FakeBuildTools, request: RuntimeSpec) -> MountedRuntime:
    """Run `pull-runtime PREFIX NAME VERSION...`, which may print the version that it found. Raises `BuildError`."""
    prefix = tools.root / "runtimes" / f"{request.name}-{request.versions[0]}"
    shutil.rmtree(prefix, ignore_errors=True)
    (prefix / "bin").mkdir(parents=True)
    command = [str(tools.directory / "bin/pull-runtime"), str(prefix), request.name, *request.versions]
    process = subprocess.run(command, env={"PATH": tools.path}, stdout=subprocess.PIPE, text=True, check=False)
    if process.returncode:
        raise BuildError(f"Failed to download {request.name}")
    return MountedRuntime(request, process.stdout.strip() or request.versions[0], prefix)


class LayersOnDemand(SharedLayers):
    """Mounts a missing runtime at once, where a real build would end and start again."""

    def __init__(self, tools: FakeBuildTools) -> None:
        super().__init__()
        self._tools = tools

    def require(self, request: RuntimeSpec) -> MountedRuntime:
        with suppress(RuntimeRequired):
            return super().require(request)
        self.runtimes = [*self.runtimes, pull_runtime(self._tools, request)]
        return super().require(request)


def new_build(tools: FakeBuildTools, files: Mapping[str, str], **app_environment: str) -> context.BuildContext:
    """Return the context for a fresh copy of an app. The cache of earlier builds remains."""
    app, cache, home = (tools.root / name for name in ("app", "cache", "home"))
    shutil.rmtree(app, ignore_errors=True)
    for directory in (app, cache, home):
        directory.mkdir(exist_ok=True)
    for name, text in files.items():
        context.write(app / name, text)
    tools.take_commands()
    environment = {"PATH": tools.path, "HOME": str(home), "TMPDIR": str(home)}
    return context.BuildContext(app, cache, app_environment, environment, shared=LayersOnDemand(tools))


def runtime_environment(app: Path) -> dict[str, str]:
    """Return the variables that a built app's profile scripts set, with the app at `/app`."""
    command = ["/bin/sh", "-c", 'for file in .profile.d/*.sh; do . "./$file"; done; /usr/bin/env']
    text = subprocess.check_output(command, cwd=app, env={"HOME": str(app), "PATH": "/bin"}, text=True)
    return dict(line.split("=", 1) for line in text.replace(str(app), "/app").splitlines())


class MemoryBlobServer(HTTPServer):
    """Serves and stores `blobs` by URL path. `uploads` lists the names that were written."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _MemoryBlobHandler)
        self.blobs: dict[str, bytes] = {}
        self.uploads: list[str] = []

    def url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.server_port}/{name}?ticket=x"


class _MemoryBlobHandler(BaseHTTPRequestHandler):
    server: MemoryBlobServer

    def do_GET(self) -> None:
        content = self.server.blobs.get(self.path[1:].partition("?")[0])
        self.send_response(404 if content is None else 200)
        self.end_headers()
        with suppress(ConnectionError):
            self.wfile.write(content or b"")

    def do_PUT(self) -> None:
        name = self.path[1:].partition("?")[0]
        self.server.blobs[name] = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.uploads.append(name)
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: Any) -> None: ...


@pytest.fixture
def blob_server() -> Iterator[MemoryBlobServer]:
    with MemoryBlobServer() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def job_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Replace the environment of this process, for the entry points of jobs."""
    environment = {"PATH": os.environ["PATH"], "REGISTRIES_FILE": str(tmp_path / "registries.json")}
    monkeypatch.setattr(os, "environ", environment)
    return environment
