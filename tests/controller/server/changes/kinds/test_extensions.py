"""Optional extensions and the read-only login, from the API to the servers' jobs and configuration."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from msgspec import UNSET

from controller import tables
from controller.model.auth import RoleGrant
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.resources import (
    ADD_EXTENSIONS,
    ADD_RESOURCE,
    GET_PROVIDER_IMAGE,
    GET_READER,
    GET_RESOURCE,
    REMOVE_READER,
    REPLACE_READER,
    REVOKE_OLD_LOGIN,
    RUN_RESOURCE_JOB,
    UPDATE_PROVIDER_IMAGE,
)
from controller.model.errors import ReaderNotFound
from controller.model.extensions import EXTENSIONS_IMAGE, NewExtensions
from controller.model.releases import HIDDEN_VALUE
from controller.model.resource_commands import AddExtensions
from controller.model.resources import CopySource, NewResource, NewResourceJob, TaskRequest
from controller.server.diagnosis.remedies import FailureEvidence, diagnose
from controller.state.resources.images import ApplianceImages
from discovery.wire.errors import Conflict, Forbidden, Invalid
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_version
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion
from hostd.types.images import ImageDefaults, LayerRef
from tests.controller.fork_cluster import connect, fork
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.helpers import error_code_of, outcome_of
from tests.controller.server.changes.rollback_support import Shop
from tests.controller.server.changes.rollback_support import shop as shop
from tests.controller.server.changes.support import submit
from tests.support.users import sign_in

SHARED, DEDICATED = "shop-postgres", "shop-postgres-2"
CRON = NewExtensions(names=("pg_cron",))
LAYER = LayerRef(digest="sha256:" + "e" * 64, size_bytes=1)


async def add_cron(shop: Shop) -> None:
    await ApplianceImages(shop.store).use(
        EXTENSIONS_IMAGE, (LAYER,), ImageDefaults(), built_at_version=MAX_CLUSTER_VERSION
    )
    await shop.client.send(ADD_EXTENSIONS(DEDICATED, body=CRON))
    await asyncio.sleep(10)


async def runs_jobs(shop: Shop, name: str) -> bool:
    """Check that a resource's member has pg_cron and its image, and return whether it may start jobs."""
    await asyncio.sleep(10)
    inventory = await shop.servers.inventory.read()
    server = inventory.appliances[inventory.resources[name].appliance]
    spec = next(spec for spec in shop.host.starts if spec.id == shop.servers.jobs(server)["member-1"].spec.id)
    assert (spec.env["EXTENSIONS"], spec.layers[0].digest) == ("pg_cron", LAYER.digest)
    config = await tables.APPLIANCE_CONFIGS.get(shop.store.raw, f"{server.id}/config")
    return config is not None and config.is_spare is False


async def test_server_is_unchanged_until_the_image_is_built(shop: Shop) -> None:
    start_count, command = len(shop.host.starts), AddExtensions(resource=DEDICATED, new=CRON)
    assert await tables.APPLIANCE_IMAGES.get(shop.store.raw, EXTENSIONS_IMAGE) is None
    error = (await outcome_of(shop.client, await submit(shop.client, command))).error  # The fake host cannot build.
    assert error
    assert f"failed to build image {EXTENSIONS_IMAGE}" in error.message
    assert ((await shop.client.send(GET_RESOURCE(DEDICATED))).extensions, len(shop.host.starts)) == (UNSET, start_count)
    change = await submit(shop.client, command)
    await asyncio.sleep(5)
    await ApplianceImages(shop.store).use(
        EXTENSIONS_IMAGE, (LAYER,), ImageDefaults(), built_at_version=MAX_CLUSTER_VERSION
    )
    assert await error_code_of(shop.client, change) is None
    assert await runs_jobs(shop, DEDICATED)
    await shop.client.send(UPDATE_PROVIDER_IMAGE("postgres"))
    await asyncio.sleep(70)
    assert (await shop.servers.inventory.image(EXTENSIONS_IMAGE)).error
    assert not (await shop.client.send(GET_PROVIDER_IMAGE("postgres"))).is_update_requested


async def test_refusals_name_the_next_command(shop: Shop) -> None:
    output = 'could not open extension control file "/usr/share/postgresql/17/extension/pg_cron.control"'
    assert "`flynn pg extensions add pg_cron`" in diagnose(FailureEvidence(app="shop", output=output)).hint
    with pytest.raises(Conflict) as refusal:
        await shop.client.send(ADD_EXTENSIONS(SHARED, body=CRON))
    assert f"`flynn pg fork -r {SHARED} --extension pg_cron`" in refusal.value.hint
    with pytest.raises(Conflict, match="lacks postgis"):
        await shop.client.send(ADD_RESOURCE("shop", body=NewResource(provider="postgres", extensions=("postgis",))))
    for provider, name in (("postgres", "dblink"), ("redis", "postgis")):
        with pytest.raises(Invalid):
            await shop.client.send(ADD_RESOURCE("shop", body=NewResource(provider=provider, extensions=(name,))))
    await CLUSTER_VERSION.put(shop.store.raw, "", ClusterVersion(number=cluster_version.OLDEST_SUPPORTED))
    new = NewResource(provider="postgres", variable="GEO_URL", extensions=("postgis",))
    for call in (ADD_RESOURCE("shop", body=new), ADD_EXTENSIONS(DEDICATED, body=CRON), REPLACE_READER(SHARED)):
        with pytest.raises(Conflict, match="until every node is updated"):
            await shop.client.send(call)


async def test_copies_get_the_extensions_and_run_jobs_only_after_a_switch(shop: Shop) -> None:
    await shop.migrate()
    await add_cron(shop)
    for source, extensions in ((DEDICATED, ()), (SHARED, CRON.names)):
        new = NewResource(provider="postgres", source=CopySource(resource=source), extensions=extensions)
        assert not await runs_jobs(shop, (await shop.client.send(ADD_RESOURCE("shop", body=new))).name)
    assert {spec.layers[0].digest for spec in shop.host.starts[-1:] if "task" in spec.labels} == {LAYER.digest}
    await fork(shop.client, omitted=(DEDICATED,))
    assert not await runs_jobs(shop, "copy-postgres-2")

    change = await shop.start_slow_rollback()
    assert not await runs_jobs(shop, f"{DEDICATED}-restored-{change.id[-6:]}")
    shop.restores = True
    assert await error_code_of(shop.client, change) is None
    assert await runs_jobs(shop, DEDICATED)


async def test_reader_url_needs_the_right_to_read_secrets_and_is_audited(shop: Shop) -> None:
    with pytest.raises(ReaderNotFound):
        await shop.client.send(GET_READER("shop", SHARED))
    assert (await shop.client.send(REPLACE_READER(SHARED))).has_reader
    url, controller = (await shop.client.send(GET_READER("shop", SHARED))).url, shop.servers.controller
    assert url.startswith("postgres://reader_db_")
    for name, expected in (("trusted", url), ("other", HIDDEN_VALUE)):
        grant = RoleGrant(role="viewer", can_read_secrets=name == "trusted", app_id=shop.app.id)
        async with connect(controller, await sign_in(controller, name, grant)) as viewer:
            assert (await viewer.send(GET_READER("shop", SHARED))).url == expected
            with pytest.raises(Forbidden):
                await viewer.send(REPLACE_READER(SHARED))
    await asyncio.sleep(10)
    entries = (await shop.client.send(LIST_AUDIT_ENTRIES())).entries
    assert [entry.action for entry in entries].count("read_secrets") == 2
    await shop.client.send(REPLACE_READER(SHARED))
    assert (await shop.client.send(GET_READER("shop", SHARED))).url != url
    assert not (await shop.client.send(REMOVE_READER(SHARED))).has_reader


async def console_url(shop: Shop, *, is_read_only: bool) -> str:
    new = NewResourceJob(operation="console", is_read_only=is_read_only)
    job = await shop.client.send(RUN_RESOURCE_JOB("shop", SHARED, body=new))
    (secret,) = next(spec.secrets for spec in shop.host.starts if spec.id == job.id)
    return msgspec.json.decode(secret.content, type=TaskRequest).url


async def test_login_of_read_only_consoles_is_private_and_ends_with_a_rotation(shop: Shop) -> None:
    assert (await console_url(shop, is_read_only=False)).startswith("postgres://db_")
    url = await console_url(shop, is_read_only=True)
    assert url.startswith("postgres://reader_db_")
    assert await console_url(shop, is_read_only=True) == url
    with pytest.raises(ReaderNotFound):
        await shop.client.send(GET_READER("shop", SHARED))
    with pytest.raises(Invalid):
        await shop.client.send(
            RUN_RESOURCE_JOB("shop", SHARED, body=NewResourceJob(operation="load", is_read_only=True))
        )

    await shop.client.send(REVOKE_OLD_LOGIN(SHARED))
    assert await console_url(shop, is_read_only=True) != url

    await shop.client.send(REPLACE_READER(SHARED))
    published = await shop.client.send(GET_READER("shop", SHARED))
    await shop.client.send(REVOKE_OLD_LOGIN(SHARED))
    assert await console_url(shop, is_read_only=True) == published.url
