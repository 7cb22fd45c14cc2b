"""The `hostd` command line: help, argument parsing, exit statuses, completion and external commands."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest

from discovery.kit.cli import HELP_OPTIONS, walk_commands
from hostd.cli.job import parse_signal
from hostd.cli.main import COMMANDS, cli, main
from hostd.config import load
from tests.hostd.cli import reference
from tests.hostd.cli.support import run_hostd, write_program

COMMAND_TREE = reference.command_tree()
CONTEXTS = {ctx.command_path: ctx for ctx in walk_commands(COMMAND_TREE)}


def parse_params(command: click.Command, args: list[str]) -> dict[str, Any]:
    """Parse a command line without running it, and return the parameters of its innermost command."""
    ctx = command.make_context(command.name, list(args), help_option_names=list(HELP_OPTIONS))
    if not isinstance(command, click.Group):
        return ctx.params
    if not (remaining_args := args[len(args) - len(ctx.args) - 1 :]):
        return ctx.params
    _, subcommand, subargs = command.resolve_command(ctx, remaining_args)
    assert subcommand is not None
    return parse_params(subcommand, subargs)


def test_expected_commands_exist() -> None:
    names = "daemon up down ps run log stop signal inspect status attach prune version".split()
    names += [f"image {name}" for name in "list build inspect import pull login logout remove prune".split()]
    assert set(CONTEXTS) >= {f"hostd {name}" for name in [*names, "volume list", "volume remove"]}
    assert parse_params(cli, ["image", "ls"]) == {"as_json": False}


def test_lazy_commands_are_registered_under_their_own_names() -> None:
    ctx = click.Context(cli)
    assert [getattr(cli.get_command(ctx, name), "name", None) for name in COMMANDS] == list(COMMANDS)


@pytest.mark.parametrize("path", CONTEXTS)
def test_help_has_a_valid_example_and_the_exit_statuses(path: str) -> None:
    text = CONTEXTS[path].get_help()
    assert "Exit status:" in text
    for line in text.partition("Example:\n")[2].partition("\n\n")[0].split("\n"):
        program, *args = shlex.split(line.strip().removeprefix("source <(").removesuffix(")").partition(" > ")[0])
        assert program == "hostd"
        parse_params(COMMAND_TREE, args)


def test_reference_page_is_current() -> None:
    page = Path(__file__).parents[3] / "docs/reference/hostd.md"
    assert page.read_text() == reference.render_page(), (
        "run: python -m tests.hostd.cli.reference > docs/reference/hostd.md"
    )


@pytest.mark.parametrize("args", [["ps"], ["status"], ["version"], ["image", "list"], ["volume", "list"]])
def test_read_only_commands_accept_json(args: list[str]) -> None:
    assert parse_params(cli, [*args, "--json"])["as_json"]


@pytest.mark.parametrize("args", [["run", "-t"], ["run", "-t", "--"], ["exec", "-t", "job"]])
def test_options_after_the_command_go_to_the_job(args: list[str]) -> None:
    params = parse_params(cli, [*args, "ls", "-d", "--", "--help"])
    assert (params["command"], params["tty"], params["detach"]) == (("ls", "-d", "--", "--help"), True, False)


def test_daemon_options_reproduce_the_configuration(tmp_path: Path) -> None:
    config = load({"state_dir": str(tmp_path), "api_listen": "", "has_discovery": "no"}, file=tmp_path / "none")
    assert load(parse_params(cli, ["daemon", *config.flags()]), file=tmp_path / "none") == config


def test_stopped_daemon_exits_69_with_a_hint(tmp_path: Path) -> None:
    result = run_hostd("--run-dir", str(tmp_path), "ps")
    assert result.returncode == 69
    assert result.stderr.startswith("hostd: ")
    assert "hostd up" in result.stderr
    assert "Traceback" not in result.stderr


def test_invalid_setting_exits_64_and_is_named() -> None:
    result = run_hostd("ps", HOSTD_BRIDGE="much too long for a bridge")
    assert result.returncode == 64
    assert "bridge" in result.stderr


def test_missing_argument_exits_64() -> None:
    result = run_hostd("signal", "only-one")
    assert (result.returncode, result.stdout) == (64, "")
    assert "usage: hostd signal" in result.stderr


def test_invalid_volume_size_reports_the_limits() -> None:
    result = run_hostd("volume", "resize", "data", "3")
    assert (result.returncode, result.stdout) == (64, "")
    assert "invalid volume size 3 MiB" in result.stderr
    assert "16 to 16777216 MiB" in result.stderr


def test_unknown_command_runs_the_external_program(tmp_path: Path) -> None:
    result = run_hostd(
        "greet", "--", "you", "--help", PATH=write_program(tmp_path / "hostd-greet", 'echo hello "$@"; exit 9')
    )
    assert (result.returncode, result.stdout) == (9, "hello -- you --help\n")


def test_admin_command_gets_the_global_run_dir(tmp_path: Path) -> None:
    path = write_program(tmp_path / "hostd-restore", "echo $HOSTD_RUN_DIR")
    assert run_hostd("--run-dir", "/run/other", "restore", PATH=path).stdout == "/run/other\n"


def test_admin_command_refuses_a_remote_host(tmp_path: Path) -> None:
    path = write_program(tmp_path / "hostd-restore", "echo restored")
    result = run_hostd("--host", "https://192.0.2.1:1113", "restore", PATH=path)
    assert (result.returncode, result.stdout) == (64, "")


def test_unknown_command_without_a_program_exits_64() -> None:
    result = run_hostd("nosuchword")
    assert result.returncode == 64
    assert "nosuchword" in result.stderr


@pytest.mark.parametrize("name", ["HUP", "SIGHUP", "1", "hup", "-1", "-HUP"])
def test_signals_are_accepted_by_name_or_number(name: str) -> None:
    assert parse_signal(name) == 1


@pytest.mark.parametrize(("line", "expected"), [("hostd ba", "backup"), ("hostd image pul", "pull")])
def test_shell_completion_prints_the_matching_candidate(
    line: str, expected: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("_HOSTD_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", line)
    monkeypatch.setenv("COMP_CWORD", str(line.count(" ")))
    assert main([]) == 0
    assert capsys.readouterr().out.split() == [f"plain,{expected}"]


def test_startup_imports_only_what_the_command_needs() -> None:
    code = "import sys, hostd.cli.main as m; m.main(['version']); print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert not {"starlette", "asyncio", "pyroute2", "wsproto", "hostd.cli.job"} & set(modules)


@pytest.mark.parametrize("group", ["image", "volume"])
def test_rm_is_an_alias_of_remove(group: str) -> None:
    assert parse_params(cli, [group, "rm", "app"]) == parse_params(cli, [group, "remove", "app"])


@pytest.mark.parametrize("url", ["https://[bad", "https://x.test:abc", "https://x..test"])
def test_malformed_host_url_exits_64(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--host", url, "ps"]) == 64
    assert "invalid URL" in capsys.readouterr().err


@pytest.mark.parametrize(("url", "message"), [("https://[bad/join", "invalid URL"), ("https://x.test/join", "PEM")])
def test_join_with_a_malformed_url_or_ca_exits_64(url: str, message: str, tmp_path: Path) -> None:
    settings = {"HOSTD_STATE_DIR": str(tmp_path), "HOSTD_HOST_IP": "192.0.2.1"}
    result = run_hostd("join", "--ca", "/bin/ls", url, JOIN_TOKEN="token", **settings)
    assert result.returncode == 64
    assert message in result.stderr


def test_unwritable_snapshot_file_exits_74(tmp_path: Path) -> None:
    socket = load({"run_dir": str(tmp_path)}, file=tmp_path / "none").discovery_socket
    socket.parent.mkdir()
    socket.touch()
    result = run_hostd("--run-dir", str(tmp_path), "discovery", "snapshot", "save", "/nonexistent/snapshot")
    assert result.returncode == 74
    assert "writable directory" in result.stderr


@pytest.mark.parametrize(
    ("shell", "line", "word_index", "expected"),
    [
        ("bash", "hostd blobstore ", "2", "evacuate"),
        ("bash", "hostd --run-dir /run blobstore s3 --", "5", "--region"),
        ("fish", "hostd blobstore ev", "ev", "evacuate"),
    ],
)
def test_admin_command_completes_its_arguments(
    shell: str, line: str, word_index: str, expected: str, tmp_path: Path
) -> None:
    path = write_program(tmp_path / "hostd-blobstore", f"exec {sys.executable} -m controller.admin.blobstore")
    result = run_hostd(PATH=path, _HOSTD_COMPLETE=f"{shell}_complete", COMP_WORDS=line, COMP_CWORD=word_index)
    assert expected in result.stdout


@pytest.mark.parametrize("command", ["up", "down"])
def test_setting_options_are_applied(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)  # A command that ignores the option must not affect a real node.
    assert main([command, "--host-ip=nowhere"]) == 64
    assert "invalid setting host_ip='nowhere'" in capsys.readouterr().err
