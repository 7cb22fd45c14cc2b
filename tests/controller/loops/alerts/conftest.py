"""A plain API client, an alert channel, and an operator."""

from __future__ import annotations

import asyncio
import functools
import shlex
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.alerts import AlertChannel, Problem
from controller.server.cluster_status import current_problems
from controller.state.alerts import channels
from controller.state.store import ControllerStore
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.conftest import home as home
from tests.controller.conftest import KEY
from tests.support.alert_receivers import HookReceiver, hook_receiver, run_sender_in_thread
from tests.support.hints import hint_command
from tests.support.virtual_time import real_time


@pytest.fixture
async def api(controller: ControllerDaemon) -> AsyncIterator[ControllerClient]:
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        yield http


@pytest.fixture
async def hook(store: ControllerStore, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HookReceiver]:
    """Add a webhook channel whose messages are cheap to send."""
    monkeypatch.setattr(channels, "_run_sender", run_sender_in_thread)
    monkeypatch.setattr(ssl, "create_default_context", functools.cache(ssl.create_default_context))
    async with hook_receiver() as receiver:
        await tables.ALERT_CHANNELS.put(store.raw, "hook", AlertChannel(id="1", name="hook", url=receiver.url))
        yield receiver


class Operator:
    """Reads problems and runs commands with the real `flynn`, in a directory without an app."""

    def __init__(self, store: ControllerStore, runner: FlynnRunner) -> None:
        self._store, self._runner = store, runner

    async def connect(self, url: str) -> None:
        await self.flynn("cluster", "add", "default", url, KEY)

    async def flynn(self, *args: str, code: int = 0) -> str:
        with real_time():
            result = await asyncio.to_thread(self._runner, *args)
        assert result.code == code, result
        return result.out + result.err

    async def wait_for(self, kind: str, *, is_present: bool = True) -> list[Problem]:
        for _ in range(200):
            found = [item for item in await current_problems(self._store) if item.kind == kind]
            if bool(found) == is_present:
                return found
            await asyncio.sleep(2)
        raise AssertionError(f"{kind}: {await current_problems(self._store)}")

    async def follow_hint(self, kind: str, word: str, *options: str, **placeholders: str) -> None:
        """Wait for a problem, run the command of its hint that contains `word`, and wait until the problem ends."""
        (problem,) = await self.wait_for(kind)
        program, *args = hint_command(problem.hint, word, **placeholders)
        assert program == "flynn"
        if problem.remedies:
            assert [program, *args] in [shlex.split(remedy.command) for remedy in problem.remedies]
            assert all(remedy.inline_sentence() in problem.hint for remedy in problem.remedies)
        await self.flynn(*args, *options)
        await self.wait_for(kind, is_present=False)


@pytest.fixture
def operator(
    store: ControllerStore, home: Path, capsys: pytest.CaptureFixture[str], short_min_uptime: None
) -> Operator:
    return Operator(store, FlynnRunner(capsys))
