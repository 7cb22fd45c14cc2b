"""`flynn tunnel APP:PORT` to a job of a real hostd, which has no shell and listens only on loopback."""

from __future__ import annotations

import asyncio
import hashlib
import os
import signal
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from controller.cli.tunnel.forwarder import CONNECTIONS_MAX
from controller.daemon import ControllerDaemon, ControllerSettings
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.deployments import NewDeployment
from controller.model.endpoints import apps, artifacts, deployments, releases
from controller.model.errors import AppExists
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from discovery.wire.errors import Forbidden
from hostd.client import HostClient
from hostd.types.limits import MIB
from tests.controller.cli.tunnel.conftest import ROUTER_IDLE_TIMEOUT_S, TunnelLaptop, TunnelProcess
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, running_controller_with
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until
from vagrant.lab.node import LabNode, up_node

pytestmark = [pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(600)]
PROGRAM = Path(__file__).with_name("job_server.py").read_text()


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node() as lab_node:
        yield lab_node


@pytest.fixture
async def controller(node: LabNode, short_min_uptime: None) -> AsyncIterator[ControllerDaemon]:
    settings = ControllerSettings(
        keys=(KEY,),
        discoverd=f"unix://{node.run_dir}/discovery/discovery.sock",
        port=0,
        domain=DOMAIN,
        git_address="127.0.0.1:2222",
        bind_address="127.0.0.1",
        controller_id="test",
    )
    async with running_controller_with(settings) as daemon:
        yield daemon


async def deploy(node: LabNode, client: FullControllerClient, version: str) -> None:
    artifact = await client.send(
        artifacts.CREATE_ARTIFACT(body=NewArtifact(kind="image", layers=node.image("system").layers))
    )
    args = ("/bin/sh", "-c", 'rm /bin/sh /bin/dash /bin/bash && exec python3 -c "$0"', PROGRAM)
    processes = {"worker": ProcessType(args=args, user="0")}
    new = NewRelease(artifact_ids=(artifact.id,), env={"VERSION": version}, processes=processes)
    release = await client.send(releases.CREATE_RELEASE("shop", body=new))
    deployment = NewDeployment(release_id=release.id, processes={"worker": 1})
    await client.send(deployments.CREATE_DEPLOYMENT("shop", body=deployment))

    async def is_deployed() -> bool:
        jobs = node.jobs(active="1", label="app_name=shop")
        await asyncio.sleep(0.2)
        is_current = (await client.send(apps.GET_APP("shop"))).release_id == release.id
        return is_current and len(jobs) == 1 and "listening" in node.log(jobs[0].spec.id)

    await async_wait_until("only the new job runs", is_deployed, 90)


@pytest.fixture
async def shop(node: LabNode, client: FullControllerClient) -> None:
    with suppress(AppExists):
        await client.send(apps.CREATE_APP(body=NewApp(name="shop")))
        await deploy(node, client, "1")


@pytest.fixture
async def tunnel(shop: None, laptop: TunnelLaptop) -> TunnelProcess:
    return await laptop.tunnel("shop:9229", "--port", "0")


async def exchange(tunnel: TunnelProcess, request: bytes) -> bytes:
    """Send a request and a half-close, and return the whole response."""
    reader, writer = await tunnel.connect()
    with closing(writer):
        writer.write(request)
        writer.write_eof()
        response = await reader.read()
    await writer.wait_closed()
    return response


async def open_echo(tunnel: TunnelProcess) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await tunnel.connect()
    writer.write(b"e!")
    assert await reader.read(1) == b"!"
    return reader, writer


async def wait_for_no_connections(node: LabNode) -> None:
    """The job's program has one thread for each connection, besides its three own."""
    pid = node.jobs(active="1", label="app_name=shop")[0].pid
    child = Path(f"/proc/{pid}/task/{pid}/children").read_text().strip()
    await async_wait_until("all connections have ended", lambda: len([*Path(f"/proc/{child}/task").iterdir()]) == 3)


@pytest.mark.parametrize("size_mib", [16, pytest.param(256, marks=pytest.mark.slow)])
async def test_large_transfers_and_half_closes_work_both_ways(tunnel: TunnelProcess, size_mib: int) -> None:
    data = os.urandom(size_mib * MIB)
    digest = hashlib.sha256(data).digest()
    assert hashlib.sha256(await exchange(tunnel, b"e" + data)).digest() == digest
    assert await exchange(tunnel, b"u" + data) == b""

    async def has_arrived() -> bool:
        return digest in await exchange(tunnel, b"l")

    await async_wait_until("the upload has arrived, although its sender has left", has_arrived)


@pytest.mark.slow
async def test_resets_and_stalls_affect_only_their_own_connection(node: LabNode, tunnel: TunnelProcess) -> None:
    """Compare kubernetes/kubectl#1169 and kubernetes/kubernetes#74551."""
    _, stalled_writer = await tunnel.connect()
    stalled_writer.write(b"e" + bytes(64 * MIB))
    reader, writer = await tunnel.connect()
    writer.write(b"f")
    await reader.readexactly(MIB)
    writer.transport.abort()

    def read_until_reset() -> None:
        with socket.create_connection(("127.0.0.1", tunnel.port), 60) as sock:
            sock.sendall(b"r")
            assert sock.recv(100) == b"last words"
            with pytest.raises(ConnectionResetError):
                sock.recv(100)

    await asyncio.to_thread(read_until_reset)
    unsent_bytes = -1
    while unsent_bytes != (unsent_bytes := stalled_writer.transport.get_write_buffer_size()):
        await asyncio.sleep(0.5)
    assert unsent_bytes > 0, "the tunnel buffers without limit"
    assert await exchange(tunnel, b"eok") == b"ok"
    stalled_writer.transport.abort()
    await wait_for_no_connections(node)


@pytest.mark.slow
async def test_new_connections_follow_a_node_failure_and_a_deploy(
    node: LabNode, client: FullControllerClient, laptop: TunnelLaptop, tunnel: TunnelProcess
) -> None:
    reader, _writer = await open_echo(tunnel)
    laptop.routers[0].kill()
    with pytest.raises(ConnectionResetError):
        await reader.read()
    reader, writer = await open_echo(tunnel)
    with closing(writer):
        await deploy(node, client, "2")
        assert await reader.read() == b""
        await tunnel.wait_for_notice("is not running")  # An open connection would keep the job's address in use.
    assert await exchange(tunnel, b"v") == b"2 0"
    await tunnel.wait_for_notice("New connections go to shop-worker-")
    tunnel.process.send_signal(signal.SIGINT)
    assert await tunnel.process.wait() == 130


@pytest.mark.slow
async def test_ipv6_debugger_is_not_probed_and_revocation_ends_the_tunnel(
    shop: None, controller: ControllerDaemon, laptop: TunnelLaptop
) -> None:
    laptop.key = await sign_in(controller, "alice", RoleGrant(role="deployer", can_read_secrets=True))
    tunnel = await laptop.tunnel("-a", "shop", ":9230", "-p", "0")
    assert (await exchange(tunnel, b"v")).endswith(b" 0")
    reader, _writer = await open_echo(tunnel)
    await controller.backend.directory.revoke_tokens(lambda _: True)
    with pytest.raises(ConnectionResetError):
        await reader.read()
    assert await tunnel.process.wait() == 77


async def test_ports_of_the_node_are_out_of_reach(shop: None, node: LabNode, laptop: TunnelLaptop) -> None:
    tunnel = await laptop.tunnel("shop:4001", "-p", "0")  # The node's Raft port, on its loopback interface.
    with pytest.raises(ConnectionResetError):
        await exchange(tunnel, b"")
    await tunnel.wait_for_notice("cannot connect to port 4001 in job shop-worker-")
    node.start(node.spec("on-host", "sleep", "300", has_host_network=True))
    async with HostClient(f"unix://{node.run_dir}/api/hostd.sock") as host:
        with pytest.raises(Forbidden, match="the node's network"):
            async with host.tunnel("on-host", 4001):
                pass
    assert tunnel.process.returncode is None


@pytest.mark.slow
async def test_idle_connections_stay_open_and_further_ones_wait(node: LabNode, tunnel: TunnelProcess) -> None:
    connections = await asyncio.gather(*(open_echo(tunnel) for _ in range(CONNECTIONS_MAX)))
    waiting = asyncio.ensure_future(exchange(tunnel, b"eok"))
    await tunnel.wait_for_notice("further ones wait")
    await asyncio.sleep(ROUTER_IDLE_TIMEOUT_S + 5)
    assert not waiting.done()
    for reader, writer in connections:
        writer.write(b"?")
        assert await reader.read(1) == b"?"
        writer.close()
    assert await waiting == b"ok"
    await wait_for_no_connections(node)
