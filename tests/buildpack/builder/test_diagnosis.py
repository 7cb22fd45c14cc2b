from __future__ import annotations

from pathlib import Path

import pytest

from buildpack.builder import context, diagnosis, output
from buildpack.builder.errors import BuildError
from controller.apps import builds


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
    assert expected in diagnosis.recognize([line], 0)


@pytest.mark.parametrize("line", ["./main.go:3:1: syntax error", "Error: connect ECONNREFUSED 127.0.0.1:5432"])
def test_unknown_cause_gets_no_hint(line: str) -> None:
    assert diagnosis.recognize([line], 0) == ""


def test_exhausted_heap_names_the_limit() -> None:
    hint = diagnosis.recognize(["Allocation failed - JavaScript heap out of memory"], 2 * 1024**3)
    assert "2048 MiB" in hint
    assert "flynn limit set build memory=3G" in hint


def test_hint_depends_on_output_of_the_failed_program_only(tmp_path: Path) -> None:
    ctx = context.BuildContext(tmp_path, tmp_path, {}, {})
    for text, hint in (("outdated", "Update it."), ("other", "")):
        with pytest.raises(BuildError) as caught:
            ctx.run(["sh", "-c", f"echo {text}; false"], "Failed", "Update it.", hint_if="outdated")
        assert caught.value.hint == hint
    ctx.run(["printenv", "PWD"], "PWD is not set")
    assert not output.failure_lines
