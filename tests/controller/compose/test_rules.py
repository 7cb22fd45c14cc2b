"""The rules of the translation, on projects in Compose's canonical form."""

from __future__ import annotations

import re
from typing import Any

import pytest
from msgspec.structs import replace

from controller.compose import names
from controller.compose.keys import check_keys
from controller.compose.types import (
    ComposeProject,
    DeployedApp,
    OtherKey,
    ProjectState,
    Remarks,
)
from controller.model.app_config import AppConfig, ProcessConfig
from controller.model.apps import Link
from controller.state.ownership import JOB_PORT_MIN
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults
from hostd.types.jobs import SecretFile
from hostd.types.limits import Resources
from tests.controller.compose.support import DATA, ports, translated
from tests.support.compose import format_remarks


def process(service: Any, state: ProjectState | None = None, **others: Any) -> ProcessConfig:
    (result,) = translated(state, db=service, **others).apps["db"].processes.values()
    return result


def bind(source: str, target: str, *, read_only: bool = False) -> dict[str, Any]:
    return {"volumes": [{"type": "bind", "source": f"/p/{source}", "target": target, "read_only": read_only}]}


def env(**variables: str) -> dict[str, Any]:
    return {"environment": variables}


@pytest.mark.parametrize(
    ("service", "reason"),
    [
        (bind("mixed", "/data"), "mounted writable"),
        (bind("mixed", "/etc/a"), "mounted writable"),
        (bind("blank", "/a.db"), "mounted writable"),
        (bind("missing", "/etc/app.conf", read_only=True), "does not exist"),
        (bind("missing", "/docker.sock"), "Docker's socket"),
        ({"volumes": [{"type": "npipe", "target": "/a"}]}, "type npipe"),
        ({"secrets": [{"source": "unset"}]}, "needs the variable A"),
        ({"secrets": [{"source": "text"}]}, "not a file"),
        ({"secrets": [{"source": "large"}]}, "too large"),
        ({"expose": ["1-65"]}, "not 65"),
        ({"image": "traefik"} | ports((443, 443)), "owns port 443"),
        ({"labels": {"flynn.http-port": "x"}}, "port number or none"),
        ({"labels": {"flynn.run-once": "x"}}, "true or false"),
        ({"image": "", "build": {"context": "https://a.test"}}, "not a local directory"),
        ({"image": "", "build": {"context": "/p/sub", "dockerfile": "../file"}}, "was not sent"),
    ],
)
def test_service_is_refused_for_one_reason(service: Any, reason: str) -> None:
    (refusal,) = translated(a=service).remarks.refusals
    assert reason in refusal
    assert re.search("; |must be", refusal), "it names no way forward"


@pytest.mark.parametrize(
    ("note", "service", "exempt_services"),
    [
        ("labels are ignored", {"labels": {"a": "b"}}, [{"labels": {"flynn.http-port": "none"}}]),
        ("memory is limited", {}, [{"mem_limit": 1}, {"deploy": {"resources": {"limits": {"memory": 1}}}}]),
        ("restarts whenever", {"restart": "no"}, [{}, {"restart": "always"}]),
        ("assumed to be HTTP", ports((80, 80)), [{}, ports((80, 80)) | {"labels": {"flynn.http-port": "80"}}]),
        ("has no URL", {}, [ports((80, 80))]),
        ("localhost in A", env(A="http://localhost:81/") | ports((81, 80)), [env(A="http://localhost:81/")]),
        ("UDP ports in expose", {"expose": ["1", "53/udp"]}, [{"expose": ["1-64"]}]),
        ("serves HTTPS", ports((80, 80), (443, 443)), [ports((443, 443)), {"image": "caddy"} | ports((25, 25))]),
        ("publishes it", ports((80, 80), host_ip="127.0.0.1"), [ports((80, 80), host_ip="::")]),
        ("on a free port", ports((JOB_PORT_MIN, 25)), [ports((JOB_PORT_MIN - 1, 25))]),
        ("A advertises 2222", ports((2222, 22)) | env(A="ssh = 2222;"), [ports((2222, 22)) | env(A="22222")]),
        ("mem_limit: 3072m", env(A="-Xms2g"), [env(A="-Xmx512m"), env(A="-Xms2g") | {"mem_limit": 2**32}]),
        ("heap may grow to 4096", {"command": ["node", "--max-old-space-size=4096"]}, []),
        ("lost at a restart", bind("blank", "/a.css"), [bind("blank", "/a.css", read_only=True)]),
        ("set TZ", bind("missing", "/etc/localtime"), []),
        ("tmpfs is ignored", {"volumes": [{"type": "tmpfs", "target": "/a"}]}, []),
        ("beside the image's", bind("text", "/etc/a"), [bind("file", "/a")]),
        ("is an empty directory", bind("missing", "/a", read_only=True), [bind("empty", "/a", read_only=True)]),
        ("becomes the volume", bind("empty", "/a", read_only=True), [DATA]),
    ],
)
def test_difference_is_noted_only_where_it_applies(note: str, service: Any, exempt_services: list[Any]) -> None:
    for item in (service, *exempt_services):
        remarks = translated(a=item).remarks
        assert (note in format_remarks(remarks.notes), remarks.refusals) == (item is service, {}), item


def test_copy_is_writable_unless_it_is_mounted_read_only() -> None:
    (file,) = process(bind("blank", "/a.ini")).files
    assert (file.is_writable, file.mode) == (True, 0o644)


def test_files_keep_their_content_mode_and_owner() -> None:
    secrets = {"secrets": [{"source": "file", "target": "key", "mode": "0400", "uid": 1, "gid": 2}]}
    assert process(bind("mixed", "/w/", read_only=True) | secrets).files == (
        SecretFile(path="/w/a", content="text", mode=0o444),
        SecretFile(path="/w/b", content_base64="AP8=", mode=0o555),
        SecretFile(path="/run/secrets/key", content="db:81\n # db:82", mode=0o511, uid=1, gid=2),
    )


def test_only_one_replica_with_a_writable_volume_is_a_singleton() -> None:
    state = ProjectState({"db": DeployedApp(AppConfig(name="p-db"), ImageDefaults(volumes=("/data",)))})
    for service, expected in (
        ({}, (1, 1, True, "db")),
        (DATA | {"hostname": "own"}, (1, 1, True, "own")),
        (bind("empty", "/data", read_only=True), (1, 1, False, "db")),
        (bind("empty", "/other", read_only=True), (1, 2, True, "db")),
        (DATA | {"scale": 2}, (2, 1, False, "")),
        ({"deploy": {"replicas": 2}}, (2, 0, False, "")),
        ({"labels": {"flynn.run-once": "true"}}, (0, 0, False, "")),
    ):
        item = process(service, state)
        assert (item.count, len(item.volumes), item.is_singleton, item.hostname) == expected, service


def test_only_a_named_volume_joins_services() -> None:
    anonymous = {"volumes": [{"type": "volume", "target": "/data"}]}
    assert list(translated(a=anonymous, b=anonymous).apps) == ["a", "b"]
    assert (
        process({"volumes": [{"type": "volume", "source": "build-cache", "target": "/a"}]}).volumes[0].name
        != "build-cache"
    )
    app = translated(a=DATA | env(A="1", B="2") | {"command": ["work"]}, b=DATA | env(A="1", B="3")).apps["b"]
    assert (app.env, app.processes["a"].env, app.processes["b"].env) == ({"A": "1"}, {"B": "2"}, {"B": "3"})
    assert (
        list(translated(a=DATA, b=DATA | ports((80, 80))).apps) == list(translated(a_init=DATA, b=DATA).apps) == ["b"]
    )


def test_names_that_collide_or_would_give_a_volume_two_writers_are_refused() -> None:
    for service in ({}, DATA):
        assert "differ only" in format_remarks(translated(a_b=service, A_B=service).remarks.refusals)
    old = process(DATA)
    for processes, is_refused in (
        ({"old": old}, True),
        ({"old": replace(old, count=0)}, False),
        ({"old": replace(old, volumes=())}, False),
        ({"old": old, "db": old}, False),
    ):
        state = ProjectState({"db": DeployedApp(AppConfig(name="p-db", processes=processes))}, frozenset({"p-db"}))
        assert bool(translated(state, db=DATA).remarks.refusals) == is_refused
    assert list(translated(state, a={}).remarks.leftovers.values()) == [{"db"}]
    assert translated(state, db=ports((80, 80))).steps[0].process_type == "db"
    assert [step.process_type for step in translated(release={}, web={}).steps] == ["release-service", "web-service"]
    assert translated().remarks.refusals
    assert [names.to_label(text, 8) for text in ("Abc_defg", "1")] == ["abc-defg", "x1"]
    assert re.fullmatch("a-[0-9a-f]{6}", names.to_label("abcdefghi", 8))


def test_limits_are_read_from_both_notations() -> None:
    expected = Resources(memory_bytes=1, cpu_quota_millicores=2000, pids_max=3, open_files_max=4)
    assert (
        process(
            {
                "deploy": {"resources": {"limits": {"memory": 1, "cpus": 2, "pids": 3}}},
                "ulimits": {"nofile": {"soft": 1, "hard": 4}},
            }
        ).limits
        == expected
    )
    service = {"mem_limit": 1, "cpus": 2, "pids_limit": 3, "ulimits": {"nofile": 4}, "shm_size": 5, "cpu_shares": 6}
    assert process(service).limits == replace(expected, shm_bytes=5, cpu_weight=6)
    assert process({"pids_limit": -1}).limits == Resources()


@pytest.mark.parametrize(
    ("service", "client", "expected"),
    [
        ({"healthcheck": {"test": ["CMD", "node", "get({port:81})"]}}, {}, [(81, "command")]),
        (env(ADVERTISED="tcp://db:81"), {}, [(81, "none")]),
        (env(PORT="81"), {}, [(81, "none")]),
        (env(PORT="81"), env(A="db:81"), [(81, "tcp")]),
        ({}, bind("file", "/a"), [(81, "none")]),
        ({}, {"configs": [{"source": "file"}], "depends_on": {"db": {}}}, [(81, "tcp")]),
        ({}, {"links": ["db:alias"], "networks": {}} | env(A="https://alias"), [(443, "none")]),
        (env(A="db:81"), {"command": ["upstream db http://db"]}, []),
        ({}, {"depends_on": {"db": {}}} | env(A="http://db"), [(80, "none")]),
        ({"expose": ["79-80"]}, env(A="http://db"), [(80, "tcp"), (79, "none")]),
        ({"command": ["listen", "ws://0.0.0.0:81"]}, {}, [(81, "none")]),
        ({"image": "r.test/immich-app/immich-machine-learning"}, {}, [(3003, "none")]),
        ({"expose": ["7-8"]}, {}, [(7, "tcp"), (8, "none")]),
        (ports((81, 81), (80, 82)), {}, [(82, "tcp"), (81, "none")]),
        (ports((81, 81), (82, 80)), {}, [(80, "tcp"), (81, "none")]),
        (ports((1, 20000), (2, 81)), {}, [(81, "tcp"), (20000, "none")]),
        (ports((81, 81), protocol="udp"), {}, [(81, "udp")]),
        ({"image": "r.test/library/redis:7"}, {}, [(6379, "tcp")]),
        ({"image": "redis", "entrypoint": ["a"]}, {}, []),
        ({"image": "redis", "command": ["a"]}, {}, []),
        ({"image": "redis", "command": ["a"]}, {"depends_on": {"db": {}}}, [(6379, "tcp")]),
        ({"image": "redis", "command": ["--port"]}, {"depends_on": {"db": {}}}, []),
        ({"healthcheck": {"test": ["CMD", "up"]}}, {}, [(0, "command")]),
        ({"healthcheck": {"test": ["CMD", "localhost:81"]}}, {}, [(81, "command")]),
        ({"healthcheck": {"test": ["CMD", "up"], "disable": True}}, {}, []),
        (ports((80, 80)) | {"healthcheck": {"test": ["NONE"]}}, {}, [(80, "http-any")]),
        (ports((80, 80)) | {"healthcheck": {"disable": True}}, {}, [(80, "http-any")]),
    ],
)
def test_first_port_is_checked_if_the_service_is_known_to_listen(service: Any, client: Any, expected: object) -> None:
    assert [(port.target, port.check.kind) for port in process(service, a=client).ports] == expected


def test_health_check_keeps_its_command_and_timing() -> None:
    check = {"test": ["CMD-SHELL", "up"], "interval": "1m30s", "timeout": "500ms", "retries": 4, "start_period": "40s"}
    expected = HealthCheck(
        kind="command",
        command=("/bin/sh", "-c", "up"),
        interval_s=90,
        timeout_s=0.5,
        failures_until_down=4,
        start_timeout_s=400,
    )
    assert process({"healthcheck": check}).ports[0].check == expected
    app = translated(a={"healthcheck": check} | ports((80, 80))).apps["a"]
    assert (app.processes["web"].ports[0].check, app.deploy_timeout_s) == (
        replace(expected, requires_connection=True),
        400,
    )


def test_server_with_the_name_of_a_task_keeps_running() -> None:
    for service in ({"restart": "always"}, ports((80, 80)), {"expose": ["1"]}, {"labels": {"flynn.run-once": "false"}}):
        assert not translated(init=service).steps[0].runs_once
    for name, condition in (("init", "service_healthy"), ("b", "service_completed_successfully")):
        step = translated(None, a={"depends_on": {name: {"condition": condition}}}, **{name: {}}).steps[0]
        assert (step.service, step.runs_once) == (name, name == "b")
    assert list(translated(a=ports((80, 80)), b={}, c={"image": "redis"}).apps) == ["c", "b", "a"]


@pytest.mark.parametrize(
    ("server", "client", "is_replaced"),
    [
        ({"image": "postgres:17"} | env(TZ="UTC", PGPORT=""), {}, True),
        (bind("empty", "/var/lib/postgresql/data") | ports((1, 5432), host_ip="127.0.0.1"), {}, True),
        (bind("file", "/etc/localtime"), env(DB_TYPE="db"), True),
        ({}, {"image": "redis"} | env(DB_HOST="db"), True),
        ({}, {"image": "redis", "depends_on": {"db": {}}}, False),
        ({"entrypoint": ["a"]}, {}, False),
        ({"build": {"context": "/p", "dockerfile": "file"}}, {}, False),
        (env(POSTGRES_INITDB_ARGS="--data-checksums") | {"command": ["-c", "shared_buffers=1GB"]}, {}, True),
        (env(POSTGRES_INITDB_ARGS="--data-checksums --lc-ctype=C"), {}, False),
        ({"scale": 2}, {}, False),
        ({"scale": 0}, {}, False),
        (env(PGPORT="1"), {}, False),
        (env(POSTGRES_DB="other"), {}, False),
        ({"secrets": [{"source": "file"}]}, {}, False),
        ({"configs": [{"source": "file"}]}, {}, False),
        (DATA, {}, False),
        (bind("text", "/var/lib/postgresql"), {}, False),
        (bind("large", "/var/lib/postgresql"), {}, False),
        (bind("empty", "/var/lib/postgresql"), bind("empty", "/a"), False),
        ({}, env(A="postgres://db/postgres?user=a"), False),
        ({}, env(A="http://db/postgres"), False),
    ],
)
def test_only_a_plain_database_becomes_a_resource(server: Any, client: Any, is_replaced: bool) -> None:
    apps = translated(db={"image": "postgres"} | server, a=env(A="postgres://db/postgres"), b=client).apps
    assert bool(apps["a"].resources) == is_replaced
    if is_replaced:
        assert Link(hostname="db", port=5432, variable="COMPOSE_DB_URL") in apps["a"].links
        assert not apps["b"].resources
        assert not [link for link in apps["b"].links if link.variable]


def test_credentials_beside_a_url_are_rewritten_unless_they_have_another_host() -> None:
    server = {"image": "postgres"} | env(POSTGRES_USER="u", POSTGRES_PASSWORD="p")
    client = {"A_URI": "postgresql://db/u", "A_USERNAME": "u", "A_PASSWORD": "p", "POSTGRES_PASSWORD": "p"}
    apps = translated(db=server, a=env(**client), b=env(**client, POSTGRES_HOST="elsewhere")).apps
    user, password, database = ("${{COMPOSE_DB_URL." + part + "}}" for part in ("user", "password", "database"))
    assert list(apps["a"].env.values()) == [f"postgresql://db/{database}", user, password, password]
    assert apps["b"].env["POSTGRES_PASSWORD"] == "p"


def test_database_keeps_its_image_if_a_client_may_have_a_built_in_user() -> None:
    server = {"image": "postgres"} | env(POSTGRES_USER="u", POSTGRES_PASSWORD="p")
    client = {"DB_HOST": "db", "DB_NAME": "u", "DB_USER": "u", "DB_PASSWORD": "p", "POSTGRES_PASSWORD": "p"}
    assert "db" in translated(db=server, a=env(**client)).apps
    complete = translated(db=server, a=env(**client, POSTGRES_USER="u"))
    assert "original login does not work" in "".join(complete.remarks.notes)
    deployed = translated(ProjectState(apps={"a": DeployedApp(complete.apps["a"])}), db=server, a=env(**client))
    assert (list(deployed.apps), deployed.remarks.refusals) == (["a"], {})


def test_plan_names_a_port_variable_that_differs() -> None:
    web = {"ports": [{"target": 80}]}
    notes = translated(a=web, b=web | env(PORT="81"), c=web | env(PORT="80")).remarks.notes
    assert [services for text, services in notes.items() if "PORT" in text] == [{"b"}]


def test_logins_of_mysql_and_redis_are_recognized() -> None:
    for server, user in (
        ({"image": "mariadb"} | env(MYSQL_ROOT_PASSWORD="p", MYSQL_DATABASE="d"), "root"),
        ({"image": "mariadb"} | env(MARIADB_USER="u", MARIADB_PASSWORD="p", MARIADB_DATABASE="d"), "u"),
        ({"image": "redis", "command": ["--requirepass", "p"]}, ""),
    ):
        client = env(A_HOST="db", A_USER=user, A_PASS="p", A_NAME="d")
        app = translated(db=server, a=client).apps["a"]
        assert app.env["A_PASS"] == "${{COMPOSE_DB_URL.password}}"
        state = ProjectState({"a": DeployedApp(app)}, resource_names=frozenset({"p-db"}))
        assert translated(state, db=server, a=client).apps["a"].resources == app.resources
        assert translated(state, db={}, a=client).remarks.refusals


def test_keys_that_jobs_satisfy_or_a_resource_replaces_need_no_remark() -> None:
    settings = {"init": True, "deploy.mode": "replicated", "cap_add": ["cap_chown"], "network_mode": "bridge"}
    keys = [OtherKey("services", "a", *item) for item in settings.items()]
    keys += [OtherKey("services", "db", "privileged", True), OtherKey("volumes", "db", "driver", "nfs")]
    check_keys(ComposeProject("p", other_keys=tuple(keys)), ["db"], remarks := Remarks())
    assert (remarks.notes, list(remarks.refusals.values())) == ({}, [{"volume db"}])


def test_resource_is_not_used_for_a_newer_version_or_a_client_that_needs_a_superuser() -> None:
    login = env(MYSQL_ROOT_PASSWORD="p", MYSQL_DATABASE="d", POSTGRES_PASSWORD="p", POSTGRES_DB="d")
    client = env(URL="sql://root:p@db/d", OTHER_PASS="p")
    first = translated(db=login | {"image": "mariadb:11"}, a=client)
    assert "original password of db in OTHER_PASS" in "".join(first.remarks.notes)
    newer, state = login | {"image": "mariadb:12"}, ProjectState({"a": DeployedApp(first.apps["a"])})
    assert "db" in translated(db=newer, a=client).apps
    assert not translated(state, db=newer, a=client).remarks.refusals
    for image, apps in (("app", {"a"}), ("svhd/logto", {"a", "db"}), ("notifuse/notifuse", {"a", "db"})):
        assert translated(db=login | {"image": "postgres"}, a=client | {"image": image}).apps.keys() == apps


def test_named_volume_does_not_hide_the_time_zone() -> None:
    service = {"volumes": [{"type": "volume", "source": "zone", "target": "/etc/localtime"}]}
    assert not translated(a=service).apps["a"].processes["a"].volumes


@pytest.mark.parametrize(("argument", "first"), [("shop", "setup"), ("http://shop", "shop")])
def test_task_waits_for_its_own_program_only_if_it_has_its_address(argument: str, first: str) -> None:
    assert translated(shop={}, setup={"command": ["install", argument]}).steps[0].service == first


def test_plan_states_what_a_start_requires() -> None:
    result = translated(a=env(URL="b:80", MAX_MEMORY="2g"), b=env(A_HOST="a") | {"expose": ["80"]})
    notes = "".join(result.remarks.notes)
    assert all(text in notes for text in ("address of b, but must be ready", "listens on port 80", "grow to 2048 MiB"))


def test_server_that_migrates_starts_before_its_worker() -> None:
    assert translated(a={}, web={"command": ["sh", "-c", "migrate && serve"]}).steps[0].service == "web"


@pytest.mark.parametrize(("script", "first"), [('echo "For Shop"; run', "setup"), ('echo "shop" | run', "shop")])
def test_name_in_a_message_does_not_change_the_start_order(script: str, first: str) -> None:
    assert translated(shop={}, setup={"image": "other", "command": ["sh", "-c", script]}).steps[0].service == first


def test_old_postgres_keeps_its_image_unless_it_is_already_a_resource() -> None:
    client = env(A="postgres://db/postgres")
    assert "db" in translated(db={"image": "postgres:13"}, a=client).apps
    first = translated(db={"image": "postgres:14"}, a=client)
    assert "at most 50 connections" in "".join(first.remarks.notes)
    later = translated(ProjectState({"a": DeployedApp(first.apps["a"])}), db={"image": "postgres:13"}, a=client)
    assert (list(later.apps), later.remarks.refusals) == (["a"], {})
