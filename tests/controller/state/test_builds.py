"""Requests to build are validated, and a deploy succeeds only if git-receive reports an outcome."""

from __future__ import annotations

import pytest
from msgspec.json import encode
from starlette.requests import Request
from starlette.responses import Response

from controller.model.builds import BuildEvent, GitBranch, NewBuild, is_branch
from controller.state.builds import BUILD_SERVICE, CONNECT_TIMEOUT_S, BuildClient
from discovery import clock
from discovery.client import Services
from discovery.types import Instance
from discovery.wire.errors import Invalid, Unavailable
from tests.controller.state.support import APP
from tests.support.memory_store import MemoryDiscovery
from tests.support.web import serving


def test_branch_names_follow_git_check_ref_format() -> None:
    assert all(map(is_branch, ("a", "a" * 240, "fix/v1.2-é", "a.locked", "a/refs/b")))
    invalid = [
        "",
        "a" * 241,
        "a\nb",
        "a..b",
        "a@{b",
        "a//b",
        ".a",
        "a/.b",
        "a.lock",
        "a.lock/b",
        "a/",
        "a.",
        "/a",
        "-a",
    ]
    assert not list(filter(is_branch, [*invalid, "refs/heads/a", *(f"a{char}b" for char in " ~^:?*[\\")]))


async def test_build_needs_exactly_one_valid_source_and_an_instance(discovery: MemoryDiscovery) -> None:
    async with Services(discovery.address) as services:
        builds = BuildClient(services, "key", None)
        for new in (
            NewBuild(),
            NewBuild(image_reference="a", git=GitBranch(url="https://a/b")),
            NewBuild(git=GitBranch(url="file:///a")),
        ):
            with pytest.raises(Invalid):
                builds.build(APP, new, "")
        start_s = clock.monotonic_s()
        with pytest.raises(Unavailable, match="it has no instance"):
            await anext(builds.build(APP, NewBuild(image_reference="a"), ""))
        assert clock.monotonic_s() - start_s >= CONNECT_TIMEOUT_S


async def test_build_waits_for_a_ready_instance_and_fails_without_an_outcome(discovery: MemoryDiscovery) -> None:
    ready_s = clock.monotonic_s() + 2

    async def respond(request: Request) -> Response:
        if clock.monotonic_s() < ready_s:
            return Response(encode(Unavailable("starting").to_body()), 503)
        await request.body()
        return Response(b"data: %b\n\n" % encode(BuildEvent(lines=(request.url.path, request.url.query))))

    async with Services(discovery.address) as services, serving(respond) as port:
        await services.register(Instance(id="a", service=BUILD_SERVICE, host="127.0.0.1", port=port))
        events = BuildClient(services, "key", None).build(APP, NewBuild(image_reference="a"), "alice")
        assert (await anext(events)).lines == (f"/apps/{APP.id}/builds", "requester=alice")
        with pytest.raises(Unavailable, match="stopped responding"):
            await anext(events)
