"""Several git-receive and blob store instances. Any node can accept a push, which survives that node's loss."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest

from buildpack.errors import PushOvertaken
from buildpack.receive import bundles, daemon
from buildpack.receive.bundles import BundleStore, GitLock, StoredChain
from buildpack.receive.cleanup import StorageCleanup
from buildpack.receive.repositories import Repositories
from controller import tables
from controller.blobstore import client as blobstore_client
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.apps import Bundle, BundleChain
from controller.state.store import ControllerStore
from controller.tables import BLOB_RETENTION
from discovery.client import Store
from discovery.kit import activator
from tests.buildpack.conftest import BLOBSTORE_KEY, TIMEOUT_S, Git, GitTestCluster, GitTestServer
from tests.buildpack.fakes import wait_for_build_output
from tests.controller.blobstore.cluster import BLOBSTORE_URL, BlobStoreCluster
from tests.rootfs.ociimages import sha256_digest
from tests.support.waiting import async_wait_until


class GitReceiveNodes:
    """Nodes by name, each with a git-receive and a blob store."""

    def __init__(self, scratch_dir: Path, cluster: GitTestCluster, stores: BlobStoreCluster) -> None:
        self.scratch_dir = scratch_dir
        self.cluster = cluster
        self.stores = stores
        self.ports: dict[str, int] = {}
        self._running: dict[str, AsyncExitStack] = {}

    async def start(self, name: str) -> None:
        await self.stores.start(name, key=BLOBSTORE_KEY)
        settings = self.cluster.settings(BLOBSTORE_URL, self.scratch_dir / name / "repos")
        stack = self._running[name] = AsyncExitStack()
        self.ports[name] = await stack.enter_async_context(daemon.running(settings, activator.listen("127.0.0.1", 0)))

    async def stop(self, name: str) -> None:
        await self._running.pop(name).aclose()
        await self.stores.stop(name)

    async def destroy(self, name: str) -> None:
        """Stop a node and delete its disk."""
        await self.stop(name)
        shutil.rmtree(self.scratch_dir / name)

    def server(self, name: str) -> GitTestServer:
        """Return the `GitTestServer` for connecting to one node."""
        directory = self.scratch_dir / name
        return GitTestServer(
            self.ports[name], self.cluster.controller, directory / "repos", directory, self.scratch_dir, 0
        )

    async def push(self, name: str, git: Git, *refs: str) -> None:
        result = await git("push", self.server(name).url("example"), *(refs or ("main",)))
        assert result.status == 0, result.text

    async def commit_subjects(self, name: str) -> list[str]:
        """Clone from a node and return the commit subjects, newest first."""
        git = self.server(name).git(f"clone-{len(list(self.scratch_dir.glob('home/*')))}")
        result = await git("clone", "--quiet", self.server(name).url("example"), ".")
        assert result.status == 0, result.text
        return (await git("log", "--format=%s")).text.split()

    async def chain(self) -> BundleChain:
        async with Store(self.cluster.store_url) as store:
            (kv,) = (await store.range(tables.REPOSITORIES.prefix)).items
        return msgspec.json.decode(kv.value, type=BundleChain)


@pytest.fixture
async def nodes(
    tmp_path: Path, cluster: GitTestCluster, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[GitReceiveNodes]:
    nodes = GitReceiveNodes(tmp_path, cluster, BlobStoreCluster(tmp_path))
    monkeypatch.setattr(blobstore_client, "resolve", nodes.stores.resolve)
    cluster.controller.add_app("example")
    for name in ("one", "two"):
        await nodes.start(name)
    yield nodes
    for name in list(nodes._running):
        await nodes.stop(name)


async def _commit(git: Git, subject: str) -> None:
    await git.commit({"index.html": subject}, "main")
    assert (await git("commit", "--amend", "--quiet", "-m", subject)).status == 0


async def test_push_is_visible_on_all_nodes_and_survives_node_loss(nodes: GitReceiveNodes) -> None:
    git = nodes.server("one").git()
    await _commit(git, "first")
    await git("tag", "v1")
    await nodes.push("one", git, "main", "v1")
    assert await nodes.commit_subjects("two") == ["first"]
    await _commit(git, "second")
    await nodes.push("two", git, "main", ":v1")
    await nodes.destroy("two")
    assert await nodes.commit_subjects("one") == ["second", "first"]
    assert "v1" not in (await git("ls-remote", nodes.server("one").url("example"))).text
    await nodes.start("three")
    await _commit(git, "third")
    await nodes.push("three", git)
    await nodes.destroy("one")
    assert await nodes.commit_subjects("three") == ["third", "second", "first"]
    assert len((await nodes.chain()).bundles) > 1


async def test_concurrent_pushes_through_two_nodes_are_serialized(nodes: GitReceiveNodes) -> None:
    default_command = nodes.cluster.controller.command
    nodes.cluster.controller.command = lambda new: [
        "sh",
        "-c",
        'echo working; sleep 5; exec "$0" "$@"',
        *default_command(new),
    ]
    git, other = nodes.server("one").git(), nodes.server("two").git("other")
    await _commit(git, "first")
    await _commit(other, "second")
    first = await git.start("push", nodes.server("one").url("example"), "main")
    await async_wait_until("the build has started", lambda: nodes.cluster.controller.jobs, TIMEOUT_S)
    second = await other("push", nodes.server("two").url("example"), "main")
    assert second.status != 0
    assert "Waiting for a push by " in second.text
    output, _ = await asyncio.wait_for(first.communicate(), TIMEOUT_S)
    assert first.returncode == 0, output.decode()
    assert "fetch first" in second.text
    assert nodes.cluster.controller.stopped_jobs == []


async def test_blob_store_failure_is_reported_and_next_push_succeeds(nodes: GitReceiveNodes) -> None:
    controller, default_command = nodes.cluster.controller, nodes.cluster.controller.command
    controller.command = lambda new: ["sh", "-c", 'echo working; sleep 2; exec "$0" "$@"', *default_command(new)]
    git = nodes.server("one").git()
    await _commit(git, "first")
    push = await git.start("push", nodes.server("one").url("example"), "main")
    await wait_for_build_output(controller)
    source = controller.jobs["job-0"].request.env["SOURCE_URL"]
    (source_node,) = [name for name in ("one", "two") if source.startswith(nodes.stores.url(name) + "/")]
    await nodes.stores.stop(source_node)
    output, _ = await asyncio.wait_for(push.communicate(), TIMEOUT_S)
    assert push.returncode != 0
    assert "Failed to download the source: the blob store is unreachable" in output.decode()
    assert "Push again" in output.decode()
    await nodes.push("one", git)
    await nodes.stores.start(source_node, key=BLOBSTORE_KEY)
    assert await nodes.commit_subjects("two") == ["first"]


async def test_unrecorded_local_repository_is_stored_at_startup(nodes: GitReceiveNodes) -> None:
    git = nodes.server("one").git()
    await _commit(git, "old")
    await nodes.stop("one")
    bare = nodes.scratch_dir / "one" / "repos" / "id-example.git"
    bare.parent.mkdir(exist_ok=True)
    assert (await git("clone", "--quiet", "--bare", ".", str(bare))).status == 0
    await nodes.start("one")
    async with Store(nodes.cluster.store_url) as store:
        await async_wait_until(
            "the repository is recorded", lambda: store.get(tables.REPOSITORIES.key("id-example")), TIMEOUT_S
        )
    assert await nodes.commit_subjects("two") == ["old"]


async def test_bundle_count_is_limited_and_lost_bundles_are_restored(
    nodes: GitReceiveNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bundles, "BUNDLES_MAX", 2)
    git = nodes.server("one").git()
    for subject in ("a", "b", "c", "d"):
        await _commit(git, subject)
        await nodes.push("one", git)
        assert len((await nodes.chain()).bundles) <= 2
    before = await nodes.chain()
    for name in ("one", "two"):
        shutil.rmtree(nodes.scratch_dir / name / "sha256")
        (nodes.scratch_dir / name / "sha256").mkdir()
    refusal = await git("clone", nodes.server("two").url("example"), "copy")
    assert "no reachable node has this app's repository" in refusal.text
    monkeypatch.setattr(daemon, "CLEANUP_INTERVAL_S", 0.1)
    await nodes.stop("one")
    await nodes.start("one")

    async def is_restored() -> bool:
        return await nodes.chain() != before

    await async_wait_until("a new bundle is recorded", is_restored, TIMEOUT_S)
    assert await nodes.commit_subjects("two") == ["d", "c", "b", "a"]


async def test_corrupt_local_copy_is_rebuilt(nodes: GitReceiveNodes) -> None:
    git = nodes.server("one").git()
    await _commit(git, "first")
    await nodes.push("one", git)
    assert await nodes.commit_subjects("two") == ["first"]
    await _commit(git, "second")
    await nodes.push("one", git)
    for pack in (nodes.scratch_dir / "two" / "repos" / "id-example.git").glob("objects/pack/*"):
        pack.unlink()
    refusal = await git("clone", nodes.server("two").url("example"), "copy")
    assert "this copy of the repository was corrupt" in refusal.text
    assert await nodes.commit_subjects("two") == ["second", "first"]


async def test_conflicting_refs_are_refused_before_build(nodes: GitReceiveNodes) -> None:
    git = nodes.server("one").git()
    await _commit(git, "first")
    result = await git("push", nodes.server("one").url("example"), "main", "main:refs/heads/x", "main:refs/heads/x/y")
    assert result.status != 0
    assert "git cannot update these branches and tags" in result.text
    assert nodes.cluster.controller.jobs == {}


async def test_record_with_stale_revision_is_refused(tmp_path: Path, cluster: GitTestCluster) -> None:
    async with Store(cluster.store_url) as store:
        bundle_store = BundleStore(store, BlobClient("", "key"), Repositories(tmp_path, tmp_path, reserve_bytes=0))
        first, second = (
            BundleChain(bundles=(Bundle(digest=d, size_bytes=1, refs_digest=d),), head="refs/heads/main") for d in "ab"
        )
        for _ in range(2):  # a retry after a lost response must succeed
            await bundle_store.record("id", StoredChain(), first)
        with pytest.raises(PushOvertaken):
            await bundle_store.record("id", StoredChain(), second)
        assert (await bundle_store.all_chains()).complete() == {"id": first}


async def test_push_lock_of_dead_instance_expires(tmp_path: Path, cluster: GitTestCluster) -> None:
    """A killed git-receive leaves a lock whose lease is no longer renewed."""
    output: list[str] = []

    async def report(line: str) -> None:
        output.append(line)

    async with Store(cluster.store_url) as store:
        bundle_store = BundleStore(store, BlobClient("", "key"), Repositories(tmp_path, tmp_path, reserve_bytes=0))
        await store.create(tables.PUSH_LOCKS.key("id"), b"", lease=await store.lease_grant(2))
        async with asyncio.timeout(15), bundle_store.lock(GitLock.PUSH, "id", "a push", report):
            assert output == ["-----> Waiting for another push"]
        assert (await store.range(tables.PUSH_LOCKS.prefix)).items == []


async def test_lost_repository_accepts_a_push_but_an_unreachable_one_does_not(nodes: GitReceiveNodes) -> None:
    git = nodes.server("one").git()
    await _commit(git, "first")
    await nodes.push("one", git)
    for name in ("one", "two"):
        await nodes.stop(name)
    await nodes.start("three")
    nodes.cluster.controller.member_count = 3
    await _commit(git, "second")
    refusal = await git("push", "--force", nodes.server("three").url("example"), "main")
    assert refusal.status != 0
    assert "flynn repository reset" in refusal.text
    nodes.cluster.controller.member_count = 1
    result = await git("push", nodes.server("three").url("example"), "main")
    assert result.status == 0, result.text
    assert "repository was lost" in result.text
    await nodes.start("four")
    assert await nodes.commit_subjects("four") == ["second", "first"]


async def test_reset_empties_the_copies_on_all_nodes(nodes: GitReceiveNodes) -> None:
    git, other = nodes.server("one").git(), nodes.server("one").git("other")
    await _commit(git, "old")
    await nodes.push("one", git, "main", "main:refs/tags/v1")
    assert await nodes.commit_subjects("two") == ["old"]
    async with Store(nodes.cluster.store_url) as store:
        await ControllerStore(store).reset_repository(nodes.cluster.controller.apps["example"])
    await _commit(other, "unrelated")
    await nodes.push("one", other)
    assert await nodes.commit_subjects("two") == ["unrelated"]
    assert "v1" not in (await git("ls-remote", nodes.server("two").url("example"))).text


async def _repository_with_commit(directory: Path) -> Repositories:
    """Return repositories in which `id-example` has one commit on main, and a tag."""
    git = Git(directory / "work")
    await git.commit({"index.html": "1"}, "main")
    await git("tag", "v1")
    await git("clone", "--bare", ".", str(directory / "repos/id-example.git"))
    return Repositories(directory / "repos", directory, reserve_bytes=0)


async def test_chain_restarts_when_it_is_long_or_its_increments_outgrow_its_base(
    tmp_path: Path, cluster: GitTestCluster, stores: BlobStoreCluster
) -> None:
    await stores.start("one", key=BLOBSTORE_KEY)
    repositories = await _repository_with_commit(tmp_path)
    refs = await repositories.refs(path := repositories.path("id-example"))
    async with Store(cluster.store_url) as store:
        bundle_store = BundleStore(store, BlobClient(BLOBSTORE_URL, BLOBSTORE_KEY), repositories)
        (complete,) = (await bundle_store.upload(path, refs, None)).bundles
        for sizes_bytes, is_extended in (([9, 4, 5], True), ([9, 5, 5], False), ([0] * 49, True), ([0] * 50, False)):
            old = tuple(Bundle(digest="", size_bytes=size, refs_digest="") for size in sizes_bytes)
            chain = await bundle_store.upload(path, refs, BundleChain(bundles=old, head="old", lfs_digests=("a",)))
            assert chain.bundles[:-1] == (old if is_extended else ())
            assert (chain.bundles[-1].size_bytes < complete.size_bytes) == is_extended
            assert (chain.head, chain.lfs_digests) == ("refs/heads/main", ("a",))


async def test_local_copy_is_reset_only_if_every_disk_lacks_a_bundle(
    tmp_path: Path, cluster: GitTestCluster, stores: BlobStoreCluster
) -> None:
    await stores.start("one", key=BLOBSTORE_KEY)
    repositories, id = await _repository_with_commit(tmp_path), "id-example"
    refs = await repositories.refs(path := repositories.path(id))
    async with Store(cluster.store_url) as store:
        bundle_store = BundleStore(store, BlobClient(BLOBSTORE_URL, BLOBSTORE_KEY), repositories)
        assert await bundle_store.reset_if_lost(id, 1) is None
        await bundle_store.restore_from_copy("empty", None)
        await bundle_store.restore_from_copy(id, None)
        stored = await bundle_store.update(id)
        await bundle_store.restore_from_copy(id, None)  # The chain is no longer absent.
        assert await bundle_store.reset_if_lost(id, 1) is None

        lost_bundle = Bundle(digest=sha256_digest(b"lost"), size_bytes=1, refs_digest=bundles.refs_digest(refs))
        lost = BundleChain(bundles=(lost_bundle,), head="refs/heads/main", lfs_digests=("a",))
        await bundle_store.record(id, stored, lost)
        assert [await bundle_store.reset_if_lost(id, count) for count in (0, 2)] == [None, None]
        await bundle_store.restore_from_copy(id, lost)
        restored = await bundle_store.update(id)
        assert stored.chain
        assert restored.chain == msgspec.structs.replace(stored.chain, lfs_digests=("a",))

        await bundle_store.record(id, restored, lost)
        revision = (await bundle_store.update(id)).revision
        assert await bundle_store.reset_if_lost(id, 1) == StoredChain(
            revision, msgspec.structs.replace(lost, bundles=())
        )
        assert (list(await repositories.refs(path)), (await bundle_store.all_chains()).complete()) == (
            ["HEAD"],
            {id: lost},
        )


async def test_cleanup_keeps_recent_and_referenced_data_and_releases_the_rest(
    tmp_path: Path, cluster: GitTestCluster, stores: BlobStoreCluster
) -> None:
    async def content(text: str) -> AsyncIterator[bytes]:
        yield text.encode()

    await stores.start("one", key=BLOBSTORE_KEY)
    repositories, blobs = await _repository_with_commit(tmp_path), BlobClient(BLOBSTORE_URL, BLOBSTORE_KEY)
    settings = cluster.settings(BLOBSTORE_URL, tmp_path)
    digests = {name: sha256_digest(name.encode()) for name in ("recent", "referenced", "abandoned")}
    async with Store(cluster.store_url) as store, ControllerClient(settings.controller_url, "key") as controller:
        bundle_store = BundleStore(store, blobs, repositories)
        cleanup = StorageCleanup(controller, blobs, repositories, bundle_store)
        for name, digest in digests.items():
            async with (await bundle_store.lfs_quota("uploader")).reserve(digest, 1):
                await blobs.store(digest, content(name), timeout_s=TIMEOUT_S)
            if name != "recent":
                os.utime(next(tmp_path.glob(f"one/sha256/*/{digest[7:]}")), (0, 0))
        chain = BundleChain(
            bundles=(Bundle(digest=sha256_digest(b""), size_bytes=1, refs_digest=""),),
            head="",
            lfs_digests=(digests["referenced"],),
        )
        for id in (cluster.controller.add_app("remote").id, "deleted"):
            await bundle_store.record(id, StoredChain(), chain)
        cluster.controller.add_app("example")
        await BLOB_RETENTION.put(store, "", b"")
        await cleanup._delete_unreferenced_blobs({await blobs.pick_instance(): set(digests.values())})
        assert digests["abandoned"] in await blobs.all_digests()
        await BLOB_RETENTION.delete(store)
        await cleanup.run()
        stored = await bundle_store.update("id-example")
        await cleanup.run()
        assert await bundle_store.update("id-example") == stored
        assert (set((await bundle_store.all_chains()).complete()), repositories.ids()) == (
            {"id-remote", "id-example"},
            ["id-example"],
        )
        retained = {digests["recent"], digests["referenced"]}
        assert await bundle_store.lfs_objects("uploader") == await blobs.all_digests() & {*digests.values()} == retained
        assert await bundle_store.lfs_objects("id-remote") == {digests["referenced"]}
