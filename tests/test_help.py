"""`--help` prints the usage and installs nothing. The commands run without apt, pip, make or ip in their PATH."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.checkout import checkout_files
from vagrant.lab.sandbox import ROOT

SCRIPTS = (
    ".ci/run",
    "bench/run",
    "bench/run job_start",
    "packaging/install.sh",
    "packaging/provision.sh",
    "packaging/provision.sh packages test",
    *sorted(f"findings/{path.name}" for path in ROOT.glob("findings/*.sh")),
)
MODULES_WITHOUT_HELP = {"tests.store_keys", "tests.hostd.cli.reference", "bench.support.store_member"}
"""Two generators that only print a page, and a benchmark's child process."""


def help_output(bin_dir: Path, *command: str) -> str:
    for name in ("dirname", "head", "sed"):
        (bin_dir / name).symlink_to(str(shutil.which(name)))
    result = subprocess.run([*command, "--help"], cwd=ROOT, env={"PATH": str(bin_dir)}, capture_output=True, text=True)
    return result.stdout + result.stderr


@pytest.mark.parametrize("command", SCRIPTS)
def test_script_prints_its_header(tmp_path: Path, command: str) -> None:
    script, *arguments = command.split()
    summary = (ROOT / script).read_text().splitlines()[1].removeprefix("# ")
    output = help_output(tmp_path, "/bin/bash", script, *arguments)
    assert output.startswith(summary)
    assert "command not found" not in output


@pytest.mark.slow
def test_every_documented_module_prints_its_usage(tmp_path_factory: pytest.TempPathFactory) -> None:
    text = "".join(
        (ROOT / name).read_text() for name in checkout_files("Makefile", "*.mk", "bench/run", "*.md", "*.py")
    )
    modules = set(re.findall(r"python -m ((?:bench|tests|vagrant)(?:\.\w+)+)", text)) - MODULES_WITHOUT_HELP
    assert len(modules) > 20
    for module in sorted(modules):
        assert "usage: " in help_output(tmp_path_factory.mktemp("bin"), sys.executable, "-m", module).lower(), module
