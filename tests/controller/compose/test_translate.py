"""Tests for reading and translating compose files, through Debian 13's real Compose."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.client.compose.project import LocalProject
from controller.compose.keys import JOB_CAPABILITIES
from controller.compose.reader import COMPOSE_VERSION, resolve_project
from controller.compose.translate import translate_project
from controller.compose.types import (
    DeployedApp,
    ProjectState,
)
from controller.model.apps import ProcessNetworks
from controller.model.builds import build_variables
from controller.model.compose import LocalFile, LocalPath
from controller.model.releases import PROCESS_FILES_MAX, RELEASE_FILES_MAX_BYTES
from controller.model.routes import NewRoute
from controller.server.changes.kinds.compose.report import format_new_app
from discovery.wire.errors import Invalid, NotFound
from hostd.admission import DEFAULT_CAPABILITIES
from hostd.types.images import ImageDefaults
from rootfs.build import recipes
from tests.controller.compose.support import deployed, read, refusals, translate
from tests.controller.compose.support import project_directory as project_directory
from tests.support.compose import format_remarks, read_project

POSTGRES = {"image": "postgres:16", "environment": {"POSTGRES_USER": "shop", "POSTGRES_PASSWORD": "shop"}}
CLIENT = {"environment": {"URL": "postgres://shop:shop@db/shop?sslmode=disable"}}


def test_capabilities_match_hostd() -> None:
    assert set(DEFAULT_CAPABILITIES) == JOB_CAPABILITIES


def test_missing_compose_is_explained() -> None:
    Path("docker-compose").unlink()
    with pytest.raises(NotFound, match="lacks Compose"):
        read(a={})


@pytest.mark.parametrize(("text", "reason"), [("services: [", "line 1"), ("services: {a: {imgae: a}}", "imgae")])
def test_malformed_file_is_refused_with_the_reason(text: str, reason: str) -> None:
    Path("compose.yaml").write_text(text)
    with pytest.raises(Invalid, match=reason):
        read_project()


def test_refusal_names_the_version_of_compose_in_the_image() -> None:
    with pytest.raises(Invalid, match=f"Compose {COMPOSE_VERSION} cannot read"):
        read(a={"key_of_a_later_version": True})
    (package,) = recipes.load()["system-dashboard"].conda_packages
    assert all(f"=={COMPOSE_VERSION}" in spec for spec in package.specs.values())


def test_keys_of_a_current_compose_are_accepted() -> None:
    Path("a.env").write_text("A=$B #1")
    watch = [{"action": "sync", "path": "./missing", "target": "/app", "initial_sync": True}]
    service = {"env_file": [{"path": "a.env", "format": "raw"}], "pull_policy": "daily", "develop": {"watch": watch}}
    assert translate(read(a=service)).apps["a"].env == {"A": "$B #1"}


def test_all_refusals_are_reported_together() -> None:
    Path("state").mkdir()
    Path("state/db").write_bytes(b"\0")
    Path("site").mkdir()
    Path("site/key").symlink_to("/etc/passwd")
    mounts = ["/var/run/docker.sock:/s", "/proc:/p", "./a.conf:/a.conf", "./state:/etc/a", "./site:/w:ro", "d:/d"]
    project = read(
        {"volumes": {"data": {"external": True}}},
        a={"privileged": True, "network_mode": "host", "cap_add": ["CHOWN", "NET_ADMIN"], "volumes": ["data:/d"]},
        b={"image": "other", "runtime": "x", "volumes": ["data:/e", *mounts]},
        c={
            "volumes": [
                {"type": "bind", "source": "./x", "target": "/x", "bind": {"propagation": "shared"}},
                "./x/y:/y",
            ]
        },
    )
    text = refusals(project, ProjectState(app_names=frozenset({"shop-c"})))
    expected = (
        "a: privileged|host networking|cannot have NET_ADMIN|Docker's socket|/proc belongs|./a.conf does not exist|"
        "./state exists|includes key|one-letter|b: runtime|volume data: external|"
        "volumes.bind.propagation|./x/y is inside ./x|the app shop-c exists"
    ).split("|")
    assert [part for part in expected if part not in text] == []
    assert len(text.splitlines()) == len(expected)


def test_settings_files_and_dollar_signs_are_translated() -> None:
    Path(".env").write_text("TOKEN='t$$1'\n")
    Path("app.env").write_text("A='a$b'\n")
    service = {
        "command": "echo $$A", "entrypoint": "", "env_file": "app.env", "environment": ["UNSET"], "user": "0",
        "mem_limit": "64m", "cpus": 0.5, "stop_grace_period": "90s", "stop_signal": "SIGINT", "read_only": True,
        "secrets": [{"source": "token", "mode": 0o440}], "configs": ["text"], "volumes": ["./app.env:/env", "./d:/d"],
    }  # fmt: skip
    top_level = {"secrets": {"token": {"environment": "TOKEN"}}, "configs": {"text": {"content": "$$x"}}}
    result = translate(read(top_level, a=service))
    process = result.apps["a"].processes["a"]
    assert result.apps["a"].env == {"A": "a$b"}
    assert (process.entrypoint, process.command, process.user, process.stop_grace_s) == ((), ("echo", "$A"), "0:0", 90)
    assert process.stop_signal == "SIGINT"
    assert (process.limits.memory_bytes, process.limits.cpu_quota_millicores) == (64 * 2**20, 500)
    files = {file.path: (file.content, file.mode) for file in process.files}
    assert files == {"/env": ("A='a$b'\n", 0o644), "/run/secrets/token": ("t$$1", 0o440), "/text": ("$x", 0o444)}
    assert ([volume.path for volume in process.volumes], process.is_singleton) == (["/d"], True)
    assert "a: read_only is ignored" in format_remarks(result.remarks.notes)


def test_only_published_ports_are_public_and_manual_route_settings_stay() -> None:
    project = read(a={"ports": ["22:22", "8080:3000", "127.0.0.1:9:9", "10.0.0.1:8:8", "54:53/udp"], "expose": [7]})
    app = translate(project).apps["a"]
    assert [(route.kind, route.port, route.service) for route in app.routes] == [
        ("http", 0, "shop-a-web"), ("tcp", 0, "shop-a--a-22"), ("udp", 54, "shop-a--a-53-udp"),
    ]  # fmt: skip
    custom = (NewRoute(service="shop-a-web", basic_auth={"me": ""}), NewRoute(domain="example.test"))
    stale = NewRoute(kind="tcp", port=9, service="shop-a--a-9")
    routes = (
        translate(project, ProjectState({"a": DeployedApp(replace(app, routes=(*custom, stale)))})).apps["a"].routes
    )
    assert [route in routes for route in (*custom, stale)] == [True, True, False]


def test_links_cover_every_name_and_known_port_in_common_networks() -> None:
    env = {"A": "http://api:81/x", "B": "http://box", "C_HOST": "alias", "C_PORT": "82", "D": "x://api:83@far"}
    project = read(
        {"networks": {"back": {}}},
        a={"environment": env},
        api={"container_name": "box", "networks": {"default": {"aliases": ["alias"]}}},
        hidden={"networks": ["back"], "expose": [1]},
    )
    image = ImageDefaults(exposed_ports=("84/tcp",), volumes=("/state",))
    result = translate(project, ProjectState({"api": DeployedApp(translate(project).apps["api"], image)}))
    links = {(link.hostname, link.port) for link in result.apps["a"].links}
    assert links == {(name, port) for name in ("api", "box", "alias") for port in (80, 81, 82, 84)}
    assert result.steps[0].service == "api"
    assert [volume.path for volume in result.apps["api"].processes["api"].volumes] == ["/state"]


def test_dockers_dns_address_is_refused_only_in_internal_networks() -> None:
    service = {"command": ["dig", "@127.0.0.11"], "expose": ["80"], "networks": ["back"]}
    translate(read({"networks": {"back": {}}}, a=service))
    with pytest.raises(AssertionError, match="internal networks have no DNS"):  # `translate` allows no refusal.
        translate(read({"networks": {"back": {"internal": True}}}, a=service))


def test_each_service_gets_its_own_networks_and_image() -> None:
    shared = {"volumes": ["data:/data"]}
    project = read(
        {"networks": {"back": {"internal": True}, "edge": {"external": True}}, "volumes": {"data": {}}},
        nginx=shared | {"image": "nginx", "ports": ["80:80"], "networks": ["edge", "default"]},
        site=shared | CLIENT | {"networks": ["default", "back"]},
        queue={"ports": ["81:81"], "networks": ["back"]},
        db=POSTGRES | {"networks": ["back"]},
    )
    result = translate(project)
    assert result.networks["nginx"] | result.networks["queue"] == {
        "web": ProcessNetworks(names=("*", "edge", "shop_default"), closed_resources=("COMPOSE_DB_URL",)),
        "site": ProcessNetworks(names=("shop_back", "shop_default")),
        "queue": ProcessNetworks(names=("shop_back",), is_internal=True),
    }
    assert (result.apps["queue"].routes, list(result.process_code["nginx"])) == ((), ["web"])
    assert "site: starts first, so its image gives data its first files" in format_remarks(result.remarks.notes)
    assert translate(read(a={})).networks == {"a": {}}


def test_services_with_data_neither_join_nor_leave_an_app() -> None:
    api, path = {"volumes": ["./data:/data"]}, {"labels": ["flynn.routes=80=front/api"]}
    apart, joined = (read(front={"ports": ["80:80"]}, api=service) for service in (api, api | path))
    (volume,) = translate(apart).apps["api"].processes["api"].volumes
    assert "has data or a domain in its own app" in refusals(joined, deployed(translate(apart), "other"))
    assert list(translate(apart, deployed(translate(joined), volume.name)).apps) == ["front"]


def test_credentials_are_rewritten_by_role_and_not_by_value() -> None:
    env = {"DB_HOST": "db", "DB_USER": "shop", "DB_PASS": "shop", "DB_NAME": "shop", "SMTP_USER": "shop"}
    cache_client = {"environment": {"R": "redis://redis:6379/1", "DRIVER": "redis"}}
    project = read(db=POSTGRES, redis={"image": "redis"}, a=CLIENT, b={"environment": env}, c=cache_client)
    apps = translate(project, ProjectState(resource_names=frozenset({"shop-db"}))).apps
    user, password, database = ("${{COMPOSE_DB_URL." + part + "}}" for part in ("user", "password", "database"))
    assert apps["a"].env == {"URL": f"postgres://{user}:{password}@db/{database}?sslmode=disable"}
    assert apps["b"].env == env | {"DB_USER": user, "DB_PASS": password, "DB_NAME": database}
    assert apps["c"].env == {"R": "redis://:${{COMPOSE_REDIS_URL.password}}@redis:6379/1", "DRIVER": "redis"}
    names = [item.name for app in apps.values() for item in app.resources.values()]
    assert names == ["shop-db-2", "shop-db-2", "shop-redis"]


@pytest.mark.parametrize(
    ("server", "client", "reason"),
    [
        ({"image": "postgres:18"}, {}, "version 18"),
        ({"command": "-c fsync=off"}, {}, "server options"),
        ({"ports": ["5432:5432"], "labels": ["flynn.public-database=true"]}, {}, "publishes a port"),
        ({"volumes": ["./compose.yaml:/docker-entrypoint-initdb.d/a.sql"]}, {}, "mounts files"),
        ({}, {"environment": {"DB_HOST": "db"}}, "has the user"),
        ({}, {"environment": {"DB_LOCATION": "db"}}, "cannot be rewritten"),
        ({}, {"environment": {"URL": "postgres://shop:shop@db/other"}}, "initial database"),
        ({}, {"environment": {"URL": "jdbc:postgresql://db/shop"}}, "has the user"),
        ({}, {"environment": {"URL": "jdbc:postgresql://db/shop?user=shop"}}, "cannot be rewritten"),
        ({}, {"command": "psql -h db"}, "in a command"),
        ({}, {"depends_on": ["db"]}, "depends on it"),
    ],
)
def test_database_keeps_its_image_in_any_doubt(server: dict[str, Any], client: dict[str, Any], reason: str) -> None:
    result = translate(read(db=POSTGRES | server, a=CLIENT, b=client))
    assert (result.apps["a"].env, result.steps[0].service) == (CLIENT["environment"], "db")
    assert reason in format_remarks(result.remarks.notes)


def test_deployed_database_is_never_swapped_for_an_empty_one() -> None:
    project = read(db=POSTGRES, a=CLIENT)
    assert "db" in translate(project, deployed(translate(project, None, "db"))).apps
    assert "its data is in the resource shop-db" in refusals(project, deployed(translate(project)), "db")


def test_clients_with_different_copies_of_a_database_are_refused() -> None:
    project = read(db=POSTGRES, a=CLIENT, b=CLIENT)
    state = deployed(translate(project))
    assert not refusals(project, state)
    resources = state.apps["a"].config.resources
    resources["COMPOSE_DB_URL"] = replace(resources["COMPOSE_DB_URL"], name="copy")
    assert "shop-a uses copy, shop-b uses shop-db" in refusals(project, state)
    assert translate_project(project, state).apps["a"].resources == resources


def test_misspelled_label_is_refused() -> None:
    assert "'flynn.route' is unknown; did you mean flynn.routes?" in refusals(read(a={"labels": ["flynn.route=80"]}))


def test_mysql_becomes_a_resource_only_on_request_and_then_stays_one() -> None:
    server = {"image": "mysql:8", "environment": {"MYSQL_ROOT_PASSWORD": "p", "MYSQL_DATABASE": "d"}}
    client = {"DB_URL": "jdbc:mysql://db:3306/d?a=b", "DB_USERNAME": "root", "DB_PASSWORD": "p"}
    project = read(db=server, a={"environment": client})
    image, resource = translate(project), translate_project(project, ProjectState(), resource_services=["db"])
    assert image.apps["a"].env == client
    assert "--use-resource db" in format_remarks(image.remarks.notes)
    assert resource.apps["a"].env == {
        "DB_URL": "jdbc:mysql://db:3306/${{COMPOSE_DB_URL.database}}?a=b",
        "DB_USERNAME": "${{COMPOSE_DB_URL.user}}",
        "DB_PASSWORD": "${{COMPOSE_DB_URL.password}}",
    }
    assert translate(project, deployed(resource)).apps == resource.apps
    switched = translate_project(project, deployed(image), resource_services=["db"])
    assert "left behind" in format_remarks(switched.remarks.refusals)


def test_renamed_database_does_not_leave_its_volume_for_a_resource() -> None:
    server, top_level = POSTGRES | {"volumes": ["data:/var/lib/postgresql/data"]}, {"volumes": {"data": None}}
    state = deployed(translate(read(top_level, old=server)), "data")
    assert "cannot move" in refusals(read(top_level, db=server, a=CLIENT), state)


def test_volume_stays_with_its_app() -> None:
    top_level: dict[str, Any] = {"volumes": {"data": {}}}
    service = {"volumes": ["data:/d"]}
    state = deployed(translate(read(top_level, old=service)), "data")
    assert "is in the app of the service old" in refusals(read(top_level, new=service), state)
    apps = translate(read(top_level, old=service, new=service | {"ports": ["80:80"]}), state).apps
    assert {app.name: set(app.processes) for app in apps.values()} == {"shop-old": {"old", "web"}}


def test_builds_tasks_and_start_order_are_translated_and_summarized() -> None:
    Path("Dockerfile").touch()
    project = read(
        web={"build": {"context": ".", "target": "prod", "args": {"A": "1"}}, "ports": ["80:3000"], "expose": [9]},
        migrate={"command": "migrate"},
        cached={"image": "cached", "build": "missing"},
    )
    result = translate(project)
    assert [(step.service, step.runs_once) for step in result.steps] == [
        ("migrate", True),
        ("cached", False),
        ("web", False),
    ]
    env = result.apps["migrate"].env
    assert env.pop("DOCKERFILE_COMPOSE_ARGS") == '{"A": "1"}'
    assert env == {"DOCKERFILE_PATH": "Dockerfile", "DOCKERFILE_TARGET": "prod"}
    assert result.apps["migrate"].processes["migrate"].count == 0
    assert [line for step in result.steps for line in format_new_app(result.apps[step.service], [step])] == [
        f"+ shop-migrate from {Path.cwd()}",
        "    service migrate: runs once",
        "+ shop-cached from cached",
        "    service cached: cached=1",
        f"+ shop-web from {Path.cwd()}",
        "    service web: web=1, port 3000 (public as HTTP), port 9 (private)",
    ]


def test_directory_is_read_recursively_and_within_the_limits() -> None:
    for name in ("site/sub/run", "site/.gitkeep", "large/a", *(f"many/{n}" for n in range(PROCESS_FILES_MAX + 1))):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch(0o700)
    Path("large/a").write_bytes(bytes(RELEASE_FILES_MAX_BYTES + 1))
    project = read(a={"volumes": ["./site:/site", "./large:/large", "./many:/many"], "user": "$NOT_SET", "x-a": 1})
    paths = {Path(path).name: local for path, local in project.paths.items()}
    assert paths.pop("site") == LocalPath("directory", (LocalFile("sub/run", b"", is_executable=True),))
    assert all("more than" in local.problem for local in paths.values())
    assert "NOT_SET" in "".join(resolve_project(LocalProject().inputs).warnings)


@pytest.mark.parametrize("is_inline", [True, False])
def test_dockerfile_that_is_not_in_the_context_is_an_input_of_the_build(is_inline: bool) -> None:
    Path("api").mkdir()
    for text in ("FROM first", "FROM second"):
        Path("Dockerfile.api").write_text(text)
        dockerfile = {"dockerfile_inline": text} if is_inline else {"dockerfile": "../Dockerfile.api"}
        config = translate(read(a={"build": {"context": "api", **dockerfile}})).apps["a"]
        assert build_variables(config.env)["DOCKERFILE_COMPOSE_TEXT"] == text
    local = LocalProject()
    _, contexts = local.complete(resolve_project(local.inputs))
    assert contexts == [str(Path("api").resolve())]


def test_database_that_keeps_its_image_is_told_what_it_loses() -> None:
    notes = format_remarks(translate(read(db=POSTGRES, cache={"image": "redis"}), None, "db").remarks.notes)
    assert "db: as an image, it has only backups of its volumes, and lacks point-in-time restore" in notes
    assert "cache: as an image, it has only backups of its volumes, and lacks failover" in notes
