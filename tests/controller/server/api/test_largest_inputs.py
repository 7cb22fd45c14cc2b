"""The inputs of the benchmark `largest_inputs` are valid for every endpoint. Here they are sent in a small size."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.compose import ComposeRequest, ResolvedProject
from controller.model.endpoints.catalog import SEARCH_CATALOG
from controller.model.endpoints.compose import PLAN_PROJECT
from controller.model.releases import Release
from controller.model.resources import ImageStatus
from controller.model.signin import OidcProvider
from controller.server.changes.kinds.compose.sandbox import REPLY_ELEMENTS_MAX
from controller.state.store import ControllerStore
from discovery.wire.errors import Invalid
from hostd.tables import NODES
from hostd.types.cluster import Node
from router.routes import Routes
from router.settings import update_settings
from router.types import Route
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import _PROGRAMS, ComposeHost, FakeBuilds
from tests.controller.compose_cluster import host as host
from tests.controller.conftest import KEY, PUSH_KEY, running_app
from tests.controller.fork_cluster import agents as agents
from tests.controller.server.api.access import connect
from tests.support.catalog import ServedCatalog
from tests.support.catalog import served_catalog as served_catalog
from tests.support.large_replies import outside as outside
from tests.support.memory_store import MemoryDiscovery
from vagrant.lab.large_replies import LargeReplyServer
from vagrant.lab.largest import InputSweep, largest_catalog, name_of

REFUSED = {
    "needs a signed-in person": """change_password offer_second_factor remove_second_factor replace_recovery_codes
        review_cli_login approve_cli_login get_credentials end_other_sessions sign_out""",
    "needs a valid code": "sign_in_with_code sign_in_with_oidc collect_cli_token",
    "needs a running database": """promote_last_member recover_resource add_login revoke_old_login request_backup
        request_verification plan_data_rollback roll_back_data add_extensions get_reader replace_reader
        remove_reader""",
    "needs data or a backup": """move_volume request_volume_verification request_volume_restore
        download_retained_files""",
    "needs another app or state": """get_fork update_fork promote_release create_rehearsal remove_drain delete_team
        remove_certificate remove_shared_certificate drain_node check_caller_permission retry_attempt cancel_attempt
        approve_attempt move_route""",
    "needs a server that this test lacks": """create_join_token upload_build get_install_commands get_client_file
        stream_access_log set_forge remove_forge list_repositories list_branches plan_first_deploy plan_runtimes""",
}
"""By reason, the handlers that refuse their request. None has a field that can grow, except for `PARSED_ONLY`."""


@pytest.mark.usefixtures("agents")
async def test_every_endpoint_accepts_its_generated_input(
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: ComposeHost,
    discovery: MemoryDiscovery,
    store: ControllerStore,
    served_catalog: ServedCatalog,
    outside: LargeReplyServer,
) -> None:
    await NODES.put(store.raw, host.id, Node(id=host.id, address="127.0.0.1"))
    gitreceive = App(id="f" * 32, name="gitreceive", meta={"system": "true"})
    await store.create_app(gitreceive)
    env = {"BUILD_ARTIFACT": "dashboard"}
    await store.create_release(Release(id="git", app_id=gitreceive.id, number=0, artifact_ids=(), env=env))
    await tables.APPS.put(store.raw, gitreceive.id, replace(gitreceive, release_id="git"))
    await Routes(store.raw).add(Route(id="d", kind="http", service="dashboard", owner="id-dashboard", domain="d.test"))
    await update_settings(store.raw, lambda settings: replace(settings, dashboard_domain="d.test"))
    provider = OidcProvider(name="a", issuer=outside.url, client_id="a", client_secret="a", ca_pem=outside.ca_pem)
    await tables.OIDC_PROVIDER.put(store.raw, "", provider)
    await tables.APPLIANCE_IMAGES.put(store.raw, "postgres", ImageStatus(artifact_id="dashboard"))
    (served_catalog.directory / "index.json").write_text(largest_catalog(template_bytes=0))
    app = await running_app(client, host, 1)
    async with connect(controller, KEY) as http:
        await http.request("POST", "/teams", body={"name": "red"})
        await http.request("PUT", f"/apps/{app.name}/team", body={"team": "red"})
        sweep = await InputSweep.create(http, app.name, "red", f"{served_catalog.url}/index.json", outside)
        async with FakeBuilds(client, host).serve(discovery):
            await sweep.run(PUSH_KEY, sizes_bytes=(500, 60))
        await sweep.prepare_repetition([])
    refusals, listed = sweep.refusals(), set(" ".join(REFUSED.values()).split())
    assert not {name: error for name, error in refusals.items() if error.http_status == 500}
    missed = "\n".join(f"{name}: {error}" for name, error in sweep.missed_inputs().items())
    assert not missed, f"a field that can grow needs a valid value in vagrant/lab/largest.py:\n{missed}"
    refused = set(map(name_of, sweep.refused_endpoints()))
    unexpected = {name: error.message for name, error in refusals.items() if name.split()[0] in refused - listed}
    assert not unexpected, "give these valid values in vagrant/lab/largest.py, or list them in REFUSED"
    assert refused == listed


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        ({"entries": {str(number): {"name": "a"} for number in range(5001)}}, "more than 5000 templates"),
        ({"entries": {"a": {"name": "a", "tags": ["a"] * REPLY_ELEMENTS_MAX}}}, "elements"),
        ({"apps": {str(number): {} for number in range(101)}, "steps": [], "remarks": {}}, "more than 100 services"),
    ],
)
async def test_reply_of_a_compromised_sandbox_is_bounded(
    client: FullControllerClient, monkeypatch: pytest.MonkeyPatch, result: dict[str, object], reason: str
) -> None:
    for command in _PROGRAMS:
        monkeypatch.setitem(_PROGRAMS, command, lambda _: msgspec.json.encode({"result": result}))
    request = ComposeRequest(project=ResolvedProject(name="a", directory="/a", document="{}"))
    with pytest.raises(Invalid, match=reason):
        await (client.send(PLAN_PROJECT(body=request)) if "apps" in result else client.send(SEARCH_CATALOG()))
