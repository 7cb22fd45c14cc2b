"""Shell completion callbacks for values that come from the configuration or the controller."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import TypeVar

import click
import msgspec

from controller.cli.session import Session
from discovery.wire.errors import ServiceError

T = TypeVar("T")
REQUEST_TIMEOUT_S = 1.5
"""The timeout of a completion request. It is short because the request blocks the shell."""


class _CompletionFields(msgspec.Struct, frozen=True):
    """The fields of API objects that completion uses. Importing `controller.model` would delay it."""

    id: str = ""
    name: str = ""
    env: dict[str, str] = {}
    processes: dict[str, object] = {}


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


def _get(session: Session, path: str, into: type[T]) -> T:
    session.client.timeout_s = REQUEST_TIMEOUT_S
    return session.client.request("GET", path, into=into)


def _release(session: Session) -> _CompletionFields:
    return _get(session, session.app_path("release"), _CompletionFields)


@_completer
def clusters(session: Session) -> Iterable[str]:
    """Complete the name of a configured cluster."""
    return [cluster.name for cluster in session.config.clusters]


@_completer
def apps(session: Session) -> Iterable[str]:
    """Complete an app name."""
    return [app.name for app in _get(session, "/apps", list[_CompletionFields])]


@_completer
def jobs(session: Session) -> Iterable[str]:
    """Complete the ID of an active job."""
    return [job.id for job in _get(session, session.app_path("jobs"), list[_CompletionFields])]


@_completer
def types_and_jobs(session: Session) -> Iterable[str]:
    """Complete a process type or the ID of an active job."""
    active_jobs = _get(session, session.app_path("jobs"), list[_CompletionFields])
    return [*_release(session).processes, *(job.id for job in active_jobs)]


@_completer
def resources(session: Session) -> Iterable[str]:
    """Complete the name of one of the app's resources."""
    return [resource.name for resource in _get(session, session.app_path("resources"), list[_CompletionFields])]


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
