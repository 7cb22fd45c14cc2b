from __future__ import annotations

from pathlib import Path

import pytest

from buildpack.errors import PushRefused
from buildpack.receive.push import HookRequest, Wanted, decide

NONE, A, B = "0" * 40, "a" * 40, "b" * 40


def test_main_or_master_deploys_with_tags_and_other_branches_along() -> None:
    assert decide([f"{NONE} {A} refs/heads/main"]) == Wanted(A, "main")
    assert decide([f"{B} {A} refs/heads/master", f"{NONE} {B} refs/tags/v1"]) == Wanted(A, "master")
    assert decide([f"{NONE} {B} refs/heads/feature", f"{NONE} {A} refs/heads/main"]) == Wanted(A, "main")
    assert decide([f"{NONE} {A} refs/heads/main", f"{NONE} {A} refs/heads/master"]) == Wanted(A, "main")


@pytest.mark.parametrize(
    ("updates", "words"),
    [
        ([f"{NONE} {A} refs/heads/caf\ufffd"], "not UTF-8"),
        ([], "must include a change"),
        ([f"{NONE} {A} refs/heads/feature"], "must include a change"),
        ([f"{NONE} {A} refs/tags/main"], "must include a change"),
        ([f"{NONE} {A} refs/heads/x/main"], "must include a change"),
        ([f"{A} {NONE} refs/heads/main"], "cannot be removed"),
        ([f"{NONE} {A} refs/heads/main", f"{NONE} {B} refs/heads/master"], "different commits"),
        ([f"{NONE} {A} refs/heads/main", f"{NONE} {B} refs/tags/{'d/' * 1500}x"], "more than 255 letters"),
    ],
)
def test_anything_else_is_refused(updates: list[str], words: str) -> None:
    with pytest.raises(PushRefused, match=words):
        decide(updates)


def test_with_review_apps_one_other_branch_deploys_or_branches_are_deleted() -> None:
    new, gone = f"{NONE} {A} refs/heads/fix/it", f"{B} {NONE} refs/heads/old"
    assert decide([new, gone], has_reviews=True) == Wanted(A, "fix/it")
    assert decide([new, f"{NONE} {B} refs/heads/main"], has_reviews=True) == Wanted(B, "main")
    assert decide([gone], has_reviews=True) is None
    with pytest.raises(PushRefused, match="one branch"):
        decide([new, f"{NONE} {A} refs/heads/other"], has_reviews=True)
    with pytest.raises(PushRefused, match="cannot be removed"):
        decide([f"{A} {NONE} refs/heads/main"], has_reviews=True)


@pytest.mark.parametrize(
    "line",
    [
        f"{NONE} --output=marker refs/heads/main",
        f"-{A[1:]} {A} refs/heads/main",
        f"{NONE} {A}0 refs/heads/main",
        f"{NONE} {A}",
        f"{NONE} {A} HEAD",
        f"{NONE} {A} refs/main",
        *(f"{NONE} {A} refs/heads/{name}" for name in ("../x", "a b", "a\rb", ".a", "a.lock", "a/", "a@{1}", "a:b")),
    ],
)
def test_malformed_hook_line_is_refused(tmp_path: Path, line: str) -> None:
    with pytest.raises(PushRefused, match="invalid ref"):
        HookRequest.parse({}, f"{NONE} {A} refs/heads/main\n{line}\n", tmp_path)


@pytest.mark.parametrize(
    "env",
    [
        {"GIT_PUSH_OPTION_0": "a\nb"},
        {"GIT_DIR": "../other.git"},
        {"GIT_SHALLOW_FILE": "/etc/passwd"},
        {"GIT_ALTERNATE_OBJECT_DIRECTORIES": "objects:/other.git/objects"},
    ],
)
def test_malformed_hook_environment_is_refused(tmp_path: Path, env: dict[str, str]) -> None:
    with pytest.raises(PushRefused):
        HookRequest.parse(env, f"{NONE} {A} refs/heads/main\n", tmp_path)
