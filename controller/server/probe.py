"""Request a page from an app's current release, to report whether a deploy really serves.

The request goes directly to a job. A router could answer it without the app, with a redirect or a password prompt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from msgspec.structs import replace

from controller.model.formations import Formation
from controller.model.names import is_web
from controller.model.releases import RELEASE_PROCESS, Release
from controller.model.routes import AppProbe, RouteUrl
from controller.state.fleet import translate
from hostd.types.jobs import Job
from hostd.visits import visit
from router.types import Route

TIMEOUT_S = 20.0
_OTHER_URLS_TIMEOUT_S = 10.0


async def probe_release(
    release: Release,
    formation: Formation,
    *,
    jobs: Iterable[Job],
    routes: Sequence[Route],
    urls: Sequence[RouteUrl],
    is_asleep: bool,
) -> AppProbe:
    """Check that each scaled process type has a job that is up, and request the app's URL for up to `TIMEOUT_S`."""
    scaled_types = {type for type, count in formation.processes.items() if count}
    if not scaled_types:
        types = release.processes.keys() - {RELEASE_PROCESS}
        return AppProbe(stopped_type="web" if "web" in types else min(types, default="web"))
    up_jobs = [
        job
        for job in jobs
        if (job.spec.labels.get("app"), job.spec.labels.get("release")) == (release.app_id, release.id)
        and translate.state_of(job) == "up"
    ]
    for type in sorted(scaled_types - {job.spec.labels.get("type") for job in up_jobs}):
        if not (is_asleep and is_web(type)):
            return AppProbe(error=f"no {type} job is up")
    if is_asleep:
        return AppProbe(url=next((url for url in urls if not url.is_wildcard), None), is_asleep=True)
    first = await _request_first_url(up_jobs, routes, urls)
    if not first.may_refuse_host:
        return first
    # An app need not accept all of its names. Many allow their own domain, but not the cluster's.
    # In production, Rails refuses a name with an empty page, so the status alone is a reason to try the others.
    with suppress(TimeoutError):
        async with asyncio.timeout(_OTHER_URLS_TIMEOUT_S):
            for url in urls:
                if url != first.url:
                    other = await _request_first_url(up_jobs, routes, [url])
                    if other.url and not (other.refuses_host if first.refuses_host else other.may_refuse_host):
                        return other
    return replace(first, error="") if any(url.is_wildcard for url in urls) else first


def find_obstacle(
    app_name: str, release: Release, formation: Formation, routes: Iterable[Route], *, is_in_maintenance: bool
) -> str:
    """Return the value for `AppProbe.obstacle`, or an empty string. An app without a web process needs no visitors."""
    flynn = f"flynn -a {app_name}"
    if is_in_maintenance:
        return f"visitors see the maintenance page; to end that: {flynn} maintenance off"
    services = {route.service for route in routes if not route.redirect_host}
    routed_types = [
        type
        for type, process in sorted(release.processes.items())
        if any(port.service in services for port in translate.ports_of(app_name, type, process))
    ]
    for type in routed_types:
        if not formation.processes.get(type):
            return f"{type} is scaled to 0; to start it: {flynn} scale {type}=1"
    if services and not routed_types and any(map(is_web, release.processes)):
        return f"its routes lead to {min(services)}, which this release does not provide; see: {flynn} route"
    return ""


async def _request_first_url(jobs: Iterable[Job], routes: Sequence[Route], urls: Sequence[RouteUrl]) -> AppProbe:
    """Request the first URL that one of the running `jobs` serves. The result has no URL if there is none."""
    routes_by_id = {route.id: route for route in routes}
    listeners = {
        port.service: (job.host_ip, number, port.check)
        for job in jobs
        for port, number in zip(job.spec.ports, job.ports, strict=True)
    }
    for url in urls:
        route = routes_by_id.get(url.route_id)
        if route is None or url.is_wildcard or route.redirect_host or route.service not in listeners:
            continue
        host, port, check = listeners[route.service]
        if route.backend_protocol != "http1":
            return AppProbe(url=url)
        path = check.path if check.kind == "http" else urlsplit(url.url).path or "/"
        try:
            return await _follow_redirects(host, port, url, path)
        except OSError as error:
            # A TCP route or a custom TCP check declares that the port may use another protocol.
            # A command, such as an image's HEALTHCHECK, says nothing about the protocol.
            has_tcp_route = any(other.kind == "tcp" and other.service == route.service for other in routes)
            is_http = check.kind in ("http", "http-any") or (check.kind == "command" and not has_tcp_route)
            has_failed = is_http or isinstance(error, ConnectionRefusedError)
            return AppProbe(url=url, path=path, error=_describe(error)) if has_failed else AppProbe()
    for host, port, check in listeners.values():
        if check.kind == "http-any":  # The port has no URL, and this check accepts a first release that answers 500.
            with suppress(OSError):
                async with asyncio.timeout(TIMEOUT_S):
                    seen = await visit(host, port, "http://localhost", "/", timeout_s=TIMEOUT_S)
                    return AppProbe(path=seen.path, status=seen.status)
            break
    return AppProbe()


def _describe(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no response in {TIMEOUT_S:g} s"
    return "the connection was refused" if isinstance(error, ConnectionRefusedError) else "no valid HTTP/1.1 response"


async def _follow_redirects(host: str, port: int, url: RouteUrl, path: str) -> AppProbe:
    """Request a path and follow its redirects within `url`, because a home page often only leads to a login page."""
    async with asyncio.timeout(TIMEOUT_S):
        seen = await visit(host, port, url.url, path, timeout_s=TIMEOUT_S)
    probe = AppProbe(url=url, path=seen.path, status=seen.status)
    if seen.is_redirect_loop:
        return replace(probe, obstacle=f"GET {path} {seen.outcome}")
    if seen.host_setting:
        return replace(probe, error=f"it refuses its host name (see {seen.host_setting}): {probe.answer}")
    return probe
