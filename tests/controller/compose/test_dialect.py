"""A user's own file with the variables and keys of Coolify and Dokploy, read by the real Compose."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec import UNSET

from controller.client.compose.project import LocalProject
from controller.compose.dialect import resolve_own_project
from controller.compose.reader import decode_project, resolve_project
from controller.compose.translate import translate_project
from controller.compose.types import ProjectState, ProjectTranslation, ResolveOrder
from controller.model.compose import ResolvedProject
from discovery.wire.errors import Invalid
from tests.controller.compose.support import addresses
from tests.controller.compose.support import project_directory as project_directory

COOLIFY_FILE = """
services:
  web:
    image: web
    exclude_from_hc: true
    networks: [coolify]
    environment:
      - SERVICE_FQDN_WEB_3000
      - KEY=${SERVICE_PASSWORD_64_WEB}
      - API=${SERVICE_URL_API}
      - ORIGIN=${COOLIFY_URL}
    volumes:
      - {source: ./web.conf, target: /etc/web.conf, content: "root $dir"}
  api:
    image: api
    expose: [8000]
    environment: {SERVICE_URL_API: /v1, SERVICE_USER_DB: null}
networks: {coolify: {external: true}}
"""


def resolve(text: str) -> ResolvedProject:
    Path("compose.yaml").write_text(text)
    local = LocalProject(name="shop")
    return local.complete(resolve_own_project(ResolveOrder(local.inputs, "https", "c.test")))[0]


def translate(project: ResolvedProject) -> ProjectTranslation:
    return translate_project(decode_project(project), ProjectState(domain="c.test"))


def test_variables_of_coolify_give_routes_addresses_and_secrets() -> None:
    project = resolve(COOLIFY_FILE)
    result = translate(project)
    assert addresses(result) == {"shop-web.c.test/": 3000, "shop-api.c.test/v1/": 8000}
    assert project.generated
    assert result.apps["web"].env == {
        "SERVICE_FQDN_WEB_3000": "shop-web.c.test",
        "KEY": project.generated["SERVICE_PASSWORD_64_WEB"],
        "API": "https://shop-api.c.test/v1",
        "ORIGIN": "https://shop-web.c.test",
    }
    assert result.apps["api"].env["SERVICE_USER_DB"] == project.generated["SERVICE_USER_DB"]
    assert [file.content for file in result.apps["web"].processes["web"].files or ()] == ["root $dir"]
    assert "api" in {link.hostname for link in result.apps["web"].links}


def test_only_missing_secrets_are_generated(monkeypatch: pytest.MonkeyPatch) -> None:
    Path(".env").write_text("SERVICE_PASSWORD_64_WEB=\nSERVICE_USER_DB=mine")
    first = resolve(COOLIFY_FILE)
    assert first.generated
    assert first.generated.keys() == {"SERVICE_PASSWORD_64_WEB"}
    monkeypatch.setenv("SERVICE_PASSWORD_64_WEB", first.generated["SERVICE_PASSWORD_64_WEB"])
    second = resolve(COOLIFY_FILE)
    assert (second.generated, second.document) == (UNSET, first.document)


@pytest.mark.parametrize(
    "variable",
    ["SERVICE_URL_AUTH=http://auth", "URL=${SERVICE_URL_AUTH:-http://auth}", "SERVICE_URL_GIVEN", "SERVICE_USER_ID=1"],
)
def test_plain_file_with_a_similar_variable_is_not_converted(variable: str) -> None:
    Path(".env").write_text("SERVICE_URL_GIVEN=http://auth")
    project = resolve(f"services: {{auth: {{image: auth, environment: ['{variable}']}}}}")
    assert project == resolve_project(LocalProject(name="shop").inputs).project


def test_variable_does_not_publish_a_restricted_service() -> None:
    label = "traefik.http.middlewares.auth.basicauth.users=a:hash"
    project = resolve(f"services: {{web: {{image: web, environment: [SERVICE_URL_WEB_80], labels: ['{label}']}}}}")
    assert addresses(translate(project)) == {}


def test_variables_take_the_place_of_a_missing_dotenv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TAG", "a$b")
    project = resolve("services: {web: {image: web, env_file: .env, command: [echo, $TAG]}}")
    assert translate(project).apps["web"].env == {"TAG": "a$b"}


def test_port_of_a_proposal_can_come_from_the_dockerfile_and_an_internal_service_gets_none() -> None:
    Path("Dockerfile").write_text("FROM base\nEXPOSE 4000")
    assert translate(resolve("services: {web: {build: .}}")).proposal == ("web:4000",)
    internal = resolve("{services: {web: {build: ., networks: [back]}}, networks: {back: {internal: true}}}")
    assert not translate(internal).proposal


@pytest.mark.parametrize("services", ["[web]", "{web: text}", "{web: {image: web, volumes: [{}]}}", "{web: null}"])
def test_file_with_the_wrong_shape_gets_the_error_of_compose(services: str) -> None:
    with pytest.raises(Invalid, match="cannot read the compose file"):
        resolve(f"services: {services}")
