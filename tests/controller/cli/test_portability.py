"""What Linux can show about the client on macOS and Windows. tests/lab/test_client_windows.py runs it under Wine."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from controller.cli.extract import WINDOWS_RESERVED_NAME_PATTERN
from rootfs.build.client import source_files
from vagrant.lab.sandbox import ROOT

CLIENT_FILES = [name for name, _, _ in source_files(ROOT) if name.endswith(".py")]
CLIENT_MODULES = [name.removesuffix(".py").replace("/", ".") for name in CLIENT_FILES if "__init__" not in name]
WITHOUT_LINUX = {"PYTHONPATH": f"{ROOT}/tests/support/without_linux:{ROOT}", "CLIENT_MODULES": " ".join(CLIENT_MODULES)}
LINUX_ONLY_TESTS = ("linux-0.3.0", "test_responses_of_release", "test_dead_server_is_detected_during_an_upload")
IMPORT_SCRIPT = """
import importlib, sys
for name in sys.argv[1:]:
    module = importlib.import_module(name)
exec("import socket, sys; print(sys.platform, hasattr(socket, 'TCP_KEEPIDLE'))", vars(module))
"""


def python(*args: str, **variables: str) -> str:
    env = os.environ | variables
    result = subprocess.run([sys.executable, *args], cwd=ROOT, env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_client_passes_mypy(platform: str) -> None:
    # Code for other systems is unreachable. Server modules are read for their types, but are not checked.
    options = ("--no-warn-unreachable", "--follow-imports=silent", f"--cache-dir=.mypy_cache/{platform}")
    python("-m", "mypy", f"--platform={platform}", *options, *CLIENT_FILES)


def test_client_imports_without_linux_names() -> None:
    modules = [name for name in CLIENT_MODULES if name != "discovery.kit.win32"]
    assert python("-c", IMPORT_SCRIPT, *modules, **WITHOUT_LINUX) == "darwin False\n"


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_client_tests_pass_without_linux_names() -> None:
    paths = ("tests/controller/cli", *(f"tests/discovery/kit/test_{name}.py" for name in ("cli", "terminal")))
    selection = " and ".join(f"not {name}" for name in ("test_portability", "test_distribution", *LINUX_ONLY_TESTS))
    print(python("-m", "pytest", "-q", "--tb=short", "-k", selection, *paths, **WITHOUT_LINUX))


def test_names_with_a_special_meaning_on_windows_are_recognized() -> None:
    reserved_names = [
        "..\\a",
        "C:a",
        "a:stream",
        ".. ",
        "a.",
        "nul",
        "CON.txt",
        "aux .c",
        "COM¹",
        "CONIN$",
        "a\nb",
        "*",
    ]
    names = [*reserved_names, ".env", "a b.txt", "console.log", "null", "com10", "grüß"]
    assert list(filter(WINDOWS_RESERVED_NAME_PATTERN.search, names)) == reserved_names
