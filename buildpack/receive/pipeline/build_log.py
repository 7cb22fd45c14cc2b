"""Shorten a build job's log for the user, and turn its end into an error. `flynn log` has the whole log."""

from __future__ import annotations

import re
from collections import deque

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.progress import DOCKERFILE_STEP, WARNING_PREFIX
from buildpack.receive.pipeline.types import BuildSource, ProgressCallback
from controller.model.jobs import AppJob
from controller.model.log_excerpts import without_library_frames
from hostd.errors import SHORTAGE_HINT, JobEvicted, JobEvictedForDisk, MemoryShortage

SHORT_OUTPUT_LINES = 2
"""A program's output is folded if it is longer."""
FAILURE_LINES = 15
_HELD_LINES_MAX, _ERROR_LINES_MAX = 200, 20
_TOOL_PREFIX = "     | "  # as in `buildpack.builder.output`
_NOISE = re.compile(r"""\s*\|(?: npm warn Unknown env config .*)?""")
"""An empty line, or a complaint of npm about a variable for node-gyp."""
_SUGGESTED_COMMAND = re.compile(r"^(?!> ).*: flynn (?:env (?:un)?set|limit set|resource add) ")  # not in quoted output


class BuildLogRelay:
    """Relays the log of one build, which may need several runs of its job.

    It holds back the output of each program until that has ended, and then omits it unless it is short or the program
    has failed. It also holds back the error at the end, so that it is printed once and last.
    """

    def __init__(self, source: BuildSource, report: ProgressCallback) -> None:
        self._source = source
        self._report = report
        self._tool_lines: deque[str] = deque(maxlen=_HELD_LINES_MAX)
        self._error_lines: list[str] = []
        self._has_folded = False
        self._first_lines: list[str] = []
        """The beginning of this run's log."""
        self._repeated_lines: set[str] = set()
        """The beginnings of the earlier runs. A restarted job begins with the same steps, which are reported once."""

    async def __call__(self, line: str) -> None:
        if _NOISE.fullmatch(line) or line.startswith("hostd: ended with exit status"):
            return
        if not line.startswith(_TOOL_PREFIX) and len(self._first_lines) < _HELD_LINES_MAX:
            self._first_lines.append(line)
        if line in self._repeated_lines:
            return
        self._repeated_lines.clear()
        if line.startswith(WARNING_PREFIX):
            if len(self._error_lines) >= _ERROR_LINES_MAX:
                await self._flush()
            self._error_lines.append(line)
        elif line.startswith(_TOOL_PREFIX) and not DOCKERFILE_STEP.match(line):
            if self._error_lines:
                await self._flush()
            self._tool_lines.append(line)
        else:
            if not line.startswith("hostd: "):
                await self._flush()
            await self._report(line)

    async def _flush(self) -> None:
        """Report what was held back, because the build continues."""
        is_short = len(self._tool_lines) <= SHORT_OUTPUT_LINES
        lines = [*(self._tool_lines if is_short else ()), *self._error_lines]
        self._has_folded |= not is_short
        self._tool_lines.clear()
        self._error_lines.clear()
        for line in lines:
            await self._report(line)

    async def check(self, job: AppJob) -> None:
        """Report the rest of an ended job's log. Raises `AppBuildFailed` if it has failed."""
        lines = []
        if job.exit_status != 0:
            excerpt = without_library_frames([line.removeprefix(_TOOL_PREFIX) for line in self._tool_lines])
            lines = [_TOOL_PREFIX + line for line in excerpt[-FAILURE_LINES:]]
            self._has_folded |= len(lines) < len(self._tool_lines)
            self._tool_lines.clear()
        else:
            await self._flush()
        if self._has_folded:
            lines.append(f"       The whole build log: flynn -a {self._source.app.name} log -j {job.id}")
        for line in lines:
            await self._report(line)
        try:
            check_end(job)
        except AppBuildFailed:
            await self._flush()
            raise
        if job.exit_status != 0:
            raise self._take_error()
        self._repeated_lines = set(self._first_lines)
        self._first_lines.clear()
        self._has_folded = False

    def _take_error(self) -> AppBuildFailed:
        """Return the error that the job has printed, and complete each command in its hint with the push.

        The app's code can print such lines too. Their commands therefore stay text, and never become remedies.
        """
        push, lines = self._source.push_command, [line.removeprefix(WARNING_PREFIX) for line in self._error_lines]
        self._error_lines.clear()
        completed = [f"{line} && {push}" if push and _SUGGESTED_COMMAND.search(line) else line for line in lines]
        hint = "\n".join(completed) or "see the build's output"
        return AppBuildFailed("the build failed, so nothing was released", hint=hint, log=lines)


def check_end(job: AppJob) -> None:
    """Raise `AppBuildFailed` if something other than the build itself has ended its job."""
    if job.state == "failed":
        hint = SHORTAGE_HINT if job.error_code == MemoryShortage.code else "deploy again"
        raise AppBuildFailed(f"the build job could not be started: {job.error}", hint=hint)
    if job.error_code == JobEvicted.code:
        raise AppBuildFailed(f"the build was {job.error}", hint=f"nothing was released; {SHORTAGE_HINT}")
    if job.error_code == JobEvictedForDisk.code:
        hint = "nothing was released; as root on that node, `hostd df` shows what uses the disk"
        raise AppBuildFailed(f"the build was {job.error}", hint=hint)
    if job.exit_status == 137 and job.error_code == MemoryShortage.code:
        raise AppBuildFailed(f"the build ran {job.error}", hint=f"nothing was released; {SHORTAGE_HINT}")
    if job.exit_status == 137:
        hint = "if its output says that it ran out of memory: flynn limit set build memory=SIZE"
        raise AppBuildFailed("the build was killed", hint=hint)
