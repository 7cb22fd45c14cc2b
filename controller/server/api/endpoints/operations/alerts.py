"""Handlers for the current problems and the alert channels."""

from __future__ import annotations

import secrets

from controller.model.alerts import AlertChannelInfo, NewAlertChannel, NewSilence, Problem
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    ADD_SILENCE,
    LIST_ALERT_CHANNELS,
    LIST_APP_PROBLEMS,
    LIST_PROBLEMS,
    LIST_SILENCES,
    REMOVE_ALERT_CHANNEL,
    REMOVE_SILENCE,
    SEND_TEST_ALERT,
)
from controller.model.permissions import Permission
from controller.model.problem_kinds import PROBLEM_KINDS
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.cluster_status import current_problems, problems_of_apps
from discovery import clock
from discovery.wire.errors import Conflict, Invalid, NotFound
from hostd.silences import put_silence
from hostd.tables import NODES, SILENCES
from hostd.types.conditions import Silence, node_cause

SILENCES_MAX = 100

endpoints = EndpointGroup()


@endpoints.add(LIST_PROBLEMS)
async def list_problems(request: ApiRequest[None]) -> list[Problem]:
    """List the current problems that the caller may see, the critical ones first."""
    problems = await current_problems(request.backend.store, request.backend.failing_tasks())
    if not problems or request.can(Permission.NODE_READ, None):
        return problems
    apps = [app for app in await request.backend.store.apps() if request.can(Permission.EVENT_READ, app)]
    return await problems_of_apps(request.backend.store, problems, apps)


@endpoints.add(LIST_APP_PROBLEMS)
async def list_app_problems(request: ApiRequest[None]) -> list[Problem]:
    """List an app's current problems, the critical ones first."""
    return await problems_of_apps(request.backend.store, await current_problems(request.backend.store), [request.app])


@endpoints.add(LIST_ALERT_CHANNELS)
async def list_alert_channels(request: ApiRequest[None]) -> list[AlertChannelInfo]:
    """List the alert channels, without their secrets."""
    return await request.backend.alert_channels.describe_all()


@endpoints.add(ADD_ALERT_CHANNEL)
async def add_alert_channel(request: ApiRequest[NewAlertChannel]) -> AlertChannelInfo:
    """Send a test message to a new alert channel, and add the channel if it accepts the message."""
    return await request.backend.alert_channels.add(request.body)


@endpoints.add(SEND_TEST_ALERT)
async def send_test_alert(request: ApiRequest[None]) -> None:
    """Send a test message to an alert channel."""
    await request.backend.alert_channels.test(request.http.path["name"])


@endpoints.add(REMOVE_ALERT_CHANNEL)
async def remove_alert_channel(request: ApiRequest[None]) -> None:
    """Remove an alert channel and its undelivered messages."""
    await request.backend.alert_channels.remove(request.http.path["name"])


@endpoints.add(LIST_SILENCES)
async def list_silences(request: ApiRequest[None]) -> list[Silence]:
    """List the silences of users and of planned work, beginning with the one that expires first."""
    silences = (await SILENCES.list(request.backend.store.raw)).readable.values()
    return sorted((item for item in silences if item.expires_at > clock.now_s()), key=lambda item: item.expires_at)


@endpoints.add(ADD_SILENCE)
async def add_silence(request: ApiRequest[NewSilence]) -> Silence:
    """Send no new alerts about the matching problems for some time. They are still listed."""
    new, store = request.body, request.backend.store
    if not new.reason.strip() or not new.reason.isprintable():
        raise Invalid("a silence needs a reason of one line", hint="say what is being done, for other operators")
    if new.kind and new.kind not in PROBLEM_KINDS:
        raise Invalid(f"{new.kind!r} is not a kind of problem", hint=f"use one of {', '.join(sorted(PROBLEM_KINDS))}")
    if new.node and await store.raw.get(NODES.key(new.node)) is None:
        raise NotFound(f"node {new.node!r} not found", hint="run `flynn node` to list the nodes")
    if sum(not silence.work for silence in (await SILENCES.list(store.raw)).readable.values()) >= SILENCES_MAX:
        raise Conflict(f"there are already {SILENCES_MAX} silences", hint="remove one first")
    silence = Silence(
        id=secrets.token_hex(4),
        reason=new.reason,
        app=(await store.app(new.app)).name if new.app else "",
        kind=new.kind,
        cause=node_cause(new.node) if new.node else "",
        created_by=request.audit.actor,
    )
    request.audit.details |= {"silence": silence.id, "scope": silence.scope, "duration_s": f"{new.duration_s:g}"}
    return await put_silence(store.raw, silence, new.duration_s)


@endpoints.add(REMOVE_SILENCE)
async def remove_silence(request: ApiRequest[None]) -> None:
    """End a silence. The problems that it covered are reported if they persist."""
    id = request.http.path["name"]
    if not await SILENCES.delete(request.backend.store.raw, id):
        raise NotFound(f"silence {id[:80]!r} not found", hint="run `flynn alert silence` to list the silences")
