"""The text that a run prints."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from tests.support.results import FileResult
from tests.tiers.batches import BatchOutcome
from tests.tiers.parts import PARTS_BY_NAME

SLOWEST_COUNT = 10
FAILURE_LINE_COUNT = 40


def format_duration(duration_s: float) -> str:
    minutes, seconds = divmod(round(duration_s), 60)
    return f"{minutes} min {seconds} s"


def count_outcomes(results: Iterable[FileResult]) -> Counter[str]:
    return Counter(outcome for result in results for outcome in result.outcomes.values())


def count_skips(results: Iterable[FileResult]) -> Counter[str]:
    return Counter(reason for result in results for reason in result.skip_reasons)


def describe_batch(outcome: BatchOutcome) -> str:
    """Return one line for a batch that has passed. For any other, add the end of its output."""
    first_path, *other_paths = outcome.batch.paths
    files = f"{first_path} and {len(other_paths)} more" if other_paths else first_path
    line = (
        f"{'FAILED' if outcome.failure else 'passed'} {outcome.duration_s:5.0f} s  {outcome.batch.part.name}: {files}"
    )
    log_lines = outcome.log_file.read_text(errors="replace").splitlines()
    if not outcome.failure:
        return "\n".join([line, *(f"    {text}" for text in log_lines if text.startswith("retried "))])
    # pytest starts the lines that explain a failure with these words. After a crash there are none.
    explanation = [text for text in log_lines if text.startswith(("E ", "> ", "FAILED ", "ERROR "))]
    excerpt = [f"    {text[:400]}" for text in (explanation or log_lines)[-FAILURE_LINE_COUNT:]]
    return "\n".join([line, *excerpt, f"    This batch failed because {outcome.failure}. See {outcome.log_file}."])


def describe_slowest(results: Iterable[FileResult]) -> str:
    """Return a table of the slowest files and fixtures."""
    slowest_first = sorted(results, key=lambda result: result.duration_s, reverse=True)
    fixtures_s: Counter[str] = Counter()
    for result in slowest_first:
        fixtures_s.update(result.fixtures_s)
    lines = ["Slowest files:"]
    lines += [f"{r.duration_s:7.1f} s  {r.path} ({r.cpu_s:.0f} s of CPU)" for r in slowest_first[:SLOWEST_COUNT]]
    lines += ["Slowest fixtures, summed over all setups:"]
    lines += [f"{setup_s:7.1f} s  {name}" for name, setup_s in fixtures_s.most_common(SLOWEST_COUNT)]
    return "\n".join(lines)


def describe_parts(results_by_part: Mapping[str, Iterable[FileResult]]) -> str:
    """Return a table with the tests and the time of each part, beside its budget."""
    lines = [f"{'Part':18}{'passed':>8}{'failed':>8}{'skipped':>9}{'minutes':>9}{'budget':>8}"]
    for name, results in results_by_part.items():
        counts = count_outcomes(results)
        duration_min = sum(result.duration_s for result in results) / 60
        budget_min = PARTS_BY_NAME[name].budget_min
        remark = "  over budget" if budget_min and duration_min > budget_min else ""
        numbers = f"{counts['passed']:8}{counts['failed']:8}{counts['skipped']:9}{duration_min:9.1f}"
        lines.append(f"{name:18}{numbers}{budget_min or '-':>8}{remark}")
    return "\n".join(lines)


def describe_skips(results: Iterable[FileResult]) -> str:
    lines = [f"{count:7}  {reason}" for reason, count in count_skips(results).most_common()]
    return "\n".join(["Left out on this machine:", *lines])
