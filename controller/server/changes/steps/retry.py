"""Retry the step of a compose service that may only have started too early."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from controller.model.errors import ChangeFailed
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, Undo
from controller.server.changes.steps.plan import Stage
from discovery import clock

RETRY_WINDOW_S = 60.0
_RETRY_DELAY_S = 5.0


def retrying(stage: Stage, step: DeployStep) -> DeployStep:
    """Return the step itself, or a step that retries it if the stage asks for that."""
    return RetriedStep(step, stage.service) if stage.is_retried else step


@dataclass(frozen=True)
class RetriedStep(DeployStep):
    """Run a step again until it succeeds or `RETRY_WINDOW_S` have passed.

    A compose file that sets `restart` may rely on it to wait for a service that is up but not ready yet.
    """

    step: DeployStep
    service: str

    @property
    def app_name(self) -> str:
        return self.step.app_name

    def describe(self) -> str:
        return self.step.describe()

    async def undo(self, run: ChangeRun) -> Undo | None:
        return await self.step.undo(run)

    async def run(self, run: ChangeRun) -> None:
        deadline_s = clock.monotonic_s() + RETRY_WINDOW_S
        while True:
            try:
                await self.step.run(run)
                return
            except ChangeFailed as error:
                if clock.monotonic_s() > deadline_s:
                    raise
                run.print(error.message, is_notice=True)
                run.print(f"Retrying {self.service}, as the other services may not be ready", is_notice=True)
            await asyncio.sleep(_RETRY_DELAY_S)
