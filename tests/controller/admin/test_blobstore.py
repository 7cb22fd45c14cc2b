"""`hostd blobstore`: evacuating a node, and switching between the disks and a bucket."""

from __future__ import annotations

import asyncio
import getpass
import io
import sys

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.admin import blobstore
from controller.admin.bootstrap.actions import Bootstrapper
from controller.admin.evacuation import evacuate
from controller.model.apps import App
from controller.model.cluster import BucketAccess
from controller.state.bucket import read_bucket
from discovery.wire.errors import Conflict, Invalid, NotFound, Unavailable
from discovery.wire.http.server import RequestContext
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from hostd.types.jobs import JobSpec
from tests.controller.admin.stand_ins import MemoryBlobStore, StandInCluster, digest_of
from tests.controller.fake_host import LAYERS


@pytest.fixture
async def cluster(stand_ins: StandInCluster) -> StandInCluster:
    for id in "ab":
        await NodeRecords(stand_ins.store).add(Node(id=id, address="127.0.0.1"))
    return stand_ins


async def test_evacuation_copies_only_last_copies_to_a_node_that_accepts_them(cluster: StandInCluster) -> None:
    await cluster.add_blob_store("a", b"last", b"replicated")
    full, free = await cluster.add_blob_store("b", b"replicated"), await cluster.add_blob_store("c")
    await cluster.add_service("blobstore", "down")
    full.failure = free.failure = Unavailable("the disk is full")
    with pytest.raises(Unavailable, match=f"failed to copy blob {digest_of(b'last')}: the disk is full"):
        await evacuate(cluster.clients, "a")
    free.failure = NotFound("this looks like a collected blob")
    with pytest.raises(Unavailable, match="1 blobs are still only on node a"):
        await evacuate(cluster.clients, "a")
    free.failure = None
    await evacuate(cluster.clients, "a")
    assert free.blobs == {digest_of(b"last"): b"last"}


async def test_unreachable_node_is_evacuated_only_if_other_nodes_have_the_needed_blobs(cluster: StandInCluster) -> None:
    await cluster.add_service("blobstore", "a")
    other = await cluster.add_blob_store("b")
    await cluster.store.put(tables.APPS.key("1"), encode(App(id="1", name="shop")))
    await cluster.add_repository("1", b"bundle")
    with pytest.raises(Conflict, match="last copies:\n  no reachable blob store has the git repository of app shop"):
        await evacuate(cluster.clients, "a")
    other.blobs[digest_of(b"bundle")] = b"bundle"
    await evacuate(cluster.clients, "a")


@pytest.mark.parametrize(
    "url",
    ["ftp://s3.test/b", "https://s3.test/b/c", "https://s3.test/b?x", "https://u@s3.test/b", "http://localhost/b"],
)
def test_unusable_bucket_url_is_refused(url: str) -> None:
    with pytest.raises(Invalid, match=r"invalid bucket URL|cannot be on localhost"):
        blobstore.read_bucket_access(url, "region", None)


@pytest.mark.parametrize("abandons", [False, True])
async def test_blobs_move_to_a_bucket_and_back(
    stand_ins: StandInCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], abandons: bool
) -> None:
    deployed: list[BucketAccess | None] = []

    async def record_deployment(_: Bootstrapper, name: str, variables: dict[str, str]) -> None:
        assert name == "blobstore"
        deployed.append(msgspec.json.decode(variables["BLOBSTORE_BUCKET"] or "null", type=BucketAccess | None))

    async def run(*args: str, code: int = 0) -> str:
        assert await asyncio.to_thread(blobstore.main, ["--run-dir", str(stand_ins.run_dir), *args]) == code
        assert await read_bucket(stand_ins.store) == (deployed[-1] if deployed else None)
        return "".join(capsys.readouterr())

    monkeypatch.setattr(Bootstrapper, "change_environment", record_deployment)  # See test_rotate.py.
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    await stand_ins.add_host("one")
    await stand_ins.add_service("controller", "one")
    instance = await stand_ins.add_blob_store("one", b"a", b"b", b"c")
    instance.failure = Unavailable("access denied")
    await run("s3", "https://s3.test/b", code=69)
    instance.failure, instance.bucket = None, {digest_of(b"a"), digest_of(b"b")}
    output = await run("s3", "https://s3.test/b/", "--region=eu")
    assert "Blobs are stored in https://s3.test/b, " in output
    assert ": 2 blobs, 2.0 MiB. Another 1 on the nodes' disks" in output
    (access,) = deployed
    assert access is not None
    assert (access.url, access.region, access.access_key_id) == ("https://s3.test/b", "eu", "id")
    assert access.secret_access_key == "secret"
    if abandons:
        await run("s3", "https://s3.test/other", code=75)
        await run("s3", "https://s3.test/b", "--region=eu")
        await run("disks", "--abandon-bucket")
        assert (deployed, len(instance.bucket)) == ([access, access, replace(access, is_draining=True), None], 2)
    else:
        instance.failure = Unavailable("the disk is full")
        assert "--abandon-bucket" in await run("disks", code=69)
        assert "2 blobs, 2.0 MiB remain" in await run()
        instance.failure = None
        assert (await run("disks")).endswith("Blobs are on the nodes' disks: 3 blobs.\n")
        assert (deployed[-1], instance.bucket) == (None, set())


async def test_blobs_leave_the_bucket_only_after_the_instances_that_upload_have_ended(
    stand_ins: StandInCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    class WatchingBlobStore(MemoryBlobStore):
        async def put(self, request: RequestContext) -> None:
            statuses.append({id: job.status for id, job in host.jobs.items()})
            await super().put(request)

    async def deploy(bootstrapper: Bootstrapper, name: str, variables: dict[str, str]) -> None:
        labels = {"app": (await bootstrapper.app(name)).id}
        old_ids = list(host.jobs)
        spec = JobSpec(id=f"job{len(old_ids)}", layers=LAYERS, args=("serve",), env=variables, labels=labels)
        await stand_ins.clients.host.start(spec)
        for id in old_ids:
            await stand_ins.clients.host.stop(id)  # A rollout does not wait for the end.

    statuses: list[dict[str, str]] = []
    monkeypatch.setattr(Bootstrapper, "change_environment", deploy)
    host, instance = await stand_ins.add_host("one"), WatchingBlobStore(b"a")
    host.stop_delay_s, instance.bucket = 1, {digest_of(b"a")}
    await stand_ins.add_service("controller", "one")
    await stand_ins.add_service("blobstore", "one", instance.rows())
    location = blobstore.BlobLocation(stand_ins.clients)
    await location.redeploy(
        BucketAccess(url="https://s3.test/b", prefix="p", region="eu", access_key_id="id", secret_access_key="s")
    )
    await location.use_disks(abandon_bucket=False)
    assert statuses == [{"job0": "done", "job1": "running"}]


async def test_bucket_keys_are_prompted_for_and_each_cluster_gets_its_own_prefix(
    stand_ins: StandInCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(sys, "stdin", io.StringIO(" id \n" * 2))
    monkeypatch.setattr(getpass, "getpass", lambda _: " secret ")
    ca_file = stand_ins.run_dir / "tls/services/blobstore/ca.pem"
    first, second = (blobstore.read_bucket_access("http://b.s3.test", "eu", path) for path in (ca_file, None))
    assert (first.access_key_id, first.secret_access_key) == ("id", "secret")
    assert (first.ca_pem.strip(), second.ca_pem) == (ca_file.read_text().strip(), "")
    assert first.prefix != second.prefix
    for url, message in (("http://b.s3.test", "no access key"), ("https:///b", "URL"), ("http://[::1]/b", "localhost")):
        with pytest.raises(Invalid, match=message):
            blobstore.read_bucket_access(url, "eu", None)


async def test_evacuate_command_makes_one_copy_and_skips_a_blob_that_is_collected_meanwhile(
    cluster: StandInCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    class CollectingBlobStore(MemoryBlobStore):
        async def put(self, request: RequestContext) -> None:
            await super().put(request)
            source.blobs = dict(self.blobs)

    source, targets = await cluster.add_blob_store("a", b"1", b"2"), {id: CollectingBlobStore() for id in "bc"}
    for id, target in targets.items():
        await cluster.add_service("blobstore", id, target.rows())
    assert await asyncio.to_thread(blobstore.main, ["--run-dir", str(cluster.run_dir), "evacuate", "a"]) == 0
    assert sorted(len(target.blobs) for target in targets.values()) == [0, 1]
    await evacuate(cluster.clients, "a")
    await blobstore.move_to_disks(await cluster.clients.blobstore(), digest_of(b"deleted"))
    await blobstore.BlobLocation(cluster.clients).use_disks(abandon_bucket=False)
    assert capsys.readouterr().out == "Copying 2 blobs from a to the other nodes.\n"
