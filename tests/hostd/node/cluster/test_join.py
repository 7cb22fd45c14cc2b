"""The join server and `hostd join`, over TLS."""

from __future__ import annotations

import asyncio
import hashlib
import platform
import ssl
import subprocess
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace

from discovery import clock
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, Unauthorized, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.certificates import create_ca
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.cli import background
from hostd.config import load, stored_host_id, stored_mesh_address
from hostd.node import ca, identity, self_update, state_format
from hostd.node.cluster import mesh
from hostd.node.cluster import roster as rosters
from hostd.node.cluster.join import JoinServer
from hostd.node.cluster.nodes import ClusterView
from hostd.tables import JOIN_TOKENS, SILENCES
from hostd.types.cluster import JoinRequest, JoinResponse, JoinToken, Node
from tests.hostd.stand_in import OLD, StandInNode, create_identity
from tests.support.ports import free_port

NODE_A = Node(id="a", uuid="a" * 32, address="192.0.2.1", certificate=create_ca("a").certificate_pem.decode())
REQUEST = JoinRequest(
    host_id="b", uuid="b" * 32, certificate=create_ca("b").certificate_pem.decode(), secret="0" * 32,
    address="192.0.2.2", mesh_key="k" * 43 + "=", mesh_port=51821,
)  # fmt: skip


@dataclass
class JoinRig:
    """A one-node cluster that has issued a token for ten seconds."""

    node: StandInNode
    server: JoinServer
    token: JoinToken

    async def join(
        self,
        token: str = "",
        supported: str = str(MAX_CLUSTER_VERSION),
        architecture: str = platform.machine(),
        **changes: Any,
    ) -> JoinResponse:
        tls = ssl.create_default_context(cafile=self.node.config.tls_dir / "ca.pem")
        client = SyncHttpClient(self.token.url.removesuffix("/join"), key=token or self.token.secret, tls=tls)
        body, query = replace(REQUEST, **changes), {"cluster_version": supported, "architecture": architecture}
        return await asyncio.to_thread(
            lambda: client.request("POST", "/join", into=JoinResponse, body=body, query=query)
        )


async def start_server(node: StandInNode, **settings: object) -> JoinRig:
    node.configure(join_port=free_port(), **settings)
    node.install(running=OLD, boot=OLD)
    node.run_ca_in_process()
    ca.CertificateAuthority.ensure(node.config.tls_dir)
    await node.records.add(NODE_A)
    view = await node.enter_closing(ClusterView(node.config, cast(Any, None)))
    server = await node.enter_closing(JoinServer(node.config, view))
    node.supervise(server.start)
    return JoinRig(node, server, await server.issue(10))


@pytest.fixture
async def rig(stand_in: StandInNode) -> JoinRig:
    return await start_server(stand_in)


async def test_printed_command_fetches_the_installer_with_the_pinned_key(rig: JoinRig) -> None:
    command = rig.token.command.removesuffix(" | sh")
    script = await asyncio.to_thread(subprocess.getoutput, f"export no_proxy='*'; {command}")
    assert f"JOIN_URL={rig.token.url} JOIN_CA=$install_prefix/cluster.pem JOIN_TOKEN={rig.token.secret}\n" in script
    assert (rig.node.config.tls_dir / "ca.pem").read_text() in script


@pytest.mark.needs_root
async def test_installer_does_not_download_a_version_that_is_installed(rig: JoinRig, tmp_path: Path) -> None:
    version_dir = tmp_path / "joining/programs" / OLD
    (version_dir / "source/packaging").mkdir(parents=True)
    (version_dir / "source/packaging/provision.sh").write_text("echo local $1")
    (version_dir / ".program").touch()
    command = f"export no_proxy='*' HOSTD_PREFIX={tmp_path}/joining; {rig.token.command}"
    assert await asyncio.to_thread(subprocess.getoutput, command) == "local join"


async def test_token_admits_one_machine_which_may_retry_until_it_is_removed(rig: JoinRig) -> None:
    with pytest.raises(Unauthorized, match="unknown or has expired"):
        await rig.join("guess")
    response = await rig.join()
    node = response.roster.nodes["b"]
    assert [item.cause for item in (await SILENCES.list(rig.server._store)).readable.values()] == ["node/b"]
    assert (node.uuid, node.address, node.certificate) == (REQUEST.uuid, REQUEST.address, REQUEST.certificate)
    assert rig.node.raft.changes() == [f"POST /members/b/promote?address=192.0.2.2%3A4001&uuid={REQUEST.uuid}"]
    with pytest.raises(Conflict, match="the token was used by b"):
        await rig.join(secret="1" * 32)
    rig.node.raft.responses["POST /members/b/promote"] = AlreadyExists("b is a member")
    await rig.node.records.change("b", lambda node: replace(node, is_draining=True))
    await asyncio.sleep(15)  # longer than the token's own lifetime
    assert (await rig.join()).roster.nodes == {"a": NODE_A, "b": replace(node, is_draining=True)}
    await rig.node.records.update(lambda roster: rosters.without_node(roster, node))
    with pytest.raises(Unauthorized, match="which has been removed"):
        await rig.join()


async def test_port_closes_when_the_last_token_expires(rig: JoinRig) -> None:
    await asyncio.sleep(13)
    with pytest.raises(Unavailable):
        await rig.join()
    assert (await rig.join((await rig.server.issue(10)).secret)).host_id == "b"


async def test_refused_request_does_not_use_up_the_token(rig: JoinRig) -> None:
    removed_node = Node(id="c", uuid="c" * 32, address="192.0.2.3")
    await rig.node.records.update(lambda old: rosters.without_node(rosters.with_node(old, removed_node), removed_node))
    for changes, message in (
        ({"uuid": NODE_A.uuid}, "the ID or key of a cannot be used again"),
        ({"certificate": NODE_A.certificate}, "the ID or key of a cannot be used again"),
        ({"uuid": removed_node.uuid}, "the ID or key of c cannot be used again"),
        ({"previous_uuid": NODE_A.uuid}, "still lists this machine as a"),
        ({"address": NODE_A.address}, "a already has the address"),
    ):
        with pytest.raises(Conflict, match=message):
            await rig.join(**changes)
    with pytest.raises(Invalid, match="cannot parse"):
        await rig.join(certificate="-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    assert (await rig.join(host_id="a", previous_uuid=removed_node.uuid)).host_id == "a2"


@pytest.mark.needs_root
async def test_other_architecture_is_refused_before_anything_is_installed(rig: JoinRig, tmp_path: Path) -> None:
    command = f"{rig.token.command.removesuffix('sh')} HOSTD_PREFIX={tmp_path}/new setarch linux32 sh"
    status, output = await asyncio.to_thread(subprocess.getstatusoutput, f"export no_proxy='*'; {command}")
    assert (status, (tmp_path / "new").exists()) == (1, False)
    assert f"built for {platform.machine()}" in output
    with pytest.raises(Conflict, match=f"built for {platform.machine()}"):
        await rig.join(architecture="riscv64", secret="1" * 32)
    assert (await rig.join()).host_id == "b"


async def test_no_token_is_issued_during_a_rotation(rig: JoinRig) -> None:
    ca.rotate(rig.node.config.tls_dir, "trust", create_ca("next").certificate_pem)
    with pytest.raises(Conflict, match="CA is being replaced"):
        await rig.server.issue(10)


async def test_retired_node_joins_with_a_new_identity_and_keeps_its_volumes(
    stand_in: StandInNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster has a mesh and an external store, whose settings the new node must also adopt."""
    for name in ("etcd-ca", "etcd-client"):
        (tmp_path / name).write_text(name)
    network, store_url = IPv4Network("10.9.0.0/24"), "https://192.0.2.9:2379"
    rig = await start_server(
        stand_in, store=store_url, store_ca=tmp_path / "etcd-ca", store_cert=tmp_path / "etcd-client"
    )
    mesh.save_address(stand_in.config, network[1], network)
    (tmp_path / "hostd.toml").write_text(f'state_dir = "{tmp_path}/state"\nhost_ip = "192.0.2.2"\nhost_id = "a"\n')
    monkeypatch.setenv("HOSTD_CONFIG", str(tmp_path / "hostd.toml"))
    monkeypatch.setenv("JOIN_TOKEN", rig.token.secret)
    monkeypatch.setattr(background, "down", lambda *_: print("down"))  # it would change this machine's network
    config = load()
    state_format.initialize(config.state_dir)
    old_node = await create_identity(config)
    old_files = [config.database, config.member_pem, config.discovery_state_dir]
    for path in (*old_files, config.state_dir / "volumes"):
        path.touch()
    command = f"join --ca {stand_in.config.tls_dir}/ca.pem {rig.token.url}"
    assert "already a node of a cluster" in (await stand_in.hostd(command)).stderr

    identity.retire(config, "removed")
    lines = (await stand_in.hostd(command)).stdout.splitlines()
    assert (lines[0], lines[-1]) == ("down", "this machine is node a2 of a cluster of 2")
    node = (await stand_in.records.roster()).nodes["a2"]
    assert node.uuid == identity.node_uuid(config) != old_node.uuid
    assert node.certificate == await identity.ensure_key(config) != old_node.certificate
    assert (node.mesh_key, node.endpoint) == (await mesh.public_key(config), "192.0.2.2:51820")
    assert (str(stored_mesh_address(config.state_dir)), IPv4Address(node.address) in network) == (
        f"{node.address}/24",
        True,
    )
    assert ca.CertificateAuthority.open(config.tls_dir).trusted_pem == (stand_in.config.tls_dir / "ca.pem").read_bytes()
    assert (rosters.read_nodes(config), stored_host_id(config.state_dir)) == ({"a": NODE_A, "a2": node}, "a2")
    new_config = load()
    store_files = [Path(path).read_text() for path in (new_config.store_ca, new_config.store_cert)]
    assert (new_config.store, store_files, stand_in.raft.changes()) == (store_url, ["etcd-ca", "etcd-client"], [])
    assert [path for path in (*old_files, config.state_dir / "joining") if path.exists()] == []
    assert all((config.state_dir / name).exists() for name in ("volumes", f"discovery.of-{old_node.uuid}"))

    config.discovery_state_dir.mkdir()
    assert await stand_in.hostd(command) == (0, "this machine is node a\n", "")


async def test_token_of_another_node_is_refused_and_does_not_keep_the_port_open(rig: JoinRig) -> None:
    assert round(rig.token.expires_at - clock.now_s()) == 10
    await rig.node.store.put(JOIN_TOKENS.prefix + hashlib.sha256(b"other").hexdigest(), b'{"issuer_uuid": "other"}')
    with pytest.raises(Unauthorized):
        await rig.join("other")
    await asyncio.sleep(13)
    with pytest.raises(Unavailable):
        await rig.join("other")


async def test_downloads_need_the_token_and_libraries_the_same_platform(rig: JoinRig) -> None:
    tls = ssl.create_default_context(cafile=rig.node.config.tls_dir / "ca.pem")
    (self_update.version_dir(OLD) / "libraries").mkdir()

    def download(path: str, token: str = rig.token.secret, platform: str = self_update.platform_tag()) -> bytes:
        client = SyncHttpClient(rig.token.url.removesuffix("/join"), key=token, tls=tls)
        archive = b"".join(client.stream(path, {"for": platform}))
        return subprocess.check_output(["tar", "--zstd", "-t"], input=archive)

    for path, listing in (("/join/source", b"source/\n"), ("/join/venv", b"libraries/\n")):
        assert await asyncio.to_thread(download, path) == listing
        with pytest.raises(Unauthorized):
            await asyncio.to_thread(download, path, "guess")
    with pytest.raises(Conflict):
        await asyncio.to_thread(download, "/join/venv", platform="other")


async def test_used_token_expires_after_the_retry_window(rig: JoinRig) -> None:
    await rig.join()
    await asyncio.sleep(123)
    assert not (await rig.node.store.range(JOIN_TOKENS.prefix)).items


async def test_node_without_member_ports_issues_no_token(stand_in: StandInNode) -> None:
    with pytest.raises(Unavailable, match="cannot reach this host's API"):
        await start_server(stand_in, api_listen="", raft_address="127.0.0.1:4001")


async def test_older_machine_is_refused_without_using_the_token(rig: JoinRig) -> None:
    for supported in ("", str(MAX_CLUSTER_VERSION - 1)):
        with pytest.raises(Conflict, match="runs an older hostd"):
            await rig.join(supported=supported, secret="1" * 32)
    assert "b" not in (await rig.node.records.roster()).nodes
    assert (await rig.join()).host_id == "b"
