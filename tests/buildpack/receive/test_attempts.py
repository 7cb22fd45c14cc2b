"""What git-receive reports on real pushes. `tests/controller/loops/webhooks` tests how the controller stores it."""

from __future__ import annotations

import asyncio

import pytest

from controller.model.builds import CommitInfo
from controller.model.sources import PushedAttempt, ReportedResult
from tests.buildpack.conftest import GitTestServer
from tests.buildpack.fakes import SLOW_BUILD_COMMAND
from tests.buildpack.receive.support import STATIC_SITE_FILES
from tests.support.waiting import async_wait_until


async def test_failed_and_successful_pushes_are_recorded(server: GitTestServer) -> None:
    controller, git = server.controller, server.git()
    controller.add_app("example")
    await git.commit(STATIC_SITE_FILES)
    await git("commit", "--amend", "--message", "Fix \x1b[2J it\n\nDetails", "--author", "Zoë <z@example.test>")
    controller.deployment_error = "web crashed"
    assert (await git("push", server.url("example"), "master")).status != 0
    controller.deployment_error = ""
    assert (await git("push", server.url("example"), "master")).status == 0

    failed, deployed = controller.attempts
    assert failed.pushed == deployed.pushed
    assert deployed.pushed == PushedAttempt(
        requester=f"{server.fingerprint()} tester",
        fingerprint=server.fingerprint(),
        branch="master",
        commit=(await git("rev-parse", "HEAD")).text.strip(),
        commit_info=CommitInfo(message="Fix  [2J it", author="Zoë"),
    )
    assert failed.last_report.result == ReportedResult(failure="the new release failed to start: web crashed")
    assert " !     the new release failed to start: web crashed\n" in failed.log.text()
    assert deployed.last_report.result == ReportedResult(release_number=2, is_running=True)
    assert deployed.last_report.progress.change_id
    assert all(line in deployed.log.text() for line in ("Building example", "Application deployed"))


async def test_cancelled_attempt_stops_its_build(server: GitTestServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("buildpack.receive.attempts.REPORT_INTERVAL_S", 0.05)
    controller, git = server.controller, server.git()
    controller.add_app("example")
    controller.command = lambda new: SLOW_BUILD_COMMAND
    await git.commit(STATIC_SITE_FILES)
    async with asyncio.TaskGroup() as group:
        push = group.create_task(git("push", server.url("example"), "master"))
        (attempt,) = await async_wait_until("the push is recorded", lambda: controller.attempts, 30)
        await async_wait_until("the log has the build's output", lambda: "working" in attempt.log.text(), 30)
        attempt.is_cancelled = True
    assert push.result().status != 0
    assert "deploy 1 was cancelled" in push.result().text
    assert attempt.last_report.result == ReportedResult(is_cancelled=True)
    assert (controller.stopped_jobs, controller.releases) == (["job-0"], [])


async def test_push_is_deployed_if_it_cannot_be_recorded(server: GitTestServer) -> None:
    controller, git = server.controller, server.git()
    controller.add_app("example")
    controller.records_attempts = False
    await git.commit(STATIC_SITE_FILES)
    assert (await git("push", server.url("example"), "master")).status == 0
    assert (len(controller.releases), controller.attempts) == (1, [])
