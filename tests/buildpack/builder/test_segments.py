"""The cache of Dockerfile builds: segments, their keys, and the checkpoints that the keys lead to."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from buildpack.builder import context
from buildpack.builder.packs.docker import segments, syntax
from buildpack.builder.packs.docker.checkpoints import Checkpoints
from buildpack.builder.packs.docker.context_digest import ContextDigests
from buildpack.builder.packs.docker.segments import ContextFiles, SegmentStep, StageSegment


def steps_of(text: str, files: ContextFiles = ContextFiles()) -> list[SegmentStep]:  # noqa: B008 — it is frozen
    instructions = syntax.parse(text)
    return [
        SegmentStep(item, files if item.context_paths() else ContextFiles(), tuple(item.origins()))
        for item in instructions
    ]


def describe(text: str, *, parent: str = "p", files: str = "f", image: str = "i", **values: str) -> StageSegment:
    preamble = list(syntax.parse("ARG BASE\nARG DERIVED=$BASE\nARG UNUSED"))
    return segments.describe(preamble, parent, [], steps_of(text, ContextFiles(files)), {"stage": image}, values)


@pytest.mark.parametrize(
    ("text", "files", "lengths"),
    [
        ("ENV A=1\nCOPY a b\nRUN c\nRUN d\nCMD e", ContextFiles(), [3, 1, 1]),
        ("COPY --from=stage a b\nRUN c", ContextFiles(), [1, 1]),
        ("COPY a b\nRUN c", ContextFiles(size_bytes=2**30), [1, 1]),
        ("COPY a b\nRUN c", ContextFiles(is_exact=False), [1, 1]),
        ("ADD https://a.test/b c\nRUN d", ContextFiles(), [1, 1]),
        ("ENV A=1\nCOPY --chmod=600 a b\nCOPY --chmod=0755 a b\nRUN c", ContextFiles(), [1, 1, 2]),
    ],
)
def test_segment_ends_with_an_expensive_step(text: str, files: ContextFiles, lengths: list[int]) -> None:
    assert list(map(len, segments.split(steps_of(text, files)))) == lengths


def test_key_covers_exactly_what_buildah_is_given() -> None:
    text = "ARG A DERIVED\nCOPY a b\nRUN --mount=from=stage,target=/c d"
    variants = [
        describe(text),
        describe(text + "e"),
        describe(text, parent="other"),
        describe(text, files="other"),
        describe(text, image="other"),
        describe(text, A=""),
        describe(text, A="1"),
        describe(text, BASE="1"),
    ]
    assert len({segment.key for segment in variants}) == len(variants)
    assert describe(text, UNUSED="1", UNDECLARED="1") == describe(text)


def test_stages_are_named_by_their_image() -> None:
    segment = describe('COPY --from="stage" a b\nCOPY --from=context a b\nRUN --mount=type=bind,from=stage,target=/a b')
    expected = "FROM p\nCOPY --from=i a b\nCOPY --from=context a b\nRUN --mount=type=bind,from=i,target=/a b\n"
    assert segment.dockerfile == expected


@pytest.mark.parametrize(("source", "has_key"), [("a.tar", True), ("https://a.test/b", False), ("$URL", False)])
def test_segment_that_may_download_has_no_key(source: str, has_key: bool) -> None:
    assert bool(describe(f"ADD {source} /").key) == has_key


def test_only_segments_that_copy_have_a_family() -> None:
    text = "COPY a b\nCOPY --from=stage c d"
    assert describe(text).family == describe(text, files="other", image="other").family
    assert describe(text).family != describe(text, parent="other").family
    assert not describe("COPY a b\nRUN c").family


def test_later_segment_repeats_arguments_with_their_original_values() -> None:
    steps = list(syntax.parse("ARG A=1\nARG B=$PATH\nENV PATH=/new"))
    assert segments.label_with_value(steps[0]) == []
    (label,) = segments.label_with_value(steps[1])
    name, _, value = label.arguments.partition("=")
    assert value == '"${B}"'
    repeated = segments.repeated_declarations(steps, {name: "/old dir"})
    assert [item.line for item in repeated] == ["ARG A=1", "ARG B='/old dir'"]


# The context


def files_of(directory: Path, text: str) -> ContextFiles:
    return ContextDigests(directory).of_step(next(syntax.parse(text)))


@pytest.fixture
def context_dir(tmp_path: Path) -> Path:
    for name in ("src/a", "other"):
        context.write(tmp_path / name, "1")
    (tmp_path / "link").symlink_to("src")
    return tmp_path


@pytest.mark.parametrize(
    "step", ["COPY src /", "COPY ./s* /", 'ADD ["/src/", "/"]', "RUN --mount=source=src,target=/a b"]
)
def test_digest_changes_only_with_the_files_that_a_step_reads(context_dir: Path, step: str) -> None:
    original = files_of(context_dir, step)
    (context_dir / "other").write_text("2")
    os.utime(context_dir / "src/a", (0, 0))
    assert files_of(context_dir, step) == original
    changes: list[Callable[[Path], object]] = [
        lambda src: (src / "a").write_text("2"),
        lambda src: (src / "a").chmod(0o700),
        lambda src: (src / "a").rename(src / ".b"),
        lambda src: (src / "empty").mkdir(),
        lambda src: (src / "link").symlink_to("x"),
        lambda src: ((src / "link").unlink(), (src / "link").symlink_to("y")),  # type: ignore[func-returns-value]
    ]
    digests = {original.digest}
    for change in changes:
        change(context_dir / "src")
        digests.add(files_of(context_dir, step).digest)
    assert len(digests) == len(changes) + 1


@pytest.mark.parametrize("source", ["$A", "sr[c]", "**/a", "link", "link/a", "'src'", "--exclude=a src", "s\\rc"])
def test_unclear_source_stands_for_the_whole_context(context_dir: Path, source: str) -> None:
    assert files_of(context_dir, f"COPY {source} /") == ContextDigests(context_dir).of_everything()


@pytest.mark.parametrize("step", ["RUN cat src/a", "COPY --from=stage src /", "RUN --mount=type=cache,target=src a"])
def test_other_steps_read_nothing_from_the_context(context_dir: Path, step: str) -> None:
    assert files_of(context_dir, step) == ContextFiles()


# Checkpoints


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """buildah's storage with the images `old` and `new`, which differ only in the time of a file."""
    root = tmp_path / "store"
    for id in ("old", "new"):
        context.write(root / "overlay" / id / "diff/app/lock", "1")
    os.utime(root / "overlay/old/diff/app/lock", (0, 0))
    context.write(root / "overlay-layers/layers.json", json.dumps([{"id": id} for id in ("old", "new")]))
    context.write(root / "overlay-images/images.json", json.dumps([{"id": id, "layer": id} for id in ("old", "new")]))
    return root


def segment(key: str, family: str = "family") -> StageSegment:
    return StageSegment("", {}, key, family)


@pytest.mark.parametrize("difference", ["time", "content", "length", "mode", "name", "parent", "family", "RUN"])
def test_earlier_image_is_adopted_only_if_it_has_the_same_files(root: Path, difference: str) -> None:
    Checkpoints(root, is_rebuild=False).add(segment("a", "" if difference == "RUN" else "family"), "old", [])
    file = root / "overlay/new/diff/app/lock"
    file.write_text({"content": "2", "length": "11"}.get(difference, "1"))
    if difference == "mode":
        file.chmod(0o700)
    elif difference == "name":
        file.with_name("more").touch()
    elif difference == "parent":
        (root / "overlay-layers/layers.json").write_text('[{"id": "old"}, {"id": "new", "parent": "old"}]')
    family = {"family": "other", "RUN": ""}.get(difference, "family")
    checkpoint = Checkpoints(root, is_rebuild=False).add(segment("b", family), "new", [])
    assert checkpoint.image_id == ("old" if difference == "time" else "new")


def test_checkpoint_is_kept_while_builds_use_it_and_its_image_exists(root: Path) -> None:
    first = Checkpoints(root, is_rebuild=False)
    kept = first.add(segment("kept", ""), "old", ["a warning"])
    for key, image_id in (("unused", "new"), ("", "new"), ("lost", "missing")):
        first.add(segment(key, ""), image_id, [])
    assert Checkpoints(root, is_rebuild=True).find(segment("kept")) is None
    second = Checkpoints(root, is_rebuild=False)
    assert [second.find(segment(key)) for key in ("kept", "", "lost")] == [kept, None, None]
    assert second.forget_unused() == {"old"}
    assert Checkpoints(root, is_rebuild=False).find(segment("unused")) is None
