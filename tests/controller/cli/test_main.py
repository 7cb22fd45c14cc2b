from __future__ import annotations

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from controller.cli import main as cli
from controller.cli.command import Command
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake import FakeController

ALL: list[Command] = [command for noun in cli.NOUNS for command in cli.commands(noun)]
FORBIDDEN = ("starlette", "uvicorn", "cryptography", "asyncssh", "asyncio", "wsproto", "pysyncobj", "pyroute2")


@pytest.mark.parametrize("command", ALL, ids=lambda command: command.words)
def test_every_help_has_its_sentence_an_example_that_parses_and_the_exit_codes(
    bare: FlynnRunner, command: Command
) -> None:
    import shlex

    text = bare.ok(*command.words.split(), "--help")
    assert command.summary[1:] in " ".join(text.split())
    assert command.example in text
    assert "exit codes: 0 done" in text
    example = command.example.removeprefix("source <(").removesuffix(")")
    program, *words = shlex.split(example)
    assert program == "flynn"
    _, _, rest = cli._globals(words)
    found, arguments = cli.find(rest)
    assert found is not None
    assert found.words == command.words
    found.parser().parse_args(arguments)


def test_reading_commands_take_json() -> None:
    reading = {"apps", "info", "ps", "log", "version", "scale", "env get", "release show", "deployment show"}
    reading |= {command.words for command in ALL if command.words.endswith(" list")}
    assert reading <= {command.words for command in ALL if command.has_json}


def test_overview_names_every_command(bare: FlynnRunner) -> None:
    for words in ((), ("--help",), ("-h",), ("help",)):
        text = bare.ok(*words)
        assert all(f"\n  {noun} " in text for noun in cli.NOUNS)


def test_group_help_lists_its_commands(bare: FlynnRunner) -> None:
    text = bare.ok("route", "--help")
    assert "flynn route add http" in text
    assert bare.ok("help", "route") == text


@pytest.mark.parametrize(
    ("spelled", "meant"),
    [
        ("server-add", "cluster add"),
        ("key-add", "key add"),
        ("route-add-http", "route add http"),
        ("route-add-tcp", "route add tcp"),
        ("env-set", "env set"),
        ("release-rollback", "release rollback"),
        ("routes", "route list"),
    ],
)
def test_the_articles_spellings_are_the_same_commands(spelled: str, meant: str) -> None:
    command, rest = cli.find([spelled])
    assert command is not None
    assert (command.words, rest) == (meant, [])


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["scael"], "did you mean `flynn scale`?"),
        (["xyzzy"], "`flynn --help` lists"),
        (["route", "ad"], "flynn route takes: add http, add tcp, list, remove"),
        (["--bogus", "ps"], "unknown option --bogus"),
        (["-a"], "-a needs a value"),
        (["ps", "--bogus"], "unrecognized arguments: --bogus"),
        (["route", "add", "http"], "DOMAIN"),
    ],
)
def test_wrong_usage_says_what_is_right(bare: FlynnRunner, words: list[str], message: str) -> None:
    done = bare(*words)
    assert done.code == 64
    assert message in done.err
    assert done.err.startswith("flynn: ")
    assert "\n  hint: " in done.err


def test_a_bug_is_two_lines_and_no_traceback(bare: FlynnRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise RuntimeError("boom")

    monkeypatch.setattr(cli, "find", broken)
    done = bare("apps")
    assert done.code == 70
    assert done.err.splitlines()[0] == "flynn: internal error: RuntimeError: boom"
    assert len(done.err.splitlines()) == 2


def test_an_internal_error_of_the_controller_is_told(flynn: FlynnRunner, controller: FakeController) -> None:
    controller.faults.add("bug")
    done = flynn("apps")
    assert (done.code, done.err.splitlines()[0]) == (70, "flynn: internal error")


def test_no_cluster_says_what_to_paste(bare: FlynnRunner) -> None:
    done = bare("apps")
    assert done.code == 66
    assert "flynn cluster add" in done.err


def test_a_cluster_that_is_down_is_unavailable(bare: FlynnRunner, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.cli.session.RETRY_TIMEOUT_S", 0.0)
    (home / ".flynnrc").write_text('[[cluster]]\nname = "x"\nurl = "http://127.0.0.1:1"\nkey = "k"\n')
    done = bare("apps")
    assert done.code == 69
    assert "cannot be reached" in done.err


def test_version(bare: FlynnRunner) -> None:
    assert bare.ok("version").startswith("flynn ")
    assert bare.ok("--version") == bare.ok("version")
    assert '"version"' in bare.ok("version", "--json")


def test_interrupt_is_130(flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cli, "find", interrupted)
    assert flynn("apps").code == 130


def test_a_closed_pipe_is_quiet(flynn: FlynnRunner, controller: FakeController) -> None:
    for number in range(10_000):  # far more than any pipe holds
        controller.add_app(f"app{number}")
    process = subprocess.Popen(
        [sys.executable, "-m", "controller.cli.main", "apps"],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, env={**os.environ},
    )  # fmt: skip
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
def test_odd_surroundings_are_two_lines_at_most(
    flynn: FlynnRunner, controller: FakeController, shell: str, code: int, message: str
) -> None:
    controller.add_app("example")
    done = subprocess.run(
        ["sh", "-c", shell, "-", sys.executable, "-m", "controller.cli.main"],
        capture_output=True, text=True, check=False, timeout=30,
    )  # fmt: skip
    assert done.returncode == code, done.stderr
    assert done.stderr.startswith(message)
    assert len(done.stderr.splitlines()) <= 2


def test_commands_import_nothing_heavy() -> None:
    modules = ",".join(sorted({f"controller.cli.{module}" for module, _ in cli.NOUNS.values()}))
    script = f"import sys,controller.cli.main,{modules}; print([m for m in {FORBIDDEN!r} if m in sys.modules])"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize("words", [["version"], ["apps"], ["ps"], ["--help"]], ids=" ".join)
def test_own_time_is_a_few_starts_of_python(
    flynn: FlynnRunner, controller: FakeController, home: Path, words: list[str]
) -> None:
    """Beside an import of http.client in the same seconds, since machines differ; asyncio alone would be over it."""
    controller.add_app("example")
    controller.add_release("example")
    controller.add_job("example")
    best_s = python_s = 9.0
    for _ in range(8):  # the best of a few: the machine may be busy with other tests
        python_s = min(python_s, own_time_s("-c", "import http.client"))
        best_s = min(best_s, own_time_s("-m", "controller.cli.main", *words))
        if best_s < 4 * python_s:
            break
    assert best_s < 4 * python_s


def own_time_s(*arguments: str) -> float:
    """Run Python with these arguments; return the CPU time it took."""
    begun = resource.getrusage(resource.RUSAGE_CHILDREN)
    environment = {**os.environ, "FLYNN_APP": "example"}
    subprocess.run([sys.executable, *arguments], env=environment, stdout=subprocess.DEVNULL, check=True)
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime - begun.ru_utime - begun.ru_stime
