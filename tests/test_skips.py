"""Only a fact about the machine can skip a test."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.support import machine
from tests.support.checkout import PACKAGES
from vagrant.lab.sandbox import ROOT

SAMPLE_TESTS = """
import os, unittest, pytest
from tests.support import machine
from vagrant.lab.releases import export_release

PRESENT, ABSENT = machine.MachineFact("needs air", lambda: True), machine.MachineFact("needs a tape", lambda: False)

@pytest.fixture
def broken(): raise RuntimeError("the fixture ran")
@pytest.fixture(scope="module")
def tape(): machine.require(ABSENT)
@pytest.fixture
def skipping(): pytest.skip("from a fixture")

@pytest.mark.needs(PRESENT)
def test_present(): pass
@pytest.mark.needs(PRESENT, ABSENT)
def test_absent(broken): pass
def test_absent_in_fixture(tape): pass
def test_absent_in_cached_fixture(tape): pass
@pytest.mark.needs(machine.MachineFact("needs a probe", lambda: 1 / 0))
def test_broken_probe(): pass

def test_call(): pytest.skip("needs root")
def test_fixture(skipping): pass
def test_importorskip(): pytest.importorskip("no_such_module")
def test_unittest(): raise unittest.SkipTest("from unittest")
@pytest.mark.skip
def test_marker(): pass
@pytest.mark.skipif(True, reason="from a condition")
def test_condition(): pass
@pytest.mark.parametrize("value", [])
def test_no_parameters(value): pass

@pytest.fixture
def release(): export_release("no-such-commit", None)
def test_get_history(): machine.GIT_HISTORY = PRESENT
def test_release_with_history(release): pass
def test_lose_history(): machine.GIT_HISTORY = ABSENT
def test_release_in_fixture(release): pass
def test_release_in_call(): export_release("no-such-commit", None)

def test_become_root(): os.geteuid = lambda: 0
@pytest.mark.needs_root
def test_with_root(): pass
def test_become_unprivileged(): os.geteuid = lambda: 1000
@pytest.mark.needs_root
@pytest.mark.needs(ABSENT)
def test_without_root(broken): pass
"""

SampleOutcomes = dict[str, tuple[str, str]]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> SampleOutcomes:
    """Run the sample tests with the plugin, and return the outcome and the message of each."""
    directory = tmp_path_factory.mktemp("skips")
    (directory / "test_sample.py").write_text(SAMPLE_TESTS)
    (directory / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_module')")
    options = ["-p", "tests.support.skips", "--continue-on-collection-errors", "--junit-xml=report.xml"]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    result = subprocess.run([sys.executable, "-m", "pytest", *options], cwd=directory, env=env, capture_output=True)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, result
    results = {}
    for case in ElementTree.parse(directory / "report.xml").iter("testcase"):
        name = case.attrib["name"].partition("[")[0]
        results[name] = ("passed", "")
        for element in case:
            is_skip = element.tag == "skipped"
            results[name] = ("skipped", element.attrib["message"]) if is_skip else ("failed", element.text or "")
    return results


def test_plugin_is_loaded(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.pluginmanager.has_plugin("tests.support.skips")


def test_absent_fact_skips_with_its_reason(outcomes: SampleOutcomes) -> None:
    assert outcomes["test_present"] == ("passed", "")
    for name in ("test_absent", "test_absent_in_fixture", "test_absent_in_cached_fixture"):
        assert outcomes[name] == ("skipped", "needs a tape")


def test_error_in_a_probe_fails_the_test(outcomes: SampleOutcomes) -> None:
    assert outcomes["test_broken_probe"][0] == "failed"


def test_missing_release_skips_only_without_history(outcomes: SampleOutcomes) -> None:
    assert outcomes["test_release_with_history"][0] == "failed"
    assert outcomes["test_release_in_fixture"] == outcomes["test_release_in_call"] == ("skipped", "needs a tape")


def test_needs_root_skips_only_without_root(outcomes: SampleOutcomes) -> None:
    assert outcomes["test_with_root"] == ("passed", "")
    assert outcomes["test_without_root"] == ("skipped", "needs root")


@pytest.mark.parametrize(
    "name", ["call", "fixture", "importorskip", "unittest", "marker", "condition", "no_parameters", "module"]
)
def test_any_other_skip_fails_with_advice(outcomes: SampleOutcomes, name: str) -> None:
    outcome, message = outcomes[f"test_{name}"]
    assert outcome == "failed"
    assert message.startswith("unexpected skip at ")
    assert "tests/support/machine.py" in message


def test_probes_do_not_import_the_product() -> None:
    modules = []
    for node in ast.walk(ast.parse(Path(machine.__file__).read_text())):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            modules.append(node.module or "")
    assert not {module.partition(".")[0] for module in modules} & {*PACKAGES, "tests", "vagrant"}
