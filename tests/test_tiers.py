"""The tiers omit no test, their runner reports the truth and resumes, and a release needs its record."""

from __future__ import annotations

import fnmatch
import json
import os
import re
import signal
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from release_builder import archive, gate
from release_builder.__main__ import default_key
from tests.support import machine
from tests.support.releases import checkout_copy
from tests.support.results import FileResult
from tests.support.selection import INTEGRATION_FILES, README_WALK
from tests.support.waiting import wait_until
from tests.tiers import batches
from tests.tiers.affected import is_affected
from tests.tiers.batches import BatchProcess, FileBatch, can_start, in_start_order, run_batches, split_into_batches
from tests.tiers.history import ResultStore, read_durations
from tests.tiers.parts import GATE, PARTS, PARTS_BY_NAME, TEST_VARIABLES, TIERS, SuitePart, part_of
from vagrant.lab.sandbox import ROOT, sh

PYTEST_SETTINGS = """
[pytest]
addopts = -p tests.support.results -p no:hypothesispytest --import-mode=importlib
markers =
    slow
    campaign
"""
PASSING_TEST = "def test_it():\n    with open(__file__ + '.runs', 'a') as runs: runs.write('.')\n"
FAILING_TEARDOWN = """
import os, pytest
@pytest.fixture(scope="session")
def broken():
    yield
    assert "FAIL" not in os.environ
def test_it(broken): pass
"""
SKIPPING_TEST = """
import os, pytest
def test_it():
    if "SKIP_REASON" in os.environ:
        pytest.skip(os.environ["SKIP_REASON"])
"""
WAITING_TEST = """
import os, pathlib, time, pytest
@pytest.fixture
def lab():
    yield
    pathlib.Path("build/cleaned").touch()
def test_it(lab):
    pathlib.Path("build/started").touch()
    while not os.path.exists("build/go"):
        time.sleep(0.05)
"""


@dataclass(frozen=True)
class SampleCheckout:
    """A git repository with a few tests, on which the real runner runs the gate."""

    root: Path

    def write(self, name: str, text: str) -> None:
        (self.root / "tests" / name).write_text(text)

    def commit(self) -> None:
        git = ("git", "-C", str(self.root), "-c", "user.name=Dev", "-c", "user.email=dev@example.test")
        sh(*git, "add", "--all")
        sh(*git, "commit", "-q", "--no-gpg-sign", "--allow-empty", "-m", "Change")

    def start(self, *options: str, **variables: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-P", "-m", "tests.tiers", GATE, f"--root={self.root}", *options]
        inherited = {name: value for name, value in os.environ.items() if name not in TEST_VARIABLES}
        env = inherited | variables | {"PYTHONPATH": str(ROOT)}
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=env)

    def run(self, *options: str, status: int = 0, **variables: str) -> str:
        process = self.start(*options, **variables)
        output, _ = process.communicate()
        assert process.returncode == status, output
        return output

    def run_count(self, name: str) -> int:
        runs_file = self.root / f"tests/{name}.runs"
        return len(runs_file.read_text()) if runs_file.exists() else 0

    def refusal(self) -> str:
        """Return why this checkout cannot be released."""
        with pytest.raises(gate.CommitNotVerified) as caught:
            gate.require_complete_record(self.root)
        return str(caught.value)


@pytest.fixture
def sample(tmp_path: Path) -> SampleCheckout:
    checkout = SampleCheckout(tmp_path / "checkout")
    (checkout.root / "tests/durations").mkdir(parents=True)
    (checkout.root / "pytest.ini").write_text(PYTEST_SETTINGS)
    (checkout.root / ".gitignore").write_text("build/\n*.runs\n__pycache__/\n.pytest_cache/\n")
    checkout.write("test_good.py", PASSING_TEST)
    sh("git", "init", "-q", str(checkout.root))
    checkout.commit()
    return checkout


# The parts


def test_every_part_is_in_a_tier_and_every_pattern_matches_a_file() -> None:
    assert {name for names in TIERS.values() for name in names} == set(PARTS_BY_NAME)
    patterns = [pattern for part in PARTS for pattern in part.patterns]
    names = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")]
    assert not [pattern for pattern in (*patterns, *INTEGRATION_FILES) if not fnmatch.filter(names, f"tests/{pattern}")]
    assert README_WALK in names


@pytest.mark.parametrize(
    ("path", "markers", "name"),
    [
        ("tests/router/test_table.py", "", "logic"),
        ("tests/hostd/escape/test_escape.py", "integration", "isolation"),
        ("tests/hostd/escape/test_escape.py", "integration timing", "timing"),
        ("tests/lab/test_rotate.py", "integration slow", "lab"),
        ("tests/lab/test_rotate.py", "integration slow campaign cluster", "cluster"),
        ("tests/lab/test_rotate.py", "integration slow campaign", "campaign"),
    ],
)
def test_markers_and_file_decide_the_part(path: str, markers: str, name: str) -> None:
    assert part_of(path, markers.split()).name == name


@pytest.mark.parametrize("part", [part for part in PARTS if part.budget_min], ids=lambda part: part.name)
def test_recorded_durations_fit_the_budget(part: SuitePart) -> None:
    """If this fails, merge tests that repeat each other, or move a long one to the campaigns."""
    durations_s = read_durations(ROOT, part.name)
    assert durations_s, f"record them with: make {GATE} ARGS=--save-durations"
    assert sum(durations_s.values()) <= 60 * part.budget_min


# The queue


def test_long_files_start_first_and_short_ones_share_a_process() -> None:
    durations_s = {"long": 90.0, "medium": 40.0, "short": 30.0, "tiny": 1.0}
    shared = split_into_batches(SuitePart("shared", batch_s=60), [*durations_s, "new"], durations_s)
    other = split_into_batches(SuitePart("other"), ["longest"], {"longest": 500.0})
    alone = split_into_batches(SuitePart("alone", runs_alone=True), ["timing"], {"timing": 2.0})
    order = [batch.paths for batch in in_start_order([*shared, *other, *alone])]
    assert order == [("timing",), ("longest",), ("long",), ("new", "medium"), ("short", "tiny")]


def test_further_batches_start_only_while_the_machine_has_idle_time() -> None:
    batch = FileBatch(SuitePart("shared"), ("file",), 1)
    assert can_start(batch, [batch] * (batches.RUNNING_MIN - 1), idle_share=0)
    assert not can_start(batch, [batch] * batches.RUNNING_MIN, idle_share=0)
    assert not can_start(batch, [batch] * batches.RUNNING_MAX, idle_share=1)
    alone = replace(batch, part=SuitePart("alone", runs_alone=True))
    assert can_start(alone, [], idle_share=0)
    assert not can_start(alone, [batch], idle_share=1)
    assert not can_start(batch, [alone], idle_share=1)


def test_process_that_ignores_its_timeout_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "CLEANUP_TIMEOUT_S", 0.5)
    command = ["sh", "-c", "trap '' INT; echo test_stuck; sleep 600"]
    stuck = FileBatch(SuitePart("stuck", stall_timeout_s=1), ("tests/test_stuck.py",), 1)
    (outcome,) = run_batches([stuck], lambda batch: BatchProcess(batch, command, tmp_path, tmp_path), lambda: False)
    assert outcome.failure == "it made no progress for 1 s"


# The runner and its record


@pytest.mark.needs_root
def test_second_run_repeats_only_the_batch_that_failed_and_completes_the_record(sample: SampleCheckout) -> None:
    sample.write("test_bad.py", FAILING_TEARDOWN)
    sample.commit()
    assert "has no record" in sample.refusal()
    assert "1 passed, 1 failed, 0 skipped" in sample.run(status=1, FAIL="1")
    assert sample.refusal().endswith("has not passed these parts: logic")
    assert "2 passed, 0 failed, 0 skipped" in sample.run()
    assert gate.require_complete_record(sample.root)
    assert sample.run_count("test_good.py") == 1
    sample.run("--fresh")
    assert sample.run_count("test_good.py") == 2
    sample.run("-x", status=1, FAIL="1")
    assert "has no record" in sample.refusal(), "a later failure withdraws the record"


@pytest.mark.needs_root
def test_record_needs_a_commit_and_every_part_but_no_campaign(sample: SampleCheckout) -> None:
    sample.write("test_slow.py", f"import pytest\npytestmark = pytest.mark.slow\n{PASSING_TEST}")
    sample.write("test_soak.py", f"import pytest\npytestmark = pytest.mark.campaign\n{PASSING_TEST}")
    sample.run("--part=logic")
    assert "uncommitted changes, such as tests/test_slow.py" in sample.refusal()
    sample.commit()
    sample.run("--part=logic")
    assert sample.refusal().endswith("has not passed these parts: components")
    sample.run("--part=components")
    assert gate.require_complete_record(sample.root)
    sample.run("--save-durations")
    assert list(read_durations(sample.root, "components")) == ["tests/test_slow.py"]
    assert [sample.run_count(f"test_{name}.py") for name in ("good", "slow", "soak")] == [1, 1, 0]


def test_any_change_or_a_corrupt_file_discards_the_results(sample: SampleCheckout, tmp_path: Path) -> None:
    file, guide = tmp_path / "passed.json", sample.root / "guide.md"
    for change in (
        guide.touch,
        lambda: guide.write_text("new"),
        lambda: guide.chmod(0o755),
        lambda: file.write_text("{"),
    ):
        ResultStore(sample.root, file).add("logic", [FileResult("tests/test_good.py")])
        assert ResultStore(sample.root, file).passed_result("logic", "tests/test_good.py")
        change()
        assert not ResultStore(sample.root, file).passed_result("logic", "tests/test_good.py")


@pytest.mark.needs_root
def test_failure_of_a_shared_fixture_counts_for_every_file_of_the_batch(sample: SampleCheckout) -> None:
    sample.write("test_bad.py", FAILING_TEARDOWN)
    sample.write("durations/logic.json", json.dumps({"tests/test_bad.py": 2, "tests/test_good.py": 1}))
    sample.commit()
    sample.run(status=1, FAIL="1")  # pytest reports the session's teardown with the last test, which is the good one.
    sample.run(status=1, FAIL="1")


@pytest.mark.needs_root
@pytest.mark.parametrize(
    "source",
    [
        "import no_such_module\n",
        "import os\ndef test_crash(): os._exit(0)\n" + PASSING_TEST,
        "import atexit, os\ndef test_it(): atexit.register(os._exit, 3)\n",
    ],
    ids=["bad import", "exit in a test", "failure after the last test"],
)
def test_file_whose_process_fails_never_counts_as_passed(sample: SampleCheckout, source: str) -> None:
    sample.write("test_crash.py", source)
    sample.commit()
    sample.run(status=1)
    sample.run(status=1)
    assert sample.refusal()


@pytest.mark.needs_root
def test_selection_of_single_tests_is_neither_resumed_nor_recorded(sample: SampleCheckout) -> None:
    sample.write("test_mixed.py", PASSING_TEST + "def test_bad(): assert False\n")
    sample.commit()
    sample.run("-k", "test_it")
    sample.run(PYTEST_ADDOPTS="-k test_it")
    assert "has no record" in sample.refusal()
    sample.run(status=1)


@pytest.mark.needs_root
def test_run_with_a_variable_that_shortens_tests_is_not_recorded(sample: SampleCheckout) -> None:
    assert "WAKES" in sample.run(WAKES="1")
    assert "has no record" in sample.refusal()


def test_runner_knows_every_variable_that_sets_a_size_or_a_seed() -> None:
    read_of_number = re.compile(r'os\.environ\.get\("(\w+)", "\d+"\)')
    names = {name for path in ROOT.glob("tests/**/test_*.py") for name in read_of_number.findall(path.read_text())}
    assert "SEED" in names
    assert names <= set(TEST_VARIABLES)


@pytest.mark.needs_root
def test_file_with_an_avoidable_skip_is_missing_from_the_record_and_runs_again(sample: SampleCheckout) -> None:
    sample.write("test_skipping.py", SKIPPING_TEST)
    sample.commit()
    output = sample.run(SKIP_REASON=machine.GIT_HISTORY.reason)
    assert f"tests/test_skipping.py does not count for a release, because it {machine.GIT_HISTORY.reason}" in output
    assert sample.refusal().endswith("has not passed these parts: logic")
    assert "2 passed, 0 failed, 0 skipped" in sample.run()
    assert gate.require_complete_record(sample.root)
    assert sample.run_count("test_good.py") == 1


@pytest.mark.needs_root
def test_skip_because_of_the_kernel_is_listed_in_a_complete_record(sample: SampleCheckout) -> None:
    sample.write("test_skipping.py", SKIPPING_TEST)
    sample.commit()
    sample.run(SKIP_REASON=machine.BTRFS.reason)
    record = gate.require_complete_record(sample.root)
    assert record.parts["logic"].skipped_test_counts == {machine.BTRFS.reason: 1}


@pytest.mark.needs_root
@pytest.mark.parametrize(("signum", "status"), [(signal.SIGTERM, 130), (signal.SIGKILL, -9)])
def test_interrupted_run_cleans_up_and_resumes(sample: SampleCheckout, signum: int, status: int) -> None:
    sample.write("test_waiting.py", WAITING_TEST)
    sample.commit()
    process = sample.start()
    assert process.stdout is not None
    assert any("passed" in line for line in process.stdout)  # This waits for the other file.
    wait_until("the test waits", (sample.root / "build/started").exists)
    assert "already running" in sample.run(status=1)
    process.send_signal(signum)
    process.communicate()
    assert process.returncode == status
    wait_until("the teardown has run", (sample.root / "build/cleaned").exists)
    assert sample.refusal()
    (sample.root / "build/go").touch()
    sample.run()
    assert gate.require_complete_record(sample.root)
    assert sample.run_count("test_good.py") == 1


@pytest.mark.needs_root
def test_edit_during_a_run_gets_no_record_even_if_it_is_undone(sample: SampleCheckout) -> None:
    sample.write("test_waiting.py", WAITING_TEST)
    sample.commit()
    process = sample.start()
    wait_until("the test runs", (sample.root / "build/started").exists)
    sample.write("test_waiting.py", PASSING_TEST)
    sample.write("test_waiting.py", WAITING_TEST)
    (sample.root / "build/go").touch()
    output, _ = process.communicate()
    assert "the checkout changed during the run" in output
    assert "has no record" in sample.refusal()


def test_release_builder_refuses_a_checkout_without_a_record() -> None:
    with checkout_copy() as checkout:
        command = [sys.executable, "-m", "release_builder"]
        env = os.environ | {"PYTHONPATH": "packaging"}
        result = subprocess.run(command, cwd=checkout, env=env, capture_output=True, text=True, check=False)
        assert not (checkout / "dist").exists()
    assert result.returncode == 1
    assert "make release FOR_TEST=1" in result.stderr


def test_file_for_a_test_is_not_signed_with_the_release_key_by_default(tmp_path: Path) -> None:
    release_key_file = default_key(tmp_path, for_test=False)
    test_key_file = default_key(tmp_path, for_test=True)
    assert release_key_file == tmp_path / "release-key"
    assert archive.public_key(test_key_file) != archive.public_key(release_key_file)


@pytest.mark.parametrize("for_test", [False, True])
def test_only_the_release_key_needs_a_backup(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], for_test: bool
) -> None:
    key_file = default_key(tmp_path, for_test)
    output = capsys.readouterr().out
    assert str(key_file) in output
    assert ("Back it up" in output) is not for_test


def test_only_the_command_line_of_make_can_omit_the_gate() -> None:
    # When make runs these tests, it passes its own command line to the inner make in MAKEFLAGS.
    make = ("env", "-u", "MAKEFLAGS", "FOR_TEST=1", "make", "--dry-run", "-C", str(ROOT), "release")
    assert "--for-test" not in sh(*make)
    assert "--for-test" in sh(*make, "FOR_TEST=1")


# What a change can affect


def test_since_lists_the_parts_of_the_changed_files(sample: SampleCheckout) -> None:
    (sample.root / "tests/router").mkdir()
    sample.write("router/test_slow.py", f"import pytest\npytestmark = pytest.mark.slow\n{PASSING_TEST}")
    sample.commit()
    assert sample.run("--list", "--since=HEAD") == "No test is selected.\n"
    assert "components: 1 files" in sample.run("--list", "--since=HEAD~")
    assert "no-such-branch" in sample.run("--list", "--since=no-such-branch", status=1)


@pytest.mark.parametrize(
    ("changed_name", "affected_dirs"),
    [
        ("netns/links.py", "netns router hostd lab"),
        ("router/table.py", "router hostd lab"),
        ("controller/daemon.py", "hostd lab"),
        ("buildpack/daemon.py", "lab"),
        ("packaging/provision.sh", "netns router hostd lab"),
        ("tests/router/test_it.py", "router"),
        ("docs/apps.md", ""),
    ],
)
def test_change_affects_its_own_layer_and_those_above(tmp_path: Path, changed_name: str, affected_dirs: str) -> None:
    sources = {"netns": "", "router": "", "hostd": "from tests.hostd.support import node", "lab": ""}
    for directory, source in sources.items():
        (tmp_path / "tests" / directory).mkdir(parents=True)
        (tmp_path / "tests" / directory / "test_it.py").write_text(source)
    (tmp_path / "tests/hostd/support.py").write_text("import controller.tables")
    affected = [name for name in sources if is_affected(tmp_path, f"tests/{name}/test_it.py", [changed_name])]
    assert affected == affected_dirs.split()


def test_change_affects_a_test_that_names_the_file(tmp_path: Path) -> None:
    (tmp_path / "tests/lab").mkdir(parents=True)
    (tmp_path / "tests/lab/test_guide.py").write_text('NAMES = "guide.md", "tests/lab/test_in_vm.py"\n')
    names = ["guide.md", "tests/lab/test_in_vm.py", "other.md"]
    for name in names:
        (tmp_path / name).touch()
    assert [is_affected(tmp_path, "tests/lab/test_guide.py", [name]) for name in names] == [True, True, False]


@pytest.mark.parametrize("name", ["tests/hostd/test_default_job.py", "tests/hostd/escape/test_escape.py"])
def test_change_to_a_test_that_also_runs_in_the_vm_affects_the_vm(name: str) -> None:
    assert is_affected(ROOT, "tests/vm/test_debian_kernel.py", [name])
