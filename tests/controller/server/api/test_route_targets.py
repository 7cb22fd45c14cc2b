"""A route must lead to a service that its app's release provides."""

from __future__ import annotations

import pytest

from controller.model.apps import NewApp
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.releases import ProcessType, ReleaseRef
from controller.model.routes import NewRoute, RouteChange
from discovery.wire.errors import Invalid
from hostd.types.health import HealthCheck
from hostd.types.network import Port
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import apply_request, error_code_of

SITE = NewRoute(domain="site.test")


async def deploy_shop(client: FullControllerClient, *ports: Port) -> None:
    app = await client.create_app(NewApp(name="shop"))
    release = await new_release(client, app, processes={"app": ProcessType(args=("serve",), ports=ports)})
    await client.send(SET_CURRENT_RELEASE(app.id, body=ReleaseRef(release_id=release.id)))


async def test_route_defaults_to_the_only_port_of_its_protocol(client: FullControllerClient) -> None:
    udp_port = Port(service="shop--app-53", protocol="udp", check=HealthCheck(kind="none"))
    await deploy_shop(client, Port(service="shop--app-80"), udp_port)
    assert (await client.add_route("shop", SITE)).service == "shop--app-80"
    assert (await client.add_route("shop", NewRoute(kind="udp"))).service == "shop--app-53"


async def test_route_without_a_target_is_refused_with_the_services_to_choose_from(client: FullControllerClient) -> None:
    await deploy_shop(client, Port(service="shop--app-80"), Port(service="shop--app-81"))
    with pytest.raises(Invalid, match="no service shop-web") as refusal:
        await client.add_route("shop", SITE)
    assert "shop--app-80, shop--app-81" in refusal.value.hint

    redirect = await client.add_route("shop", NewRoute(domain="site.test", redirect_host="other.test"))
    for change in (RouteChange(redirect_host=""), RouteChange(redirect_host="", service="shop--app")):
        with pytest.raises(Invalid, match="no service"):
            await client.change_route("shop", redirect.id, change)
    await client.change_route("shop", redirect.id, RouteChange(redirect_host="", service="shop--app-81"))


async def test_plan_adds_a_route_only_together_with_its_process(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, 1, "shop")
    routes = [{"domain": "site.test", "service": "shop--api-web"}]
    with pytest.raises(Invalid, match="no service shop--api-web"):
        await client.send(APPLY_CONFIG(body=apply_request("shop", routes=routes)))
    request = apply_request("shop", routes=routes, processes={"api-web": {"entrypoint": ["serve"]}})
    assert await error_code_of(client, await client.send(APPLY_CONFIG(body=request))) is None


async def test_app_that_was_never_deployed_gets_any_route(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="shop"))
    assert (await client.add_route("shop", SITE)).service == "shop-web"
    await client.add_route("shop", NewRoute(kind="tcp", service="shop--db"))
