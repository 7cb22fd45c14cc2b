"""A hanging test cannot block the test run."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HANGING_TESTS = {
    "in its teardown, after it has failed": """
@pytest.fixture
def stuck():
    yield
    threading.Event().wait()

def test_it(stuck):
    assert False
""",
    "in a callback of its event loop": """
async def test_it():
    asyncio.get_running_loop().call_soon(threading.Event().wait)
    await asyncio.Event().wait()
""",
    "again during its cleanup": """
def test_it():
    try:
        threading.Event().wait()
    finally:
        threading.Event().wait()
""",
}


@pytest.mark.parametrize("case", HANGING_TESTS)
def test_hanging_test_fails_and_the_next_one_runs(tmp_path: Path, case: str) -> None:
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    next_test = "@pytest.mark.timeout(60)\ndef test_next(): pass"
    (tmp_path / "test_one.py").write_text(f"import asyncio, threading, pytest\n{HANGING_TESTS[case]}\n{next_test}")
    command = [sys.executable, "-m", "pytest", "--timeout=3", "--asyncio-mode=auto", "--tb=line"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert "the test took longer than 3 s" in result.stdout
    assert "1 failed, 1 passed" in result.stdout


def test_flaky_tests_are_retried_once_and_listed_with_their_reason(tmp_path: Path) -> None:
    (tmp_path / "test_one.py").write_text(
        "import pytest\nruns = []\n"
        "@pytest.mark.flaky(reason='first run fails')\ndef test_marked(): runs.append(1); assert len(runs) == 2\n"
        "def test_unmarked(): runs.append(1); assert len(runs) == 4\n"
    )
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    command = [sys.executable, "-m", "pytest"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert "1 failed, 1 passed, 1 rerun" in result.stdout
    assert "retried test_one.py::test_marked: first run fails" in result.stdout
