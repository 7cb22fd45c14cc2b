"""Script the answers to the controller's probes, because the jobs of a fake host serve no requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from controller.model.releases import Release
from controller.model.routes import AppProbe
from controller.server import probe


class ScriptedProbes:
    """Answers from `answers` in turn, and repeats the last one. `by_release` takes precedence if it has an answer."""

    def __init__(self) -> None:
        self.answers = [AppProbe()]
        self.by_release: Callable[[Release], AppProbe | None] = lambda _: None
        self._real_probe = probe.probe_release

    async def __call__(self, release: Release, *args: Any, **options: Any) -> AppProbe:
        if answer := self.by_release(release):
            return answer
        if not self.answers:
            return await self._real_probe(release, *args, **options)
        return self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]


@pytest.fixture
def probes(monkeypatch: pytest.MonkeyPatch) -> ScriptedProbes:
    scripted = ScriptedProbes()
    monkeypatch.setattr(probe, "probe_release", scripted)
    return scripted
