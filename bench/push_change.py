"""Measure pushes of a one-line change to apps with many dependencies, beside a node of the last release.

A client requests the app's page throughout each push. The benchmark fails if our node drops one of these requests.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from bench.idle import current_and_baseline_nodes
from bench.measure import BASELINE_RELEASE, Row, interleave, row
from bench.push_to_200 import POLL_INTERVAL_S, fetch_page
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import COMMAND_TIMEOUT_S, ROOT, Sandbox

APPS = {"django": ("django-shop", "shop/urls.py"), "nodejs": ("express-shop", "server.js")}
"""Each app's directory in tests/apps, and the file that a push changes."""
HEADLINE = "Offer {} of the shop"


@dataclass(frozen=True)
class PushTimeline:
    """What the client saw during one push. Times count from the start of `git push`."""

    first_new_answer_s: float
    last_old_answer_s: float
    ended_s: float
    failed_request_count: int
    output: list[tuple[float, str]]

    @property
    def switched_s(self) -> float:
        """The time from which every answer was new."""
        return max(self.first_new_answer_s, self.last_old_answer_s)

    def format(self) -> str:
        answers = [(self.first_new_answer_s, "FIRST NEW ANSWER"), (self.last_old_answer_s, "LAST OLD ANSWER")]
        return "\n".join(f"{time_s:7.2f} s  {text}" for time_s, text in sorted([*self.output, *answers]))


def timed_lines(lines: Iterable[str], started_s: float) -> list[tuple[float, str]]:
    return [(time.monotonic() - started_s, line.rstrip()) for line in lines]


class PushedShop:
    """An app that serves the headline in `changed_file`. Its repository `directory` has the remote `flynn`."""

    def __init__(self, lab: Sandbox, name: str, directory: Path, changed_file: str) -> None:
        self._lab, self._domain = lab, f"{name}.flynn.test"
        self._directory = directory
        self._changed_file = directory / changed_file
        self._change_count = 0

    def push_change(self) -> PushTimeline:
        """Change the headline in the app's code, push it, and request the page until git exits."""
        old, new = HEADLINE.format(self._change_count), HEADLINE.format(self._change_count + 1)
        self._change_count += 1
        self._changed_file.write_text(self._changed_file.read_text().replace(old, new))
        commit(self._lab, self._directory, new)
        answers: list[tuple[str, float]] = []
        started_s = time.monotonic()
        git = self._lab.start("git", "push", "flynn", "main", cwd=self._directory, stderr=subprocess.PIPE)
        with git, ThreadPoolExecutor() as pool:
            assert git.stderr is not None
            output = pool.submit(timed_lines, git.stderr, started_s)
            while git.poll() is None and time.monotonic() < started_s + COMMAND_TIMEOUT_S:
                answers.append((fetch_page(self._lab, self._domain), time.monotonic() - started_s))
                time.sleep(POLL_INTERVAL_S)
            ended_s = time.monotonic() - started_s
            git.kill()
        assert git.returncode == 0, "\n".join(line for _, line in output.result())
        old_times_s, new_times_s = ([time_s for page, time_s in answers if text in page] for text in (old, new))
        assert new_times_s, f"{self._domain} did not serve {new!r}"
        failed_count = len(answers) - len(old_times_s) - len(new_times_s)
        return PushTimeline(new_times_s[0], old_times_s[-1], ended_s, failed_count, output.result())


class ShopRepository(PushedShop):
    """One of `APPS`, deployed on one node."""

    def __init__(self, lab: Sandbox, name: str) -> None:
        sample, changed_file = APPS[name]
        super().__init__(lab, name, new_app(lab, name, ROOT / "tests/apps" / sample, "main"), changed_file)
        lab.run("git", "push", "flynn", "main", cwd=self._directory)

    def scale(self, web_count: int) -> None:
        self._lab.run("flynn", "scale", f"web={web_count}", cwd=self._directory)


def compare_pushes(name: str, current: Sandbox, baseline: Sandbox, rounds: int) -> list[Row]:
    """Print the timeline of our last push, and return the rows `push_NAME` and `push_NAME_all`."""
    arms = {"hostd": ShopRepository(current, name).push_change, "old": ShopRepository(baseline, name).push_change}
    samples = list(interleave(arms, rounds).values())
    current_pushes, _ = samples
    print(f"push_change: the last push of {name}\n{current_pushes[-1].format()}", flush=True)
    if failed_count := sum(push.failed_request_count for push in current_pushes):
        raise RuntimeError(f"{failed_count} requests to {name} failed during its pushes")
    first_s, baseline_first_s = ([push.first_new_answer_s for push in pushes] for pushes in samples)
    switched_s, baseline_switched_s = ([push.switched_s for push in pushes] for pushes in samples)
    return [
        row(f"push_{name}", first_s, baseline_first_s, f"release {BASELINE_RELEASE}", "s"),
        row(f"push_{name}_all", switched_s, baseline_switched_s, f"release {BASELINE_RELEASE}", "s"),
    ]


def measure(rounds: int) -> list[Row]:
    """Return two rows for each of `APPS`."""
    with current_and_baseline_nodes() as (current, baseline):
        for lab in (current, baseline):
            lab.run("flynn", "key-add")
        return [result for name in APPS for result in compare_pushes(name, current, baseline, rounds)]
