"""Several blob stores side by side: one is killed in the middle, comes back empty, or is on a damaged disk."""

from __future__ import annotations

import asyncio
import hashlib
import os
import random
import shutil
import signal
import sys
from pathlib import Path

import pytest

from controller.blobstore import replication
from controller.blobstore.errors import InsufficientStorage
from discovery.wire.errors import Unavailable
from rootfs.artifacts import ArtifactFetcher
from rootfs.oci.store import ImageStore
from tests.controller.blobstore.stores import ADDRESS, Stores, eventually, store_blob

CONTENT = random.Random(1).randbytes(40_000_000)
DIGEST = "sha256:" + hashlib.sha256(CONTENT).hexdigest()
SMALL = b"small"
SMALL_DIGEST = "sha256:" + hashlib.sha256(SMALL).hexdigest()


async def test_a_blob_lies_at_two_of_three_and_hosts_find_it_at_any(stores: Stores, tmp_path: Path) -> None:
    for name in ("one", "two", "three"):
        await stores.start(name)
    assert await store_blob(stores.url("one"), SMALL) == SMALL_DIGEST
    having = stores.instances_with(SMALL_DIGEST)
    assert len(having) == 2
    assert "one" in having
    assert len({int(stores.blob_path(name, SMALL_DIGEST).stat().st_mtime) for name in having}) == 1
    for name in having:  # each alone may be left
        await stores.stop(name)
        images = ImageStore(tmp_path / f"without-{name}")
        path = await ArtifactFetcher(images, resolve=stores.resolve).fetch(
            ADDRESS + await stores.readable_path(SMALL_DIGEST), SMALL_DIGEST
        )
        assert path.read_bytes() == SMALL
        await stores.start(name)


async def test_two_instances_on_one_disk_are_one_copy(stores: Stores) -> None:
    """As when a new version takes over from the old one."""
    await stores.start("old", directory="disk")
    await stores.start("new", directory="disk")
    await stores.start("other")
    await store_blob(stores.url("old"), SMALL)
    assert stores.instances_with(SMALL_DIGEST) == {"other"}
    assert stores.blob_path("disk", SMALL_DIGEST).exists()


async def test_the_first_node_that_joins_gets_its_copies_at_once(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication, "FAST_SCAN_INTERVAL_S", 0.05)
    await stores.start("one")
    await store_blob(stores.url("one"), SMALL)
    await stores.start("two")
    await eventually(lambda: stores.instances_with(SMALL_DIGEST) == {"one", "two"})


async def test_second_copies_are_made_after_the_loss_of_a_node(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("REPAIR_DELAY_S", "SCAN_INTERVAL_S", "FAST_SCAN_INTERVAL_S"):
        monkeypatch.setattr(replication, name, 0.05)
    await stores.start("one")
    await stores.start("two")
    await store_blob(stores.url("one"), SMALL)
    assert stores.instances_with(SMALL_DIGEST) == {"one", "two"}
    await stores.stop("one")
    shutil.rmtree(stores.root / "one")
    await stores.start("one")
    await eventually(lambda: stores.instances_with(SMALL_DIGEST) == {"one", "two"})


async def _process(scratch: Path, url: str = "") -> tuple[asyncio.subprocess.Process, int]:
    """Start an instance as a process of its own; return it and its port."""
    script = (
        "import asyncio, os\n"
        "from controller.blobstore import daemon as blobstore\n"
        "async def main():\n"
        "    async with blobstore.running(os.environ, '127.0.0.1') as port:\n"
        "        print(port, flush=True)\n"
        "        await asyncio.Event().wait()\n"
        "asyncio.run(main())\n"
    )
    environment = {"BLOBSTORE_KEY": "key", "BLOBSTORE_URL": url, "BLOBSTORE_DATA": str(scratch)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, env={**os.environ, **environment}, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    return process, int(await process.stdout.readline())


def _is_receiving(folder: Path) -> bool:
    return any(path.stat().st_size for path in (folder / "incoming").iterdir())


async def test_who_takes_the_copy_is_killed_in_the_middle(stores: Stores, tmp_path: Path) -> None:
    await stores.start("one")
    process, stores.registered["two"] = await _process(tmp_path / "two")
    keeping = asyncio.ensure_future(store_blob(stores.url("one"), CONTENT))
    await eventually(lambda: _is_receiving(tmp_path / "two"))
    process.send_signal(signal.SIGKILL)
    await process.wait()
    await asyncio.sleep(1)  # what must not happen has this long to happen
    assert not keeping.done(), "one copy is not enough as long as the other node may come back"
    del stores.registered["two"]
    await stores.start("three")
    assert await asyncio.wait_for(keeping, 60) == DIGEST
    assert stores.instances_with(DIGEST) == {"one", "three"}
    await stores.start("two")
    assert not _is_receiving(tmp_path / "two")
    assert stores.instances_with(DIGEST) == {"one", "three"}


async def test_who_keeps_is_killed_in_the_middle_and_leaves_nothing_at_the_other(
    stores: Stores, tmp_path: Path
) -> None:
    await stores.start("two")
    process, stores.registered["one"] = await _process(tmp_path / "one", stores.url("two"))
    keeping = asyncio.ensure_future(store_blob(stores.url("one"), CONTENT))
    await eventually(lambda: _is_receiving(tmp_path / "two"))
    process.send_signal(signal.SIGKILL)
    with pytest.raises(Unavailable):
        await asyncio.wait_for(keeping, 60)
    await process.wait()
    await eventually(lambda: not list((tmp_path / "two" / "incoming").iterdir()))
    assert stores.instances_with(DIGEST) == {"one"}
    del stores.registered["one"]
    await stores.start("one")
    assert await store_blob(stores.url("one"), CONTENT) == DIGEST
    assert stores.instances_with(DIGEST) == {"one", "two"}


async def test_a_damaged_blob_is_not_served_and_made_good_from_the_other(
    stores: Stores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("REPAIR_DELAY_S", "SCAN_INTERVAL_S", "FAST_SCAN_INTERVAL_S"):
        monkeypatch.setattr(replication, name, 0.05)
    await stores.start("one")
    await stores.start("two")
    await store_blob(stores.url("one"), CONTENT)
    with stores.blob_path("one", DIGEST).open("r+b") as file:
        file.seek(20_000_000)
        file.write(b"damage")
    images = ImageStore(tmp_path / "images")
    path = await ArtifactFetcher(images, resolve=stores.resolve).fetch(
        ADDRESS + await stores.readable_path(DIGEST), DIGEST
    )
    assert path.read_bytes() == CONTENT
    assert (tmp_path / "one" / "damaged" / DIGEST[7:]).exists()
    await eventually(lambda: stores.instances_with(DIGEST) == {"one", "two"})
    assert stores.blob_path("one", DIGEST).read_bytes() == CONTENT


async def test_a_full_disk_elsewhere_is_said(stores: Stores) -> None:
    await stores.start("one")
    await stores.start("two", reserve_mib=2**30)
    with pytest.raises(InsufficientStorage):
        await store_blob(stores.url("one"), SMALL)
    await stores.start("three")
    await store_blob(stores.url("one"), SMALL)
    assert stores.instances_with(SMALL_DIGEST) == {"one", "three"}
