"""Run every command of the README, in order."""

from __future__ import annotations

import re

import pytest

from tests.e2e.readme import README_PATH, TIMEOUT_S, shell_script
from vagrant.lab.sandbox import ROOT, Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(1800)]


def test_every_readme_command_succeeds(sandbox: Sandbox) -> None:
    result = sandbox.try_run("bash", "-c", shell_script(README_PATH.read_text()), cwd=ROOT, timeout_s=TIMEOUT_S)
    sandbox.make("up")  # the README ends with make down
    sandbox.try_run("flynn", "-a", "hello", "delete", "--purge", "-y", "--with-volumes")
    if key := re.search(r"^Key (\S+) added$", result.out, re.MULTILINE):
        sandbox.run("flynn", "key", "remove", key[1])
    assert result.status == 0, result.text
    assert len(re.findall(r"Hello from Flynn on port \d+", result.out)) == 2
