"""Hooks for the whole suite: signal dispositions, test order, timeouts and the report of flaky tests."""

from __future__ import annotations

import ast
import gc
import os
import random
import signal
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
import pytest_timeout  # type: ignore[import-untyped]

TEARDOWN_TIMEOUT_S = 90.0
MAX_FLAKY_TESTS = 5

# pytest explains a failed assertion only in test files, plugins and the modules that are named here.
for _path in Path(__file__).parent.rglob("*support.py"):
    pytest.register_assert_rewrite(".".join(_path.relative_to(Path(__file__).parents[1]).with_suffix("").parts))

# Hypothesis's own time limits would fail correct tests on a busy machine.
hypothesis.settings.register_profile("untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("untimed")

# Tests start thousands of Python processes. Without cached bytecode, each would compile its imports again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# With the default threshold, the garbage collector takes a tenth of the suite's CPU time.
gc.set_threshold(50_000)

# Debian installs HAProxy and other servers there, and leaves these directories out of a normal user's PATH.
os.environ["PATH"] += ":/usr/sbin:/sbin"

# nohup and a shell's `&` ignore these signals, and every process that a test starts would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
for _signum in (signal.SIGHUP, signal.SIGQUIT):
    if signal.getsignal(_signum) is signal.SIG_IGN:
        signal.signal(_signum, signal.SIG_DFL)

_original_parse = ast.parse


def _parse_without_gc(*arguments: Any, **options: Any) -> Any:
    """Call `ast.parse` with the garbage collector disabled.

    When a finalizer raises, formatting its traceback calls `ast.parse` again. Python 3.11 then fails the outer call
    with "SystemError: AST constructor recursion depth mismatch", which aborts pytest's collection.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return _original_parse(*arguments, **options)
    finally:
        if was_enabled:
            gc.enable()


ast.parse = _parse_without_gc


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle-files", metavar="SEED", help="run the test files in a random order")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Start the files with complete nodes first unless the files are shuffled, and check the `flaky` markers."""
    if seed := config.option.shuffle_files:
        items.sort(key=lambda item: random.Random(f"{seed} {item.nodeid.partition('::')[0]}").random())
    else:
        items.sort(key=lambda item: not item.get_closest_marker("e2e"))
    flaky_markers = {item: marker for item in items if (marker := item.get_closest_marker("flaky"))}
    if len(flaky_markers) > MAX_FLAKY_TESTS:
        raise pytest.UsageError(f"{len(flaky_markers)} tests are marked flaky; the limit is {MAX_FLAKY_TESTS}")
    for item, marker in flaky_markers.items():
        if marker.args or set(marker.kwargs) != {"reason"}:
            raise pytest.UsageError(f"{item.nodeid}: use @pytest.mark.flaky(reason=...), which retries once")
        item.user_properties.append(("flaky", marker.kwargs["reason"]))


def pytest_collection_finish() -> None:
    """Exempt the imported modules and the collected tests from garbage collection, which would scan them many times."""
    gc.collect()
    gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give a test the same sequence of backoff jitter in every run, whichever tests ran before it."""
    random.seed(item.nodeid)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List each flaky test that needed its retry."""
    for report in terminalreporter.stats.get("rerun", []):
        terminalreporter.line(f"retried {report.nodeid}: {dict(report.user_properties)['flaky']}", yellow=True)


def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> bool:
    """Interrupt a test that exceeds its timeout, repeatedly, until it and its teardown have ended.

    pytest-timeout's own alarm fires once and is cancelled when the test fails. asyncio also swallows its exception if
    a callback or another task is running. Only `SystemExit` always propagates out of an event loop.
    """

    def interrupt(*_: object) -> None:
        if not pytest_timeout.is_debugging():
            pytest_timeout.dump_stacks(item.config.get_terminal_writer())
            raise SystemExit(f"the test took longer than {settings.timeout:g} s")

    signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, min(settings.timeout, TEARDOWN_TIMEOUT_S))
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
