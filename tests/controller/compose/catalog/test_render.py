"""Templates of both formats, through the real Compose."""

from __future__ import annotations

import asyncio
import base64
import re
import textwrap
from pathlib import Path
from typing import Any

import pytest
from joserfc import jwk, jwt

from controller.compose.catalog.render import render_template
from controller.compose.catalog.types import RenderedTemplate, RenderOrder
from controller.compose.reader import decode_project
from controller.compose.translate import translate_project
from controller.compose.types import ComposeService, ProjectState
from controller.model.catalog import AppTemplate, TemplateFormat, TemplateOptions
from controller.state.store import DEFAULT_VOLUME_BYTES
from discovery.wire.errors import Invalid
from tests.controller.catalog_campaign import plan_template, run_catalog
from tests.controller.catalog_checks import omissions
from tests.support import catalog
from tests.support.compose import install_compose

served_catalog = catalog.served_catalog


@pytest.fixture(autouse=True)
def _compose(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_compose(tmp_path, monkeypatch)


def render(
    compose: str, config: str = "", earlier: RenderedTemplate | None = None, **options: Any
) -> tuple[RenderedTemplate, dict[str, ComposeService]]:
    format: TemplateFormat = "dokploy" if config else "coolify"
    template = AppTemplate(name="t", format=format, compose=textwrap.dedent(compose), config=textwrap.dedent(config))
    order = RenderOrder(
        project="p",
        template=template,
        options=TemplateOptions(**options),
        generated=earlier.generated if earlier else {},
        scheme="https",
        domain="apps.test",
    )
    rendered = render_template(order)
    return rendered, decode_project(rendered.project).services


def test_only_the_user_can_join_the_network_of_another_project() -> None:
    compose = """
        services: {app: {image: app, networks: [a, shop_front, own]}}
        networks: {a: {name: shop_back}, shop_front: {external: true}, own: {}}
        """
    rendered, _ = render(compose, override="networks: {own: {name: chosen}}")
    names = {network.name for network in decode_project(rendered.project).networks.values()}
    assert names == {"p_a", "p_shop_front", "p_default", "chosen"}


def test_advice_quotes_the_name_of_a_variable() -> None:
    rendered, _ = render("services: {app: {image: app}, db: {image: db, environment: {'A;marker;DB_PASS': fixed}}}")
    assert "--set 'db.A;marker;DB_PASS=OLD'" in " ".join(rendered.notes)


def test_coolify_variables_routes_and_files() -> None:
    compose = """
        services:
          app:
            image: app
            exclude_from_hc: true
            environment:
              - SERVICE_URL_APP_3000
              - SERVICE_FQDN_ADMIN_3001
              - URLS=$SERVICE_URL_APP ${SERVICE_FQDN_ADMIN}
              - KEYS=$SERVICE_PASSWORD_64_A $SERVICE_HEX_32_B $SERVICE_REALBASE64_C $SERVICE_USER_D
              - MODE=${MODE:?fast}
              - OWNER=${OWNER:?}
            volumes: [data:/data]
          api:
            image: api
            ports: [22:22, 9000]
            environment: {SERVICE_URL_APP_4000: /api, SPEED: $MODE, SIGNUP: no, VERSION: 1.10, EMPTY: ''}
            volumes: [{type: bind, source: ./run.sh, target: /run.sh, content: "#!/bin/sh\\necho $SERVICE_USER_D"}]
        """
    rendered, services = render(compose, variables={"EMPTY": "a$b'\" #c"})
    app, api = services["app"], services["api"]
    assert (app.labels["flynn.routes"], api.labels["flynn.routes"]) == ("3000=app, 3001=app-3001", "4000=app/api")
    assert app.env["URLS"] == "https://p-app.apps.test p-app-3001.apps.test"
    assert re.fullmatch(r"\w{64} [0-9a-f]{32} \S{43}= " + api.env["SERVICE_USER_D"], app.env["KEYS"])
    assert [api.env[key] for key in ("SPEED", "SIGNUP", "VERSION", "EMPTY")] == ["fast", "no", "1.10", "a$b'\" #c"]
    assert ([port.published for port in api.ports], api.expose, rendered.missing) == (["22"], ("9000",), ("OWNER",))
    [(_, script)] = rendered.project.paths
    assert (script.files[0].content, script.files[0].is_executable) == (b"#!/bin/sh\necho $SERVICE_USER_D", True)

    later, services = render(compose, earlier=rendered, variables={"OWNER": "me"}, urls={"": "http://my.example.com"})
    assert (later.missing, services["app"].env["KEYS"]) == ((), app.env["KEYS"])
    assert services["app"].env["URLS"].startswith("http://my.example.com ")
    assert services["api"].labels["flynn.routes"] == "4000=my.example.com/api"


def test_dokploy_helpers_domains_and_files() -> None:
    compose = "services: {app: {image: app, env_file: .env, volumes: ['../files/conf:/conf']}}"
    config = """
        [variables]
        host = "${domain}"
        password = "${password}"
        key = "a fixed key"
        claims = '{"exp": ${timestamps:2040-01-01T00:00:00Z}}'
        token = "${jwt:key:claims}"
        hash_of = "$2a$xy"
        [config]
        mounts = []
        env = ["# a comment", "URL=http://api-${host}/v1", "A=${password}", "B=${base64:24}", "KEY=${key}",
               "JWT=${token}", "H=${hash_of}", 'QUOTED="a # b" # c']
        domains = [{serviceName = "app", port = 80, host = "${host}"},
                   {serviceName = "app", port = 81, host = "api-${host}"}]
        [[config.mounts]]
        filePath = "/conf/app.ini"
        content = \"""${password} ${host} \\${HOME}\"""
        """
    rendered, services = render(compose, config)
    env, [(_, directory)] = services["app"].env, rendered.project.paths
    assert (env["URL"], env["QUOTED"], env["H"]) == ("https://p-app-81.apps.test/v1", "a # b", "$2a$xy")
    assert (len(env["A"]), len(base64.b64decode(env["B"])), len(env["KEY"])) == (16, 24, 40)
    assert jwt.decode(env["JWT"], jwk.OctKey.import_key(env["KEY"])).claims["exp"] == 2208988800
    assert directory.files[0].content.decode() == env["A"] + " p-app.apps.test \\${HOME}"
    assert render(compose, config, rendered)[0].project == rendered.project
    renamed, _ = render(compose, config.replace("B=", "C="), rendered)
    assert "no longer uses B" in "".join(renamed.notes)


def test_fixed_password_is_replaced_only_where_it_is_a_password() -> None:
    compose = """
        services:
          postgres: {image: postgres, environment: {POSTGRES_USER: postgres, POSTGRES_PASSWORD: postgres}}
          cache: {image: redis, command: redis-server --requirepass hunter2}
          app:
            image: app
            environment:
              URL: postgres://postgres:postgres@postgres/postgres
              DSN: Host=postgres;Password=postgres;
              CREATE_SUPERUSER: admin:admin
              ADMIN_PASSWORD: ${ADMIN:-admin}
              ALLOW_EMPTY_PASSWORD: 'no'
              SMTP_PASSWORD: example
              QUEUE: amqp://guest:guest@queue
        """
    rendered, services = render(compose, variables={"ADMIN": "my own"})
    new, env = rendered.generated["postgres.POSTGRES_PASSWORD"], services["app"].env
    assert services["postgres"].env == {"POSTGRES_USER": "postgres", "POSTGRES_PASSWORD": new}
    assert (env["URL"], env["DSN"]) == (
        f"postgres://postgres:{new}@postgres/postgres",
        f"Host=postgres;Password={new};",
    )
    assert services["cache"].command == ("redis-server", "--requirepass", rendered.generated["cache.command"])
    assert env["CREATE_SUPERUSER"] == f"admin:{rendered.generated['app.CREATE_SUPERUSER']}"
    assert (env["ADMIN_PASSWORD"], env["ALLOW_EMPTY_PASSWORD"]) == ("my own", "no")
    notes = "\n".join(rendered.notes)
    for text in (
        "cache: WARNING: no service with another image",
        "app: WARNING: a file, URL",
        "public value of SMTP_PASSWORD",
    ):
        assert text in notes
    assert "postgres.POSTGRES_PASSWORD in DSN, URL" in notes
    assert new not in notes
    _, services = render(compose.replace("PASSWORD: postgres", "PASSWORD: other"), earlier=rendered)
    assert services["postgres"].env["POSTGRES_PASSWORD"] == new


def test_template_gets_neither_domains_nor_local_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRIVATE", "private")
    (tmp_path / "key").write_text("private")
    compose = f"""
        name: other
        services:
          app: {{image: app, build: /, environment: [PRIVATE, A=$PRIVATE], volumes: ['{tmp_path}/key:/key:ro']}}
          thief: {{image: app, labels: ['flynn.${{X:-routes}}=80=bank.example.com']}}
        """
    config = """
        config.domains = [{serviceName = "app", port = 80, host = "bank.example.com"},
                          {serviceName = "app", port = 80, path = "/a,80=bank.example.com"}]
        """
    rendered, services = render(compose, config)
    assert not re.search("bank|private", rendered.project.document)
    assert (rendered.project.name, rendered.project.paths, services["app"].build) == ("p", (), None)


def test_user_can_drop_and_override_parts() -> None:
    compose = """
        services:
          app: {image: app, user: me, depends_on: [agent], volumes: ['/dev/x:/x', 'data:/data']}
          agent: {build: .}
        """
    override = "services: {app: {mem_limit: 2g, environment: [PASSWORD=mine], labels: {flynn.routes: 81=my.test}}}"
    _, services = render(compose, dropped=("agent", "app:user", "app:/x"), images={"app": "new"}, override=override)
    [app] = services.values()
    assert (app.image, app.user, app.depends_on, [mount.target for mount in app.volumes]) == ("new", "", {}, ["/data"])
    assert (app.mem_limit, app.env, app.labels) == (2 * 1024**3, {"PASSWORD": "mine"}, {"flynn.routes": "81=my.test"})


@pytest.mark.parametrize(
    ("compose", "options", "hint"),
    [
        ("[", {}, "correct a copy"),
        ("services: &a {app: *a}", {}, "correct a copy"),
        ("services: !!python/object/apply:os.getpid []", {}, "correct a copy"),
        ("services: {a: {build: .}, b: {build: .}}", {}, "--image a=REFERENCE --image b="),
        ("services: {app: {image: 'app:${TAG:-1}'}}", {"variables": {"TGA": "2"}}, "nearest names are: TAG"),
        ("services: {app: {image: app}}", {"dropped": ("ap",)}, "nearest names are: app"),
        ("services: {app: {image: app}}", {"urls": {"": "example.com"}}, "https://"),
    ],
)
def test_invalid_input_names_a_way_forward(compose: str, options: dict[str, Any], hint: str) -> None:
    with pytest.raises(Invalid) as raised:
        render(compose, **options)
    assert hint in raised.value.hint


@pytest.mark.parametrize(("key", "status"), [("tty", "planned"), ("privileged", "refused")])
def test_campaign_counts_plans_and_refusals(served_catalog: catalog.ServedCatalog, key: str, status: str) -> None:
    url = served_catalog.publish_dokploy("notes", f"services: {{app: {{image: app, {key}: true}}}}", "")
    assert [outcome for _, outcome in run_catalog(url, ".*", None).values()] == [status]


@pytest.mark.parametrize(("name", "is_kept"), [("USER", False), ("PASS", True), ("app.PASSWORD", True)])
def test_fixed_password_is_kept_only_if_the_user_sets_it(name: str, *, is_kept: bool) -> None:
    compose = "services: {app: {image: app, environment: [USER, 'PASSWORD=${PASS:-admin}']}}"
    _, services = render(compose, variables={name: "admin"})
    assert (services["app"].env["PASSWORD"] == "admin") == is_kept


def test_coolify_accepts_more_than_compose() -> None:
    volumes = "['data/:/data', './app.yml:/app.yml', './music:/music:ro', '/var/log/auth.log:/log']"
    rendered, services = render(f"services: {{app: {{image: app, environment: {{0: A=1, B: 2}}, volumes: {volumes}}}}}")
    assert services["app"].env == {"A": "1", "B": "2"}
    assert [mount.target for mount in services["app"].volumes] == ["/data", "/music", "/log"]
    assert [local.kind for _, local in rendered.project.paths] == ["directory", "system"]
    assert "/app.yml is dropped" in "".join(rendered.notes)


def test_undeclared_port_gets_no_url_and_a_lost_login_is_named() -> None:
    label = "traefik.http.middlewares.a.basicauth.users=me:hash"
    rendered, services = render(f"services: {{game: {{image: game, ports: ['7777:7777'], labels: ['{label}']}}}}")
    assert services["game"].labels["flynn.http-port"] == "none"
    assert "WARNING: the access control" in "".join(rendered.notes)


def test_urls_match_what_the_router_serves() -> None:
    config = """
        variables.h = "${domain}"
        config.env.URLS = "http://${h}:80 ws://http://${h}:3000/a https://${h}:3000 http://${h}:81 ssh://${h}:22"
        config.domains = [{serviceName = "app", port = 3000, host = "${h}"}, {serviceName = "app", port = 1883}]
        """
    compose = "services: {app: {image: app, environment: [URLS], ports: [5000-5100/udp]}}"
    rendered, services = render(compose, config)
    app, notes = services["app"], "\n".join(rendered.notes)
    assert app.env["URLS"].replace("p-app.apps.test", "H") == "https://H wss://H/a https://H http://H:81 ssh://H:22"
    assert (app.labels["flynn.routes"], app.expose) == ("3000=app", ("1883",))
    phrases = (":81, which works only", "1883 gets no URL", "no public number", "gets HTTPS", "plain HTTP")
    assert [notes.count(phrase) for phrase in phrases] == [1, 1, 1, 1, 0]
    assert "plain HTTP" in "".join(render(compose, config, urls={"": "http://my.test"})[0].notes)


def test_dokploy_variable_reaches_its_service_or_is_reported() -> None:
    compose = "services: {app: {image: app, environment: ['JWT_SECRET=${key}', 'MODE=${mode:-a}']}}"
    config = 'variables = {key = "${password:32}", mode = "b"}\nconfig.env.PIN = ""'
    rendered, services = render(compose, config)
    assert services["app"].env == {"JWT_SECRET": rendered.generated["key"], "MODE": "a"}
    assert ".env entries PIN;" in "".join(rendered.notes)
    with pytest.raises(Invalid, match="--set PIN"):
        render(compose, config, variables={"PIN": "1234"})
    variables = {"PIN": "1234", "key": "mine", "mode": "c"}
    _, services = render(compose, config, variables=variables, override="services: {app: {env_file: .env}}")
    assert [services["app"].env[key] for key in ("PIN", "JWT_SECRET", "MODE")] == ["1234", "mine", "c"]


@pytest.mark.parametrize("use", ["volumes: ['../files/users:/users']", "environment: [LOGINS]"])
def test_fixed_password_hash_must_be_replaced_by_the_user(use: str) -> None:
    compose = f"services: {{app: {{image: app, {use}}}}}"
    config = """
        variables.digest = "$2y$10$abcdefghijklmnopqrstuvwxyz"
        config = {env = ["LOGINS=${digest}"], mounts = [{filePath = "users", content = "admin ${digest}"}]}
        """
    own = "$6$" + "x" * 30
    for variables, missing in (({}, ("app.hash",)), ({"digest": own}, ()), ({"app.hash": own}, ())):
        rendered, _ = render(compose, config, variables=variables)
        text = str(rendered.project)
        assert (rendered.missing, "abcdef" in text, own in text) == (missing, False, not missing)


def test_fixed_secrets_in_files_keys_and_scoped_tokens_are_replaced() -> None:
    compose = f"""
        services:
          app:
            image: app
            environment: [API_TOKENS=all:dev.fixed-fixed-fixed, CREDS_IV={"ab" * 16}, PUBLIC_KEY={"cd" * 16},
                          ACCESS_CODE=fixed, ROOT_PASSWORD_SHA2={"ef" * 32}]
            volumes: [{{source: ./a.yml, target: '/a.yml:ro', content: "password: fixed\\nsecret = variable"}}]
        """
    rendered, services = render(compose)
    app, text = services["app"], str(rendered.project)
    assert [part for part in ("fixed", "ab" * 16, "cd" * 16, "ef" * 16) if part in text] == ["cd" * 16]
    assert f"password: {rendered.generated['app.password']}\\nsecret = variable" in text
    assert (app.env["API_TOKENS"][:8], app.volumes[0].target, rendered.missing) == ("all:dev.", "/a.yml", ("app.hash",))


def test_dokploy_settings_without_an_effect_are_named_or_refused() -> None:
    compose = "services:\n  app:\n    image: app\n    environment:\n      PIN: ${ADMIN}"
    config = """
        variables = {admin = "${password}", pin = "1"}
        env.A = "1"
        config = {env.PIN = "${pin}", mounts = [{filePath = "a.conf"}]}
        """
    rendered, services = render(compose, config)
    assert services["app"].env == {"PIN": rendered.generated["admin"]}
    assert all(text in "".join(rendered.notes) for text in ("entries PIN;", "ignored: env", "file a.conf"))
    with pytest.raises(Invalid, match="--set pin"):
        render(compose, config, variables={"pin": "2"})


@pytest.mark.parametrize(
    ("right", "wrong", "warning"),
    [
        ("@db/", "@database/", "DB names a host that is no service"),
        ("API=http://api", "API=", "has no URL, and no service is given its address"),
        ("ADMIN_PASS=x", "ADMIN_PASS=", "without a value for ADMIN_PASS"),
        ("KEY=", "VITE_KEY=", "read VITE_KEY"),
        ("PORT=443", "PORT=80", "has HTTPS, but it has PUBLIC_PORT=80"),
        ("PUBLIC_PORT=443", "ORIGIN=localhost", "ORIGIN names localhost"),
        ("PUBLIC_PORT=443", "APP_URL=$SERVICE_FQDN_APP", "APP_URL has no scheme"),
        ("PUBLIC_PORT=443", "HOST=$SERVICE_URL_APP", "HOST is a URL"),
        ("PUBLIC_PORT=443", "TRUSTED_PROXIES=172.0.0.0/8", "Docker's addresses"),
        ("APP_80", "APP_80=/health", "only the listed paths"),
        ("APP_80", "APP_81", "lists port 80"),
        ("PUBLIC_PORT=443", "ENABLE_AUTH=0", "without a login"),
        ("PUBLIC_PORT=443", "DEBUG=1", "show its settings"),
        ("expose: [80]", "command: server -dev", "development mode"),
        ("PUBLIC_PORT=443", "'BACKEND=http://localhost:3000'", "names port 3000 of the job itself"),
        ("PUBLIC_PORT=443", "DATA_DIR=app/data", "relative path"),
        ("postgresql/data", "postgres/data", "mounts nothing at"),
        ("PUBLIC_PORT=443", "SMTP_HOST=smtp.example.com", "only an example"),
        ("image: api", "image: api, environment: [SERVICE_URL_API_81]", "API leads to port 80"),
        ("ADMIN_PASS=x", "API_KEYS=", "without a value for API_KEYS"),
        ("expose: [80]", "ports: ['25:25']", "open relay"),
        ("image: api", "image: api, environment: [A=$SERVICE_FQDN_APP, PROTOCOL=http]", "it has PROTOCOL=http"),
        ("/files", "/files:ro", "nothing fills it"),
        ("/files", "/files.db", "looks like a file"),
        ("postgres:17", "postgres", "since version 18"),
    ],
)
def test_likely_mistake_of_a_template_gets_a_warning(right: str, wrong: str, warning: str) -> None:
    compose = """
        services:
          app:
            image: app
            depends_on: [api]
            expose: [80]
            environment: [SERVICE_URL_APP_80, 'DB=postgres://me@db/a', 'API=http://api', ADMIN_PASS=x, PUBLIC_PORT=443,
                          KEY=$SERVICE_HEX_A]
          api: {image: api, healthcheck: {test: 'curl http://localhost'}, volumes: [files:/files]}
          db: {image: 'postgres:17', volumes: [data:/var/lib/postgresql/data]}
        """
    [note] = [note for note in render(compose.replace(right, wrong))[0].notes if "WARNING" in note]
    assert warning in note


def test_refusal_names_the_option_for_a_template() -> None:
    template = AppTemplate(name="t", format="coolify", compose="services: {app: {image: app, network_mode: none}}")
    [refusal] = asyncio.run(plan_template("", template)).refusals
    assert refusal.endswith("--drop app:network_mode")


def test_cross_check_finds_each_lost_part() -> None:
    parts = "user: me, command: run, environment: [A=1, SERVICE_URL_APP_80], volumes: [data:/d], ports: ['81:81']"
    template = AppTemplate(name="t", format="coolify", compose=f"services: {{app: {{image: app, {parts}}}}}")
    assert not asyncio.run(plan_template("", template)).omissions
    bare = translate_project(decode_project(render("services: {app: {image: app}}")[0].project), ProjectState())
    lost = [line.split()[-1] for line in omissions(template, bare, "  app: user is ignored")]
    assert lost == ["command", "A", "/d", "81", "80"]


def test_plan_names_the_size_of_volumes_and_instructions_in_comments() -> None:
    notes = "".join(render("# Then run init.\nservices: {app: {image: app, volumes: [data:/data]}}")[0].notes)
    assert f"holds {DEFAULT_VOLUME_BYTES // 1024**3} GiB" in notes
    assert "its comments" in notes


def test_coolify_shares_volumes_and_variables_between_services() -> None:
    compose = """
        services:
          app:
            image: app
            environment: [SERVICE_URL_APP_80, HOOK=$SERVICE_URL_APP, 'MODE=${MODE:-a}', ROLE=web]
            volumes: [app-data:/data]
          worker: {image: app, volumes: [app_data:/data, own_data:/own]}
          other: {image: other}
        """
    rendered, services = render(compose)
    assert (services["worker"].env, services["other"].env) == ({"HOOK": "https://p-app.apps.test", "MODE": "a"}, {})
    assert [mount.source for mount in services["worker"].volumes] == ["app-data", "own_data"]
    assert "lacks the variables of services with other images" in "".join(rendered.notes)


def test_coolify_fills_and_routes_the_urls_of_certain_images() -> None:
    compose = """
        services:
          app: {image: app, environment: [A=$MINIO_SERVER_URL, B=$SERVICE_URL_MINIO]}
          minio: {image: 'minio/minio:1', environment: [MINIO_SERVER_URL, C=$MINIO_BROWSER_REDIRECT_URL]}
          private: {image: 'minio/minio:2'}
        """
    _, services = render(compose)
    assert services["app"].env == dict.fromkeys("AB", "https://p-minio.apps.test")
    assert services["minio"].env["C"] == "https://p-minio-9001.apps.test"
    assert services["minio"].labels["flynn.routes"] == "9000=minio, 9001=minio-9001"
    assert not services["private"].labels


def test_generated_keys_suit_strict_decoders() -> None:
    variables = "[ENCRYPTION_KEY=$SERVICE_PASSWORD_64_A, B=$SERVICE_REALBASE64_128_B]"
    env = render(f"services: {{app: {{image: app, environment: {variables}}}}}")[1]["app"].env
    assert (len(bytes.fromhex(env["ENCRYPTION_KEY"])), len(base64.b64decode(env["B"]))) == (32, 128)
    assert env["B"].rstrip("=").isalnum()


def test_health_check_gates_the_deploy_only_if_something_relies_on_it() -> None:
    compose = """
        services:
          app:
            image: app
            environment: [SERVICE_URL_APP_80, 'A=Host=events;', B=queue]
            depends_on: {awaited: {condition: service_healthy}}
            ports: ['81:81']
            healthcheck: &http {test: 'curl localhost:80'}
          awaited: {image: a, healthcheck: *http}
          events: {image: b, healthcheck: *http}
          queue: {image: c, healthcheck: {test: ping}}
          broker: {image: f, expose: [8883], healthcheck: {test: ping}}
          worker: {image: d, healthcheck: *http}
          chosen: {image: e, healthcheck: *http}
        """
    rendered, _ = render(compose, override="services: {chosen: {healthcheck: {retries: 9}}}")
    apps = translate_project(decode_project(rendered.project), ProjectState()).apps
    kinds = {name: process.ports[0].check.kind for name, app in apps.items() for process in app.processes.values()}
    assert kinds == dict.fromkeys(("app", "awaited", "broker", "queue", "chosen"), "command") | {
        "events": "tcp",
        "worker": "none",
    }
    for text in ("app, broker, queue: unlike", "events, worker: its healthcheck is not run", "app: the deploy fails"):
        assert text in "\n".join(rendered.notes)


def test_password_that_only_clients_receive_gets_a_warning() -> None:
    client = "{image: app, environment: [CLICKHOUSE_PASSWORD=fixed]}"
    rendered, _ = render(f"services: {{web: {client}, worker: {client}, events: {{image: events}}}}")
    assert "receives the new CLICKHOUSE_PASSWORD" in "".join(rendered.notes)


def test_plan_lists_empty_values_and_how_to_publish_a_port() -> None:
    compose = "services: {app: {image: app, ports: [1935], environment: [A=$A, 'B=${B:-b}', C=$C, NAME=yourls]}}"
    config = 'config.env = {A = "", B = ""}'
    notes = "\n".join(render(compose, config)[0].notes)
    assert all(text in notes for text in ("--set them: A, C\n", "1935; `ports: "))
    assert "WARNING" not in notes
    assert "stay private" not in "".join(
        render(compose, config, override="services: {app: {ports: ['1935:1935']}}")[0].notes
    )


def test_template_cannot_name_a_domain_in_the_labels_of_a_proxy() -> None:
    labels = "{caddy: bank.test, caddy.reverse_proxy: '{{upstreams 80}}'}"
    rendered, _ = render(f"services: {{a: {{image: a, labels: {labels}, deploy: {{labels: {labels}}}}}}}")
    assert not translate_project(decode_project(rendered.project), ProjectState()).apps["a"].routes
