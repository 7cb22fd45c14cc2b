from __future__ import annotations

from pathlib import Path

import pytest

from buildpack.builder import context, diagnosis, output
from buildpack.builder.errors import BuildError
from buildpack.builder.memory import BuildMemory
from controller.state.jobs import builds


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('Get "https://example.test/a.zip": dial tcp: lookup example.test on 127.0.0.1:53: no such host', "network"),
        ("[ERROR] Could not transfer artifact a:b:pom:1: Unknown host example.test", "network"),
        ("  curl error 6 while downloading https://example.test/packages.json: Could n", "network"),
        ("npm error code EAI_AGAIN", "network"),
        ("Could not reach host example.test. Check your network connection and try again.", "network"),
        (f"getaddrinfo ENOTFOUND {builds.PLACEHOLDER_HOST}", "`release: COMMAND`"),
        ("LookupError: setuptools-scm was unable to detect version for /app.", "from .git"),
        ("KeyError: 'DATABASE_URL'", "flynn resource add postgres"),
        ("error: release version 25 not supported", "java.runtime.version"),
    ],
)
def test_cause_is_named(line: str, expected: str) -> None:
    assert expected in diagnosis.recognize([line], BuildMemory())


@pytest.mark.parametrize("line", ["./main.go:3:1: syntax error", "Error: connect ECONNREFUSED 127.0.0.1:5432"])
def test_unknown_cause_gets_no_hint(line: str) -> None:
    assert diagnosis.recognize([line], BuildMemory()) == ""


def test_exhausted_heap_names_the_limit() -> None:
    hint = diagnosis.recognize(["Allocation failed - JavaScript heap out of memory"], BuildMemory(2 * 1024**3))
    assert "2048 MiB" in hint
    assert "flynn limit set build memory=3G" in hint


def test_hint_depends_on_output_of_the_failed_program_only(tmp_path: Path) -> None:
    ctx = context.BuildContext(tmp_path, tmp_path, {}, {})
    for text, hint in (("outdated", "Update it."), ("other", "")):
        with pytest.raises(BuildError) as caught:
            ctx.run(["sh", "-c", f"echo {text}; seq 100; false"], "Failed", "Update it.", hint_if="outdated")
        assert caught.value.hint == hint
    ctx.run(["printenv", "PWD"], "PWD is not set")
    assert not output.failure_lines


@pytest.mark.parametrize(
    ("silent", "status", "is_printed"), [(False, 0, True), (False, 3, True), (True, 0, False), (True, 3, True)]
)
def test_output_is_printed_unless_a_silent_program_succeeds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], silent: bool, status: int, is_printed: bool
) -> None:
    command = ["/bin/sh", "-c", rf"printf 'out\377\r\n\n'; echo err >&2; exit {status}"]
    captured, reported = list[str](), list[str]()
    result = output.run(
        command,
        cwd=tmp_path,
        environment={},
        prefix="> ",
        silent=silent,
        captured_lines=captured,
        on_line=reported.append,
    )
    assert (result, capsys.readouterr().out) == (status, "> out\ufffd\n>\n> err\n" if is_printed else "")
    assert captured == reported == ["out\ufffd\n", "\n", "err\n"]


def test_last_80_lines_of_a_failure_are_kept_until_the_next_program(tmp_path: Path) -> None:
    output.run(["/bin/sh", "-c", "seq 81; false"], cwd=tmp_path, environment={})
    assert list(output.failure_lines) == [f"{number}\n" for number in range(2, 82)]
    with pytest.raises(BuildError, match=r"Failed to start \./missing"):
        output.run(["./missing"], cwd=tmp_path, environment={})
    assert not output.failure_lines


def test_error_is_printed_with_its_hint_if_it_has_one(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_error(BuildError("one\ntwo"))
    output.print_error(BuildError("three", "hint"))
    assert capsys.readouterr().out == " !     one\n !     two\n !     three\n !     hint\n"


@pytest.mark.parametrize(
    ("kill_count", "memory_bytes", "expected"),
    [(1, 2**31, "memory=3G"), (0, 2**30, "add redis"), (1, 0, "add redis")],
)
def test_oom_kill_under_a_known_limit_takes_precedence(
    monkeypatch: pytest.MonkeyPatch, kill_count: int, memory_bytes: int, expected: str
) -> None:
    files = {Path("/sys/fs/cgroup/memory.events"): f"oom 1\noom_kill {kill_count}\n"}
    monkeypatch.setattr(context, "read_optional", lambda file: files.get(file, ""))
    assert diagnosis.recognize(["REDIS_URL is not set"], BuildMemory(memory_bytes)).endswith(expected)


def test_dockerfile_gets_no_variable_that_would_not_reach_it() -> None:
    step = 'Error: building at STEP "RUN make": exit status 1\n'
    assert diagnosis.recognize(["No module named 'distutils'\n", step], BuildMemory()).endswith("change the base image")
    assert diagnosis.recognize(["ERR_OSSL_EVP_UNSUPPORTED\n", step], BuildMemory()).endswith("ARGS=NODE_OPTIONS")


@pytest.mark.parametrize(
    "cause",
    [
        "npm error 404 'a@1' is not in this registry.",
        "YN0035: a@npm:1.0.1: Package not found",
        "Unable to find installation candidates for a (0.2.13)",
        "/bin/sh: 1: adduser: not found",
    ],
)
def test_most_specific_error_line_is_repeated(cause: str) -> None:
    assert diagnosis.error_line(["error: a\n", f"  {cause}\n", 'Error: building at STEP "RUN a"\n']) == f"> {cause}"
