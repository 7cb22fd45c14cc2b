"""Record the deploys of single apps as attempts in the controller, and hand the push of a compose project to it."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from buildpack.errors import PushRefused
from buildpack.receive.pipeline.jobs import CLEANUP_TIMEOUT_S, reconnecting
from buildpack.receive.pipeline.types import ProgressCallback, ProgressTracker
from controller.client.asynchronous import ControllerClient
from controller.model.builds import BuildOutcome
from controller.model.endpoints.sources import ADD_PUSHED_ATTEMPT, REPORT_ATTEMPT, WATCH_ATTEMPT
from controller.model.errors import ChangeCancelled
from controller.model.sources import (
    REPORT_INTERVAL_S,
    REPORT_LINES_MAX,
    AttemptReport,
    DeployAttempt,
    PushedAttempt,
    ReportedResult,
    failure_lines,
)
from discovery.kit.sanitize import escape_controls
from discovery.wire.errors import ServiceError, Unavailable

log = logging.getLogger(__name__)

_LINE_CHARS_MAX = 1000
"""With `REPORT_LINES_MAX`, this keeps a report below the controller's limit for a request."""


class AttemptRecorder:
    """Reports one deploy to the controller. The deploy goes ahead even if the controller cannot record it.

    The deploy updates `progress`, which is part of each report. It sets `outcome` once it has succeeded.
    """

    def __init__(
        self, controller: ControllerClient, app_id: str, progress: ProgressTracker, report: ProgressCallback
    ) -> None:
        self.progress = progress
        self.outcome: BuildOutcome | None = None
        self._controller = controller
        self._app_id = app_id
        self._report = report
        self._number = 0
        self._unsent_lines: deque[str] = deque(maxlen=REPORT_LINES_MAX)
        self._line_count = 0

    async def report(self, line: str) -> None:
        """Pass a line of output to the user, and to the attempt's log."""
        self._add_line(line)
        await self._report(line)

    def _add_line(self, line: str) -> None:
        self._unsent_lines.append(escape_controls(line)[:_LINE_CHARS_MAX])
        self._line_count += 1

    @asynccontextmanager
    async def recording(self, pushed: PushedAttempt) -> AsyncIterator[None]:
        """Record the deploy in the block. Raises `ChangeCancelled` if a user cancels its attempt."""
        try:
            self._number = (await self._controller.send(ADD_PUSHED_ATTEMPT(self._app_id, body=pushed))).number
        except ServiceError as error:  # The cluster may be in the middle of an update from release 1.1.0.
            log.info("the deploy of app %s is not recorded: %s", self._app_id, error.message)
        if not self._number:
            yield
            return
        cancellation = asyncio.timeout(None)
        result = ReportedResult(failure="the deploy was interrupted, probably because its client has left")
        reporter = asyncio.ensure_future(self._report_periodically(cancellation))
        try:
            async with cancellation:
                yield
        except TimeoutError:
            if not cancellation.expired():
                raise
            result = ReportedResult(is_cancelled=True)
            raise ChangeCancelled(f"deploy {self._number} was cancelled; nothing was released") from None
        except ServiceError as error:
            for line in failure_lines(error):
                self._add_line(line)
            is_cancelled = isinstance(error, ChangeCancelled)
            result = ReportedResult(failure=error.reason[:_LINE_CHARS_MAX] or error.code, is_cancelled=is_cancelled)
            raise
        finally:
            reporter.cancel()
            await asyncio.gather(reporter, return_exceptions=True)
            if self.outcome:
                result = ReportedResult(release_number=self.outcome.release_number, is_running=self.outcome.is_running)
            with suppress(ServiceError, TimeoutError):  # The leader ends an attempt whose reports stop.
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    await anext(reconnecting(lambda: self._sent(result)))

    async def _report_periodically(self, cancellation: asyncio.Timeout) -> None:
        """Report even without new lines, so that the leader knows that this process is alive."""
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            with suppress(Unavailable):
                attempt = await anext(self._sent(None))
                # Once the code is with a change, the leader cancels that change, and the deploy ends with its outcome.
                if attempt.is_cancelled and not self.progress.may_have_change and not cancellation.expired():
                    cancellation.reschedule(0)

    async def _sent(self, result: ReportedResult | None) -> AsyncIterator[DeployAttempt]:
        """Send one report, and yield the response. It is a generator so that `reconnecting` can repeat it."""
        lines = tuple(self._unsent_lines)
        end_position = self._line_count
        report = AttemptReport(
            position=end_position - len(lines), lines=lines, progress=self.progress.value, result=result
        )
        attempt = await self._controller.send(REPORT_ATTEMPT(self._app_id, self._number, body=report))
        while len(self._unsent_lines) > self._line_count - end_position:
            self._unsent_lines.popleft()
        yield attempt


async def deploy_pushed_project(
    controller: ControllerClient, app_id: str, pushed: PushedAttempt, report: ProgressCallback
) -> DeployAttempt:
    """Have the controller deploy a project, and relay the log. The deploy continues if this call is cancelled.

    Return the attempt if it has deployed the commit, or waits for an approval. Raises `ServiceError` otherwise.
    """
    attempt = await controller.send(ADD_PUSHED_ATTEMPT(app_id, body=pushed))
    cancel_command = f"flynn -a {attempt.app} deploys cancel {attempt.number}"
    await report(f"-----> Deploying the whole project. It continues without git, unless you run: {cancel_command}")
    position = 0
    events = reconnecting(
        lambda: controller.stream(WATCH_ATTEMPT(attempt.app, attempt.number, query={"position": str(position)}))
    )
    while attempt.is_pending:
        event = await anext(events)
        for line in event.lines:
            await report(line)
        position = event.position + len(event.lines)
        attempt = event.attempt
    failure = attempt.failure()
    if failure and not attempt.approval:
        raise PushRefused(failure.message, hint=failure.hint)
    return attempt
