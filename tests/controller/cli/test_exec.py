"""`flynn exec` and `flynn cp`, with a controller that runs the commands of jobs locally."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.wire.attach import frames
from discovery.wire.http import server
from hostd.types.jobs import ExecSpec
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


class ExecController(FakeControllerApi):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.commands: list[tuple[str, ExecSpec]] = []

    def application(self) -> Any:
        endpoints = [
            server.Endpoint("GET", "/apps/{app}/jobs", self.list_jobs, ""),
            server.Endpoint("GET", "/apps/{app}/jobs/{job}/exec", self.exec, "", kind="websocket"),
        ]
        return server.application("fake", "1", endpoints, self.authorize)

    async def exec(self, request: server.RequestContext) -> Any:
        async with server.open_websocket(request) as websocket:
            spec, data, pipe = await server.receive_first_message(websocket, ExecSpec), b"", asyncio.subprocess.PIPE
            self.commands.append((request.path["job"], spec))
            while spec.has_stdin:
                frame = frames.decode(await websocket.receive_bytes())
                if not isinstance(frame, frames.DataFrame) or not frame.payload:
                    break
                data += frame.payload
            process = await asyncio.create_subprocess_exec(
                *spec.args, cwd=self.directory, stdin=pipe, stdout=pipe, stderr=pipe
            )
            for stream, output in zip((frames.STDOUT, frames.STDERR), await process.communicate(data), strict=True):
                if output:
                    await websocket.send_bytes(frames.encode(frames.DataFrame(stream, output)))
            await websocket.send_bytes(frames.encode(frames.ExitFrame(await process.wait())))
        return server.RESPONSE_SENT


@pytest.fixture
def controller(home: Path, monkeypatch: pytest.MonkeyPatch) -> ExecController:
    monkeypatch.setenv("FLYNN_APP", "shop")
    (home / "job").mkdir()
    controller = ExecController(home / "job")
    controller.add_app("shop")
    controller.add_job("shop", "worker")
    return controller


def test_exec_prefers_the_oldest_healthy_web_job_and_returns_the_exit_status(
    flynn: FlynnRunner, controller: ExecController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", None)
    (worker_id,) = controller.jobs
    assert flynn("exec", "-e", "A=1", "--user", "app", "--", "sh", "-c", "exit 7").code == 7
    assert controller.commands == [(worker_id, ExecSpec(args=("sh", "-c", "exit 7"), env={"A": "1"}, user="app"))]
    starting, new, old = (controller.add_job("shop", "web", state) for state in ("starting", "up", "up"))
    controller.jobs |= {starting.id: replace(starting, created_at=1), old.id: replace(old, created_at=2)}
    for target in ([], [new.id], ["worker"]):
        flynn.ok("exec", *target, "--", "true")
    assert [job_id for job_id, _ in controller.commands[1:]] == [old.id, new.id, worker_id]
    assert "name a process type (web, worker)" in flynn("exec", "mail", "--", "true").err


def test_cp_copies_files_and_directories_in_both_directions(flynn: FlynnRunner, home: Path) -> None:
    for directory in ("site", "back"):
        (home / directory).mkdir()
    (home / "site/index").write_text("hello")
    for line in ("site worker:", "site/. :", "site/index :-renamed", ":site back", ":site/. back", ":index back/copy"):
        flynn.ok("cp", *line.split())
    for line, message in {
        "site back": "one path must be local",
        ":site :back": "one path must be local",
        "nosuch :": "nosuch is not a file or directory",
        "site :nosuch/a": "there is no directory",
        ":nosuch back": "./nosuch is not a readable file",
        ":index nosuch/a": "there is no directory",
        ":index nosuch/": "there is no directory nosuch/",
    }.items():
        assert message in flynn("cp", *line.split()).err
    files = {str(path.relative_to(home)): path.read_text() for path in home.glob("*/**/*") if path.is_file()}
    copies = ("job/site/index", "job/index", "job/-renamed", "back/site/index", "back/index", "back/copy")
    assert files == dict.fromkeys(("site/index", *copies), "hello")
