"""Compare push times with another checkout: `python -m bench.tools.first_push ../older` (requires root).

Each checkout gets its own node, and the two alternate. The apps have no dependencies. The first push is timed until the
app responds. The second push is an empty commit and is timed until git exits.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from bench.idle import SETTLE_S
from bench.push_to_200 import POLL_INTERVAL_S, PUSH_TIMEOUT_S, fetch_page
from vagrant.lab.apps import new_app, set_up_user
from vagrant.lab.sandbox import ROOT, Sandbox, open_sandbox

APP_FILES_BY_LANGUAGE = {
    "static": {"index.html": "NAME"},
    "python": {"index.html": "NAME", "requirements.txt": "", "Procfile": "web: python -m http.server $PORT"},
    "nodejs": {
        "package.json": '{"name": "NAME", "scripts": {"start": "node server.js"}}',
        "server.js": "require('http').createServer((_, res) => res.end('NAME')).listen(process.env.PORT)",
    },
}


@contextmanager
def running_node(checkout: Path) -> Iterator[Sandbox]:
    with open_sandbox("" if checkout == ROOT else "b") as lab:
        if checkout != ROOT:
            lab.environment["HOSTD_CACHE_DIR"] = str(checkout / ".cache")
        set_up_user(lab)
        lab.run("make", "-C", str(checkout), "up")
        lab.run("flynn", "key-add")
        yield lab


def push_twice(lab: Sandbox, language: str, number: int) -> tuple[float, float]:
    """Create an app and return the durations of its first and second push, in seconds."""
    name = f"{language}{number}"
    source = lab.directory / f"{name}-source"
    source.mkdir()
    for file, text in APP_FILES_BY_LANGUAGE[language].items():
        (source / file).write_text(text.replace("NAME", name))
    directory = new_app(lab, name, source, "main")
    started_s = time.monotonic()
    with ThreadPoolExecutor() as pool:
        push = pool.submit(lab.run, "git", "push", "flynn", "main", cwd=directory)
        while fetch_page(lab, f"{name}.flynn.test") != name:
            assert time.monotonic() < started_s + PUSH_TIMEOUT_S, f"{name} did not respond in time"
            time.sleep(POLL_INTERVAL_S)
        first_s = time.monotonic() - started_s
        push.result()
    lab.run("git", "commit", "-q", "--allow-empty", "-m", "Empty commit", cwd=directory)
    started_s = time.monotonic()
    lab.run("git", "push", "flynn", "main", cwd=directory)
    return first_s, time.monotonic() - started_s


def compare(current_node: Sandbox, other_node: Sandbox, rounds: int) -> None:
    for language in APP_FILES_BY_LANGUAGE:
        samples = [
            (*push_twice(current_node, language, number), *push_twice(other_node, language, number))
            for number in range(rounds)
        ]
        first_s, second_s, other_first_s, other_second_s = map(statistics.median, zip(*samples, strict=True))
        print(
            f"{language}: first push {first_s:.2f} s vs. {other_first_s:.2f} s = {first_s / other_first_s:.2f}; "
            f"second {second_s:.2f} s vs. {other_second_s:.2f} s (medians of {rounds})"
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.tools.first_push", description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()
    with running_node(ROOT) as current_node, running_node(args.checkout.resolve()) as other_node:
        time.sleep(SETTLE_S)
        compare(current_node, other_node, args.rounds)


if __name__ == "__main__":
    main()
