"""The alert channels and silences."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.alerts import NewAlertChannel, NewSilence
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    ADD_SILENCE,
    LIST_ALERT_CHANNELS,
    LIST_PROBLEMS,
    LIST_SILENCES,
    REMOVE_ALERT_CHANNEL,
    REMOVE_SILENCE,
    SEND_TEST_ALERT,
)
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest
from discovery.wire.errors import Invalid

_SILENCE_DURATIONS_S = {"1 hour": 3600, "4 hours": 4 * 3600, "1 day": 86400, "7 days": 7 * 86400}

pages = PageGroup()


@pages.add("GET", "/alerts", Permission.ALERT_READ)
async def show_alerts(request: PageRequest) -> Response:
    channels = await request.api.send(LIST_ALERT_CHANNELS())
    problems = await request.api.send(LIST_PROBLEMS())
    silences = await request.api.send(LIST_SILENCES())
    durations = [(label, label) for label in _SILENCE_DURATIONS_S]
    return request.render(
        "cluster/alerts.html", channels=channels, problems=problems, silences=silences, durations=durations
    )


@pages.add("POST", "/alerts", Permission.ALERT_WRITE)
async def add_channel(request: PageRequest) -> Response:
    new = NewAlertChannel(
        name=request.text("name"),
        url=request.text("url") or f"{request.text('scheme')}://{request.text('server')}",
        recipients=tuple(request.text("recipients").replace(",", " ").split()),
        sender=request.text("sender"),
        username=request.text("username"),
        password=request.form.get("password", ""),
        ca_pem=request.text("ca_pem"),
        skips_test=bool(request.text("skips_test")),
    )
    channel = await request.api.send(ADD_ALERT_CHANNEL(body=new))
    notice = f"Channel {channel.name} added." + ("" if new.skips_test else " It accepted a test message.")
    if channel.signing_secret:
        return request.render("cluster/signing_secret.html", secret=channel.signing_secret, message=notice)
    return request.redirect("/alerts", notice)


@pages.add("POST", "/alerts/{name}/test", Permission.ALERT_WRITE)
async def send_test_alert(request: PageRequest) -> Response:
    await request.api.send(SEND_TEST_ALERT(request.http.path["name"]))
    return request.redirect("/alerts", "The channel accepted a test message.")


@pages.add("POST", "/alerts/{name}/remove", Permission.ALERT_WRITE)
async def remove_channel(request: PageRequest) -> Response:
    await request.api.send(REMOVE_ALERT_CHANNEL(request.http.path["name"]))
    return request.redirect("/alerts", "Channel removed.")


@pages.add("POST", "/silences", Permission.ALERT_WRITE)
async def add_silence(request: PageRequest) -> Response:
    if (duration_s := _SILENCE_DURATIONS_S.get(request.text("duration"))) is None:
        raise Invalid("the silence has no valid duration", hint="choose one from the list")
    app, node, kind = (request.text(name) for name in ("app", "node", "kind"))
    new = NewSilence(reason=request.text("reason"), duration_s=duration_s, app=app, node=node, kind=kind)
    silence = await request.api.send(ADD_SILENCE(body=new))
    return request.redirect("/alerts", f"Silence added for {silence.scope}.")


@pages.add("POST", "/silences/{name}/remove", Permission.ALERT_WRITE)
async def remove_silence(request: PageRequest) -> Response:
    await request.api.send(REMOVE_SILENCE(request.http.path["name"]))
    return request.redirect("/alerts", "Silence removed.")
