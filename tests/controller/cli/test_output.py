from __future__ import annotations

import io
import sys

import pytest

from controller.cli import output
from discovery import clock
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi


@pytest.mark.parametrize(
    ("elapsed_s", "text"),
    [
        (0, "just now"),
        (1, "1 second ago"),
        (59, "59 seconds ago"),
        (61, "1 minute ago"),
        (7200, "2 hours ago"),
        (90000, "1 day ago"),
        (86400 * 70, "2 months ago"),
        (86400 * 800, "2 years ago"),
    ],
)
def test_age_is_formatted_in_the_largest_unit(elapsed_s: int, text: str) -> None:
    assert output.format_age(clock.now_s() - elapsed_s) == text


def test_age_of_zero_is_empty() -> None:
    assert output.format_age(0) == ""


def test_table_is_aligned_without_trailing_whitespace(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_table(("A", "LONG", ""), [("xxx", "y", ""), ("", "", "z")])
    assert capsys.readouterr().out == "A    LONG\nxxx  y\n           z\n"


def test_slow_response_shows_progress(
    flynn: FlynnRunner, controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "SPINNER_DELAY_S", 0.3)
    controller.delay_s = 1.0
    result = flynn("apps")
    assert result.code == 0
    assert "... waiting for the controller (" in result.err
    assert result.out.startswith("NAME")


def test_fast_response_shows_no_progress(flynn: FlynnRunner) -> None:
    assert flynn("apps").err == ""


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_spinner_is_erased_on_a_terminal(
    flynn: FlynnRunner, controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal = FakeTerminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(output, "SPINNER_DELAY_S", 0.2)
    controller.delay_s = 0.8
    flynn.ok("apps")
    assert " waiting for the controller (" in terminal.getvalue()
    assert terminal.getvalue().endswith("\r\x1b[K")
