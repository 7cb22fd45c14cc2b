"""Tests for the translation of process types to job specs."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import convert
from msgspec.structs import replace

from buildpack.builder.image import image_defaults
from controller.model.apps import COMPOSE_PROJECT_META_KEY, SYSTEM_META_KEY, App, Link
from controller.model.builds import BUILD_COMMAND
from controller.model.errors import InvalidName
from controller.model.jobs import AppJob, NewJob
from controller.model.masking import SecretMask
from controller.model.names import parse_app_name
from controller.model.releases import Artifact, ProcessType, Release
from controller.state.fleet.translate import (
    TargetHost,
    app_job_of,
    config_of,
    job_id,
    job_spec,
    one_off_spec,
    ports_of,
    state_of,
    target_host_of,
    with_resource_env,
)
from discovery.types import Instance
from hostd.runtime.launch import environment
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults, LayerRef
from hostd.types.jobs import Job, JobSpec, SecretFile, parse_job_id
from hostd.types.limits import Resources
from hostd.types.network import JobLink, Port
from hostd.types.volumes import BindMount, VolumeMount

APP = App(id="app1", name="example")
HOST = TargetHost(host_id="one", host_ip="10.0.0.1", run_dir="/run/lab")
STACK = Artifact(
    id="s",
    kind="image",
    layers=(LayerRef(digest="sha256:" + "1" * 64, size_bytes=1),),
    config=ImageDefaults(env={"PATH": "/bin", "LANG": "C.UTF-8"}, user="0"),
)
SLUG = Artifact(
    id="g",
    kind="slug",
    layers=(LayerRef(digest="sha256:" + "2" * 64, size_bytes=1),),
    config=ImageDefaults(env={"HOME": "/app"}, working_dir="/app"),
)


def build_job_spec(process: ProcessType, type: str = "web", artifacts: tuple[Artifact, ...] = (STACK, SLUG)) -> JobSpec:
    release = Release(
        id="r1",
        app_id="app1",
        number=1,
        artifact_ids=("s", "g"),
        env={"LANG": "de", "A": "release"},
        processes={type: process},
    )
    return job_spec(app=APP, release=release, type=type, artifacts=artifacts, host=HOST, id="job-1")


def test_references_expand_to_parts_of_attached_resources_only() -> None:
    env = {"DSN": "${{DB_URL.user}}@${{DB_URL.host}}:${{DB_URL.port}}/${{DB_URL.database}}", "X": "${{NO_URL.user}}"}
    processes = {"web": ProcessType(env={"PASS": "${{DB_URL.password}}"})}
    release = Release(app_id="app1", number=1, artifact_ids=(), env=env, processes=processes)
    release = with_resource_env(release, {"DB_URL": "postgres://u:p@h:5/d"})
    assert (release.env["DSN"], release.env["X"]) == ("u@h:5/d", "${{NO_URL.user}}")
    assert release.processes["web"].env == {"PASS": "p"}


def test_read_only_url_exists_only_for_an_attached_postgres_and_its_password_is_masked() -> None:
    def read_url(**resource_env: str) -> str:
        release = Release(app_id="app1", number=1, artifact_ids=(), env={"READ": "${{DB_URL.read_url}}"})
        return with_resource_env(release, resource_env).env["READ"]

    url, mask = "postgres://u:secret-password@router.internal:15700/d", SecretMask()
    assert read_url(DB_URL=url) == url.replace("15700", "19700") + "?options=--default_transaction_read_only%3Don"
    assert read_url(DB_URL="postgres://u:p@127.0.0.1:5/d").startswith("postgres://u:p@127.0.0.1:5/d?"), "a tunnel"
    assert read_url() == read_url(DB_URL="redis://:p@router.internal:15701") == "${{DB_URL.read_url}}"
    mask.add("DB_URL", url)
    assert "secret-password" not in mask.apply(read_url(DB_URL=url))


def test_one_off_jobs_get_files_and_can_run_a_process_type() -> None:
    common, own = SecretFile(path="/a", content="a"), SecretFile(path="/b", content="b")
    processes = {"web": ProcessType(args=("x",), user="5", files=(common, own)), "w": ProcessType(files=(common,))}
    release = Release(app_id="app1", number=1, artifact_ids=("s",), processes=processes)

    def spec_of(new: NewJob) -> JobSpec:
        return one_off_spec(app=APP, release=release, new=new, artifacts=[STACK], host=HOST, id="job-1")

    spec = spec_of(NewJob(args=(), process_type="web"))
    assert (spec.args, spec.user, spec.secrets, spec.ports, spec.labels["type"]) == (("x",), "5", (common, own), (), "")
    assert spec_of(NewJob(args=("sh",))).secrets == (common,)
    assert spec_of(NewJob(args=("build",), inherits_env=False)).secrets == ()


def test_layers_are_stacked_and_later_variables_override_earlier_ones() -> None:
    result = build_job_spec(ProcessType(args=("a",), env={"A": "process", "FLYNN_APP_ID": "forged"}))
    assert [layer.digest[-1] for layer in result.layers] == ["1", "2"]
    assert result.env == {
        "PATH": "/bin",
        "LANG": "de",
        "HOME": "/app",
        "A": "process",
        "FLYNN_APP_ID": "app1",
        "FLYNN_APP_NAME": "example",
        "FLYNN_RELEASE_ID": "r1",
        "FLYNN_PROCESS_TYPE": "web",
        "FORWARDED_ALLOW_IPS": "*",
    }
    assert result.working_dir == "/app"
    assert result.labels == {"app": "app1", "app_name": "example", "release": "r1", "type": "web"}


def test_forwarded_headers_are_not_trusted_on_a_public_port() -> None:
    assert "FORWARDED_ALLOW_IPS" not in build_job_spec(ProcessType(ports=(Port(number=8000, is_public=True),))).env


@pytest.mark.parametrize(
    ("type", "services"), [("web", ["example-web"]), ("api-web", ["example--api-web"]), ("clock", [])]
)
def test_only_web_types_get_a_default_port_and_service(type: str, services: list[str]) -> None:
    assert [port.service for port in ports_of("example", type, ProcessType())] == services


def test_service_names_of_different_apps_cannot_collide() -> None:
    assert ports_of("a", "b-web", ProcessType()) != ports_of("a-b", "web", ProcessType())
    with pytest.raises(InvalidName):
        parse_app_name("a--b")
    assert parse_app_name("a-b-c") == "a-b-c"


def test_ports_of_the_process_type_are_kept() -> None:
    ports = (Port(number=80, is_public=True, check=HealthCheck(kind="none")),)
    assert ports_of("router", "web", ProcessType(ports=ports)) == ports


def test_web_check_accepts_any_http_response_unless_overridden_or_tcp_routed() -> None:
    def check_kind(process: ProcessType, *tcp_services: str, type: str = "web") -> str:
        return ports_of("example", type, process, tcp_services=tcp_services)[0].check.kind

    port = Port(service="example-web")  # an explicit port with the default check
    assert (
        check_kind(ProcessType())
        == check_kind(ProcessType(ports=(port,)))
        == check_kind(ProcessType(), "other-web")
        == "http-any"
    )
    slow_port = Port(service="example-web", check=HealthCheck(start_timeout_s=300))
    assert ports_of("example", "web", ProcessType(ports=(slow_port,)))[0].check == HealthCheck(
        kind="http-any", start_timeout_s=300
    )
    assert check_kind(ProcessType(), "example-web") == check_kind(ProcessType(ports=(port,)), "example-web") == "tcp"
    assert check_kind(ProcessType(ports=(port,)), type="db") == "tcp"
    assert check_kind(ProcessType(ports=(Port(service="example-web", check=HealthCheck(kind="http")),))) == "http"


def test_grant_mounts_the_host_directory_at_the_same_path() -> None:
    result = build_job_spec(ProcessType(args=("a",), grants=("discovery", "hostd")))
    assert result.mounts == (
        BindMount(source="/run/lab/discovery", path="/run/lab/discovery"),
        BindMount(source="/run/lab/api", path="/run/lab/api"),
    )
    assert result.env["DISCOVERD"] == "unix:///run/lab/discovery/discovery.sock"
    assert "DISCOVERD" not in build_job_spec(ProcessType(args=("a",))).env


def test_process_type_cannot_enter_the_queue_of_batch_jobs() -> None:
    assert not build_job_spec(ProcessType(args=("a",), resources=Resources(is_batch=True))).resources.is_batch


def test_store_prefixes_are_passed_to_the_host() -> None:
    assert build_job_spec(ProcessType(args=("a",), store_prefixes=("/x/",))).store_prefixes == ("/x/",)
    assert build_job_spec(ProcessType(args=("a",))).store_prefixes == ()


def test_a_slug_runs_through_its_runner() -> None:
    assert build_job_spec(ProcessType()).args == ("/bin/sh", "/app/.hostd/start", "web")
    assert build_job_spec(ProcessType(args=("node",))).args == ("node",)
    release = Release(id="r1", app_id="app1", number=1, artifact_ids=())
    result = one_off_spec(
        app=APP, release=release, new=NewJob(args=("ls",)), artifacts=[STACK, SLUG], host=HOST, id="job-1"
    )
    assert result.args == ("/bin/sh", "/app/.hostd/start", "--", "ls")


def test_an_app_has_30_s_to_stop() -> None:
    assert build_job_spec(ProcessType()).stop_grace_s == 30


def test_requests_get_the_stop_timeout_unless_the_replacement_has_to_wait() -> None:
    process = ProcessType(stop_grace_s=300)
    assert build_job_spec(process).drain_timeout_s == 300
    for fields in ({"stop_grace_s": 1}, {"is_singleton": True}, {"ports": (Port(number=2525),)}):
        assert build_job_spec(replace(process, **fields)).drain_timeout_s == 10


def test_dockerfile_image_runs_without_the_slug_runner() -> None:
    image = Artifact(id="i", kind="slug", layers=SLUG.layers, config=ImageDefaults(cmd=("serve",), user="5:6"))
    new_job = NewJob(args=("id",), can_bind_mount=True)
    result = one_off_spec(app=APP, release=None, new=new_job, artifacts=[image], host=HOST, id="job-1")
    assert (result.args, result.user, result.can_bind_mount) == (("id",), "5:6", True)


def test_one_off_job_waits_for_its_client_unless_detached_and_cannot_forge_labels() -> None:
    new_job = NewJob(args=("bash",), has_tty=True, rows=50, columns=100, labels={"app": "other", "why": "x"})
    result = one_off_spec(app=APP, release=None, new=new_job, artifacts=[STACK], host=HOST, id="job-1")
    assert (result.has_stdin, result.has_tty, result.rows, result.columns) == (True, True, 50, 100)
    assert result.env["TERM"] == "xterm-256color"
    assert result.labels == {"app": "app1", "app_name": "example", "release": "", "type": "", "why": "x"}
    assert result.args == ("bash",)


def test_run_directory_is_read_from_the_host_registration() -> None:
    def run_dir(**meta: str) -> str:
        return target_host_of(Instance(id="one", service="hostd", host="10.0.0.1", port=1113, meta=meta)).run_dir

    assert run_dir(url="unix:///run/lab/api/hostd.sock") == "/run/lab"
    assert run_dir(url="https://10.0.0.1:1113", run_dir="/run/x") == "/run/x"
    assert run_dir(url="https://10.0.0.1:1113") == "/run/hostd"


@given(
    st.from_regex(r"[a-z](?:[a-z0-9-]{0,38}[a-z0-9])?", fullmatch=True),
    st.from_regex(r"(?:[A-Za-z0-9](?:[A-Za-z0-9_-]{0,30}[A-Za-z0-9])?)?", fullmatch=True),
)
def test_job_ids_are_always_accepted_by_hosts(app_name: str, type: str) -> None:
    assert parse_job_id(job_id(app_name, type, "0123456789"))


@pytest.mark.parametrize(
    ("status", "is_up", "state"),
    [("running", False, "starting"), ("running", True, "up"), ("done", False, "down"), ("crashed", False, "crashed")],
)
def test_job_is_up_only_when_healthy(status: str, is_up: bool, state: str) -> None:
    spec = build_job_spec(ProcessType(args=("a",)))
    job = Job(spec=spec, host_id="one", status=status, is_up=is_up)  # type: ignore[arg-type]
    assert state_of(job) == app_job_of(job).state == state


def test_declared_ports_keep_their_own_check_and_number() -> None:
    mail_port = Port(service="example--mail", target=2525)
    web = ProcessType(args=("web",), ports=(Port(service="example-web"), mail_port))
    processes = {"web": web, "mail": ProcessType(args=("mail",), ports=(mail_port,))}
    release = Release(
        id="r", app_id=APP.id, number=1, created_at=0, artifact_ids=(), env={"PORT": "3000"}, processes=processes
    )
    host = TargetHost(host_id="a", host_ip="192.0.2.1")
    web_spec, mail_spec = (
        job_spec(app=APP, release=release, type=type, artifacts=(), host=host, id="job") for type in processes
    )
    assert [(port.target, port.check.kind) for port in web_spec.ports] == [(3000, "http-any"), (2525, "tcp")]
    assert mail_spec.ports == (mail_port,)


def test_links_lead_to_services_and_attached_resources_but_builds_get_none() -> None:
    variables = [Link(hostname="db", port=5432, variable=name) for name in ("DB_URL", "EXTERNAL_URL", "UNSET_URL")]
    app = replace(APP, links=(Link(hostname="api", port=80, service="api-web"), *variables))
    env = {"DB_URL": "postgres://u:p@router.internal:15701/d", "EXTERNAL_URL": "postgres://db.example.test:15702"}
    release = Release(id="r", app_id=app.id, number=1, artifact_ids=(), env=env, processes={"web": ProcessType()})
    assert job_spec(app=app, release=release, type="web", artifacts=[STACK], host=HOST, id="j").links == (
        JobLink(hostname="api", port=80, service="api-web"),
        JobLink(hostname="db", port=5432, internal_port=15701),
    )
    build = NewJob(args=("true",), inherits_env=False)
    assert not one_off_spec(app=app, release=release, new=build, artifacts=[STACK], host=HOST, id="j").links


def test_image_sets_the_stop_signal_and_the_health_check_unless_the_release_has_one() -> None:
    image_check = HealthCheck(kind="command", command=("check",), start_timeout_s=300)
    image = Artifact(kind="slug", layers=(), config=ImageDefaults(stop_signal="SIGQUIT", health_check=image_check))

    def spec_with(check: HealthCheck) -> JobSpec:
        return build_job_spec(ProcessType(ports=(Port(service="example-web", check=check),)), artifacts=(image,))

    assert spec_with(HealthCheck()).stop_signal == 3
    assert spec_with(HealthCheck()).ports[0].check == image_check
    assert spec_with(HealthCheck(kind="http")).ports[0].check == HealthCheck(kind="http")
    slow_check = spec_with(HealthCheck(start_timeout_s=900)).ports[0].check
    assert (slow_check.command, slow_check.start_timeout_s) == (("check",), 900)


IMAGE_CONFIG = ImageDefaults(
    entrypoint=("init",),
    cmd=("serve",),
    env={"A": "image"},
    working_dir="/image",
    user="7",
    volumes=("/v",),
    stop_signal="QUIT",
    health_check=HealthCheck(kind="command"),
)
IMAGE = Artifact(kind="image", layers=(), config=IMAGE_CONFIG)


def build_one_off_spec(process: ProcessType, **fields: Any) -> JobSpec:
    release = Release(
        id="r", app_id=APP.id, number=1, artifact_ids=(), env={"A": "release"}, processes={"web": process}
    )
    return one_off_spec(
        app=APP, release=release, new=replace(NewJob(args=()), **fields), artifacts=[IMAGE], host=HOST, id="j"
    )


def test_upper_artifact_overrides_only_what_it_sets() -> None:
    lower = ImageDefaults(
        entrypoint=("x",),
        cmd=("x",),
        env={"A": "x"},
        working_dir="/x",
        user="x",
        volumes=("/x",),
        stop_signal="x",
        health_check=HealthCheck(),
    )
    assert config_of([replace(IMAGE, config=lower), IMAGE, replace(IMAGE, config=ImageDefaults())]) == IMAGE_CONFIG


@pytest.mark.parametrize(
    ("process", "args"),
    [
        (ProcessType(command=()), "init serve"),
        (ProcessType(args=("a",), command=("c",)), "init c"),
        (ProcessType(entrypoint=("e",)), "e"),
        (ProcessType(entrypoint=(), command=("c",)), "c"),
    ],
)
def test_overrides_follow_the_rules_of_docker(process: ProcessType, args: str) -> None:
    assert " ".join(build_job_spec(process, artifacts=(IMAGE,)).args) == args


def test_process_settings_reach_the_host_and_override_the_image() -> None:
    default = build_job_spec(ProcessType(), artifacts=(IMAGE,))
    assert (default.user, default.directories, default.read_only_paths) == ("7", ("/v",), ())
    fields: dict[str, Any] = {
        "user": "5",
        "working_dir": "/w",
        "hostname": "h",
        "volumes": (VolumeMount(name="v", path="/v"),),
        "capabilities_add": ("NET_ADMIN",),
        "has_host_network": True,
        "user_namespace": "host",
        "restart": "always",
        "is_singleton": True,
        "stop_grace_s": 3,
    }
    spec = build_job_spec(
        ProcessType(**fields, grants=("hostd", "tls"), is_global=True, env={"PORT": "80"}), artifacts=(IMAGE,)
    )
    assert {name: getattr(spec, name) for name in fields} == fields
    assert (spec.directories, spec.labels["scope"], spec.ports[0].target) == ((), "global", 0)
    assert (spec.env["HOST_IP"], spec.env["HOSTD_NODES"]) == (HOST.host_ip, "/run/lab/api/nodes")
    assert spec.env["TLS_DIR"] == spec.mounts[1].source
    assert spec.env["TLS_DIR"].endswith("/example")


@pytest.mark.parametrize(
    ("type", "port", "env", "target"),
    [
        ("web", Port(), {}, 81),
        ("web", Port(), {"PORT": "82"}, 82),
        ("web", Port(), {"PORT": "x"}, 0),
        ("web", Port(number=83), {}, 0),
        ("api-web", Port(), {}, 0),
    ],
)
def test_port_variable_precedes_the_detected_port(type: str, port: Port, env: dict[str, str], target: int) -> None:
    release = Release(
        app_id=APP.id,
        number=1,
        artifact_ids=(),
        env=env,
        meta={"web.port": "81"},
        processes={type: ProcessType(ports=(port,))},
    )
    assert job_spec(app=APP, release=release, type=type, artifacts=(), host=HOST, id="j").ports[0].target == target


def test_one_off_job_gets_only_what_it_asks_for() -> None:
    spec_with = partial(
        build_one_off_spec, ProcessType(files=(SecretFile(path="/a"),), restart="always", is_singleton=True)
    )
    fields: dict[str, Any] = {"user": "5", "working_dir": "/w", "has_log": False, "inherits_proxy": True}
    assert {name: getattr(spec_with(**fields), name) for name in fields} == fields
    assert [spec.env["A"] for spec in (spec_with(), spec_with(inherits_env=False), spec_with(env={"A": "own"}))] == [
        "release",
        "image",
        "own",
    ]
    plain = spec_with(artifact_ids=("a",), can_bind_mount=True, is_detached=True, labels={"origin": "bootstrap"})
    assert (plain.args, plain.working_dir) == (("init", "serve"), "/image")
    assert not any(
        (plain.secrets, plain.can_mount_overlay, plain.has_stdin, plain.read_only_paths, "origin" in plain.labels)
    )
    build = spec_with(args=BUILD_COMMAND, can_bind_mount=True)
    assert (build.can_mount_overlay, build.read_only_paths) == (True, ("/opt/hostd",))
    assert not spec_with(args=BUILD_COMMAND).can_mount_overlay
    typed = spec_with(process_type="web", env={"A": "own"}, user="5")
    assert (typed.restart, typed.is_singleton, typed.has_stdin, typed.env["A"], typed.user) == (
        "never",
        False,
        True,
        "own",
        "5",
    )


def test_job_is_listed_with_the_values_of_its_host() -> None:
    fields: dict[str, Any] = {
        "host_id": "one",
        "host_ip": "10.0.0.1",
        "ports": (1,),
        "created_at": 2,
        "started_at": 3,
        "ended_at": 4,
        "exit_status": 5,
        "detected_port": 6,
    }
    job = Job(spec=build_job_spec(ProcessType(args=("a",))), status="stopping", is_up=True, **fields)
    assert app_job_of(job) == AppJob(
        id="job-1", app_id="app1", release_id="r1", type="web", state="stopping", args=("a",), **fields
    )


def test_memory_limit_of_the_router_follows_its_host() -> None:
    release = Release(id="r", app_id="a", number=1, artifact_ids=("s",), processes={"web": ProcessType(args=("x",))})
    router = App(id="a", name="router", meta={SYSTEM_META_KEY: "true"})
    for app, host_gib, limit_gib in ((router, 63, 16), (router, 2, 1), (App(id="a", name="router"), 63, 1)):
        instance = Instance(
            id="one", service="hostd", host="10.0.0.1", port=1, meta={"memory_bytes": str(host_gib * 2**30)}
        )
        spec = job_spec(app=app, release=release, type="web", artifacts=(STACK,), host=target_host_of(instance), id="j")
        assert spec.resources.memory_bytes == int(spec.env.get("MEMORY_LIMIT_BYTES", 2**30)) == limit_gib * 2**30


def test_tcp_check_of_a_compose_service_makes_no_connection() -> None:
    processes = {type: ProcessType(ports=(Port(target=7777),)) for type in ("game", "web")}
    release = Release(id="r", app_id=APP.id, number=1, created_at=0, artifact_ids=(), processes=processes)
    build = partial(job_spec, release=release, artifacts=[STACK], host=HOST, id="j")
    service = replace(APP, meta={COMPOSE_PROJECT_META_KEY: "shop"})
    specs = (build(app=service, type="game"), build(app=service, type="web"), build(app=APP, type="game"))
    assert [spec.ports[0].check.is_passive for spec in specs] == [True, False, False]


def _built_image(**config: list[str]) -> ImageDefaults:
    return convert(image_defaults(config, []), ImageDefaults)


@pytest.mark.parametrize(
    ("env", "image", "expected"),
    [
        ({"PORT": "81"}, ImageDefaults(), "81"),
        ({}, _built_image(Env=["PORT=82"], ExposedPorts=["80/tcp"]), "82"),
        ({}, _built_image(Env=["PORT=83"], ExposedPorts=["83/tcp"]), "83"),
        ({}, _built_image(ExposedPorts=["80/tcp"]), None),
        ({}, _built_image(), None),
        ({}, ImageDefaults(env={"PORT": "83"}, exposed_ports=("83/tcp",)), "80"),  # built by release 0.3.0
    ],
)
def test_compose_service_has_dockers_port_variable(
    env: dict[str, str], image: ImageDefaults, expected: str | None
) -> None:
    processes = {"web": ProcessType(env=env, ports=(Port(target=80),))}
    release = Release(id="r", app_id=APP.id, number=1, created_at=0, artifact_ids=(), processes=processes)
    build = partial(job_spec, release=release, type="web", artifacts=[replace(STACK, config=image)], host=HOST, id="j")
    apps = (replace(APP, meta={COMPOSE_PROJECT_META_KEY: "shop"}), APP)
    assert [environment(build(app=app), (55000,), {}).get("PORT") for app in apps] == [expected, "80"]
