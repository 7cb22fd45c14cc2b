"""Shared helpers for the tests in tests/hostd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import msgspec
import pytest

from discovery.client import Services
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, up_node

VALID_SPEC = JobSpec(id="web-1", layers=(LayerRef(digest="sha256:" + "a" * 64, size_bytes=1),), args=("/bin/true",))


@pytest.fixture(scope="module")
def module_node() -> Iterator[LabNode]:
    with up_node() as node:
        yield node


@pytest.fixture
def node(module_node: LabNode) -> Iterator[LabNode]:
    """Yield the module's node, and stop its jobs after the test."""
    yield module_node
    for job in module_node.jobs(active=""):
        module_node.stop(job.spec.id)
    assert module_node.jobs(active="") == []
    wait_until("the files of ended jobs are deleted", lambda: not list((module_node.state_dir / "jobs").iterdir()))


async def fetch_instance_ports(node: LabNode, service: str) -> dict[str, int]:
    async with Services(f"unix://{node.run_dir}/discovery/discovery.sock") as services:
        return {instance.meta["job_id"]: instance.port for instance in await services.instances(service)}


def registered_ports(node: LabNode, service: str) -> dict[str, int]:
    return asyncio.run(fetch_instance_ports(node, service))


def put_record(node: LabNode, key: str, record: object) -> None:
    client = SyncHttpClient(f"unix://{node.run_dir}/discovery/discovery.sock")
    client.request("POST", "/v3/kv/put", body={"key": key.encode(), "value": msgspec.json.encode(record)})
