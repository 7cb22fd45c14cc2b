"""The daemon's background tasks, when it reopens its node, and when it exits."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
from collections.abc import Callable

import pytest

from discovery import clock
from discovery.wire.errors import Internal, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import listen_unix
from discovery.wire.tls.identity import GRANTS_PREFIX
from hostd import daemon
from hostd.conditions import Conditions
from hostd.config import HostdConfig, with_host_ip
from hostd.node import ca, identity, systemd
from hostd.node.cluster.probes import PeerProber
from hostd.runtime.network.manager import NetworkStep
from hostd.tables import CLUSTER_VERSION, ROUTED_TCP_PORTS, UPDATE_VERSION
from hostd.types.cluster import Node
from hostd.types.limits import MIB
from hostd.types.platform import HOST_SERVICE
from hostd.types.stats import NODE_SERIES
from rootfs.oci.importer import import_images
from tests.hostd.daemon_support import (
    do_nothing,
    open_host,
    pending_spec,
    start_daemon,
    write_cgroup,
)
from tests.hostd.stand_in import OLD, StandInNode, create_identity, make_job
from tests.rootfs.ociimages import image, write_layout
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until


async def test_daemon_records_usage_and_reclaims_disk_space(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.configure(has_discovery="false", ended_job_retention_count=0, ended_job_retention_s=1)
    context, config = await open_host(stand_in), stand_in.config
    host = (await start_daemon(stand_in, context, monkeypatch)).host
    await context.records.add(make_job("old"))
    await context.records.change("old", "ended", status="done", end_reason="oom", ended_at=1)
    context.logs.directory("orphan").mkdir(parents=True)
    config.daemon_log.touch()
    os.truncate(config.daemon_log, 17 * MIB)
    await asyncio.sleep(601)
    assert "old" not in context.records
    assert not context.logs.directory("orphan").exists()
    assert config.daemon_log.stat().st_size == 0
    assert NODE_SERIES in host.recorder.report().totals
    assert b'hostd_jobs_ended_total{reason="oom"} 1' in await host.metrics()


@pytest.mark.needs_root
async def test_daemon_unpacks_its_images_and_starts_a_canary_after_failures(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.configure(has_discovery="false")
    context = await open_host(stand_in)
    images = context.storage.images
    (base,) = import_images(images, write_layout(stand_in.directory / "oci", image()), name="app")
    images.set_image("base", base.layers, base.config)
    await start_daemon(stand_in, context, monkeypatch)
    assert set(context.storage.layers.digests()) == {layer.digest for layer in base.layers}
    for job_id in ("one", "two"):
        await context.records.add(make_job(job_id))
        await context.records.change(job_id, "ended", status="failed", error=Internal("cannot mount").to_body())
    await asyncio.sleep(4)
    assert [record.job.spec.labels for record in context.records.active()] == [{"hostd": "canary"}]


async def test_daemon_follows_its_cluster_and_publishes_its_conditions(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    api_port, route_ports = free_port(), dict[str, list[int]]()
    stand_in.configure(api_listen=f"host:{api_port}", join_port=free_port())
    stand_in.run_ca_in_process()
    stand_in.install(running=OLD, boot=OLD)
    config, store, local_node = stand_in.config, stand_in.store, await create_identity(stand_in.config)
    ca.ensure_node_certificates(config.tls_dir, "a", [config.host_ip])

    async def set_route_ports(_: NetworkStep, ports: list[int], protocol: str) -> None:
        route_ports[protocol] = ports

    monkeypatch.setattr(NetworkStep, "set_members", do_nothing)
    monkeypatch.setattr(NetworkStep, "set_route_ports", set_route_ports)
    context = await open_host(stand_in)
    for job in (make_job("db", "pending", store_prefixes=("/db/",)), make_job("web", "pending")):
        await context.records.add(job)
        await store.put(f"{GRANTS_PREFIX}a/{job.spec.id}", b"{}")
    host = (await start_daemon(stand_in, context, monkeypatch)).host
    assert [node.uuid for node in await stand_in.records.list()] == [local_node.uuid]
    assert await store.get(UPDATE_VERSION.key())
    await async_wait_until("a new cluster gets a cluster version", lambda: CLUSTER_VERSION.get(store))

    await stand_in.records.add(Node(id="b", uuid="uuid-b", address="127.0.0.2"))
    stand_in.supervise(
        lambda supervisor: PeerProber("b", ("127.0.0.2", api_port), "other", lambda: {"a": local_node}).start(
            supervisor, Conditions("b")
        )
    )
    await store.put(ROUTED_TCP_PORTS.key(config.host_ip), b"[25]")
    write_cgroup(stand_in, "jobs", {"memory.max": 100, "memory.current": 100})
    await async_wait_until("the other version is reported", lambda: context.conditions.has("version"))
    peer = await stand_in.add_peer("b", {"GET /images": []})
    await asyncio.sleep(5)
    (instance,) = await stand_in.services.instances(HOST_SERVICE)
    assert (instance.id, instance.host, instance.port) == ("a", "127.0.0.1", api_port)
    assert (instance.meta["url"], instance.meta["cpus"]) == (f"unix://{config.api_socket}", str(os.cpu_count()))
    assert "low on memory" in instance.meta["conditions"]
    assert (route_ports, set(peer.requests)) == ({"tcp": [25]}, {"GET /images"})
    await host.join_server.issue(60)  # This fails unless the join port opens.
    assert [item.key for item in (await store.range(GRANTS_PREFIX)).items] == [f"{GRANTS_PREFIX}a/db"]

    stand_in.set_quorum(False)
    await async_wait_until("the store's failure is reported", lambda: context.conditions.has("store"))


async def test_retired_node_refuses_jobs_and_stays_out_of_its_cluster(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity.retire(stand_in.config, "removed")
    context = await open_host(stand_in)
    host_daemon = await start_daemon(stand_in, context, monkeypatch)
    host, path = host_daemon.host, stand_in.directory / "real.sock"
    async with listen_unix(host_daemon.create_app(), path), HttpClient(f"unix://{path}") as client:
        with pytest.raises(Unavailable, match="was removed"):
            await client.request("PUT", "/jobs/web", body=pending_spec("web"))
    assert [condition.kind for condition in host.conditions.current()] == ["removed"]
    assert (context.cluster, list(await stand_in.services.instances(HOST_SERVICE))) == (None, [])
    with pytest.raises(Unavailable, match="was removed"):
        await host.enable_mesh()


async def run_daemon_with(
    node: StandInNode, monkeypatch: pytest.MonkeyPatch, steps: str
) -> tuple[list[int], list[str]]:
    """Run the daemon with a node that ends as in `steps`. Return its opening times and the states sent to systemd."""
    remaining, times_s, states, started_s = steps.split(), [], list[str](), clock.monotonic_s()
    handlers: dict[int, Callable[[], None]] = {}

    async def serve_node(
        config: HostdConfig, _: object, on_ready: Callable[[], None], must_reopen: Callable[[], bool]
    ) -> bool:
        times_s.append(round(clock.monotonic_s() - started_s))
        if not remaining or must_reopen():
            pytest.fail("the node is reopened without a reason")
        step = remaining.pop(0)
        if "unready" not in step:
            on_ready()
        if "late" in step:
            await asyncio.sleep(61)
        if "retire" in step:
            identity.retire(config, "removed")
        if "mesh" in step:
            config.mesh_file.write_text("10.9.0.1/24")
        if "sigterm" in step:
            handlers[signal.SIGTERM]()
        if "fail" in step:
            raise ExceptionGroup("outer", [ExceptionGroup("inner", [Unavailable("the cause")])])
        return False

    monkeypatch.setattr(daemon, "serve_node", serve_node)
    monkeypatch.setattr(daemon, "resolve_network_config", lambda settings: asyncio.sleep(0, with_host_ip(settings)))
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setattr(gc, "collect", lambda: 0)
    monkeypatch.setattr(systemd.SystemdNotifier, "notify", states.append)
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", handlers.__setitem__)
    await daemon.run(node.config)
    return times_s, states


async def test_failure_is_fatal_only_before_the_node_was_ready(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(Unavailable, match="the cause"):
        await run_daemon_with(stand_in, monkeypatch, "unready+fail")
    times_s, _ = await run_daemon_with(
        stand_in, monkeypatch, "fail " + "unready+fail " * 5 + "late+fail fail sigterm+fail"
    )
    assert times_s == [0, 1, 3, 7, 15, 31, 61, 123, 125]


@pytest.mark.parametrize("steps", ["retire mesh shutdown", "retire+sigterm"])
async def test_retirement_or_a_new_address_reopens_the_node_at_once(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch, steps: str
) -> None:
    count = len(steps.split())
    assert await run_daemon_with(stand_in, monkeypatch, steps) == ([0] * count, ["READY=1"] * count + ["STOPPING=1"])
