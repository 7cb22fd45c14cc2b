"""A pytest plugin that fails a parallel run when a worker dies, or when no test has started for too long.

A worker that is blocked in the kernel does not receive pytest-timeout's signal, so the controlling process has to
detect it.
"""

from __future__ import annotations

import signal

import pytest

COLLECTION_TIMEOUT_S = 300


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stall-timeout-s", type=int, default=900, help="abort if no test starts for this long")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Watchdog(config.option.stall_timeout_s))


class Watchdog:
    def __init__(self, timeout_s: int) -> None:
        self._timeout_s = timeout_s
        self._running_tests: set[str] = set()
        self._has_lost_worker = False
        signal.signal(signal.SIGALRM, self._abort)
        signal.alarm(max(timeout_s, COLLECTION_TIMEOUT_S))

    def _abort(self, *_: object) -> None:
        raise KeyboardInterrupt(f"no progress for {self._timeout_s} s in {', '.join(sorted(self._running_tests))}")

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._running_tests.add(nodeid)
        signal.alarm(self._timeout_s)

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._running_tests.discard(nodeid)

    def pytest_testnodedown(self, error: object) -> None:
        self._has_lost_worker |= error is not None

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        signal.alarm(0)
        # pytest-xdist reports a dead worker as a failure only if the worker was running a test.
        if self._has_lost_worker and session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
