"""A pytest plugin that allows only the skips that `tests.support.machine` explains: `-p tests.support.skips`.

It implements the markers `needs_root` and `needs`, and turns every other skip into a failure.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest

from tests.support import machine
from vagrant.lab.releases import ReleaseNotInHistory

ADVICE = """\
A test may be skipped only because of a fact about the machine.
- If it needs root, mark it with @pytest.mark.needs_root.
- If it needs a kernel feature or similar, use @pytest.mark.needs(FACT) with a fact from tests/support/machine.py.
- If it needs a program or library, make `make deps` install that, and let the test fail without it.
- If a combination of parameters does not apply, do not generate it."""


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Check the markers before any fixture runs. Root comes first, because some probes need it."""
    if item.get_closest_marker("needs_root"):
        machine.require(machine.ROOT)
    for marker in item.iter_markers("needs"):
        machine.require(*marker.args)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    """Skip a test that exports an earlier release, if the checkout has no history. In a full clone, it fails."""
    try:
        yield
    except ReleaseNotInHistory:
        machine.require(machine.GIT_HISTORY)
        raise


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_setup")
def pytest_runtest_setup_with_history() -> Generator[None, None, None]:
    """Do the same if a fixture exports the release."""
    yield from pytest_runtest_call()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and not hasattr(report, "wasxfail") and not _is_expected(call):
        _fail(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if report.skipped:
        _fail(report)
    return report


def _is_expected(call: pytest.CallInfo[None]) -> bool:
    """Return whether `machine.require` raised the skip."""
    assert call.excinfo is not None
    return any(entry.frame.code.raw is machine.require.__code__ for entry in call.excinfo.traceback)


def _fail(report: pytest.TestReport | pytest.CollectReport) -> None:
    assert isinstance(report.longrepr, tuple)
    path, line, reason = report.longrepr
    report.outcome = "failed"
    report.longrepr = f"unexpected skip at {path}:{line}: {reason.removeprefix('Skipped: ')}\n{ADVICE}"
