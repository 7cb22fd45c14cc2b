"""After random edits and reverts, each cached build of a Dockerfile publishes the same image as an uncached one.

`EDITS` sets the number of edits, and `SEED` the random choices. `make build-cache-test` runs 500.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.dockerfiles.comparison import BuiltImage
from tests.dockerfiles.local_builder import LocalBuilder, count_runs, open_local_builder
from tests.dockerfiles.random_edits import EditedProject, ProjectEditor

EDIT_COUNT = int(os.environ.get("EDITS", "25"))
SEED = int(os.environ.get("SEED", "1"))

pytestmark = [pytest.mark.slow, pytest.mark.needs_root]


@pytest.fixture
def builder(tmp_path: Path) -> Iterator[LocalBuilder]:
    with open_local_builder(tmp_path) as builder:
        yield builder


def _differences(cached: BuiltImage, uncached: BuiltImage) -> list[str]:
    if cached.properties is None or uncached.properties is None:
        return [] if cached.properties is uncached.properties else ["Only one of the builds fails."]
    return [
        f"{name}:\n  cached:   {cached.properties.get(name)}\n  uncached: {uncached.properties.get(name)}"
        for name in sorted(cached.properties.keys() | uncached.properties.keys())
        if cached.properties.get(name) != uncached.properties.get(name)
    ]


@pytest.mark.timeout(300 + 20 * EDIT_COUNT)
def test_cached_builds_equal_uncached_builds(builder: LocalBuilder) -> None:
    print(f"SEED={SEED} EDITS={EDIT_COUNT}")
    editor = ProjectEditor(SEED)
    uncached_by_project: dict[str, BuiltImage] = {}
    counts = Counter[str]()
    has_failed = False
    for number in range(1, EDIT_COUNT + 1):
        kind, project = editor.edit(has_failed=has_failed)
        cached = builder.build_cached(project)
        if repr(project) not in uncached_by_project:
            uncached_by_project[repr(project)] = builder.build_uncached(project)
        uncached = uncached_by_project[repr(project)]
        has_failed = cached.properties is None
        outcome = "failed" if has_failed else f"ran {count_runs(cached)} of {count_runs(uncached)} RUN steps"
        print(f"edit {number}: {kind}, {outcome}")
        if differences := _differences(cached, uncached):
            heading = f"Edit {number} differs. To replay: make build-cache-test SEED={SEED} EDITS={number}"
            details = [repr(project), "The cached build:", cached.log, "The uncached build:", uncached.log]
            pytest.fail("\n".join([heading, *differences, project.dockerfile, *details]), pytrace=False)
        counts[kind] += 1
        counts["failed builds"] += has_failed
        counts["builds with a cache hit"] += "Using cache" in cached.log
        counts["RUN steps with the cache"] += count_runs(cached)
        counts["RUN steps without"] += count_runs(uncached)
    print(f"seed {SEED}: {EDIT_COUNT} edits, {dict(sorted(counts.items()))}")

    # The images would also be equal if the cache were never used, or if every build failed.
    assert counts["RUN steps with the cache"] < counts["RUN steps without"]
    assert counts["failed builds"] < EDIT_COUNT / 3


def test_change_repeats_only_the_later_run_steps(builder: LocalBuilder) -> None:
    project = EditedProject(
        steps=["RUN record", "COPY package.json /out/", "RUN record", "COPY . /out/", "RUN record"],
        files={"package.json": (0o644, "{}"), "main.js": (0o644, "one")},
    )
    assert count_runs(builder.build_cached(project)) == 3
    assert count_runs(builder.build_cached(project)) == 0

    project.files["main.js"] = (0o644, "two")
    assert count_runs(builder.build_cached(project)) == 1

    project.files["package.json"] = (0o644, '{"dependencies": {"react": "*"}}')
    assert count_runs(builder.build_cached(project)) == 2
