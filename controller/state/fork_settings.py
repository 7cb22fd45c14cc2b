"""Derive the settings of a fork from those of its originals. All functions are pure."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import (
    COMPOSE_PROJECT_META_KEY,
    COMPOSE_SERVICE_META_KEY,
    LEGACY_BRANCH_META_KEY,
    LEGACY_PARENT_META_KEY,
    App,
    Link,
)
from controller.model.forks import FORK_USERNAME, ForkOrigin, ForkSettings
from controller.model.grants import shared_names
from controller.model.names import APP_NAME_LENGTH_MAX, parse_app_name, service_name
from controller.model.projects import COPY_PROJECT_PREFIX
from controller.model.releases import (
    BUILD_ENV_META_KEY,
    LAUNCHER_COMMAND,
    OWN_KEYS,
    RESOURCE_REFERENCE,
    TEAM_REFERENCE,
    NewRelease,
)
from controller.state import ownership
from router.settings import basic_auth_digest
from router.types import BasicAuthUser, Route

BUILD_VARIABLES = (
    "APP_BASE",
    "APP_JSON_PATH",
    "APTFILE_PACKAGES",
    "BUILDPACK_URL",
    "BUILD_NODE_VERSION",
    "BUILD_PYTHON_VERSION",
    "DISABLE_ASSET_BUILD",
    "DISABLE_COLLECTSTATIC",
    "DOCKERFILE_ARGS",
    "DOCKERFILE_CONTEXT",
    "DOCKERFILE_PATH",
    "DOCKERFILE_TARGET",
    "PORT",
    "SLUGIGNORE",
    "STATICFILE_ROOT",
)
"""They select the build and the port, so a fork gets them by default."""


@dataclass(frozen=True, kw_only=True)
class Selection:
    """Which of an original's variables, files and schedules a fork gets. `NewFork` describes the lists.

    Attributes:
        passes_all: Whether it gets those that are not in `kept`.
        shared_names: The shared variables that it may have. A variable that contains any other is left out.
    """

    passes_all: bool
    values: Mapping[str, str] = field(default_factory=dict)
    kept: Collection[str] = ()
    omitted: Collection[str] = ()
    shared_names: Collection[str] = ()

    def passes(self, name: str) -> bool:
        """Return whether the fork gets an item that holds no shared value."""
        if name in self.omitted:
            return False
        return self.passes_all or name in self.kept or name.startswith(self._prefixes)

    def selected_env(self, env: Mapping[str, str]) -> dict[str, str]:
        """Return the fork's version of some variables."""
        return {
            name: self.values.get(name, value)
            for name, value in env.items()
            if name in self.values or self._passes_variable(name, value)
        }

    def _passes_variable(self, name: str, value: str) -> bool:
        if name in self.omitted or shared_names_in(value).difference(self.shared_names):
            return False
        return self.passes(name) or name in BUILD_VARIABLES or _describes_the_fork(value)

    @cached_property
    def _prefixes(self) -> tuple[str, ...]:
        return tuple(pattern.removesuffix("*") for pattern in self.kept if pattern.endswith("*"))


def shared_names_in(value: str) -> set[str]:
    """Return the shared variables that a value refers to."""
    return shared_names(TEAM_REFERENCE.findall(value))


def _describes_the_fork(value: str) -> bool:
    """Return whether a value is only a reference to the app's own resource or URL, and so reveals nothing."""
    own_reference = TEAM_REFERENCE.fullmatch(value)
    return bool(RESOURCE_REFERENCE.fullmatch(value) or (own_reference and own_reference[1] in OWN_KEYS))


def copied_apps(originals: Sequence[App], ids: Sequence[str], name: str, origin: ForkOrigin, now_s: float) -> list[App]:
    """Return the copies of the originals. The first is named `name`, and the others after their services.

    Each gets `origin` with its own parent.
    """
    names = {app.name: _sibling_name(name, app) for app in originals} | {originals[0].name: parse_app_name(name)}
    return [
        App(
            id=id,
            name=names[app.name],
            meta=_copied_meta(app, name, origin.branch),
            deploy_timeout_s=app.deploy_timeout_s,
            links=tuple(_copied_link(link, names[app.name], names) for link in app.links or ()) or UNSET,
            team_id=app.team_id,
            networks=app.networks,  # A network's name has another meaning in each fork.
            fork=ForkSettings(id=ids[0], origin=replace(origin, parent_id=app.id)),
            grants=(),
            created_at=now_s,
            updated_at=now_s,
        )
        for app, id in zip(originals, ids, strict=True)
    ]


def _sibling_name(fork_name: str, original: App) -> str:
    service = original.meta.get(COMPOSE_SERVICE_META_KEY, original.name)
    name = "-".join([fork_name, *re.findall(r"[a-z0-9]+", service.lower())])
    if name == f"{fork_name}-{service}" and len(name) <= APP_NAME_LENGTH_MAX:
        return name
    suffix = hashlib.sha256(f"{fork_name}/{original.id}".encode()).hexdigest()[:6]
    return f"{name[: APP_NAME_LENGTH_MAX - len(suffix) - 1].rstrip('-')}-{suffix}"


def _copied_meta(original: App, fork_name: str, branch: str) -> dict[str, str]:
    """The copies of a project form a project of their own. No compose file can name it, because of the dots."""
    meta = {LEGACY_PARENT_META_KEY: original.id} | ({LEGACY_BRANCH_META_KEY: branch} if branch else {})
    if COMPOSE_PROJECT_META_KEY in original.meta:
        meta[COMPOSE_PROJECT_META_KEY] = COPY_PROJECT_PREFIX + fork_name
        meta[COMPOSE_SERVICE_META_KEY] = original.meta.get(COMPOSE_SERVICE_META_KEY, original.name)
    return meta


def _copied_link(link: Link, app_name: str, names: Mapping[str, str]) -> Link:
    """A link to another app stays, without a target. Otherwise DNS might resolve its host name to that app."""
    if not link.service:
        return link
    if target_name := names.get(ownership.service_owner(link.service)):
        return replace(link, service=ownership.renamed_service(link.service, target_name))
    return replace(link, service=service_name(app_name, "not-forked"))


def copied_release(
    app: App, source: NewRelease, source_app_id: str, selection: Selection, resource_urls: Mapping[str, str]
) -> NewRelease:
    """Return a release for the copy `app`. Each of the original's `resource_urls` becomes a reference to its copy."""

    def copied_env(env: Mapping[str, str]) -> dict[str, str]:
        for variable, url in resource_urls.items():
            env = {name: value.replace(url, "${{" + variable + "}}") for name, value in env.items()}
        return selection.selected_env(env)

    processes = {
        type: replace(
            ownership.copied_process(process, source_app_id, app),
            env=copied_env(process.env),
            files=tuple(file for file in process.files or () if selection.passes(file.path)) or UNSET,
        )
        for type, process in source.processes.items()
    }
    env = copied_env({name: value for name, value in source.env.items() if name not in resource_urls})
    meta = {key: value for key, value in source.meta.items() if key != BUILD_ENV_META_KEY}  # It confirms a guess.
    return NewRelease(artifact_ids=source.artifact_ids, env=env, processes=processes, meta=meta)


def settings_of(release: NewRelease) -> list[tuple[str, str]]:
    """Return the name and the value of each variable, and the path and the text of each file."""
    files = (file for process in release.processes.values() for file in process.files or ())
    return [*(item for env in release.all_envs for item in env.items()), *((file.path, file.content) for file in files)]


def settings_containing(release: NewRelease, texts: Collection[str]) -> list[str]:
    """Return the names of the variables and the paths of the files that contain one of the texts."""
    return sorted({name for name, value in settings_of(release) if any(text in value for text in texts)})


def passed_settings(release: NewRelease, selection: Selection) -> list[str]:
    """Return the names of the variables and the paths of the files in which a fork has its original's values."""
    own_names = {name for name, value in settings_of(release) if not _describes_the_fork(value)}
    return sorted(own_names - selection.values.keys())


def types_with_commands(release: NewRelease) -> list[str]:
    """Return the process types with a command or a health check that is not part of the code."""
    return sorted(
        type
        for type, process in release.processes.items()
        if process.command
        or process.entrypoint
        or any(port.check.command for port in process.ports)
        or process.args not in ((), (*LAUNCHER_COMMAND, type))
    )


def copied_routes(app: App, sources: Iterable[Route], default_domain: str, domain: str, password: str) -> list[Route]:
    """Return the routes of the copy `app` at `domain`: the paths of one of the original's domains, with a password.

    They keep the original's logins and allowed networks. Longer paths come first, as they may protect a part of `/`.
    """
    served = [route for route in sources if route.kind == "http" and not route.redirect_host]

    def preference(route: Route) -> tuple[bool, ...]:
        return route.domain != default_domain, route.path != "/", not (route.basic_auth or route.allowed_networks)

    main = min(served, key=preference, default=None)
    routes = [
        Route(
            id=hashlib.sha256(f"{app.id}{source.path}".encode()).hexdigest()[:32],
            kind="http",
            service=ownership.copied_service(source.service, app),
            owner=app.id,
            domain=domain,
            path=source.path,
            backend_protocol=source.backend_protocol,
            proxy_protocol=source.proxy_protocol,
            https_redirect=source.https_redirect,
            is_compressed=source.is_compressed,
            rate_limit_per_min=source.rate_limit_per_min,
            response_timeout_s=source.response_timeout_s,
            basic_auth=source.basic_auth,
            inherited_salt=source.login_salt if source.basic_auth else "",
            allowed_networks=source.allowed_networks,
            created_at=app.created_at,
        )
        for source in served
        if main and source.domain == main.domain
    ]
    return [with_password(route, password) for route in sorted(routes, key=lambda route: -len(route.path))]


def with_password(route: Route, password: str) -> Route:
    """Return a route with the fork's login, or without it if `password` is empty. Other logins stay."""
    logins = [login for login in route.basic_auth if login.username != FORK_USERNAME]
    if password:
        digest = basic_auth_digest(route.login_salt, FORK_USERNAME, password)
        logins.append(BasicAuthUser(username=FORK_USERNAME, digest=digest))
    return replace(route, basic_auth=tuple(logins))
