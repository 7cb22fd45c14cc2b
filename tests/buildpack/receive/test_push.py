from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from buildpack.errors import PushRefused
from buildpack.receive import hook
from buildpack.receive.push import HookRequest, HookServer, PushTarget, check_updates, select_target
from tests.support.leaks import find_leaks, run_iterations

ZERO_ID, COMMIT_A, COMMIT_B = "0" * 40, "a" * 40, "b" * 40


def test_main_or_master_is_deployed_when_pushed_with_other_refs() -> None:
    assert select_target([f"{ZERO_ID} {COMMIT_A} refs/heads/main"]) == PushTarget(COMMIT_A, "main")
    assert select_target(
        [f"{COMMIT_B} {COMMIT_A} refs/heads/master", f"{ZERO_ID} {COMMIT_B} refs/tags/v1"]
    ) == PushTarget(COMMIT_A, "master")
    assert select_target(
        [f"{ZERO_ID} {COMMIT_B} refs/heads/feature", f"{ZERO_ID} {COMMIT_A} refs/heads/main"]
    ) == PushTarget(COMMIT_A, "main")
    assert select_target(
        [f"{ZERO_ID} {COMMIT_A} refs/heads/main", f"{ZERO_ID} {COMMIT_A} refs/heads/master"]
    ) == PushTarget(COMMIT_A, "main")


@pytest.mark.parametrize(
    ("updates", "message"),
    [
        ([f"{ZERO_ID} {COMMIT_A} refs/heads/caf\ufffd"], "not UTF-8"),
        ([], "must include a change"),
        ([f"{ZERO_ID} {COMMIT_A} refs/heads/feature"], "must include a change"),
        ([f"{ZERO_ID} {COMMIT_A} refs/tags/main"], "must include a change"),
        ([f"{ZERO_ID} {COMMIT_A} refs/heads/x/main"], "must include a change"),
        ([f"{COMMIT_A} {ZERO_ID} refs/heads/main"], "cannot be deleted"),
        ([f"{ZERO_ID} {COMMIT_A} refs/heads/main", f"{ZERO_ID} {COMMIT_B} refs/heads/master"], "different commits"),
        (
            [f"{ZERO_ID} {COMMIT_A} refs/heads/main", f"{ZERO_ID} {COMMIT_B} refs/tags/{'d/' * 1500}x"],
            "longer than 255 characters",
        ),
    ],
)
def test_undeployable_push_is_refused(updates: list[str], message: str) -> None:
    with pytest.raises(PushRefused, match=message):
        select_target(updates)


def test_review_apps_allow_pushing_one_other_branch_or_deleting_branches() -> None:
    new, deleted = f"{ZERO_ID} {COMMIT_A} refs/heads/fix/it", f"{COMMIT_B} {ZERO_ID} refs/heads/old"
    assert select_target([new, deleted], has_review_apps=True) == PushTarget(COMMIT_A, "fix/it")
    assert select_target([new, f"{ZERO_ID} {COMMIT_B} refs/heads/main"], has_review_apps=True) == PushTarget(
        COMMIT_B, "main"
    )
    assert select_target([deleted], has_review_apps=True) is None
    with pytest.raises(PushRefused, match="one branch"):
        select_target([new, f"{ZERO_ID} {COMMIT_A} refs/heads/other"], has_review_apps=True)
    with pytest.raises(PushRefused, match="cannot be deleted"):
        select_target([f"{COMMIT_A} {ZERO_ID} refs/heads/main"], has_review_apps=True)


@pytest.mark.parametrize(
    "line",
    [
        f"{ZERO_ID} --output=marker refs/heads/main",
        f"-{COMMIT_A[1:]} {COMMIT_A} refs/heads/main",
        f"{ZERO_ID} {COMMIT_A}0 refs/heads/main",
        f"{ZERO_ID} {COMMIT_A}",
        f"{ZERO_ID} {COMMIT_A} HEAD",
        f"{ZERO_ID} {COMMIT_A} refs/main",
        *(
            f"{ZERO_ID} {COMMIT_A} refs/heads/{name}"
            for name in ("../x", "a b", "a\rb", ".a", "a.lock", "a/", "a@{1}", "a:b")
        ),
    ],
)
def test_malformed_hook_line_is_refused(tmp_path: Path, line: str) -> None:
    with pytest.raises(PushRefused, match="invalid ref"):
        HookRequest.parse({}, f"{ZERO_ID} {COMMIT_A} refs/heads/main\n{line}\n", tmp_path)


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
        HookRequest.parse(env, f"{ZERO_ID} {COMMIT_A} refs/heads/main\n", tmp_path)


def test_hook_that_connects_as_the_server_stops_leaks_no_socket(tmp_path: Path) -> None:
    async def scenario(iterations: int) -> None:
        async with HookServer(Mock(), Mock(), Mock(), Mock(), Mock(), tmp_path / "socket", builds_max=1).listening():
            hooks.enter_context(socket.socket(socket.AF_UNIX)).connect(str(tmp_path / "socket"))
            await run_iterations(iterations)

    with ExitStack() as hooks:
        assert find_leaks(scenario, 6) == []


def test_ref_limits_are_inclusive() -> None:
    for allowed, refused in (
        (["refs/tags/a"] * 1000, ["refs/tags/a"] * 1001),
        (["refs/tags/".ljust(255, "a")], ["refs/tags/".ljust(256, "a")]),
        (["refs" + "/a" * 9], ["refs" + "/a" * 10]),
        (["refs/a/b"], ["hooks/a/b"]),
    ):
        check_updates([f"{ZERO_ID} {COMMIT_A} {ref}" for ref in allowed])
        with pytest.raises(PushRefused):
            check_updates([f"{ZERO_ID} {COMMIT_A} {ref}" for ref in refused])


@pytest.mark.parametrize("has_review_apps", [False, True])
def test_push_of_only_a_tag_is_refused_with_a_fitting_hint(has_review_apps: bool) -> None:
    with pytest.raises(PushRefused) as caught:
        select_target([f"{ZERO_ID} {COMMIT_A} refs/tags/v1"], has_review_apps=has_review_apps)
    assert ("flynn review enable" in caught.value.hint) != has_review_apps


def test_hook_request_keeps_only_options_and_quarantine_variables(tmp_path: Path) -> None:
    env = {"GIT_PUSH_OPTION_COUNT": "1", "GIT_PUSH_OPTION_0": "rebuild", "GIT_DIR": ".", "GIT_EXEC_PATH": "bin"}
    assert HookRequest.parse(env, "", tmp_path) == HookRequest(
        updates=[], options=["rebuild"], quarantine={"GIT_DIR": "."}
    )


def test_hook_refuses_the_push_if_the_daemon_is_gone(tmp_path: Path) -> None:
    env = {"HOSTD_PUSH_SOCKET": str(tmp_path / "missing")}
    result = subprocess.run([sys.executable, "-SI", hook.__file__], env=env, input=b"", capture_output=True)
    assert (result.returncode, b"push again" in result.stdout) == (1, True)
