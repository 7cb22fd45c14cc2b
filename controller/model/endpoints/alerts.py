"""Endpoints for the current problems and the alert channels."""

from __future__ import annotations

from controller.model.alerts import AlertChannelInfo, NewAlertChannel, NewSilence, Problem
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from hostd.types.conditions import Silence

LIST_PROBLEMS = JsonEndpoint("GET", UrlPath[()]("/problems"), Permission.APP_LIST, response=list[Problem])
LIST_APP_PROBLEMS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/problems"), Permission.EVENT_READ, response=list[Problem]
)
LIST_ALERT_CHANNELS = JsonEndpoint(
    "GET", UrlPath[()]("/alert-channels"), Permission.ALERT_READ, response=list[AlertChannelInfo]
)
ADD_ALERT_CHANNEL = JsonEndpoint(
    "POST", UrlPath[()]("/alert-channels"), Permission.ALERT_WRITE, body=NewAlertChannel, response=AlertChannelInfo
)
SEND_TEST_ALERT = JsonEndpoint("POST", UrlPath[str]("/alert-channels/{name}/test"), Permission.ALERT_WRITE)
REMOVE_ALERT_CHANNEL = JsonEndpoint("DELETE", UrlPath[str]("/alert-channels/{name}"), Permission.ALERT_WRITE)
LIST_SILENCES = JsonEndpoint("GET", UrlPath[()]("/silences"), Permission.ALERT_READ, response=list[Silence])
ADD_SILENCE = JsonEndpoint("POST", UrlPath[()]("/silences"), Permission.ALERT_WRITE, body=NewSilence, response=Silence)
REMOVE_SILENCE = JsonEndpoint("DELETE", UrlPath[str]("/silences/{name}"), Permission.ALERT_WRITE)
