"""Shell completion callbacks for values that come from the configuration or the controller.

Every command imports this module, so each callback imports only the endpoint that it needs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

import click

from controller.cli.session import Session
from discovery.wire.errors import ServiceError

if TYPE_CHECKING:
    from controller.model.endpoints.base import JsonCall
    from controller.model.releases import Release

T = TypeVar("T")
REQUEST_TIMEOUT_S = 1.5
"""The timeout of a completion request. It is short because the request blocks the shell."""


def _completer(
    candidates: Callable[[Session], Iterable[str]],
) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Turn a function that lists candidates into a `shell_complete` callback. Errors yield no candidates."""

    @functools.wraps(candidates)
    def complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
        try:
            return sorted(value for value in candidates(Session.from_context(ctx)) if value.startswith(incomplete))
        except ServiceError:
            return []

    return complete


def _get(session: Session, call: JsonCall[T]) -> T:
    session.client.http.timeout_s = REQUEST_TIMEOUT_S
    return session.client.send(call)


def _release(session: Session) -> Release:
    from controller.model.endpoints.releases import GET_CURRENT_RELEASE

    return _get(session, GET_CURRENT_RELEASE(session.app))


def _job_ids(session: Session) -> list[str]:
    from controller.model.endpoints.jobs import LIST_JOBS

    return [job.id for job in _get(session, LIST_JOBS(session.app))]


@_completer
def clusters(session: Session) -> Iterable[str]:
    """Complete the name of a configured cluster."""
    return [cluster.name for cluster in session.config.clusters]


@_completer
def apps(session: Session) -> Iterable[str]:
    """Complete an app name."""
    from controller.model.endpoints.apps import LIST_APPS

    return [app.name for app in _get(session, LIST_APPS())]


@_completer
def jobs(session: Session) -> Iterable[str]:
    """Complete the ID of an active job."""
    return _job_ids(session)


@_completer
def types_and_jobs(session: Session) -> Iterable[str]:
    """Complete a process type or the ID of an active job."""
    return [*_release(session).processes, *_job_ids(session)]


@_completer
def resources(session: Session) -> Iterable[str]:
    """Complete the name of one of the app's resources."""
    from controller.model.endpoints.resources import LIST_APP_RESOURCES

    return [resource.name for resource in _get(session, LIST_APP_RESOURCES(session.app))]


@_completer
def process_types(session: Session) -> Iterable[str]:
    """Complete a process type of the current release."""
    return _release(session).processes


@_completer
def scale_assignments(session: Session) -> Iterable[str]:
    """Complete `TYPE=`."""
    return [f"{process_type}=" for process_type in _release(session).processes]


@_completer
def env_keys(session: Session) -> Iterable[str]:
    """Complete the name of an environment variable."""
    return _release(session).env


@_completer
def env_assignments(session: Session) -> Iterable[str]:
    """Complete `KEY=`."""
    return [f"{key}=" for key in _release(session).env]
