from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

from controller.cli import main as cli
from controller.cli.equivalents import FOREIGN_COMMANDS
from controller.cli.session import APP_OPTION
from discovery.kit.cli import CliCommand, walk_commands
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi

LEAF_COMMANDS = {
    ctx.command_path.removeprefix("flynn "): ctx.command
    for ctx in walk_commands(cli.flynn)
    if not isinstance(ctx.command, click.Group)
}
HEAVY_MODULES = ("starlette", "uvicorn", "cryptography", "asyncssh", "asyncio", "wsproto", "pysyncobj", "pyroute2")


def stub_callback(monkeypatch: pytest.MonkeyPatch, name: str, error: BaseException | None = None) -> None:
    """Make a command raise `error`, or exit with status 42, instead of running."""

    def callback(**_: object) -> int:
        if error is not None:
            raise error
        return 42

    monkeypatch.setattr(LEAF_COMMANDS[name], "callback", callback)


@pytest.mark.parametrize("name", LEAF_COMMANDS)
def test_help_has_a_summary_a_valid_example_and_the_exit_statuses(
    unconfigured_flynn: FlynnRunner, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = LEAF_COMMANDS[name]
    assert isinstance(command, CliCommand)
    text = unconfigured_flynn.ok(*name.split(), "--help")
    assert command.help
    assert command.help.splitlines()[0] in " ".join(text.split())
    assert command.example in text
    assert "Exit status:\n  0 success" in text
    program, *args = shlex.split(command.example.removeprefix("source <(").removesuffix(")"))
    assert program == "flynn"
    stub_callback(monkeypatch, name)
    assert unconfigured_flynn(*args).code == 42


def test_dash_a_selects_the_app_at_every_position(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    for ctx in walk_commands(cli.flynn):
        assert all(("-a" in param.opts) == ("--app" in param.opts) for param in ctx.command.params), ctx.command_path
    for name, command in LEAF_COMMANDS.items():
        if any(param.name == "app" for param in command.params):
            monkeypatch.setattr(command, "callback", lambda **_: print(click.get_current_context().meta[APP_OPTION]))
            for param in command.params:
                monkeypatch.setattr(param, "required", False)
                if isinstance(param, click.Argument):  # A default may name a file that must exist.
                    monkeypatch.setattr(param, "type", click.STRING)
            words = name.split()
            for index in range(len(words) + 1):
                assert unconfigured_flynn.ok(*words[:index], "-a", "shop", *words[index:]) == "shop\n", name


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("", "||"),
        ("web -u me", "web|me|"),
        ("-- ls -a", "||ls -a"),
        ("-u me web -a shop ls -u", "web|me|ls -u"),
        ("web -- git log -- file", "web||git log -- file"),
    ],
)
def test_exec_separates_its_options_from_the_command(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch, line: str, expected: str
) -> None:
    def callback(target: str, user: str, command: tuple[str, ...], **_: object) -> None:
        print(target, user, " ".join(command), sep="|", end="")

    monkeypatch.setattr(LEAF_COMMANDS["exec"], "callback", callback)
    assert unconfigured_flynn.ok("exec", *line.split()) == expected


def test_commands_of_other_platforms_suggest_a_valid_command(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in LEAF_COMMANDS:
        stub_callback(monkeypatch, name)
    Path("FILE").touch()
    for command, foreign_names in FOREIGN_COMMANDS.items():
        assert unconfigured_flynn(*command.split()).code == 42, command
        for foreign in foreign_names.split():
            for args in ([foreign], [foreign] if foreign.startswith("run:") else foreign.split(":")):
                result = unconfigured_flynn(*args, "-a", "shop")
                assert result.err.endswith(f"hint: use `flynn {command}`\n"), (args, result)


def test_read_only_commands_accept_json() -> None:
    read_only_commands = {"apps", "info", "ps", "log", "version", "scale", "env get", "release show", "deployment show"}
    read_only_commands |= {name for name in LEAF_COMMANDS if name.endswith(" list")}
    assert read_only_commands <= {
        name for name, command in LEAF_COMMANDS.items() if any("--json" in param.opts for param in command.params)
    }


def test_overview_names_every_command(unconfigured_flynn: FlynnRunner) -> None:
    for args in ((), ("--help",), ("-h",), ("help",)):
        text = unconfigured_flynn.ok(*args)
        assert all(f"\n  {name.split()[0]} " in text for name in LEAF_COMMANDS)


def test_every_command_is_in_one_section_of_the_help(unconfigured_flynn: FlynnRunner) -> None:
    listed_names = [name for names in cli.HELP_SECTIONS.values() for name in names]
    assert sorted(listed_names) == sorted(cli.flynn.list_commands(click.Context(cli.flynn))), "update HELP_SECTIONS"
    text = unconfigured_flynn.ok("--help")
    assert text.index("Get started:\n  login ") < text.index("Apps:\n  apps ")


def test_group_help_lists_its_commands(unconfigured_flynn: FlynnRunner) -> None:
    text = unconfigured_flynn.ok("route", "--help")
    assert all(f"\n  {name} " in text for name in ("list", "add", "update", "remove"))
    assert unconfigured_flynn.ok("help", "route") == text


@pytest.mark.parametrize(
    ("alias", "canonical"),
    [
        ("server-add", "cluster add"),
        ("key-add", "key add"),
        ("route-add-http", "route add http"),
        ("route-add-tcp", "route add tcp"),
        ("env-set", "env set"),
        ("release-rollback", "release rollback"),
        ("logs --tail", "log"),
        ("routes --json", "route list"),
    ],
)
def test_dashed_spellings_and_aliases_select_the_same_command(
    unconfigured_flynn: FlynnRunner, alias: str, canonical: str
) -> None:
    assert unconfigured_flynn.ok(*alias.split(), "--help").startswith(f"Usage: flynn {canonical} ")


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["scael"], "did you mean `flynn scale`?"),
        (["maintenance:on", "-a", "shop"], "use `flynn maintenance on`"),
        (["config:set", "A=1"], "use `flynn env set KEY=VALUE`"),
        (["ssh", "console"], "use `flynn exec`"),
        (["xyzzy"], "`flynn --help` lists"),
        (["route", "ad"], "did you mean `flynn route add`?"),
        (["route", "xyzzy"], "available commands: list, show, add, update, move, remove"),
        (["--bogus", "ps"], "no such option '--bogus'"),
        (["-a"], "option '-a' requires an argument"),
        (["ps", "--bogus"], "no such option '--bogus'"),
        (["route", "add", "http"], "DOMAIN"),
    ],
)
def test_usage_error_has_a_message_and_a_hint(unconfigured_flynn: FlynnRunner, args: list[str], message: str) -> None:
    result = unconfigured_flynn(*args)
    assert result.code == 64
    assert message in result.err
    assert result.err.startswith("flynn: ")
    assert "\n  hint: " in result.err


def test_unexpected_exception_is_reported_without_a_traceback(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    stub_callback(monkeypatch, "apps", RuntimeError("boom"))
    result = unconfigured_flynn("apps")
    assert result.code == 70
    assert result.err.splitlines()[0] == "flynn: internal error: RuntimeError: boom"
    assert len(result.err.splitlines()) == 2


def test_internal_error_of_the_controller_is_reported(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.faults.add("internal_error")
    result = flynn("apps")
    assert (result.code, result.err.splitlines()[0]) == (70, "flynn: internal error")


def test_missing_cluster_suggests_cluster_add(unconfigured_flynn: FlynnRunner) -> None:
    result = unconfigured_flynn("apps")
    assert result.code == 66
    assert "flynn cluster add" in result.err


def test_unreachable_cluster_exits_69(
    unconfigured_flynn: FlynnRunner, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.cli.session.RETRY_TIMEOUT_S", 0.0)
    (home / ".flynnrc").write_text('[[cluster]]\nname = "x"\nurl = "http://127.0.0.1:1"\nkey = "k"\n')
    result = unconfigured_flynn("apps")
    assert result.code == 69
    assert "cannot be reached" in result.err


def test_version_is_printed_as_text_or_json(unconfigured_flynn: FlynnRunner) -> None:
    assert unconfigured_flynn.ok("version").startswith("flynn ")
    assert unconfigured_flynn.ok("--version") == unconfigured_flynn.ok("version")
    assert '"version"' in unconfigured_flynn.ok("version", "--json")


def test_interrupt_exits_with_130(flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    stub_callback(monkeypatch, "apps", KeyboardInterrupt())
    assert flynn("apps").code == 130


def test_broken_pipe_exits_silently(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    for number in range(10_000):  # The output must exceed the pipe buffer.
        controller.add_app(f"app{number}")
    process = subprocess.Popen(
        [sys.executable, "-m", "controller.cli.main", "apps"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ},
    )
    with process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.read(1)
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(20) == 141


@pytest.mark.parametrize(
    ("shell", "code", "message"),
    [
        ('exec "$@" apps >/dev/full', 74, "flynn: No space left on device\n"),
        ('exec "$@" apps >&-', 0, ""),
        ('LC_ALL=C PYTHONUTF8=0 PYTHONCOERCECLOCALE=0 exec "$@" --help >/dev/null', 0, ""),
        ('exec "$@" create "$(printf "\\377")"', 64, "flynn: app name"),
        ('exec "$@" -a example env set "X=$(printf "\\377")"', 64, "flynn: an argument is not valid UTF-8\n"),
    ],
)
def test_unusual_streams_and_encodings_cause_no_traceback(
    flynn: FlynnRunner, controller: FakeControllerApi, shell: str, code: int, message: str
) -> None:
    controller.add_app("example")
    result = subprocess.run(
        ["sh", "-c", shell, "-", sys.executable, "-m", "controller.cli.main"],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert result.returncode == code, result.stderr
    assert result.stderr.startswith(message)
    assert len(result.stderr.splitlines()) <= 2


def test_commands_import_no_heavy_modules() -> None:
    modules = ",".join(sorted({target.partition(":")[0] for target in cli.COMMANDS.values()}))
    script = f"import sys,controller.cli.main,{modules}; print([m for m in {HEAVY_MODULES!r} if m in sys.modules])"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"


def test_command_modules_are_imported_lazily() -> None:
    script = "import sys; from controller.cli.main import main; main(['version']); print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert not {target.partition(":")[0] for target in cli.COMMANDS.values()} & set(result.stdout.split())
    assert "controller.model.endpoints" not in result.stdout.split()


def test_compose_takes_options_before_its_subcommand(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    received: dict[str, object] = {}
    monkeypatch.setattr(LEAF_COMMANDS["compose up"], "callback", received.update)
    unconfigured_flynn.ok("compose", "-p", "down", "--file=a", "up", "-f", "b")
    assert (received["name"], received["files"]) == ("down", ("a", "b"))
