"""A pytest plugin that records the outcome and the durations of each test file, as one line of JSON.

A file's line is appended as soon as its last test has ended, so an interrupted run loses only the file that was
running.
"""

from __future__ import annotations

import os
import time
from collections.abc import Generator
from pathlib import Path

import msgspec
import pytest


class FileResult(msgspec.Struct):
    """The tests of one file that ran. Tests are keyed by node ID, and their times include setup and teardown."""

    path: str
    outcomes: dict[str, str] = {}
    """Each is "passed", "failed" or "skipped"."""
    skip_reasons: list[str] = []
    tests_s: dict[str, float] = {}
    fixtures_s: dict[str, float] = {}
    """The sum of each fixture's setup times."""
    cpu_s: float = 0.0
    """Covers the pytest process and the children that it waited for, but not detached daemons."""

    @property
    def duration_s(self) -> float:
        return sum(self.tests_s.values())

    @property
    def has_passed(self) -> bool:
        return "failed" not in self.outcomes.values()


def read_results(file: Path) -> list[FileResult]:
    """Return the results in a file, oldest first. A missing file has none."""
    return msgspec.json.Decoder(FileResult).decode_lines(file.read_bytes()) if file.exists() else []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results-file", type=Path, help="append the outcome and durations of each test file")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.results_file:
        config.pluginmanager.register(ResultRecorder(config.option.results_file))


def _cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


class ResultRecorder:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._results: dict[str, FileResult] = {}
        self._result: FileResult | None = None
        self._last_items: set[pytest.Item] = set()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Find the last test of each file. Other files' tests can run between those of one file."""
        self._last_items = set({item.path: item for item in session.items}.values())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, bool, bool]:
        path = item.nodeid.partition("::")[0]
        result = self._result = self._results.setdefault(path, FileResult(path))
        started_cpu_s = _cpu_s()
        has_run = yield
        result.cpu_s += _cpu_s() - started_cpu_s
        if item in self._last_items:
            with self._file.open("ab", buffering=0) as file:
                file.write(msgspec.json.encode(result) + b"\n")
        return has_run

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
        started_s = time.perf_counter()
        try:
            return (yield)
        finally:
            if self._result:
                name, fixtures_s = f"{fixturedef.argname} ({fixturedef.baseid or 'plugin'})", self._result.fixtures_s
                fixtures_s[name] = fixtures_s.get(name, 0.0) + time.perf_counter() - started_s

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        result = self._result
        assert result is not None
        result.tests_s[report.nodeid] = result.tests_s.get(report.nodeid, 0.0) + report.duration
        if report.failed or report.skipped or (report.passed and report.when == "call"):
            result.outcomes[report.nodeid] = report.outcome
        if report.skipped and isinstance(report.longrepr, tuple):
            result.skip_reasons.append(report.longrepr[2].removeprefix("Skipped: "))
