"""The endpoints of the controller's API, tested against a real discovery daemon and a fake host."""

from __future__ import annotations

import asyncio
import base64
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import AppChange, NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.base import JsonEndpoint, StreamEndpoint, UrlPath, WebSocketEndpoint
from controller.model.errors import (
    AppExists,
    AppJobNotFound,
    AppNotFound,
    ArtifactNotFound,
    InvalidName,
    NoRelease,
    ReleaseNotFound,
    SshKeyExists,
    SshKeyNotFound,
    UnknownProcessType,
    WebhookNotFound,
)
from controller.model.events import Event
from controller.model.formations import Scale
from controller.model.jobs import AppJob, NewJob
from controller.model.permissions import Permission
from controller.model.releases import NewRelease, ProcessType
from controller.model.routes import NewRoute
from controller.model.ssh_keys import NewSshKey
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from discovery.wire.attach import frames
from discovery.wire.errors import Invalid, Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import iter_frames
from hostd.types.logs import LogLine
from router.errors import RouteExists, RouteNotFound
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.router.helpers import EC_KEY_OPTIONS, create_certificate_and_key
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

PUBLIC_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKfJmJdkQrWKZ4q0ZsHwyoPPPVx6m7b3nXoVx8tsxIvN me@laptop"


async def test_only_public_endpoints_need_no_key(controller: ControllerDaemon) -> None:
    address = f"http://127.0.0.1:{controller.port}"
    async with HttpClient(address) as anonymous_client, HttpClient(address, key="x" * 32) as wrong_key_client:
        assert await anonymous_client.request("GET", "/ping") == b"ok\n"
        document = msgspec.json.decode(await anonymous_client.request("GET", "/openapi.json"))
        for path, operations in document["paths"].items():
            if path.startswith(("/signin", "/dashboard", "/client/files")):
                continue
            for method in operations:
                for http in (anonymous_client, wrong_key_client):
                    with pytest.raises(WebhookNotFound if path == "/webhooks/{app_id}" else Unauthorized):
                        await http.request(method.upper(), path.replace("{", "").replace("}", ""))


async def test_cluster_info_reports_domain_git_address_and_host_count(
    client: FullControllerClient, controller: ControllerDaemon
) -> None:
    await async_wait_until("the host is known", lambda: controller.hosts.by_id)
    info = await client.cluster()
    assert (info.domain, info.git_address, info.host_count) == (DOMAIN, "127.0.0.1:2222", 1)


async def test_app_is_found_by_name_or_id_and_gets_a_default_route(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    assert await client.app("example") == await client.app(app.id) == app
    assert [a.name for a in await client.apps()] == ["example"]
    (route,) = await client.routes("example")
    assert (route.domain, route.service, route.owner) == (f"example.{DOMAIN}", "example-web", app.id)


@pytest.mark.parametrize("name", ["..", "A b", "x" * 200, "-a", "a-", "1a", "a/b", "ünder"])
async def test_invalid_app_name_is_rejected_without_side_effects(client: FullControllerClient, name: str) -> None:
    with pytest.raises(InvalidName):
        await client.create_app(NewApp(name=name))
    assert await client.apps() == []
    assert await client.all_routes() == []


async def test_app_without_a_name_gets_a_random_one(client: FullControllerClient) -> None:
    assert (await client.create_app(NewApp())).name


async def test_app_names_and_ids_cannot_collide(client: FullControllerClient) -> None:
    first = await client.create_app(NewApp(name="example", id="e5b1a2"))
    for request in (NewApp(name=first.id), NewApp(name="other", id=first.name)):
        with pytest.raises(AppExists):
            await client.create_app(request)
    assert await client.app(first.id) == await client.app(first.name) == first


async def test_duplicate_app_name_is_rejected_and_the_original_keeps_its_route(client: FullControllerClient) -> None:
    first = await client.create_app(NewApp(name="example"))
    with pytest.raises(AppExists):
        await client.create_app(NewApp(name="example"))
    assert [route.owner for route in await client.all_routes()] == [first.id]


async def test_creating_an_app_with_an_id_is_idempotent(client: FullControllerClient) -> None:
    first = await client.create_app(NewApp(name="example", id="abc"))
    assert await client.create_app(NewApp(name="example", id="abc")) == first
    assert len(await client.all_routes()) == 1


async def test_releases_are_numbered_and_found_by_number(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    with pytest.raises(NoRelease):
        await client.current_release("example")
    first, second = await new_release(client, app), await new_release(client, app)
    assert [r.number for r in await client.releases("example")] == [2, 1]
    assert await client.release("example", "v1") == first
    assert await client.set_release("example", second.id) == second
    assert await client.current_release("example") == second
    with pytest.raises(ReleaseNotFound):
        await client.release("example", "v3")


async def test_concurrent_releases_get_distinct_numbers(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    releases = await asyncio.gather(*(new_release(client, app) for _ in range(5)))
    assert sorted(release.number for release in releases) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    "new_release",
    [
        NewRelease(artifact_ids=(), processes={"../x": ProcessType()}),
        NewRelease(artifact_ids=(), env={"A=B": "c"}),
        NewRelease(artifact_ids=(), env={"A": "nul\0"}),
        NewRelease(artifact_ids=(), processes={"web": ProcessType(grants=("discovery",))}),
        NewRelease(artifact_ids=(), processes={"web": ProcessType(store_prefixes=("/app/",))}),
        NewRelease(artifact_ids=(), processes={"web": ProcessType(grants=("tls",))}),
        NewRelease(artifact_ids=(), processes={"web": ProcessType(has_host_network=True)}),
    ],
)
async def test_malformed_or_privileged_release_is_rejected(
    client: FullControllerClient, new_release: NewRelease
) -> None:
    await client.create_app(NewApp(name="example"))
    with pytest.raises(Invalid):
        await client.create_release("example", new_release)
    assert await client.releases("example") == []


async def test_release_with_an_unknown_artifact_is_rejected(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="example"))
    with pytest.raises(ArtifactNotFound):
        await client.create_release("example", NewRelease(artifact_ids=("nope",)))


async def test_invalid_scale_request_is_rejected(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    with pytest.raises(NoRelease):
        await client.scale("example", Scale(processes={"web": 1}))
    release = await new_release(client, app)
    await client.set_release("example", release.id)
    for count in (-1, 1_000_000):
        with pytest.raises(Invalid):
            await client.scale("example", Scale(processes={"web": count}))
    with pytest.raises(UnknownProcessType):
        await client.scale("example", Scale(processes={"nosuch": 1}))
    assert await client.formations("example") == []


async def test_scaling_keeps_the_counts_of_omitted_types(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    processes = {"web": ProcessType(args=("serve",)), "clock": ProcessType(args=("serve",))}
    release = await new_release(client, app, processes=processes)
    await client.set_release("example", release.id)
    await client.scale("example", Scale(processes={"web": 2}))
    assert (await client.scale("example", Scale(processes={"clock": 1}))).processes == {"web": 2, "clock": 1}


async def test_deleting_an_app_stops_its_jobs_and_removes_its_routes_and_releases(
    client: FullControllerClient, host: FakeHost, controller: ControllerDaemon
) -> None:
    app = await running_app(client, host)
    one_off_job = await client.run_job("example", NewJob(args=("serve",), is_detached=True))
    await async_wait_until("the one-off job is up", lambda: one_off_job.id in {job.spec.id for job in host.up_jobs()})
    deletion = await client.delete_app("example")
    assert (deletion.app_id, deletion.route_count, deletion.release_count) == (app.id, 1, 1)
    with pytest.raises(AppNotFound):
        await client.app("example")
    await async_wait_until(
        "all jobs of the app have ended", lambda: not host.running_jobs() and not host.running_jobs("")
    )
    assert await client.all_routes() == []
    recreated_app = await client.create_app(NewApp(name="example"))
    assert recreated_app.id != app.id
    assert await client.releases("example") == []


async def test_one_off_job_uses_the_current_release_and_its_environment(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    with pytest.raises(NoRelease):
        await client.run_job("example", NewJob(args=("serve",)))
    release = await new_release(client, app, env={"A": "1", "B": "2"})
    await client.set_release("example", release.id)
    job = await client.run_job("example", NewJob(args=("serve", "x"), env={"B": "3"}, is_detached=True))
    assert (job.type, job.release_id, job.args) == ("", release.id, ("serve", "x"))
    spec = host.starts[-1]
    assert (spec.env["A"], spec.env["B"], spec.env["FLYNN_APP_NAME"]) == ("1", "3", "example")
    assert not spec.has_stdin
    states = [update.state async for update in states_until_up(client, job.id)]
    assert states[-1] == "up"


async def test_one_off_job_retries_a_restarting_host_until_the_timeout(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    host.unavailable_start_count = 2
    job = await client.run_job("example", NewJob(args=("serve",), is_detached=True))
    assert [spec.id for spec in host.starts] == [job.id]
    host.unavailable_start_count = 1_000_000
    with pytest.raises(Unavailable):
        await client.run_job("example", NewJob(args=("serve",), is_detached=True))
    assert len(host.starts) == 1


async def states_until_up(client: FullControllerClient, job_id: str) -> AsyncIterator[AppJob]:
    async for update in client.wait_job("example", job_id):
        yield update
        if update.state == "up":
            return


async def test_attach_relays_input_output_and_exit_status(client: FullControllerClient, host: FakeHost) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    job = await client.run_job("example", NewJob(args=("serve",)))
    assert host.starts[-1].has_stdin
    async with client.attach("example", job.id) as websocket:
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"hello")))
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"")))
        received_frames = [frame async for frame in iter_frames(websocket)]
    assert received_frames == [frames.DataFrame(frames.STDOUT, b"HELLO"), frames.ExitFrame(42)]
    last_update = [update async for update in client.wait_job("example", job.id)][-1]
    assert (last_update.state, last_update.exit_status) == ("crashed", 42)


async def test_attach_relays_frames_of_the_maximum_size(client: FullControllerClient, host: FakeHost) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    job = await client.run_job("example", NewJob(args=("serve",)))
    async with client.attach("example", job.id) as websocket:
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"x" * 65536)))
        await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"")))
        received_frames = [frame async for frame in iter_frames(websocket)]
    assert received_frames == [frames.DataFrame(frames.STDOUT, b"X" * 65536), frames.ExitFrame(42)]


async def test_one_off_job_is_stopped_when_its_client_disconnects(client: FullControllerClient, host: FakeHost) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    job = await client.run_job("example", NewJob(args=("serve",)))
    with suppress(Unavailable):  # The test aborts the connection.
        async with client.attach("example", job.id) as websocket:
            await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"hello")))
            await websocket.receive()
            websocket._writer.transport.abort()
    last_update = [update async for update in client.wait_job("example", job.id)][-1]
    assert (last_update.state, host.stops) == ("down", [job.id])


async def test_stopped_job_is_replaced_and_listed_as_ended(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host)
    stopped_job = (await client.jobs("example"))[0]
    await client.stop_job("example", stopped_job.id)
    await async_wait_until("the replacement job is up", lambda: len(host.up_jobs()) == 2)
    assert stopped_job.id not in {job.id for job in await client.jobs("example")}
    assert stopped_job.id in {job.id for job in await client.jobs("example", include_ended=True)}
    with pytest.raises(AppJobNotFound):
        await client.job("example", "nosuch")


async def test_job_of_another_app_is_not_found(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host)
    await client.create_app(NewApp(name="other"))
    job = (await client.jobs("example"))[0]
    with pytest.raises(AppJobNotFound):
        await client.job("other", job.id)


async def test_log_merges_jobs_by_time_and_filters_by_type(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host)
    first, second = host.up_jobs()
    for text, job in (("a", first), ("b", second), ("c", first)):
        host.write_log(job.spec.id, text)
    assert [line.text async for line in client.log("example")] == ["a", "b", "c"]
    assert [line.text async for line in client.log("example", lines=1)] == ["c"]
    assert [line.text async for line in client.log("example", type="clock")] == []
    assert [line.text async for line in client.log("example", job=second.spec.id)] == ["b"]


async def test_access_log_has_only_the_apps_own_lines_even_if_a_host_does_not_filter(
    client: FullControllerClient, host: FakeHost
) -> None:
    router = await running_app(client, host, count=1, name="router")
    app, job_id = await client.create_app(NewApp(name="shop", id="1")), host.up_jobs()[0].spec.id
    assert host.jobs[job_id].spec.labels["app"] == router.id
    for text in ("access 1 path=/own", "access 12 path=/other", "warning: access 1 path=/quoted"):
        host.write_log(job_id, text)
    async with HttpClient(client.address, key=KEY) as http:
        lines = [line async for line in http.events(f"/apps/{app.id}/access-log/lines", LogLine)]
    assert [(line.text, line.labels) for line in lines] == [("path=/own", {"node": host.id})]


async def test_following_the_log_streams_new_lines(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, count=1)
    job_id = host.up_jobs()[0].spec.id
    host.write_log(job_id, "before")
    texts = []
    async with asyncio.timeout(10):
        async for line in client.log("example", is_following=True):
            texts.append(line.text)
            if line.text == "before":
                host.write_log(job_id, "after")
            else:
                break
    assert texts == ["before", "after"]


async def test_log_includes_hosts_that_join(
    client: FullControllerClient,
    host: FakeHost,
    controller: ControllerDaemon,
    discovery: MemoryDiscovery,
    tmp_path: Path,
) -> None:
    await running_app(client, host, count=1)
    (first,) = host.up_jobs()
    other_host = FakeHost("two", discovery.directory / "two", discovery.address)
    texts = []
    async with other_host.serve(), asyncio.timeout(20):
        host.write_log(first.spec.id, "from one")
        async for line in client.log("example", is_following=True):
            texts.append(line.text)
            if line.text == "from one":
                async with other_host.register():
                    await client.scale("example", Scale(processes={"web": 2}))
                    await async_wait_until("a job is up on the second host", lambda: other_host.up_jobs())
                    other_host.write_log(other_host.up_jobs()[0].spec.id, "from two")
                    break
        # Otherwise the wait below can be satisfied by the old registration, just before the controller drops it.
        await async_wait_until(
            "the controller has removed the second host", lambda: "two" not in controller.hosts.by_id
        )
        async with other_host.register():
            await async_wait_until(
                "both hosts have reported to the controller",
                lambda: len(controller.hosts.by_id) == 2 and controller.hosts.have_all_hosts_reported(0),
            )
            assert [line.text async for line in client.log("example")] == ["from one", "from two"]
            async for line in client.log("example", is_following=True):
                texts.append(line.text)
                if len(texts) == 3:
                    break
    assert sorted(texts[1:]) == ["from one", "from two"]


async def test_routes_belong_to_their_app(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.create_app(NewApp(name="other"))
    route = await client.add_route("example", NewRoute(domain="www.example.test", certificate="", private_key=""))
    assert (route.service, route.owner) == ("example-web", app.id)
    with pytest.raises(RouteExists):
        await client.add_route("other", NewRoute(domain="www.example.test"))
    with pytest.raises(RouteNotFound):
        await client.remove_route("other", route.id)
    await client.remove_route("example", route.id)
    assert [r.domain for r in await client.routes("example")] == [f"example.{DOMAIN}"]


async def test_route_private_keys_are_never_returned(
    client: FullControllerClient, controller: ControllerDaemon, tmp_path: Path
) -> None:
    await client.create_app(NewApp(name="example"))
    certificate, key = create_certificate_and_key(tmp_path, *EC_KEY_OPTIONS)
    route = await client.add_route("example", NewRoute(domain="a.test"))
    await controller.routes.update(route.id, certificate=certificate, private_key=key)
    assert all(not route.private_key for route in await client.all_routes())


async def test_ssh_keys_are_found_by_either_fingerprint(client: FullControllerClient) -> None:
    key = await client.add_key(NewSshKey(public_key=PUBLIC_KEY))
    assert len(key.fingerprint.split(":")) == 16
    assert key.comment == "me@laptop"
    assert await client.ssh_key(key.fingerprint) == await client.ssh_key(key.sha256) == key
    with pytest.raises(SshKeyExists):
        await client.add_key(NewSshKey(public_key=PUBLIC_KEY))
    await client.remove_key(key.fingerprint)
    with pytest.raises(SshKeyNotFound):
        await client.ssh_key(key.sha256)
    assert await client.keys() == []


async def test_ssh_key_is_restricted_to_the_given_apps(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    with pytest.raises(AppNotFound):
        await client.add_key(NewSshKey(public_key=PUBLIC_KEY, apps=("nosuch",)))
    assert (await client.add_key(NewSshKey(public_key=PUBLIC_KEY, apps=("example", app.id)))).apps == (app.id,)
    assert [key.apps for key in await client.keys()] == [(app.id,)]


async def test_fingerprint_containing_a_slash_is_found(client: FullControllerClient) -> None:
    sha256 = ""
    while "/" not in sha256:
        blob = b"\0\0\0\x0bssh-ed25519\0\0\0 " + os.urandom(32)
        key = await client.add_key(NewSshKey(public_key="ssh-ed25519 " + base64.b64encode(blob).decode()))
        sha256 = key.sha256
    assert (await client.ssh_key(sha256)).fingerprint == key.fingerprint


@pytest.mark.parametrize(
    "text",
    [
        "",
        "hello",
        "ssh-dss AAAA x",
        PUBLIC_KEY[:50],
        "-----BEGIN OPENSSH PRIVATE KEY-----\nx",
        "ssh-ed25519 !!!! x",
        PUBLIC_KEY + "\x1b[2J",
    ],
)
async def test_invalid_public_key_is_rejected(client: FullControllerClient, text: str) -> None:
    with pytest.raises(Invalid):
        await client.add_key(NewSshKey(public_key=text))


async def test_event_stream_has_stored_events_a_marker_and_new_events(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.create_app(NewApp(name="noise"))
    events: list[Event] = []
    async with asyncio.timeout(10):
        async for event in client.events(app="example", since=0):
            events.append(event)
            if event.kind == "current":
                await client.change_app("example", AppChange(meta={"a": "b"}))
            if len(events) == 3:
                break
    assert [event.kind for event in events] == ["app", "current", "app"]
    assert events[0].id < events[1].id < events[2].id
    assert events[2].data["meta"] == {"a": "b"}
    assert {event.app_id for event in events} <= {"", app.id}


async def test_job_events_report_the_progress_of_scaling(client: FullControllerClient, host: FakeHost) -> None:
    app = await client.create_app(NewApp(name="example"))
    await client.set_release("example", (await new_release(client, app)).id)
    states = []
    async with asyncio.timeout(10):
        async for event in client.events(app="example"):
            if event.kind == "current":
                await client.scale("example", Scale(processes={"web": 1}))
            if event.kind == "job":
                states.append(event.data["state"])
                if event.data["state"] == "up":
                    break
    assert states[-1] == "up"


async def test_new_client_sees_the_deployed_release(
    client: FullControllerClient, controller: ControllerDaemon, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    release = await new_release(client, app)
    await client.create_deployment("example", NewDeployment(release_id=release.id))
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY) as other_client:
        assert (await other_client.app("example")).release_id == release.id


def test_endpoint_is_described_by_its_handler_and_definition() -> None:
    endpoints, path, query = EndpointGroup(), UrlPath[()]("/apps"), {"force": "skip checks"}

    @endpoints.add(JsonEndpoint("POST", path, Permission.APP_CREATE, body=NewApp, response=str, query=query))
    async def create(request: ApiRequest[NewApp]) -> str:
        """Create an app.

        This line is not part of the summary.
        """
        return ""

    @endpoints.add(WebSocketEndpoint(path, Permission.APP_READ))
    @endpoints.add(StreamEndpoint("GET", path, Permission.APP_READ, event=NewApp))
    async def stream(request: ApiRequest[None]) -> SentEvents[NewApp]:
        return SentEvents()

    assert [(item.kind, item.summary, item.query, item.body_type, item.response_type) for item in endpoints] == [
        ("json", "Create an app", {"force": "skip checks"}, NewApp, str),
        ("sse", "", {}, None, NewApp),
        ("websocket", "", {}, None, None),
    ]
