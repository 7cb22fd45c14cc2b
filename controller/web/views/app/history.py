"""An app's history as a time line, and forking the app from a time on it."""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from functools import reduce

from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from controller.model.changes import Change
from controller.model.endpoints.apps import LIST_APP_STATUSES
from controller.model.endpoints.changes import GET_CHANGE
from controller.model.endpoints.forks import CREATE_FORK, GET_FORK, PLAN_FORK
from controller.model.forks import FORK_KIND, FORK_USERNAME, NewFork
from controller.model.history import AppTimeline, EntryKind, TimelineEvent, TimeSpan, nearest_times
from controller.model.names import parse_app_name
from controller.model.permissions import Permission
from controller.model.resources import RETENTION_S
from controller.web.changes import output_of, stream_change
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.recovery import load_timelines, parse_past_time, undoable_switch_at
from discovery import clock
from discovery.wire.errors import Forbidden, NotFound

ROWS_SHOWN_MAX = 40
CHART_S = 2 * RETENTION_S
_LANES = {
    "Deploys": (EntryKind.RELEASE,),
    "Data switches": (EntryKind.DATABASE, EntryKind.VOLUME, EntryKind.RESTORE),
    "Backups": ("backup",),
}

pages = PageGroup()


@dataclass(frozen=True)
class HistoryRow:
    """One event, or consecutive backups, newest first. `before_at` is the time to offer, or 0."""

    events: list[TimelineEvent]
    before_at: int


@dataclass(frozen=True, kw_only=True)
class HistoryChart:
    """The time line. Positions are percentages of its width.

    Attributes:
        ticks: The times on the axis, by position.
        bars: The spans, by position and width.
        marks: For each lane, the newest event at each position.
    """

    ticks: dict[int, float]
    bars: dict[tuple[float, float], TimeSpan]
    marks: dict[str, dict[float, TimelineEvent]]


def rows_of(timeline: AppTimeline) -> list[HistoryRow]:
    """Return the events newest first, with consecutive backups in one row."""
    rows: list[HistoryRow] = []
    is_migrating = False
    for event in timeline.events:
        if rows and event.kind == rows[-1].events[0].kind == "backup":
            rows[-1].events.insert(0, event)
            continue
        before_at = math.ceil(event.at) - 1
        is_restorable = any(span.first_at <= before_at <= span.last_at for span in timeline.spans)
        # Just before such a deploy, the old code ran on the migrated schema. The migration's start is offered instead.
        follows_migration = is_migrating and event.kind in (EntryKind.MIGRATION_END, EntryKind.RELEASE)
        is_offered = is_restorable and event.kind != "backup" and not follows_migration
        rows.append(HistoryRow([event], before_at if is_offered else 0))
        if event.kind in (EntryKind.MIGRATION_START, EntryKind.RELEASE):
            is_migrating = event.kind == EntryKind.MIGRATION_START
    return rows[::-1]


def merged(timelines: Mapping[str, AppTimeline]) -> AppTimeline:
    """Combine the time lines of a project's apps, given by name. A time is restorable if it is for all of them."""
    if len(timelines) == 1:
        (timeline,) = timelines.values()
        return timeline
    # Each app that uses a database lists its backups. The text of a backup names the database, so it needs no app.
    events = {
        event if event.kind == "backup" else replace(event, text=f"{name}: {event.text}"): None
        for name, timeline in timelines.items()
        for event in timeline.events
    }
    spans = reduce(_common_spans, [timeline.spans for timeline in timelines.values()]) if timelines else ()
    return AppTimeline(events=tuple(sorted(events, key=lambda event: event.at)), spans=spans)


def _common_spans(left: tuple[TimeSpan, ...], right: tuple[TimeSpan, ...]) -> tuple[TimeSpan, ...]:
    overlaps = (TimeSpan(max(a.first_at, b.first_at), min(a.last_at, b.last_at)) for a in left for b in right)
    return tuple(span for span in overlaps if span.first_at <= span.last_at)


def chart_of(timeline: AppTimeline, now_at: float) -> HistoryChart:
    """Lay out the time since the first event, but at least a minute and at most `CHART_S`."""
    first_at = min((event.at for event in timeline.events), default=now_at)
    length_s = min(max(now_at - first_at, 60), CHART_S)
    start_at = now_at - length_s

    def position(time_at: float) -> float:
        return round(min(max(100 * (time_at - start_at) / length_s, 0), 100), 1)

    spans = [span for span in timeline.spans if span.last_at >= start_at]
    events = [event for event in timeline.events if event.at >= start_at]
    return HistoryChart(
        ticks={percent: start_at + length_s * percent / 100 for percent in range(0, 101, 25)},
        bars={(position(span.first_at), position(span.last_at) - position(span.first_at)): span for span in spans},
        marks={lane: {position(e.at): e for e in events if e.kind in kinds} for lane, kinds in _LANES.items()},
    )


@pages.add("GET", "/apps/{app}/history", Permission.RESOURCE_LIST)
async def show_history(request: PageRequest) -> Response:
    """The page is not live, because the spans are expensive to compute."""
    timeline = merged(await load_timelines(request))
    rows = rows_of(timeline)
    return request.render(
        "app/history.html",
        chart=chart_of(timeline, clock.now_s()),
        spans=timeline.spans,
        rows=rows[: None if "all" in request.http.query else ROWS_SHOWN_MAX],
        switched_at=undoable_switch_at([timeline]),
        event_count=len(timeline.events),
        has_more_rows=len(rows) > ROWS_SHOWN_MAX and "all" not in request.http.query,
    )


def _new_fork(request: PageRequest, *, allows_partial: bool) -> NewFork:
    return NewFork(
        name=parse_app_name(request.text("name")),
        is_from_backup=True,
        target_at=parse_past_time(request.text("at")),
        allows_partial=allows_partial or UNSET,
        request_id=request.text("request_id"),
    )


@pages.add("POST", "/apps/{app}/history/plan", Permission.FORK_WRITE)
async def plan_fork(request: PageRequest) -> Response:
    """Show the plan even if it has missing parts. Its form then asks the user to accept that."""
    new = _new_fork(request, allows_partial=True)
    plans = await request.api.send(PLAN_FORK(request.app.id, body=new))
    partial_plans = [plan for plan in plans if any(part.problem for part in plan.parts)]
    return request.render(
        "app/fork_plan.html",
        new=new,
        plans=plans,
        hints={plan.app: nearest_times(plan.spans, new.target_at) for plan in partial_plans},
        request_id=secrets.token_hex(16),
    )


@pages.add("POST", "/apps/{app}/history/forks", Permission.FORK_WRITE)
async def create_fork(request: PageRequest) -> Response:
    new = _new_fork(request, allows_partial=bool(request.text("allows_partial")))
    change = await request.api.send(CREATE_FORK(request.app.id, body=new))
    return request.redirect(fill_path("/apps/{}/history/forks/{}/{}", request.app.name, new.name, change.id))


async def _find_change(request: PageRequest) -> Change:
    change = await request.api.send(GET_CHANGE(request.http.path["change"]))
    if change.kind != FORK_KIND:
        raise NotFound("This change does not create a fork.", hint="`flynn change` lists the recent changes.")
    return change


@pages.add("GET", "/apps/{app}/history/forks/{name}/{change}", Permission.FORK_WRITE)
async def show_fork_progress(request: PageRequest) -> Response:
    change, name = await _find_change(request), request.http.path["name"]
    statuses = await request.api.send(LIST_APP_STATUSES()) if change.state == "succeeded" else []
    fork_ids = [app.id for app in statuses if (app.name, app.parent_id) == (name, request.app.id)]
    return request.render(
        "app/fork_progress.html",
        change=change,
        name=name,
        copies=[app for app in statuses if app.fork and app.fork.id in fork_ids],
        output=await output_of(request, change),
    )


@pages.add("GET", "/apps/{app}/history/forks/{name}/{change}/output", Permission.FORK_WRITE, kind="stream")
async def stream_fork_output(request: PageRequest) -> Response:
    return await stream_change(request, await _find_change(request))


@pages.add("POST", "/apps/{app}/fork/password", Permission.SECRET_READ)
async def reveal_fork_password(request: PageRequest) -> Response:
    """The controller records this in the audit log."""
    fork = await request.api.send(GET_FORK(request.app.id))
    if not fork.password:
        raise Forbidden(f"you may not see the password of {fork.name}", hint="it needs access to all its apps' secrets")
    return request.render("app/fork_password.html", username=FORK_USERNAME, password=fork.password)
