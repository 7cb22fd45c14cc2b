"""`flynn log`: show or follow the merged log of an app's jobs."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator
from contextlib import suppress

import click
import msgspec

from controller.cli import completion, output
from controller.cli.app import current_release
from controller.cli.options import json_option, parse_duration_s, parse_restore_time, with_app
from controller.cli.session import RECONNECT_TIMEOUT_S, WITHOUT_SECRETS, Session
from controller.model.endpoints.access_log import GET_ACCESS_LOG_SETTING, STREAM_ACCESS_LOG
from controller.model.endpoints.base import StreamEndpoint
from controller.model.endpoints.logs import STREAM_LOG
from discovery import clock
from discovery.kit.cli import CliCommand, WholeNumber
from discovery.wire.errors import Invalid, Unavailable
from hostd.types.logs import LogLine, LogPeriod

DEFAULT_FOLLOW_LINES = 20
STDERR_STREAM = 2


@click.command("log", cls=CliCommand, example="flynn log -f -t web")
@click.option("--access", "is_access", is_flag=True, help="Show HTTP requests instead. See `flynn access-log`.")
@click.option("-f", "--follow", "--tail", "follow", is_flag=True, help="Keep printing new lines.")
@click.option("-j", "--job", metavar="JOB", shell_complete=completion.jobs, help="Only this job.")
@click.option(
    "-n",
    "--lines",
    metavar="N",
    type=WholeNumber(0),
    help=f"Only the last N lines. Default: all, or {DEFAULT_FOLLOW_LINES} with -f and without --since.",
)
@click.option("-r", "--raw", "is_raw", is_flag=True, help="Omit the timestamp and the job.")
@click.option("--since", metavar="TIME", help="Only lines from TIME: an age such as 2h, or an ISO 8601 time.")
@click.option("--until", metavar="TIME", help="Only lines before TIME.")
@click.option("-s", "--split-stderr", is_flag=True, help="Write the jobs' stderr to stderr.")
@click.option("-t", "--type", "process_type", metavar="TYPE", help="Only this process type (`run` for one-off jobs).")
@json_option
@with_app
def log(
    session: Session,
    *,
    is_access: bool,
    follow: bool,
    job: str | None,
    lines: int | None,
    is_raw: bool,
    since: str | None,
    until: str | None,
    split_stderr: bool,
    process_type: str | None,
    is_json: bool,
) -> None:
    """Show or follow an app's log.

    Times are in UTC. --json prints one object per line.
    """
    period = LogPeriod(_parse_time_ms(since), _parse_time_ms(until))
    if 0 < period.until_ms <= period.since_ms:
        raise Invalid("--since is not before --until", hint="for example: flynn log --since 2h --until 1h")
    if is_access:
        if job or process_type is not None:
            raise Invalid("--access cannot be combined with --job or --type", hint="it shows the whole app's requests")
        if not session.send(GET_ACCESS_LOG_SETTING(session.app)).is_enabled:
            output.print_notice(f"the access log of {session.app} is off; turn it on with `flynn access-log on`")
    query = period.query() | ({"job": job} if job else {})
    if process_type is not None:
        query["type"] = "" if process_type == "run" else process_type  # One-off jobs have no type.
        if query["type"]:
            _warn_if_unknown(session, process_type)
    if lines is not None or (follow and since is None):
        query["lines"] = str(DEFAULT_FOLLOW_LINES if lines is None else lines)
    if follow:
        query["follow"] = "1"
    endpoint = STREAM_ACCESS_LOG if is_access else STREAM_LOG
    for line in filter(period.includes, _read_lines(session, endpoint, query)):  # An older controller ignores it.
        if is_json:
            text = msgspec.json.encode(line).decode()
        else:
            text = line.text if is_raw else f"{line_prefix(line, is_access=is_access)} {line.text}"
        print(text, file=sys.stderr if split_stderr and line.stream == STDERR_STREAM else sys.stdout, flush=follow)


def _parse_time_ms(text: str | None) -> int:
    """Parse a duration before now, or a time as `--at` takes it. Return 0 for an omitted option. Raises `Invalid`."""
    if text is None:
        return 0
    now_s, time_s = clock.now_s(), 0.0
    with suppress(Invalid):
        time_s, _ = parse_restore_time(text, now_s)
    with suppress(Invalid):
        time_s = now_s - (parse_duration_s(text) or 0)
    if time_s <= 0:
        hint = "use an age such as 15m, 2h or 3d, or a time such as 2026-11-23T08:15:00+01:00"
        raise Invalid(f"invalid time {text[:60]!r}", hint=hint)
    return int(time_s * 1000)


def _warn_if_unknown(session: Session, process_type: str) -> None:
    """Warn about a type that the current release lacks. It is not an error, because older jobs may have that type."""
    release = current_release(session, WITHOUT_SECRETS)
    if release and process_type not in release.processes:  # A database server has no current release.
        available_types = ", ".join(sorted({*release.processes, "run"}))
        output.print_notice(
            f"the current release has no process type {process_type!r}; available types: {available_types}"
        )


def _read_lines(
    session: Session, endpoint: StreamEndpoint[None, LogLine, str], query: dict[str, str]
) -> Iterator[LogLine]:
    """Yield log lines. When following, resume after a controller restart without losing or repeating a line."""
    last_sequence: dict[str, int] = {}
    deadline_s = math.inf  # Set at the first failure, because a log can be quiet for any length of time.
    while True:
        try:
            for line in session.client.stream(endpoint(session.app, query=query)):
                deadline_s = math.inf
                if not line.job_id:  # A notice from the controller.
                    output.print_notice(line.text)
                elif line.sequence > last_sequence.get(line.job_id, -1):
                    last_sequence[line.job_id] = line.sequence
                    yield line
            return
        except Unavailable:
            deadline_s = min(deadline_s, clock.monotonic_s() + RECONNECT_TIMEOUT_S)
            if "follow" not in query or not last_sequence or clock.monotonic_s() > deadline_s:
                raise
            time.sleep(0.5)
            query.pop("lines", None)  # Request the whole log. Lines that were already printed are skipped above.


def line_prefix(line: LogLine, *, is_access: bool) -> str:
    """Return `2026-11-23T08:18:38.123Z app[web.ID]:`. Messages from the platform have `flynn` instead of `app`."""
    if is_access:
        return f"{output.format_utc(line.timestamp)} router[{line.labels['node']}]:"
    source = "app" if line.stream else "flynn"
    process_type = line.labels.get("type")
    job = line.job_id if process_type is None else f"{process_type or 'run'}.{line.job_id}"
    return f"{output.format_utc(line.timestamp)} {source}[{job}]:"
