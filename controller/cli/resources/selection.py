"""Find the resource that a command line refers to."""

from __future__ import annotations

import re
from dataclasses import dataclass

from controller.cli.session import Session
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.resources import GET_RESOURCE, LIST_APP_RESOURCES
from controller.model.errors import ResourceNotFound
from controller.model.resources import ResourceInfo
from discovery.wire.errors import Invalid

_VARIABLE_PATTERN = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,99}")
_RESOURCE_NAME_PATTERN = re.compile(r"[a-z0-9]+(-[a-z0-9]+)+")
_LIST_HINT = "`flynn resource` lists the app's resources"


@dataclass(frozen=True)
class DatabaseEngine:
    """The provider properties that the commands need. The providers' own modules take too long to import."""

    provider: str
    command: str
    title: str
    variable: str
    console: str = "console"
    has_atomic_replace: bool = False


ENGINES = {
    engine.provider: engine
    for engine in (
        DatabaseEngine("postgres", "pg", "PostgreSQL", "DATABASE_URL", "psql", has_atomic_replace=True),
        DatabaseEngine("redis", "redis", "Valkey (Redis)", "REDIS_URL"),
        DatabaseEngine("mysql", "mysql", "MariaDB (MySQL)", "DATABASE_URL"),
    )
}


def parse_url_variable(text: str) -> str:
    """Convert `CACHE`, `cache` or `CACHE_URL` to `CACHE_URL`. Raises `Invalid`."""
    if not _VARIABLE_PATTERN.fullmatch(text):
        raise Invalid(f"invalid variable name {text[:100]!r}", hint="use a name such as CACHE, which sets CACHE_URL")
    return text.upper().removesuffix("_URL") + "_URL"


def app_name(session: Session) -> str:
    """Return the name of the selected app, which may have been selected by its ID."""
    return session.send(GET_APP(session.app)).name


def find_resource(session: Session, reference: str | None, provider: str = "") -> ResourceInfo:
    """Return a resource by its name, or one of the app's by its variable or provider.

    Without a `reference`, return the app's default resource. `provider` restricts the choice.
    Raises `ResourceNotFound`, or `Invalid` if the choice is ambiguous.
    """
    if reference is not None and _RESOURCE_NAME_PATTERN.fullmatch(reference):
        resource = session.send(GET_RESOURCE(reference))
    else:
        resources = session.send(LIST_APP_RESOURCES(session.app))
        name = app_name(session)
        attached = {item.attachments[name]: item for item in resources if name in item.attachments}
        if reference is None or reference in ENGINES:
            resource = _default_resource(attached, reference or provider, name, has_option=bool(provider))
        elif (variable := parse_url_variable(reference)) in attached:
            resource = attached[variable]
        else:
            message = f"{name} has no resource named {reference!r}, and none that sets {variable}"
            raise ResourceNotFound(message, hint=_LIST_HINT)
    if provider not in ("", resource.provider):
        raise Invalid(f"{resource.name} is a {resource.provider} resource, not {provider}", hint=_LIST_HINT)
    return resource


def _default_resource(
    by_variable: dict[str, ResourceInfo], provider: str, app: str, *, has_option: bool
) -> ResourceInfo:
    candidates = {variable: item for variable, item in by_variable.items() if provider in ("", item.provider)}
    kind = f"{provider} resource".strip()
    if not candidates:
        raise ResourceNotFound(f"{app} has no {kind}", hint=f"add one: flynn resource add {provider or 'postgres'}")
    if len(candidates) == 1:
        return next(iter(candidates.values()))
    if provider and ENGINES[provider].variable in candidates:
        return candidates[ENGINES[provider].variable]
    choices = ", ".join(f"{item.name} ({variable})" for variable, item in sorted(candidates.items()))
    how = "with -r and" if has_option else "by"
    raise Invalid(f"{app} has more than one {kind}", hint=f"select one {how} its name or variable: {choices}")
