"""The tiers omit no test, and their runner reports the truth and resumes."""

from __future__ import annotations

import fnmatch
import itertools
import json
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests import tiers
from tests.support.checkout import import_digest
from tests.support.selection import INTEGRATION_FILES, README_WALK
from tests.tiers import TIERS, TierPart, part_files, run_tier
from vagrant.lab.sandbox import ROOT

PART = TierPart("sample", "", worker_count=1)
PASSING_TEST = "def test_it():\n    with open(__file__ + '.runs', 'a') as runs: runs.write('.')\n"
FAILING_TEARDOWN = """
import pytest
@pytest.fixture
def broken():
    yield
    raise RuntimeError
def test_it(broken): pass
"""
RunSampleTier = Callable[[], tuple[bool, str]]


def test_no_test_falls_between_the_tiers() -> None:
    """Each file is in exactly one part of `test-all` or the part `cluster`, for every combination of markers."""
    parts = [(tier, part) for tier in TIERS for part in TIERS[tier] if tier == "test-all" or part.name == "cluster"]
    files = {part: part_files(tier, part) for tier, part in parts}
    sources = {str(path.relative_to(ROOT)): path.read_text() for path in ROOT.glob("tests/**/test_*.py")}
    cluster_files = [name for name, source in sources.items() if re.search(r"mark\.cluster\b", source)]
    for values in itertools.product((False, True), repeat=4):
        markers = dict(zip(("cluster", "integration", "slow", "timing"), values, strict=True))
        # A marker expression is also a Python expression.
        counts = Counter(name for part in files if eval(part.markers, {}, markers) for name in files[part])
        assert not [name for name in (cluster_files if markers["cluster"] else sources) if counts[name] != 1], markers


def test_every_pattern_matches_a_file() -> None:
    patterns = {pattern for parts in TIERS.values() for part in parts for pattern in part.patterns}
    names = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")]
    assert not [pattern for pattern in (*patterns, *INTEGRATION_FILES) if not fnmatch.filter(names, f"tests/{pattern}")]
    assert README_WALK in names


@pytest.fixture
def run_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> RunSampleTier:
    """Run `test-all` on the test files in `tmp_path`, and return its verdict and its last line."""
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p tests.support.results -p no:hypothesispytest\n")
    (tmp_path / "tests").mkdir()
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setattr(tiers, "ROOT", tmp_path)
    monkeypatch.setattr(tiers, "RESULTS_DIR", tmp_path / "results")
    monkeypatch.setattr(tiers, "content_digest", lambda *_: "unchanged")
    monkeypatch.setitem(TIERS, "test-all", (PART,))
    return lambda: (run_tier("test-all", [PART], []), capfd.readouterr().out.splitlines()[-1])


def test_second_run_repeats_only_the_file_that_failed(tmp_path: Path, run_samples: RunSampleTier) -> None:
    (tmp_path / "tests/test_good.py").write_text(PASSING_TEST)
    (tmp_path / "tests/test_bad.py").write_text(FAILING_TEARDOWN)
    has_passed, summary = run_samples()
    assert not has_passed
    assert re.match(r"make test-all FAILED in .*: 1 passed, 1 failed, 0 skipped", summary)
    (tmp_path / "tests/test_bad.py").write_text(PASSING_TEST)
    has_passed, summary = run_samples()
    assert has_passed
    assert re.match(r"make test-all passed in .*: 2 passed, 0 failed, 0 skipped", summary)
    assert (tmp_path / "tests/test_good.py.runs").read_text() == "."


@pytest.mark.usefixtures("run_samples")
def test_longest_file_starts_first_and_durations_are_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tiers, "DURATIONS_DIR", tmp_path)
    new, long, short = names = ["tests/test_c.py", "tests/test_b.py", "tests/test_a.py"]
    for name in names:
        (tmp_path / name).write_text(PASSING_TEST)
    (tmp_path / "sample.json").write_text(json.dumps({short: 1, long: 9}))
    assert run_tier("test-all", [PART], [], records_durations=True)
    assert [result.path for result in tiers.latest_results(tmp_path / "results/sample-unchanged.jsonl")] == names
    assert new in json.loads((tmp_path / "sample.json").read_text())


def test_passed_file_runs_again_after_a_change_to_a_file_that_it_imports(
    tmp_path: Path, run_samples: RunSampleTier
) -> None:
    (tmp_path / "tests/test_base.py").write_text(PASSING_TEST)
    (tmp_path / "tests/test_importer.py").write_text(PASSING_TEST + "def unused(): from tests import test_base\n")
    (tmp_path / "tests/test_other.py").write_text(PASSING_TEST)
    assert run_samples()[0]
    (tmp_path / "tests/test_base.py").write_text(PASSING_TEST + "# changed\n")
    assert "3 passed" in run_samples()[1]
    runs = [(tmp_path / f"tests/test_{name}.py.runs").read_text() for name in ("base", "importer", "other")]
    assert runs == ["..", "..", "."]


def test_file_whose_worker_crashed_is_not_recorded_as_passed(tmp_path: Path, run_samples: RunSampleTier) -> None:
    (tmp_path / "tests/test_crash.py").write_text("import os\ndef test_crash(): os._exit(1)\n" + PASSING_TEST)
    assert not run_samples()[0]
    assert not [result for file in (tmp_path / "results").glob("*.jsonl") for result in tiers.latest_results(file)]


def test_resumed_run_fails_if_its_worker_dies_during_collection(tmp_path: Path, run_samples: RunSampleTier) -> None:
    (tmp_path / "tests/test_good.py").write_text(PASSING_TEST)
    assert run_samples()[0]
    (tmp_path / "tests/test_crash.py").write_text("import os\nos._exit(1)\n")
    assert not run_samples()[0]


def test_selection_through_the_environment_is_not_resumed(
    tmp_path: Path, run_samples: RunSampleTier, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tests/test_mixed.py").write_text(PASSING_TEST + "def test_bad(): assert False\n")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k test_it")
    assert run_samples()[0]
    monkeypatch.delenv("PYTEST_ADDOPTS")
    assert not run_samples()[0]


def test_result_depends_only_on_the_documents_that_its_file_names(tmp_path: Path) -> None:
    (tmp_path / "test_guide.py").write_text('GUIDE = "guide.md"\n')
    (tmp_path / "guide.md").write_text("make up")
    digest = import_digest(tmp_path, "test_guide.py")
    (tmp_path / "other.md").write_text("make down")
    assert import_digest(tmp_path, "test_guide.py") == digest
    (tmp_path / "guide.md").write_text("make down")
    assert import_digest(tmp_path, "test_guide.py") != digest


def test_file_that_cannot_be_imported_fails_the_run(tmp_path: Path, run_samples: RunSampleTier) -> None:
    (tmp_path / "tests/test_good.py").write_text(PASSING_TEST)
    (tmp_path / "tests/test_bad.py").write_text("import no_such_module\n")
    has_passed, summary = run_samples()
    assert not has_passed
    assert summary.endswith("the part sample failed")
