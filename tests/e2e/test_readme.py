"""Run every command of the README and of the example shop, in order."""

from __future__ import annotations

import re

import pytest

from tests.e2e.readme import README_PATH, TIMEOUT_S, command_blocks, shell_script
from vagrant.lab.apps import set_up_user
from vagrant.lab.sandbox import ROOT, cgroups, network_state, open_sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(1800)]


def test_every_readme_command_succeeds() -> None:
    with open_sandbox("-readme") as sandbox:
        set_up_user(sandbox)
        network_before = network_state(sandbox.name)
        result = sandbox.run("bash", "-c", shell_script(README_PATH.read_text()), cwd=ROOT, timeout_s=TIMEOUT_S)
        assert len(re.findall(r"Hello from Flynn on port \d+", result.out)) == 2
        rehearsal_output = result.out.partition("$ flynn rehearsal show\n")[2].partition("\n$ ")[0]
        assert re.search(r"\bv\d+ .*passed", rehearsal_output), result.out
        # The README ends with `make down`.
        assert network_state(sandbox.name) == network_before
        assert not [path for path in cgroups() if sandbox.name in path.parts]


@pytest.mark.slow
def test_every_command_of_the_example_shop_succeeds() -> None:
    commands = ["make up", "flynn key-add", *command_blocks((ROOT / "examples/shop/README.md").read_text())[0]]
    with open_sandbox("-shop") as sandbox:
        set_up_user(sandbox)
        assert "Sign in" in sandbox.run("bash", "-ec", "\n".join(commands), cwd=ROOT, timeout_s=TIMEOUT_S).out
