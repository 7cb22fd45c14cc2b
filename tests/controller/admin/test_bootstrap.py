"""Bootstrap on a fake host, with a real discovery daemon and a real controller process."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace
from starlette.responses import Response

from controller.admin import rootcommand
from controller.admin.bootstrap import actions, ports, secrets
from controller.admin.bootstrap.command import (
    MANIFEST_PATH,
    bootstrap_command,
    parse_domain,
    router_ports,
)
from controller.admin.bootstrap.steps import (
    AppPlan,
    BootstrapManifest,
    DeployApp,
    GenRandom,
    GenTlsCert,
    LogStep,
    RunApp,
    WaitStep,
    parse_manifest,
    substitute,
)
from controller.admin.domain import current_settings, set_domain
from controller.model.errors import DomainMismatch, HostPortTaken, StepFailed
from controller.model.releases import ProcessType
from discovery.client import Services, Store
from discovery.wire.errors import Forbidden, Invalid
from discovery.wire.http.server import RequestContext, application, listen_tcp
from discovery.wire.http.sync_client import certificate_pin
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.types.jobs import JobSpec
from hostd.types.network import Port
from router.routes import Routes
from tests.controller.admin.stand_ins import StandInCluster, as_endpoints
from tests.controller.admin.support import InProcessControllerHost, run_bootstrap
from tests.controller.admin.support import manifest as manifest
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import LAYERS, FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

STEP_LINE_PATTERN = re.compile(r"\d\d:\d\d:\d\d\.\d{6} ([a-z-]+) ([a-z-]+)( .*)?")


@pytest.fixture
async def bootstrap_host(
    discovery: MemoryDiscovery, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FakeHost]:
    """A host that runs the controller, as a real process in a `real_time` test."""
    host_type = FakeHost
    if not request.node.get_closest_marker("real_time"):
        host_type = InProcessControllerHost
        monkeypatch.setattr(actions, "POLL_INTERVAL_S", 1.0)  # Each poll costs a TLS handshake.
    fake_host = host_type("one", discovery.directory, discovery.address, programs=["controller"])
    async with fake_host.serve(), fake_host.register():
        yield fake_host


def test_every_system_service_has_an_http_health_check_with_a_restart_timeout() -> None:
    plans = [
        step.app for step in parse_manifest(MANIFEST_PATH.read_bytes()).steps if isinstance(step, RunApp | DeployApp)
    ]
    ports = [process.ports[0] for plan in plans for process in plan.processes.values()]  # One check covers a process.
    assert {port.service for port in ports} == {"controller", "dashboard", "blobstore", "router", "gitreceive"}
    assert all(port.check.down_timeout_s == (30 if port.service == "router" else 120) for port in ports)
    assert {port.check.kind for port in ports} == {"http", "https"}  # a TCP check passes even if the process hangs


async def controller_client(discovery: MemoryDiscovery, key: str) -> FullControllerClient:
    async with Services(discovery.address) as services:
        (instance,) = await services.instances("controller")
        peer = ServicePeer("controller", TlsFiles(discovery.directory / "tls" / "ca.pem"))
        return FullControllerClient(f"https://{instance.host}:{instance.port}", key, peer=peer)


def running_jobs(host: FakeHost) -> dict[str, str]:
    return {job.spec.labels["app_name"]: job.spec.id for job in host.up_jobs()}


async def test_slow_host_may_fail_requests_and_take_minutes_to_unpack_the_first_image(
    discovery: MemoryDiscovery, bootstrap_host: FakeHost, manifest: BootstrapManifest
) -> None:
    step = next(step for step in manifest.steps if isinstance(step, RunApp))
    process = ProcessType(args=("launch-after", str(actions.START_TIMEOUT_S + 30)))
    plan = msgspec.structs.replace(step.app, env={}, processes={"worker": process}, scale={"worker": 1})
    bootstrap_host.unavailable_start_count = 2
    await run_bootstrap(discovery, BootstrapManifest(steps=(RunApp(id=step.id, app=plan),)))
    assert set(running_jobs(bootstrap_host)) == {"controller"}


@pytest.mark.real_time
async def test_bootstrap_creates_a_cluster_and_is_idempotent(
    discovery: MemoryDiscovery,
    bootstrap_host: FakeHost,
    manifest: BootstrapManifest,
    capsys: pytest.CaptureFixture[str],
) -> None:
    await run_bootstrap(discovery, manifest)
    output = capsys.readouterr().out
    printed_steps = [
        match[1] + " " + match[2] for line in output.splitlines() if (match := STEP_LINE_PATTERN.fullmatch(line))
    ]
    expected_steps = [
        "gen-random controller-key",
        "run-app controller",
        "wait controller-wait",
        "add-app controller-records",
        "gen-ssh-key gitreceive-key",
        "deploy-app blobstore",
        "deploy-app router",
        "deploy-app gitreceive",
        "gen-tls-cert controller-cert",
        "add-route gitreceive-route",
        "add-route controller-route",
        "log log-complete",
    ]
    assert [step for step in dict.fromkeys(printed_steps) if step in expected_steps] == expected_steps
    key = re.search(r"gen-random controller-key ([0-9a-f]{32})", output)
    last_line = output.splitlines()[-1]
    assert key is not None
    assert re.findall(r"\b[0-9a-f]{32}\b", output) == [key[1]] * 2  # no other key is shown
    assert "PRIVATE KEY" not in output
    assert re.fullmatch(
        rf"flynn cluster add -g 127.0.0.1:2222 -p \S{{44}} --address 127.0.0.1 default lab.test {key[1]}", last_line
    )
    assert set(running_jobs(bootstrap_host)) == {"controller", "blobstore", "router", "gitreceive"}

    async with await controller_client(discovery, key[1]) as client:
        assert {app.name: app.meta["system"] for app in await client.apps()} == dict.fromkeys(
            [*running_jobs(bootstrap_host), "dashboard"], "true"
        )
        assert {(route.kind, route.domain, route.port, route.service) for route in await client.all_routes()} == {
            ("http", "controller.lab.test", 0, "controller"),
            ("http", "dashboard.lab.test", 0, "dashboard"),
            ("tcp", "", 2222, "gitreceive"),
        }
        (job,) = await client.jobs("controller")
        assert job.id == running_jobs(bootstrap_host)["controller"]

    (receive_env,) = [job.spec.env for job in bootstrap_host.up_jobs() if job.spec.labels["app_name"] == "gitreceive"]
    assert key[1] not in str(receive_env)
    async with await controller_client(discovery, receive_env["CONTROLLER_KEY"]) as client:
        await client.cluster()
        with pytest.raises(Forbidden):
            await client.apps()

    jobs_before, start_count = running_jobs(bootstrap_host), len(bootstrap_host.starts)
    await run_bootstrap(discovery, manifest)
    assert capsys.readouterr().out.splitlines()[-1] == last_line
    assert (running_jobs(bootstrap_host), len(bootstrap_host.starts)) == (jobs_before, start_count)


async def test_git_receive_and_its_route_share_a_token_after_every_run(
    discovery: MemoryDiscovery, bootstrap_host: FakeHost, manifest: BootstrapManifest
) -> None:
    async with Store(discovery.address) as store:
        routes = Routes(store)
        for _ in range(2):
            await run_bootstrap(discovery, manifest)
            (receive_job,) = [job for job in bootstrap_host.up_jobs() if job.spec.labels["app_name"] == "gitreceive"]
            (route,) = [route for route in await routes.list() if route.port == 2222]
            assert len(route.proxy_token) == 32
            assert route.proxy_token == receive_job.spec.env["ROUTER_TOKEN"]
            await routes.update(route.id, proxy_token="")
    key = next(job for job in bootstrap_host.up_jobs() if job.spec.labels["app_name"] == "controller").spec.env[
        "CONTROLLER_KEY"
    ]
    async with await controller_client(discovery, key) as client:
        assert {route.proxy_token for route in await client.all_routes()} == {""}


async def test_new_image_is_deployed_to_all_system_apps_even_after_a_timeout(
    discovery: MemoryDiscovery, bootstrap_host: FakeHost, manifest: BootstrapManifest
) -> None:
    await run_bootstrap(discovery, manifest)
    jobs_before = running_jobs(bootstrap_host)
    new_layer = msgspec.structs.replace(bootstrap_host.images["system"].layers[0], digest="sha256:" + "b" * 64)
    bootstrap_host.images["system"] = msgspec.structs.replace(bootstrap_host.images["system"], layers=(new_layer,))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(actions, "DEPLOYMENT_TIMEOUT_S", 0.0)
        with pytest.raises(StepFailed, match="did not finish within 0 s"):
            await run_bootstrap(discovery, manifest)
    await run_bootstrap(discovery, manifest)
    jobs_after = running_jobs(bootstrap_host)
    assert set(jobs_after) == set(jobs_before)
    assert not set(jobs_after.values()) & set(jobs_before.values())
    assert all(job.spec.layers == (new_layer,) for job in bootstrap_host.up_jobs())


async def test_unhealthy_controller_with_an_older_image_is_replaced(
    discovery: MemoryDiscovery, bootstrap_host: FakeHost, manifest: BootstrapManifest
) -> None:
    await run_bootstrap(discovery, manifest)
    jobs_before = running_jobs(bootstrap_host)
    new_layer = msgspec.structs.replace(bootstrap_host.images["system"].layers[0], digest="sha256:" + "b" * 64)
    bootstrap_host.images["system"] = msgspec.structs.replace(bootstrap_host.images["system"], layers=(new_layer,))
    (unhealthy_job,) = [job for job in bootstrap_host.up_jobs() if job.spec.labels["app_name"] == "controller"]
    bootstrap_host.jobs[unhealthy_job.spec.id] = msgspec.structs.replace(unhealthy_job, is_up=False)
    await run_bootstrap(discovery, manifest)
    await async_wait_until("all system apps are up", lambda: set(running_jobs(bootstrap_host)) == set(jobs_before))
    assert bootstrap_host.jobs[unhealthy_job.spec.id].status == "done"
    assert all(job.spec.layers == (new_layer,) for job in bootstrap_host.up_jobs())


OLDER_CONTROLLER_SCRIPT = """
import runpy
from controller.state import validation
from discovery.wire.errors import Invalid
original = validation.validate_release
def release(new, *more):
    if "NEW_FIELD" in new.env:
        raise Invalid("unknown field")
    return original(new, *more)
validation.validate_release = release
runpy.run_module("controller.daemon", run_name="__main__")
"""


@pytest.mark.real_time
@pytest.mark.slow
async def test_controller_that_cannot_decode_the_new_release_is_replaced(
    discovery: MemoryDiscovery, bootstrap_host: FakeHost, manifest: BootstrapManifest
) -> None:
    def with_controller(args: tuple[str, ...], env: dict[str, str]) -> BootstrapManifest:
        def change_step(step: object) -> object:
            if not isinstance(step, RunApp):
                return step
            process = msgspec.structs.replace(step.app.processes["web"], args=args)
            app = msgspec.structs.replace(step.app, env=step.app.env | env, processes={"web": process})
            return msgspec.structs.replace(step, app=app)

        return BootstrapManifest(steps=tuple(map(change_step, manifest.steps)))  # type: ignore[arg-type]

    await run_bootstrap(discovery, with_controller(("python3", "-c", OLDER_CONTROLLER_SCRIPT, "controller"), {}))
    jobs_before = running_jobs(bootstrap_host)
    await run_bootstrap(
        discovery, with_controller(("python3", "-m", "controller.start", "controller"), {"NEW_FIELD": "1"})
    )
    jobs_after = running_jobs(bootstrap_host)
    assert {app for app in jobs_after if jobs_after[app] != jobs_before[app]} == {"controller"}


async def test_bootstrap_restarts_the_platform_after_all_jobs_stopped(
    discovery: MemoryDiscovery, bootstrap_host: FakeHost, manifest: BootstrapManifest
) -> None:
    await run_bootstrap(discovery, manifest)
    jobs_before = running_jobs(bootstrap_host)
    for id in list(bootstrap_host.jobs):
        bootstrap_host.end(id, status="done", exit_status=0)  # a clean stop, as by `hostd down`
    await asyncio.sleep(1)  # The controller exits.
    async with Store(discovery.address) as store, Services(discovery.address) as services:
        for instance in await services.instances("controller"):
            await services.deregister("controller", instance.id)
        await store.delete("/controller/leader")
    await run_bootstrap(discovery, manifest)
    await async_wait_until("all system apps are up", lambda: set(running_jobs(bootstrap_host)) == set(jobs_before))
    assert not set(running_jobs(bootstrap_host).values()) & set(jobs_before.values())


async def test_failed_step_is_reported_and_the_next_run_resumes(
    discovery: MemoryDiscovery,
    bootstrap_host: FakeHost,
    manifest: BootstrapManifest,
    capsys: pytest.CaptureFixture[str],
) -> None:
    args = b'["python3","-m","controller.start","blobstore"]'
    text = msgspec.json.encode(manifest).replace(args, b'["launch-error"]')
    with pytest.raises(StepFailed, match="blobstore was not up"):
        await run_bootstrap(discovery, parse_manifest(text))
    assert re.search(r"deploy-app blobstore error: blobstore was not up.*no layer", capsys.readouterr().out)
    await run_bootstrap(discovery, manifest)
    assert set(running_jobs(bootstrap_host)) == {"controller", "blobstore", "router", "gitreceive"}


async def test_bootstrap_does_not_change_the_domain(
    discovery: MemoryDiscovery, bootstrap_host: FakeHost, manifest: BootstrapManifest
) -> None:
    short_manifest = BootstrapManifest(steps=manifest.steps[:1])
    await run_bootstrap(discovery, short_manifest, "one.test")
    await run_bootstrap(discovery, short_manifest, "")
    with pytest.raises(DomainMismatch):
        await run_bootstrap(discovery, short_manifest, "two.test")
    async with Store(discovery.address) as store:
        await set_domain(store, "two.test")
        for domain in ("", "one.test", "two.test"):
            await run_bootstrap(discovery, short_manifest, domain)
        assert (await current_settings(store)).domain == "two.test"


def test_router_ports_are_read_from_the_manifest() -> None:
    assert router_ports(parse_manifest(MANIFEST_PATH.read_bytes())) == [80, 443, 2222]


def test_port_in_use_is_refused_with_the_name_of_its_process() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", free_port()))
        listener.listen()
        port = listener.getsockname()[1]
        with pytest.raises(HostPortTaken, match=rf"port {port} is in use by \S.* \(pid {os.getpid()}\)"):
            ports.check_ports_free([port], {})
    ports.check_ports_free([port], {})


def test_router_of_this_node_is_recognized_by_its_cgroup() -> None:
    def owner(cgroups: str) -> ports.PortOwner:
        return ports.PortOwner(80, 7, "haproxy", cgroups)

    assert owner("4:memory:/hostd/router-web-0123456789\n").is_router("hostd")
    assert not owner("4:memory:/hostd/example-web-0123456789\n").is_router("hostd")
    assert not owner("4:memory:/system.slice/haproxy.service\n").is_router("hostd")
    assert not owner("4:memory:/hostd/router-web-0123456789\n").is_router("lab")


@pytest.mark.parametrize(
    "steps",
    [
        '[{"action": "no-such", "id": "a"}]',
        '[{"action": "log", "id": "a", "text": "x", "more": 1}]',
        '[{"action": "log", "id": "a", "text": "{{b.c}}"}, {"action": "gen-ssh-key", "id": "b"}]',
        '[{"action": "gen-ssh-key", "id": "a"}, {"action": "gen-ssh-key", "id": "a"}]',
    ],
)
def test_invalid_manifest_is_refused(steps: str) -> None:
    with pytest.raises(Invalid):
        parse_manifest(b'{"steps": ' + steps.encode() + b"}")


def test_references_are_substituted_inside_strings() -> None:
    (step,) = parse_manifest(b'{"steps": [{"action": "log", "id": "a", "text": "x {{cluster.domain}} y"}]}').steps
    assert substitute(step, {"cluster": {"domain": "lab.test"}}).text == "x lab.test y"  # type: ignore[union-attr]
    with pytest.raises(Invalid):
        substitute(step, {"cluster": {}})


def test_pin_matches_the_generated_certificate(tmp_path: Path) -> None:
    output = secrets.tls_certificate(["controller.lab.test", "*.lab.test"])
    (tmp_path / "pem").write_text(output["certificate"] + output["private_key"])
    ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(tmp_path / "pem")
    assert certificate_pin(ssl.PEM_cert_to_DER_cert(output["certificate"])) == output["pin"]
    assert len(output["pin"]) == 44


@pytest.mark.parametrize("text", ["", "a b", "../x", "a..b", "x" * 300])
def test_invalid_domain_is_refused(text: str) -> None:
    with pytest.raises(Invalid):
        parse_domain(text)


def test_help_and_argument_errors_work_without_hostd() -> None:
    command = [sys.executable, "-m", "controller.admin.bootstrap.command"]
    help_text = subprocess.run([*command, "--help"], capture_output=True, text=True, check=True).stdout
    assert "hostd bootstrap --domain example.test" in help_text
    invalid_run = subprocess.run([*command, "--domain", "a b"], capture_output=True, text=True, check=False)
    assert (invalid_run.returncode, invalid_run.stdout) == (64, "")


async def test_wait_step_needs_the_expected_status_or_a_connection(stand_ins: StandInCluster, host: FakeHost) -> None:
    requests = []

    async def respond(request: RequestContext) -> Response:
        requests.append((request.raw.headers["Host"], request.raw.url.query))
        return Response(status_code=418)

    bootstrapper, step = await actions.Bootstrapper.open(stand_ins.clients), WaitStep(id="wait", timeout_s=0.15)
    async with listen_tcp(
        application("web", "1", as_endpoints([("GET", "/up", respond, None)])), "127.0.0.1", 0
    ) as port:
        url = f"http://127.0.0.1:{port}/up?a=1"
        await bootstrapper.run_step(replace(step, url=url, host="web.test", status=418), print)
        assert requests == [("web.test", "a=1")]
        await bootstrapper.run_step(replace(step, tcp=f"127.0.0.1:{port}"), print)
        for fields, message in (
            ({"url": url}, ": 418$"),
            ({"service": "web"}, "no instances"),
            ({"tcp": "127.0.0.1:1"}, "not ready"),
        ):
            with pytest.raises(StepFailed, match=message):
                await bootstrapper.run_step(replace(step, **fields), print)


async def test_first_job_is_reported_with_its_log_and_jobs_are_stopped_on_every_node(stand_ins: StandInCluster) -> None:
    def run_app(*args: str) -> RunApp:
        web = ProcessType(args=args, ports=(Port(service="api"),))
        return RunApp(id="api", app=AppPlan(name="api", image="system", processes={"web": web}, scale={"web": 2}))

    one, two = await stand_ins.add_host("one"), await stand_ins.add_host("two")
    bootstrapper = await actions.Bootstrapper.open(stand_ins.clients)
    with pytest.raises(StepFailed, match="exited with status 3\n  cannot find module"):
        await bootstrapper.run_step(run_app("crash", "3"), print)
    output = await bootstrapper.run_step(run_app("up-after", "1"), print)
    assert len(one.up_jobs()) == 2
    async with stand_ins.clients.node("two") as host:
        for id in (output["id"], "other"):
            await host.start(JobSpec(id=id, layers=LAYERS, args=("serve",), labels={"app": id}))
    await bootstrapper.stop_all(output["id"])
    assert (one.up_jobs(), two.stops) == ([], [output["id"]])


async def test_command_options_skip_the_steps_hide_the_key_and_print_json(
    discovery: MemoryDiscovery,
    host: FakeHost,
    raw_store: Store,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run(*options: str, status: int = 0) -> str:
        args = [f"--run-dir={discovery.directory}", f"--manifest={path}", "--default-domain=Own.test", *options]
        assert await asyncio.to_thread(rootcommand.run, bootstrap_command, args) == status
        return capsys.readouterr().out

    monkeypatch.delenv("CLUSTER_DOMAIN", raising=False)
    steps = (
        GenRandom(id="controller-key", is_shown=True),
        GenTlsCert(id="controller-cert", hosts=("a.test",)),
        LogStep(id="log", text="{{cluster.domain}} {{controller-key.value}}"),
    )
    (path := tmp_path / "manifest.json").write_bytes(encode(BootstrapManifest(steps=steps)))
    assert (await run("--check"), await raw_store.get("/bootstrap/cluster")) == ("", None)
    await run("--no-steps", status=70)
    events = [msgspec.json.decode(line) for line in (await run("--json")).splitlines()]
    assert [event["state"] for event in events] == ["start", "info", "done"] * 3
    key, text = events[1]["text"], await run("--hide-key")
    assert events[7]["text"] == f"own.test {key}"
    assert (key in text, "pin: " in text, len(text.splitlines())) == (False, True, 4)
    assert await run("--no-steps") == ""
