"""The alert channels."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.alerts import NewAlertChannel
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    LIST_ALERT_CHANNELS,
    LIST_PROBLEMS,
    REMOVE_ALERT_CHANNEL,
    SEND_TEST_ALERT,
)
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest

pages = PageGroup()


@pages.add("GET", "/alerts", Permission.ALERT_READ)
async def show_alerts(request: PageRequest) -> Response:
    channels = await request.api.send(LIST_ALERT_CHANNELS())
    problems = await request.api.send(LIST_PROBLEMS())
    return request.render("cluster/alerts.html", channels=channels, problems=problems)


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
