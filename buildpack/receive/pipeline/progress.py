"""Report that a deploy is still running while it prints nothing, and repeat its warnings at its end."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from buildpack.receive.pipeline.types import ProgressCallback
from discovery import clock

FIRST_SILENCE_S, SILENCE_MAX_S = 8.0, 60.0
"""Each notice doubles the silence before the next one."""
WARNING_PREFIX = " !     "  # as in `buildpack.builder.output`
DOCKERFILE_STEP = re.compile(r"[ |]*(?:\[\d+/\d+\] )?(STEP \d+/\d+: .{1,70})")
_STEP_HEADING = re.compile(r"-----> (.{1,80})")
_RESULT_PREFIX = "=====> "
_WARNING_LINES_MAX = 20


@asynccontextmanager
async def deploy_progress(report: ProgressCallback) -> AsyncIterator[ProgressCallback]:
    """Yield a callback that passes lines to `report`. After a silence, name the current step and its duration.

    If the deploy reaches its result, the earlier warnings are repeated right below the lines of that result.
    """
    step, has_result = "Preparing the deploy", False
    step_started_s = last_line_s = clock.monotonic_s()
    warnings: list[str] = []

    async def repeat_warnings() -> None:
        while has_result and warnings:
            await report(warnings.pop(0))

    async def relay(line: str) -> None:
        nonlocal step, step_started_s, last_line_s, has_result
        last_line_s = clock.monotonic_s()
        if heading := _STEP_HEADING.match(line) or DOCKERFILE_STEP.match(line):
            step, step_started_s = heading[1].removesuffix("..."), last_line_s
        has_result = has_result or line.startswith(_RESULT_PREFIX)
        if line.startswith(WARNING_PREFIX):
            await repeat_warnings()  # The result's own warning ends with a command, which must stay last.
            if not has_result and line not in warnings and len(warnings) < _WARNING_LINES_MAX:
                warnings.append(line)
        await report(line)

    async def report_silences() -> None:
        silence_s = FIRST_SILENCE_S
        while True:
            silent_since_s = last_line_s
            await asyncio.sleep(silent_since_s + silence_s - clock.monotonic_s())
            if last_line_s == silent_since_s:
                await relay(f"       Still working ({clock.monotonic_s() - step_started_s:.0f} s): {step}")
                silence_s = min(2 * silence_s, SILENCE_MAX_S)

    # A TaskGroup would wrap the deploy's errors. This task fails only if the client has left, which ends the deploy.
    task = asyncio.ensure_future(report_silences())
    try:
        yield relay
        await repeat_warnings()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
