"""`flynn catalog` against a real controller, store, Compose and web server."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller import tables
from controller.compose.catalog import fetch
from controller.daemon import ControllerDaemon
from controller.model.apps import COMPOSE_PROJECT_META_KEY, LEGACY_PARENT_META_KEY, App, NewApp, NewAppRestore
from controller.model.auth import RoleGrant
from controller.model.catalog import AppTemplate, InstalledTemplate, TemplateOptions, TemplateRequest, catalog_url
from controller.model.compose import ComposeInputs, ComposeRequest, ResolvedProject
from controller.model.endpoints.catalog import (
    GET_INSTALLED_TEMPLATE,
    GET_TEMPLATE,
    RESOLVE_TEMPLATE,
    SEARCH_CATALOG,
    SET_INSTALLED_TEMPLATE,
)
from controller.model.endpoints.compose import COMPOSE_TIMEOUT_S, DEPLOY_PROJECT, PLAN_PROJECT, RESOLVE_PROJECT
from controller.model.endpoints.deletion import DELETE_APP, RESTORE_APP
from controller.server import pulls
from controller.state.store import ControllerStore
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict, Forbidden
from tests.controller.cli.scripted import rows
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import client as client
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import host as host
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost
from tests.controller.server.changes.helpers import outcome_of
from tests.support import catalog
from tests.support.catalog import ServedCatalog
from tests.support.users import sign_in

served_catalog = catalog.served_catalog

NOTES = """
    services:
      app: {image: 'notes:1', entrypoint: [serve], environment: [KEY=$SERVICE_PASSWORD_KEY, 'OWNER=${OWNER:?}']}
    """


async def test_project_keeps_its_values_through_upgrade_and_down(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: ComposeHost, served_catalog: ServedCatalog
) -> None:
    install = ("catalog", "install", "notes", "-y", "--catalog", served_catalog.publish_coolify("notes", NOTES))
    assert "--set OWNER=VALUE" in (await flynn(*install, code=64)).err
    result = await flynn(*install, "--set", "OWNER=me")
    key = json.loads((await flynn("catalog", "values", "notes", "--json")).out)["SERVICE_PASSWORD_KEY"]
    assert "+ notes-app from notes:1" in result.out
    assert key not in result.out + result.err
    assert rows((await flynn("catalog", "list")).out)[-1].startswith("notes|notes|")

    served_catalog.publish_coolify("notes", NOTES.replace("notes:1", "notes:2"))
    assert "notes:2" in (await flynn("catalog", "upgrade", "notes", "-y")).out
    await flynn("compose", "down", "-p", "notes", "-y")
    served_catalog.publish_coolify("other", NOTES)
    assert "has no template 'notes'" in (await flynn("catalog", "upgrade", "notes", code=66)).err
    assert "as installed" in (await flynn("catalog", "install", "notes", "-y")).out
    assert [(spec.env["KEY"], spec.env["OWNER"]) for spec in host.app_starts()] == [(key, "me")] * 3
    assert "--set OWNER=VALUE" in (await flynn(*install, "--unset", "OWNER", code=64)).err


@pytest.mark.usefixtures("client")
async def test_upgrade_reports_a_tag_that_has_moved(
    flynn: AsyncFlynnRunner, served_catalog: ServedCatalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = served_catalog.publish_coolify("notes", NOTES)
    await flynn("catalog", "install", "notes", "-y", "--catalog", url, "--set", "OWNER=me")
    monkeypatch.setattr(pulls, "current_digests", lambda *_: asyncio.sleep(0, {"notes:1": "sha256:moved"}))
    result = await flynn("catalog", "upgrade", "notes", "-y")
    assert "notes:1 has a newer image (sha256:moved); only --pull deploys it" in result.out


async def test_search_and_show_trust_nothing_in_a_catalog(
    flynn: AsyncFlynnRunner, host: ComposeHost, served_catalog: ServedCatalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = served_catalog.publish_coolify("notes", NOTES, "Take\x1b\nnotes")
    assert rows((await flynn("catalog", "search", "TAKE", "--catalog", url)).out)[1:] == ["notes|Take notes"]
    assert "flynn catalog search" in (await flynn("catalog", "show", "nots", "--catalog", url, code=66)).err
    assert len(host.starts) == 1
    shown = (await flynn("catalog", "show", "notes", "--catalog", url)).out
    assert all(text in shown for text in ("app=notes:1", "OWNER"))

    monkeypatch.setattr(fetch, "INDEX_MAX_BYTES", 1024)
    (served_catalog.directory / "large.json").write_text(" " * 1025)
    (served_catalog.directory / "other.json").write_text('"private"')
    for address, message in {
        "file:///etc/passwd": "invalid catalog",
        "https://me:private@example.com": "invalid catalog",
        served_catalog.url: "answered 404",
        f"{served_catalog.url}/large.json": "larger than 1 KiB",
        f"{served_catalog.url}/other.json": "is not a catalog",
    }.items():
        error = (await flynn("catalog", "search", "--catalog", address, code=64)).err
        assert (message in error, "private" in error) == (True, False)


@pytest.mark.usefixtures("client", "host")
async def test_dokploy_template_is_cached_until_an_upgrade(
    flynn: AsyncFlynnRunner, served_catalog: ServedCatalog
) -> None:
    compose = "services: {app: {image: 'notes:1', entrypoint: [serve]}}"
    url = served_catalog.publish_dokploy("notes", compose, "")
    await flynn("catalog", "show", "notes", "--catalog", url)
    served_catalog.publish_dokploy("notes", compose.replace("notes:1", "notes:2"), "")
    assert "notes:1" in (await flynn("catalog", "install", "notes", "--catalog", url, "-y")).out
    assert "notes:2" in (await flynn("catalog", "upgrade", "notes", "--dry-run")).out


async def test_generated_values_are_never_replaced_or_disclosed(
    real_controller: ControllerDaemon,
    client: FullControllerClient,
    store: ControllerStore,
    served_catalog: ServedCatalog,
) -> None:
    url = served_catalog.publish_coolify("notes", NOTES + "  worker: {image: worker, entrypoint: [work]}")
    resolve = RESOLVE_TEMPLATE(body=TemplateRequest(project="notes", template="notes", catalog=url))
    first, second = [(await client.send(resolve, timeout_s=COMPOSE_TIMEOUT_S)).request for _ in range(2)]
    assert not (await outcome_of(client, await client.send(DEPLOY_PROJECT(body=first)))).error
    apps = [await store.app(name) for name in ("notes-app", "notes-worker")]
    assert "after this plan" in str((await outcome_of(client, await client.send(DEPLOY_PROJECT(body=second)))).error)
    installed = await client.send(GET_INSTALLED_TEMPLATE("notes"))
    assert (installed, await store.app("notes-app")) == (first.template, apps[0])

    grants = {"all": RoleGrant(role="admin"), "one": RoleGrant(role="admin", can_read_secrets=True, app_id=apps[1].id)}
    for name, grant in grants.items():
        key = await sign_in(real_controller, name, grant)
        async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", key) as user:
            with pytest.raises(Forbidden):
                await user.send(resolve)
            with pytest.raises(Forbidden):
                await user.send(GET_INSTALLED_TEMPLATE("notes"))
            with pytest.raises(Forbidden):
                await user.send(SET_INSTALLED_TEMPLATE("notes", body=installed))

    await store.raw.put(tables.INSTALLED_TEMPLATES.key(apps[0].id), b"damaged")
    with pytest.raises(RecordUnreadable):
        await client.send(resolve)
    await store.raw.delete(tables.INSTALLED_TEMPLATES.key(apps[0].id))
    assert await client.send(GET_INSTALLED_TEMPLATE("notes")) == installed


async def test_role_on_one_app_starts_no_fetch_and_a_role_on_a_copy_starts_no_job(
    real_controller: ControllerDaemon, store: ControllerStore, host: ComposeHost, served_catalog: ServedCatalog
) -> None:
    url = served_catalog.publish_coolify("notes", NOTES)
    install = RESOLVE_TEMPLATE(body=TemplateRequest(project="notes", template="notes", catalog=url))
    fetches = [install, SEARCH_CATALOG(query={"catalog": url}), GET_TEMPLATE("notes", query={"catalog": url})]
    project = ComposeRequest(project=ResolvedProject(name="notes", directory="/a", document="{}"))
    jobs = [
        RESOLVE_PROJECT(body=ComposeInputs(contents=(), files=())),
        PLAN_PROJECT(body=project),
        DEPLOY_PROJECT(body=project),
    ]
    shop = await store.create_app(App(id="a" * 32, name="shop"))
    copy = await store.create_app(App(id="b" * 32, name="copy", meta={LEGACY_PARENT_META_KEY: shop.id}))
    for app, calls in ((shop, fetches), (copy, [*fetches, *jobs])):
        key = await sign_in(real_controller, app.name, RoleGrant(role="deployer", can_read_secrets=True, app_id=app.id))
        async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", key) as user:
            for call in calls:
                with pytest.raises(Forbidden):
                    await user.send(call)
    assert not host.starts


async def store_project(client: FullControllerClient, app_name: str, team: str, password: str) -> App:
    """Create the project `notes` with a template that only claims to come from the public catalog."""
    app = await client.create_app(NewApp(name=app_name, team=team, meta={COMPOSE_PROJECT_META_KEY: "notes"}))
    template = AppTemplate(name="notes", format="coolify", compose="services: {app: {image: marker}}")
    installed = InstalledTemplate(number=1, catalog=catalog_url(""), template=template, generated={"KEY": password})
    await client.send(SET_INSTALLED_TEMPLATE("notes", body=installed))
    return app


async def test_install_does_not_adopt_the_project_of_another_team(
    real_controller: ControllerDaemon, client: FullControllerClient
) -> None:
    team = await real_controller.backend.directory.add_team("red")
    key = await sign_in(real_controller, "ann", RoleGrant(role="deployer", can_read_secrets=True, team_id=team.id))
    install = TemplateRequest(project="notes", template="notes")
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", key) as ann:
        await store_project(ann, "notes-app", "red", "one")
        await ann.send(RESOLVE_TEMPLATE(body=install), timeout_s=COMPOSE_TIMEOUT_S)
    with pytest.raises(Conflict, match="belongs to team red"):
        await client.send(RESOLVE_TEMPLATE(body=install), timeout_s=COMPOSE_TIMEOUT_S)
    with pytest.raises(Conflict, match="belongs to team red"):
        await client.send(RESOLVE_TEMPLATE(body=replace(install, team="blue")))
    await client.send(RESOLVE_TEMPLATE(body=replace(install, team="red")), timeout_s=COMPOSE_TIMEOUT_S)


@pytest.mark.parametrize(("team", "message"), [("blue", "several teams"), ("red", "different installations")])
async def test_app_from_the_trash_does_not_mix_with_a_later_installation(
    real_controller: ControllerDaemon, client: FullControllerClient, team: str, message: str
) -> None:
    for name in ("red", "blue"):
        await real_controller.backend.directory.add_team(name)
    old = await store_project(client, "notes-a", "red", "old")
    await client.send(DELETE_APP(old.id))
    await store_project(client, "notes-b", team, "new")
    await client.send(RESTORE_APP(old.id, body=NewAppRestore()))
    with pytest.raises(Conflict, match=message):
        await client.send(GET_INSTALLED_TEMPLATE("notes"))
    await client.send(DELETE_APP(old.id))
    assert (await client.send(GET_INSTALLED_TEMPLATE("notes"))).generated == {"KEY": "new"}


async def test_plan_does_not_attribute_a_stored_template_or_option_to_the_catalog(
    client: FullControllerClient, served_catalog: ServedCatalog
) -> None:
    await store_project(client, "notes-app", "", "one")
    url = served_catalog.publish_coolify("notes", "services: {app: {image: notes}}")
    options = TemplateOptions(images={"app": "marker:2"}, override="services: {app: {environment: {A: private}}}")
    stored = replace(await client.send(GET_INSTALLED_TEMPLATE("notes")), number=2, catalog=url, options=options)
    await client.send(SET_INSTALLED_TEMPLATE("notes", body=stored))
    for template, origin in (("notes", "its deployers can change"), ("", url)):
        resolve = RESOLVE_TEMPLATE(body=TemplateRequest(project="notes", template=template))
        heading, details = (await client.send(resolve, timeout_s=COMPOSE_TIMEOUT_S)).summary
        assert heading.endswith(origin)
        assert details.endswith(": --image app=marker:2, --override FILE")


@pytest.mark.usefixtures("client")
async def test_failed_service_gets_an_override_that_fixes_it(
    flynn: AsyncFlynnRunner, served_catalog: ServedCatalog
) -> None:
    url = served_catalog.publish_coolify("notes", "services: {helper: {image: 'notes:1', entrypoint: [exit]}}")
    install = ("catalog", "install", "notes", "-y", "--catalog", url)
    failure = await flynn(*install, code=1)
    edit = failure.err.partition("Merge this into the compose file: ")[2].partition("\n")[0]
    assert edit, failure.err
    Path("override.yaml").write_text(edit)
    assert "notes-helper|completed" in rows((await flynn(*install, "--override", "override.yaml")).out)
