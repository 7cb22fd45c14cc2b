"""The check that ends a deploy, against real sockets."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing

import pytest
from msgspec.structs import replace

from controller.model.formations import Formation
from controller.model.releases import ProcessType, Release
from controller.model.routes import AppProbe, RouteUrl
from controller.server.probe import find_obstacle, probe_release
from hostd.types.health import HealthCheck
from hostd.types.jobs import Job, JobSpec
from hostd.types.network import Port
from hostd.visits import REDIRECTS_MAX
from router.types import Route

RELEASE = Release(
    id="r", app_id="a", number=1, artifact_ids=(), processes={"web": ProcessType(), "worker": ProcessType()}
)
OK = b"HTTP/1.1 200 OK\r\n\r\n"
REDIRECT = b"HTTP/1.1 302 Found\r\nLocation: %b\r\n\r\n"
DEFAULT_CHECK = HealthCheck(kind="http-any")


async def probe(
    response: bytes, check: HealthCheck = DEFAULT_CHECK, route_ids: str = "12", scheme: str = "https", **counts: int
) -> tuple[AppProbe, bytes]:
    """Probe an app whose only job is a web job that sends `response`. Return the result and the request."""
    request = bytearray()
    urls = {"1": "https://*.shop.test", "2": f"{scheme}://shop.test", "3": "https://allowed.test"}

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            request.extend(await reader.readuntil(b"\r\n\r\n"))
            answer = OK if b"Host: allowed.test" in request else response
            writer.write(b"HTTP/1.1 500 x\r\n\r\n" if b"GET /broken" in request else answer)

    labels = {"app": "a", "release": "r", "type": "web"}
    spec = JobSpec(id="j", layers=(), args=(), ports=(Port(service="shop-web", check=check),), labels=labels)
    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        ports = (server.sockets[0].getsockname()[1],)
        result = await probe_release(
            RELEASE,
            Formation(app_id="a", release_id="r", processes={"web": 1} | counts),
            jobs=[Job(spec=spec, host_id="h", status="running", is_up=True, host_ip="127.0.0.1", ports=ports)],
            routes=[Route(id=id, kind="http", service="shop-web") for id in route_ids],
            urls=[RouteUrl(route_id=id, url=urls[id]) for id in route_ids],
            is_asleep=False,
        )
    return result, bytes(request)


@pytest.mark.parametrize(
    ("response", "problem"),
    [
        (OK, ""),
        (b"HTTP/1.0 404 Not Found\r\n\r\n", ""),
        (
            b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 502 x\r\n\r\n",
            "GET / answered 502 Bad Gateway at https://shop.test",
        ),
        (REDIRECT % b"broken?token=1", "GET /broken answered 500 Internal Server Error at https://shop.test"),
        (REDIRECT % b"https://shop.test.example.test/broken", ""),
        (REDIRECT % b"/needs a cookie", ""),
        (REDIRECT % b"https://[", ""),
        (b"", "no valid HTTP/1.1 response at https://shop.test"),
        (b"-ERR unknown command\r\n", "no valid HTTP/1.1 response at https://shop.test"),
    ],
)
async def test_only_a_response_below_500_counts_as_serving(response: bytes, problem: str) -> None:
    result, request = await probe(response)
    assert result.problem == problem
    assert request.startswith(b"GET / HTTP/1.1\r\nHost: shop.test\r\nX-Forwarded-Proto: https\r\n")


@pytest.mark.parametrize(
    ("page", "route_ids", "status", "is_refused"),
    [
        (b"\r\n<h1>Bad Request (400)</h1>", "2", 400, True),
        (b"Transfer-Encoding: chunked\r\n\r\n8\r\nInvalid \r\nb\r\nhost header\r\n", "2", 400, True),
        (b"Content-Length: 99\r\n\r\nMust provide a query", "2", 400, False),
        (b"\r\nDisallowedHost", "23", 200, False),
        (b"\r\n", "23", 200, False),
        (b"\r\nDisallowedHost", "12", 400, False),
    ],
)
async def test_app_that_refuses_every_host_name_does_not_serve(
    page: bytes, route_ids: str, status: int, is_refused: bool
) -> None:
    result, _ = await probe(b"HTTP/1.1 400 x\r\n" + page, route_ids=route_ids)
    assert (result.status, bool(result.problem), result.refuses_host) == (status, is_refused, is_refused)


async def test_endless_redirects_are_reported_unless_a_cookie_may_end_them() -> None:
    assert (await probe(REDIRECT % b"/again"))[0].obstacle == "GET / reaches no page after 5 redirects"
    assert not (await probe(REDIRECT % b"/again\r\nSet-Cookie: a=1"))[0].obstacle


async def test_health_check_selects_the_path_and_the_protocol() -> None:
    assert (await probe(OK, HealthCheck(kind="http", path="/up")))[1].startswith(b"GET /up ")
    assert (await probe(b"220 mail\r\n", HealthCheck(kind="tcp")))[0] == AppProbe()


async def test_missing_and_stopped_processes_are_reported() -> None:
    assert (await probe(OK, worker=1))[0].problem == "no worker job is up"
    assert (await probe(OK, web=0))[0] == AppProbe(stopped_type="web")


async def test_passing_command_check_does_not_replace_an_answer() -> None:
    result, _ = await probe(b"", HealthCheck(kind="command"))
    assert result.problem == "no valid HTTP/1.1 response at https://shop.test"


async def test_server_error_is_reported_for_an_app_with_only_a_wildcard_route() -> None:
    result, _ = await probe(b"HTTP/1.1 500 x\r\n\r\n", route_ids="1")
    assert result.problem == "GET / answered 500 Internal Server Error"


async def test_redirect_to_https_is_followed() -> None:
    result, requests = await probe(REDIRECT % b"https://shop.test/broken", scheme="http")
    assert result.status == 500
    assert b"X-Forwarded-Proto: https" in requests


async def probe_h2c_app(*, is_asleep: bool = False, workers: int = 0, is_up: bool = True, **labels: str) -> AppProbe:
    """Probe an app that gets no request because it uses HTTP/2. Its job serves only the last two of its URLs."""
    labels = {"app": "a", "release": "r", "type": "web"} | labels
    spec = JobSpec(id="j", layers=(), args=(), ports=(Port(service="shop-web"),), labels=labels)
    route = Route(id="shop", kind="http", service="shop-web", backend_protocol="h2c")
    routes = [
        replace(route, id="*"),
        replace(route, id="admin", service="shop-admin-web"),
        replace(route, id="www", redirect_host="shop.test"),
        route,
        replace(route, id="alias"),
    ]
    return await probe_release(
        RELEASE,
        Formation(app_id="a", release_id="r", processes={"web": 1, "worker": workers}),
        jobs=[Job(spec=spec, host_id="h", status="running", is_up=is_up, host_ip="127.0.0.1", ports=(0,))],
        routes=routes,
        urls=[RouteUrl(route_id=route.id, url=f"https://{route.id}.test") for route in routes],
        is_asleep=is_asleep,
    )


async def test_urls_that_redirect_or_have_no_job_are_skipped() -> None:
    assert await probe_h2c_app() == AppProbe(url=RouteUrl(route_id="shop", url="https://shop.test"))


async def test_only_a_healthy_job_of_the_release_counts() -> None:
    results = [await probe_h2c_app(is_up=False), await probe_h2c_app(release="old"), await probe_h2c_app(app="other")]
    assert results == [AppProbe(error="no web job is up")] * 3


async def test_sleeping_app_needs_its_workers_but_no_web_job() -> None:
    url = RouteUrl(route_id="admin", url="https://admin.test")
    assert await probe_h2c_app(is_asleep=True, is_up=False) == AppProbe(url=url, is_asleep=True)
    assert (await probe_h2c_app(is_asleep=True, workers=1)).problem == "no worker job is up"


@pytest.mark.parametrize(("status", "redirects"), [(299, 0), (300, REDIRECTS_MAX), (399, REDIRECTS_MAX), (400, 0)])
async def test_only_a_limited_number_of_3xx_responses_is_followed(status: int, redirects: int) -> None:
    result, requests = await probe(b"HTTP/1.1 %d x\r\nLocation: /loop#top\r\n\r\n" % status)
    assert (result.status, requests.count(b"GET /loop ")) == (status, redirects)


@pytest.mark.parametrize(
    ("types", "expected"), [("clock web", "web"), ("release worker sync", "sync"), ("release", "web")]
)
async def test_stopped_app_names_the_type_to_scale(types: str, expected: str) -> None:
    release = replace(RELEASE, processes=dict.fromkeys(types.split(), ProcessType()))
    formation = Formation(app_id="a", release_id="r", processes={})
    assert await probe_release(release, formation, jobs=[], routes=[], urls=[], is_asleep=False) == AppProbe(
        stopped_type=expected
    )


@pytest.mark.parametrize(
    ("check", "is_listening", "tcp_service", "error"),
    [
        (HealthCheck(kind="tcp"), False, "web", "the connection was refused"),
        (HealthCheck(kind="http", path="/api"), True, "web", "no response in 20 s"),
        (HealthCheck(kind="command"), True, "other", "no response in 20 s"),
        (HealthCheck(kind="command"), True, "web", ""),
    ],
)
async def test_silence_is_accepted_only_from_a_port_with_another_protocol(
    check: HealthCheck, is_listening: bool, tcp_service: str, error: str
) -> None:
    spec = JobSpec(
        id="j",
        layers=(),
        args=(),
        ports=(Port(service="web", check=check),),
        labels={"app": "a", "release": "r", "type": "web"},
    )
    url = RouteUrl(route_id="1", url="https://shop.test/api")
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if is_listening:
            server.listen()
        job = Job(
            spec=spec, host_id="h", status="running", is_up=True, host_ip="127.0.0.1", ports=(server.getsockname()[1],)
        )
        routes = [Route(id="1", kind="http", service="web"), Route(id="2", kind="tcp", service=tcp_service)]
        formation = Formation(app_id="a", release_id="r", processes={"web": 1})
        result = await probe_release(RELEASE, formation, jobs=[job], routes=routes, urls=[url], is_asleep=False)
    assert result == (AppProbe(url=url, path="/api", error=error) if error else AppProbe())
    if not is_listening:
        assert result.problem == "the connection was refused at https://shop.test/api"


async def test_port_without_a_url_need_not_speak_http() -> None:
    assert await probe(OK, HealthCheck(kind="tcp"), route_ids="") == (AppProbe(), b"")
    assert (await probe(b"220 mail\r\n", route_ids=""))[0] == AppProbe()


@pytest.mark.parametrize(
    ("services", "web_count", "is_in_maintenance", "command"),
    [
        (["shop-web"], 1, False, ""),
        ([], 0, False, ""),
        (["shop-web"], 1, True, "maintenance off"),
        (["shop-web"], 0, False, "scale web=1"),
        (["other-web"], 1, False, "route"),
    ],
)
def test_setting_that_keeps_visitors_away_is_named(
    services: list[str], web_count: int, is_in_maintenance: bool, command: str
) -> None:
    formation = Formation(app_id="a", release_id="r", processes={"web": web_count, "worker": 1})
    routes = [Route(id="1", kind="http", service=service) for service in services]
    obstacle = find_obstacle("shop", RELEASE, formation, routes, is_in_maintenance=is_in_maintenance)
    assert obstacle.rpartition("flynn -a shop ")[2] == command
    assert ("maintenance page; to end that: flynn" in obstacle) == is_in_maintenance
