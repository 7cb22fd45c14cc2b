"""A first push until the app answers, beside another checkout: `python -m bench.first_push ../older` (root).

Each checkout gets a node of its own, and they take turns. The apps have no dependencies. Where a first push starts
nothing, `flynn scale web=1` is typed at once, and counts. The second push is an empty commit, until git returns.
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
from bench.push_to_200 import ASK_EVERY_S, PUSH_S, page
from vagrant.lab.apps import new_app, set_up_user
from vagrant.lab.sandbox import ROOT, Sandbox, make_sandbox

APPS = {
    "static": {"index.html": "NAME"},
    "python": {"index.html": "NAME", "requirements.txt": "", "Procfile": "web: python -m http.server $PORT"},
    "nodejs": {
        "package.json": '{"name": "NAME", "scripts": {"start": "node server.js"}}',
        "server.js": "require('http').createServer((_, answer) => answer.end('NAME')).listen(process.env.PORT)",
    },
}


@contextmanager
def node(checkout: Path) -> Iterator[Sandbox]:
    with make_sandbox("" if checkout == ROOT else "b") as lab:
        if checkout != ROOT:
            lab.environment["HOSTD_CACHE_DIR"] = str(checkout / ".cache")
        set_up_user(lab)
        lab.run("make", "-C", str(checkout), "up")
        lab.run("flynn", "key-add")
        yield lab


def deploy(lab: Sandbox, folder: Path) -> None:
    if " is up" not in lab.run("git", "push", "flynn", "main", cwd=folder).text:
        lab.run("flynn", "scale", "web=1", cwd=folder)


def push_twice(lab: Sandbox, kind: str, number: int) -> tuple[float, float]:
    """Return the seconds of a new app's first push and of its second."""
    name = f"{kind}{number}"
    source = lab.directory / f"{name}-source"
    source.mkdir()
    for file, text in APPS[kind].items():
        (source / file).write_text(text.replace("NAME", name))
    folder = new_app(lab, name, source, "main")
    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        typed = pool.submit(deploy, lab, folder)
        while page(lab, f"{name}.flynn.test") != name:
            assert time.monotonic() < began + PUSH_S, f"{name} does not answer"
            time.sleep(ASK_EVERY_S)
        first_s = time.monotonic() - began
        typed.result()
    lab.run("git", "commit", "-q", "--allow-empty", "-m", "Nothing", cwd=folder)
    began = time.monotonic()
    lab.run("git", "push", "flynn", "main", cwd=folder)
    return first_s, time.monotonic() - began


def compare(ours: Sandbox, theirs: Sandbox, rounds: int) -> None:
    for kind in APPS:
        found = [(*push_twice(ours, kind, number), *push_twice(theirs, kind, number)) for number in range(rounds)]
        first_s, second_s, their_first_s, their_second_s = map(statistics.median, zip(*found, strict=True))
        print(
            f"{kind}: first push {first_s:.2f} s beside {their_first_s:.2f} s = {first_s / their_first_s:.2f}; "
            f"second {second_s:.2f} s beside {their_second_s:.2f} s (medians of {rounds})"
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.first_push", description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--rounds", type=int, default=9)
    given = parser.parse_args()
    with node(ROOT) as ours, node(given.checkout.resolve()) as theirs:
        time.sleep(SETTLE_S)
        compare(ours, theirs, given.rounds)


if __name__ == "__main__":
    main()
