"""Attempts to deploy a single app on a real controller, with `flynn` and with git-receive's recorder."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable

import pytest

from buildpack.receive.attempts import AttemptRecorder
from buildpack.receive.pipeline.types import ProgressTracker
from controller.daemon import ControllerDaemon
from controller.loops.webhooks.observer import SILENCE_MAX_S
from controller.model.builds import BuildOutcome, CommitInfo, GitBranch
from controller.model.ci import WebhookOptions
from controller.model.endpoints.sources import (
    ADD_PUSHED_ATTEMPT,
    CANCEL_ATTEMPT,
    GET_ATTEMPT,
    LIST_ATTEMPTS,
    REMOVE_SOURCE,
    RETRY_ATTEMPT,
    SET_SOURCE,
    START_ATTEMPT,
)
from controller.model.errors import ChangeCancelled
from controller.model.sources import NewAttempt, NewSource, PushedAttempt
from controller.state.webhooks.attempts import LOG_CHARS_MAX, AttemptLog
from discovery.wire.errors import Conflict, Invalid
from tests.controller.cli.conftest import home as home
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.conftest import operator as operator
from tests.controller.loops.webhooks.support import APP, SimulatedForge
from tests.controller.loops.webhooks.support import build_requests as build_requests
from tests.controller.loops.webhooks.support import forge as forge
from tests.controller.server.api.access import client_of
from tests.support.forge import TOKEN

PUSH = PushedAttempt(
    requester="ann",
    fingerprint="key",
    branch="main",
    commit="a" * 40,
    commit_info=CommitInfo(message="Fix", author="A"),
)

pytestmark = pytest.mark.usefixtures("build_requests", "forge")


@pytest.fixture
async def flynn(
    client: FullControllerClient, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> Callable[..., Awaitable[str]]:
    monkeypatch.setattr("controller.state.webhooks.attempts.REPORT_INTERVAL_S", 0.02)  # Commands run in real time.
    await operator.connect(client.address)
    monkeypatch.setenv("FLYNN_APP", "shop")
    return operator.flynn


async def states(client: FullControllerClient) -> list[tuple[str, str]]:
    return [(attempt.trigger, attempt.state) for attempt in reversed(await client.send(LIST_ATTEMPTS("shop")))]


async def test_stored_branch_and_image_are_deployed(
    flynn: Callable[..., Awaitable[str]],
    client: FullControllerClient,
    forge: SimulatedForge,
    build_requests: list[tuple[str, str, str]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert "has no stored source" in await flynn("source")
    forge.cluster_url = client.address
    monkeypatch.setattr("sys.stdin", io.StringIO(TOKEN))
    connected = await flynn("source", "set", forge.url, "--forge", "github", "--token-stdin")
    assert "a delivery has arrived" in connected
    assert "fetching\nbuilding\nDeploy 2: deployed: shop v2\n" in connected
    shown = await flynn("source", "show")
    assert f"{forge.url} (with a token)" in shown
    assert TOKEN not in connected + shown + await flynn("source", "show", "--json")
    assert "Deploy 3: deployed" in await flynn("deploy")

    assert "nginx:1" in await flynn("source", "set", "--image", "nginx:1", "--no-deploy")
    assert not forge.hooks
    assert "Deploy 4: deployed" in await flynn("deploy")
    assert await flynn("source", "remove") == "Removed the source\n"
    assert "Deploy 5: deployed" in await flynn("deploys", "retry")
    assert build_requests == [(APP.id, name, "") for name in ("main", "main", "nginx:1", "nginx:1")]
    assert [line.split()[0] for line in (await flynn("deploys")).splitlines()] == ["NUMBER", "5", "4", "3", "2"]


async def test_attempt_fails_is_retried_and_is_cancelled(
    flynn: Callable[..., Awaitable[str]], client: FullControllerClient, forge: SimulatedForge
) -> None:
    assert "deploy 1 failed: the build failed" in await flynn("source", "set", forge.url, "-b", "broken", code=1)
    assert "building\n !     the build failed\n !     fix it\n" in await flynn("deploys", "log", "1", code=1)
    await flynn("source", "set", forge.url, "--no-deploy")
    assert "Deploy 2: deployed" in await flynn("deploys", "retry", "1"), "it uses the corrected branch"

    await flynn("source", "set", forge.url, "-b", "slow", "--no-deploy")
    for _ in range(2):
        await client.send(START_ATTEMPT("shop", body=NewAttempt()))
    await asyncio.sleep(1)
    assert [state for _, state in await states(client)] == ["failed", "deployed", "running", "queued"]
    for number in ("4", "3"):
        assert f"Cancelled deploy {number}" in await flynn("deploys", "cancel", number)
    with pytest.raises(Conflict, match="already ended"):
        await client.send(CANCEL_ATTEMPT("shop", 2))

    await client.send(START_ATTEMPT("shop", body=NewAttempt()))
    await asyncio.sleep(1)
    await client.send(REMOVE_SOURCE("shop"))
    await asyncio.sleep(30)
    assert [state for _, state in await states(client)] == ["failed", "deployed", "cancelled", "cancelled", "skipped"]
    assert all(attempt.finished_at for attempt in await client.send(LIST_ATTEMPTS("shop")))


@pytest.mark.parametrize(
    ("branch", "token", "cause"), [("main", "replaced", "wrong or expired"), ("missing", TOKEN, "no branch missing")]
)
async def test_error_of_the_forge_ends_in_the_record(
    client: FullControllerClient, forge: SimulatedForge, branch: str, token: str, cause: str
) -> None:
    """`tests/buildpack/receive/test_remote.py` has the same errors in a fetch."""
    forge.cluster_url = client.address
    git = GitBranch(url=forge.url, branch=branch, token=TOKEN)
    options = WebhookOptions(forge="github", checks_timeout_s=20)
    await client.send(SET_SOURCE("shop", body=NewSource(git=git, options=options)))
    forge.token = token
    await client.send(START_ATTEMPT("shop", body=NewAttempt()))
    await asyncio.sleep(25)
    (attempt,) = await client.send(LIST_ATTEMPTS("shop"))
    assert (attempt.state, cause in attempt.detail, bool(attempt.finished_at)) == ("failed", True, True)


async def record_push(controller: ControllerDaemon, duration_s: float, error: Exception | None = None) -> None:
    """Record a deploy as git-receive does."""
    async with client_of(controller, PUSH_KEY) as push_client:
        recorder = AttemptRecorder(push_client, APP.id, ProgressTracker(), lambda _: asyncio.sleep(0))
        async with recorder.recording(PUSH):
            await recorder.report("first")
            await asyncio.sleep(duration_s)
            await recorder.report("second")
            if error:
                raise error
            recorder.outcome = BuildOutcome(release_number=7, is_running=True)


async def test_reports_of_git_receive_are_stored(controller: ControllerDaemon, client: FullControllerClient) -> None:
    await record_push(controller, 2.5 * SILENCE_MAX_S)
    event = await client.send(GET_ATTEMPT("shop", 1))
    assert (event.attempt.commit, event.attempt.commit_info) == (PUSH.commit, PUSH.commit_info)
    assert (event.attempt.requester, event.attempt.detail, event.lines) == ("ann", "shop v7", ("first", "second"))
    with pytest.raises(Invalid):
        await record_push(controller, 0, Invalid("no Procfile"))
    with pytest.raises(Conflict, match="has not kept the files"):
        await client.send(RETRY_ATTEMPT("shop", 2))

    push = asyncio.ensure_future(record_push(controller, 60))
    await asyncio.sleep(5)
    await client.send(CANCEL_ATTEMPT("shop", 3))
    with pytest.raises(ChangeCancelled):
        await push
    assert await states(client) == [("push", "deployed"), ("push", "failed"), ("push", "cancelled")]


async def test_attempt_fails_if_git_receive_goes_silent(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    async with client_of(controller, PUSH_KEY) as push_client:
        await push_client.send(ADD_PUSHED_ATTEMPT(APP.id, body=PUSH))
    await asyncio.sleep(SILENCE_MAX_S - 1)
    assert await states(client) == [("push", "running")]
    await asyncio.sleep(5)
    (attempt,) = await client.send(LIST_ATTEMPTS("shop"))
    assert (attempt.state, attempt.detail) == ("failed", "git-receive stopped during the deploy")


async def test_positions_survive_repeated_reports_gaps_and_dropped_lines() -> None:
    log = AttemptLog()
    log.add_from(0, ["a", "b"])
    log.add_from(1, ["b", "c\nd"])
    log.add_from(0, ["a"])
    assert (log.lines_from(0), log.lines_from(2), log.lines_from(9)) == (("a", "b", "c d"), ("c d",), ())
    log.add_from(5, ["f"])
    assert (log.text(), log.lines_from(0), log.end_position) == ("[5 earlier lines omitted]\nf\n", ("f",), 6)
    log.add(f"{number:099}" for number in range(6, 1000))
    stored = AttemptLog(log.text())
    assert (stored.first_position, stored.end_position) == (1000 - LOG_CHARS_MAX // 100, 1000)
    assert list(map(int, stored.lines_from(998))) == [998, 999]
