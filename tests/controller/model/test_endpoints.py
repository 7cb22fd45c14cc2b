"""Endpoint definitions build correct requests, and mypy rejects code that does not match them.

tests/test_static_checks.py runs mypy on this file. It reports each `type: ignore` whose line has no such error.
"""

from __future__ import annotations

import importlib
import pkgutil
from typing import assert_type, get_args

import pytest

from controller.cli.session import Session
from controller.client.asynchronous import ControllerClient
from controller.model import endpoints as definitions
from controller.model.apps import App, NewApp
from controller.model.endpoints.base import EndpointDefinition
from controller.model.endpoints.jobs import ATTACH_JOB, GET_JOB, LIST_JOBS, RUN_JOB, STOP_JOB, WATCH_JOB
from controller.model.jobs import AppJob, NewJob
from controller.server.api.app import ENDPOINTS
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from discovery.wire.errors import Invalid


async def callers_that_mypy_rejects(client: ControllerClient, session: Session, job: NewJob, app: App) -> None:
    assert_type(await client.send(RUN_JOB("shop", body=job)), AppJob)
    assert_type(await anext(client.stream(WATCH_JOB("shop", "job"))), AppJob)
    assert_type(session.send(LIST_JOBS("shop")), list[AppJob])
    assert_type(session.send(STOP_JOB("shop", "job")), None)

    RUN_JOB("shop", body=NewApp())  # type: ignore[arg-type]
    RUN_JOB("shop")  # type: ignore[call-arg]
    LIST_JOBS("shop", body=job)  # type: ignore[call-overload]
    GET_JOB("shop")  # type: ignore[call-overload]
    LIST_JOBS("shop", "job")  # type: ignore[call-overload]
    LIST_JOBS(app)  # type: ignore[call-overload]
    ATTACH_JOB("shop")  # type: ignore[call-arg]
    app = session.send(GET_JOB("shop", "job"))  # type: ignore[assignment]
    await client.send(WATCH_JOB("shop", "job"))  # type: ignore[arg-type]
    client.stream(LIST_JOBS("shop"))  # type: ignore[arg-type]


def handlers_that_mypy_rejects(endpoints: EndpointGroup, job: AppJob, app: App) -> None:
    @endpoints.add(RUN_JOB)  # type: ignore[arg-type]
    async def wrong_body(request: ApiRequest[NewApp]) -> AppJob:
        return job

    @endpoints.add(RUN_JOB)  # type: ignore[arg-type]
    async def wrong_response(request: ApiRequest[NewJob]) -> App:
        return app

    @endpoints.add(STOP_JOB)  # type: ignore[arg-type]
    async def undeclared_response(request: ApiRequest[None]) -> AppJob:
        return job

    @endpoints.add(WATCH_JOB)  # type: ignore[arg-type]
    async def wrong_event_type(request: ApiRequest[None]) -> SentEvents[App]:
        return SentEvents()

    @endpoints.add(WATCH_JOB)
    async def wrong_events(request: ApiRequest[None]) -> SentEvents[AppJob]:
        return await request.send_events(request.backend.deployments.watch_events("id"))  # type: ignore[arg-type]


def test_each_definition_has_one_handler_and_a_type_for_each_placeholder() -> None:
    names = [module.name for module in pkgutil.iter_modules(definitions.__path__, f"{definitions.__name__}.")]
    values = [value for name in names for value in vars(importlib.import_module(name)).values()]
    defined = {value for value in values if isinstance(value, EndpointDefinition)}
    served = sorted((endpoint.method, endpoint.path) for endpoint in ENDPOINTS)
    assert sorted((endpoint.method, endpoint.path.template) for endpoint in defined) == served
    for path in (endpoint.path for endpoint in defined):
        assert len(get_args(vars(path)["__orig_class__"])) == path.template.count("{"), path.template


def test_arguments_cannot_change_the_path_or_the_query() -> None:
    call = ATTACH_JOB("../keys?", "{app}", query={"logs": "1&a=b"})
    assert call.target == "/apps/..%2Fkeys%3F/jobs/%7Bapp%7D/attach?logs=1%26a%3Db"
    with pytest.raises(Invalid):
        STOP_JOB("shop", "..")


def test_undeclared_query_parameter_is_a_programming_error() -> None:
    with pytest.raises(TypeError, match="no query parameter ended"):
        LIST_JOBS("shop", query={"ended": ""})
