"""A pytest plugin that reports failures and slow tests immediately: `-p tests.vm.live_report`.

A run in the virtual machine is long, and an interrupted one never prints pytest's summary.
"""

from __future__ import annotations

from pathlib import Path

import pytest

SLOW_THRESHOLD_S = 10.0
"""Print the duration of any test phase that takes longer than this, by the guest's clock."""


class LiveReporter:
    def __init__(self, terminal: pytest.TerminalReporter) -> None:
        self._terminal = terminal

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            text = f"{report.longreprtext}\n{report.capstdout[-3000:]}\n{report.capstderr[-3000:]}"
            self._terminal.write(f"\n>>> {report.nodeid} ({report.when})\n{text}\n<<<\n")
        elif report.duration > SLOW_THRESHOLD_S:
            self._terminal.write(f"({report.when} {report.duration:.0f} s) ")

    def pytest_sessionfinish(self) -> None:
        uptime_s, idle_s = Path("/proc/uptime").read_text().split()
        self._terminal.write(f"\nuptime {uptime_s} s, idle {idle_s} s\n")


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    terminal = config.pluginmanager.get_plugin("terminalreporter")
    assert isinstance(terminal, pytest.TerminalReporter)
    config.pluginmanager.register(LiveReporter(terminal))
