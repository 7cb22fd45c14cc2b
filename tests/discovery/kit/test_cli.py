"""Exit statuses, error messages and reference pages of the shared command-line layer."""

from __future__ import annotations

import errno
from pathlib import Path

import click
import pytest

from discovery.kit.cli import CliGroup, CommandFailed, WholeNumber, WriteFailed, markdown_reference, parse_url, run_cli
from discovery.wire.errors import Invalid, NotFound


def failing_program(error: BaseException) -> CliGroup:
    program = CliGroup("tool", aliases={"ls": "list"}, default_command="list")

    @program.command("list", example="tool list")
    def list_items() -> None:
        """List the items."""
        raise error

    return program


def job_program(calls: list[object]) -> CliGroup:
    """Return a program whose `run` stops parsing options at the job's command, and whose `add` does not."""
    program = CliGroup("tool")
    for name in ("run", "add"):

        @program.command(name, context_settings={"allow_interspersed_args": name == "add"})
        @click.option("-e", "--env")
        @click.argument("command", nargs=-1)
        def start(env: str | None, command: tuple[str, ...]) -> None:
            calls.append((env, command))

    return program


@pytest.mark.parametrize("args", [[], ["list"], ["ls"]])
@pytest.mark.parametrize(
    ("error", "status", "stderr"),
    [
        (NotFound("no item", hint="add one"), 66, "tool: no item\n  hint: add one\n"),
        (CommandFailed("the copy failed"), 1, "tool: the copy failed\n"),
        (click.UsageError("Bad value."), 64, "tool: bad value\n  hint: usage: tool list [OPTIONS] (see --help)\n"),
        (OSError(5, "Input/output error", "/data"), 74, "tool: /data: Input/output error\n"),
        (KeyboardInterrupt(), 130, ""),
        (BrokenPipeError(), 141, ""),
    ],
)
def test_errors_map_to_a_message_and_an_exit_status(
    capsys: pytest.CaptureFixture[str], args: list[str], error: BaseException, status: int, stderr: str
) -> None:
    assert run_cli(failing_program(error), args) == status
    assert capsys.readouterr().err == stderr


def test_debug_variable_lets_unexpected_exceptions_propagate(monkeypatch: pytest.MonkeyPatch) -> None:
    program = failing_program(RuntimeError("boom"))
    assert run_cli(program, []) == 70
    monkeypatch.setenv("TOOL_DEBUG", "1")
    with pytest.raises(RuntimeError, match="boom"):
        run_cli(program, [])


def test_reference_has_a_section_per_command_and_the_exit_statuses_once() -> None:
    page = markdown_reference(failing_program(RuntimeError()), "# Tool")
    assert "## tool list\n" in page
    assert "Example:\n  tool list\n" in page
    assert page.count("Exit status:") == 1


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["run", "-e=A=1", "ls"], ("A=1", ("ls",))),
        (["run", "-e=", "ls"], ("", ("ls",))),
        (["run", "-e", "-e=1", "ls"], ("-e=1", ("ls",))),
        (["run", "ls", "-e=1"], (None, ("ls", "-e=1"))),
        (["add", "ls", "-e=1"], ("1", ("ls",))),
        (["add", "--", "ls", "-e=1"], (None, ("ls", "-e=1"))),
    ],
)
def test_short_option_accepts_an_equals_sign_and_job_arguments_are_unchanged(args: list[str], expected: object) -> None:
    calls: list[object] = []
    assert run_cli(job_program(calls), args) == 0
    assert calls == [expected]


def test_unknown_option_after_a_job_command_suggests_the_separator(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli(job_program([]), ["add", "python", "-V"]) == 64
    assert "put -- before COMMAND" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("maximum", "text", "problem"),
    [
        (None, "1", ""),
        (9, "9", ""),
        (None, "-5", "'-5' is not a whole number of at least 1"),
        (9, "10", "'10' is not a whole number from 1 to 9"),
        (9, "1.5", "'1.5' is not a whole number from 1 to 9"),
    ],
)
def test_number_outside_its_range_is_rejected_with_the_allowed_range(
    capsys: pytest.CaptureFixture[str], maximum: int | None, text: str, problem: str
) -> None:
    command = click.Command("tool", params=[click.Option(["-n"], type=WholeNumber(1, maximum))])
    assert run_cli(command, ["-n", text]) == (64 if problem else 0)
    assert problem in capsys.readouterr().err


@pytest.mark.parametrize(
    ("args", "status", "text"),
    [
        (["itms"], 64, "did you mean `tool items`?"),
        (["zzz"], 64, "`tool --help` lists the commands"),
        (["items", "zzz"], 64, "available commands: list"),
        (["items", "--bad"], 64, "hint: usage: tool items list"),
        (["items", "-h"], 0, "Commands:"),
        ([], 64, "Commands:"),
    ],
)
def test_usage_help_refers_to_the_nearest_command(
    capsys: pytest.CaptureFixture[str], args: list[str], status: int, text: str
) -> None:
    assert run_cli(CliGroup("tool", commands={"items": failing_program(RuntimeError())}), args) == status
    output = capsys.readouterr()
    assert text in (output.err if status else output.out)


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (OSError(errno.ENOSPC, "full"), 74, "tool: full\n  hint: free space"),
        (WriteFailed(Path("/a/b"), OSError(errno.EIO, "broken")), 74, "write /a/b: broken\n  hint: check that /a is"),
        (UnicodeEncodeError("utf-8", "x", 0, 1, ""), 64, "not valid UTF-8"),
    ],
)
def test_local_failure_names_its_cause(
    capsys: pytest.CaptureFixture[str], error: Exception, status: int, text: str
) -> None:
    assert run_cli(failing_program(error), []) == status
    assert text in capsys.readouterr().err


@pytest.mark.parametrize("url", ["https://a:port", "https://a..b", "https://[::1"])
def test_url_with_a_malformed_host_or_port_is_invalid(url: str) -> None:
    with pytest.raises(Invalid):
        parse_url(url, hint="")
