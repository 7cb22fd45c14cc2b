"""The storage step: the content of a job's root, and cleanup afterwards."""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.wire.errors import Invalid, Unavailable
from hostd.admission import check_files
from hostd.errors import HostFull, ImageNotFound, InvalidSpec, LaunchFailed, VolumeInUse
from hostd.runtime.storage import manager
from hostd.runtime.storage.manager import StorageState, StorageStep
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB
from hostd.types.network import JobLink, Port
from hostd.types.volumes import BindMount, VolumeMount
from rootfs.types import StoredImageConfig, StoredLayer
from tests.fuzz.plans import plan_for
from tests.hostd.runtime.storage.support import data_dir, loop_devices_in, mount_volume
from tests.rootfs.support import CONTENT, DIGEST, BlobServer
from tests.rootfs.tars import directory, file, link, tar_of
from tests.support import web
from tests.support.c_programs import compile_with_zygote
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until

pytestmark = pytest.mark.needs_root

ENTER_ROOT_SOURCE = """
void enter_planned_root(char *data, int size_bytes) {
    struct plan plan;
    fds[FD_USERNS] = -1;
    if (parse_plan(data, size_bytes, &plan)) abort();
    enter_root(&plan);
}
"""
# Runs in new namespaces. Executes a mount plan like a child of the spawner, then evaluates an expression in the root.
EVALUATE_SCRIPT = """
import ctypes, json, os, sys
from pathlib import Path
state = json.load(sys.stdin)
plan = bytes.fromhex(state["plan"])
ctypes.CDLL(state["library"]).enter_planned_root(plan, len(plan))
def can_write(path):
    try:
        with open(path, "w") as file:
            file.write("x")
        return True
    except OSError:
        return False
def content(path):
    try:
        return Path(path).read_text()
    except OSError:
        return None
print(json.dumps(eval(state["expression"])))
"""


@pytest.fixture
async def step(tmp_path: Path) -> AsyncIterator[StorageStep]:
    storage_step = StorageStep(tmp_path / "state")
    await storage_step.open()
    storage_step.disks.unavailable_reason = "these tests mount the same files twice, which a temp disk does not allow"
    yield storage_step
    await storage_step.close()


def add_layer(step: StorageStep, *members: Any) -> LayerRef:
    raw = tar_of(*members)
    return LayerRef(digest=step.images.add_blob(raw), size_bytes=len(raw))


def add_base_layer(step: StorageStep) -> LayerRef:
    return add_layer(
        step, directory("./"), directory("etc"), file("etc/passwd", b"root"), directory("data"), link("var", "/data")
    )


def job_spec(*layers: LayerRef, **fields: Any) -> JobSpec:
    return JobSpec(id="web-1", layers=layers, args=("true",), **fields)


def evaluate_in_root(state: StorageState, expression: str) -> Any:
    # A volatile overlay can be mounted only once, but a test may inspect the same one twice.
    shutil.rmtree(Path(state.writable_dir) / "work/work", ignore_errors=True)
    command = ["unshare", "--mount", "--pid", "--fork", "--ipc", "--uts", "--net", "--propagation", "private"]
    library = compile_with_zygote(ENTER_ROOT_SOURCE, ("gcc", "-shared", "-fPIC"))
    plan = plan_for(root=state.root, mounts=state.plan)
    output = subprocess.run(
        [*command, sys.executable, "-c", EVALUATE_SCRIPT],
        input=json.dumps({"library": str(library), "plan": plan.hex(), "expression": expression}),
        capture_output=True,
        text=True,
        check=False,
        cwd=Path(__file__).parents[4],
    )
    assert output.returncode == 0, output.stderr
    return json.loads(output.stdout)


def list_tree(path: Path) -> list[str]:
    return sorted(str(item.relative_to(path)) for item in path.rglob("*"))


async def test_upper_layers_take_precedence_and_job_has_own_hostname(step: StorageStep) -> None:
    top = add_layer(step, file("app/run", b"new"), file("etc/.wh.passwd"))
    spec = job_spec(add_base_layer(step), add_layer(step, file("app/run", b"old")), top, working_dir="/srv/app")
    state = await step.apply(spec, hostname="web-1", nameserver="100.100.0.1", ip="100.100.0.7")
    expression = "[content('/app/run'), os.path.exists('/etc/passwd'), os.path.isdir('/srv/app')]"
    assert evaluate_in_root(state, expression) == ["new", False, True]
    etc = "[content('/etc/' + name) for name in ('hostname', 'resolv.conf', 'hosts')]"
    hostname, resolv_conf, hosts = evaluate_in_root(state, etc)
    assert (hostname, resolv_conf) == ("web-1\n", "nameserver 100.100.0.1\n")
    assert hosts.splitlines()[-2:] == ["100.100.0.1\trouter.internal", "100.100.0.7\tweb-1"]


async def test_image_can_have_127_layers_and_duplicates(step: StorageStep) -> None:
    layers = [add_layer(step, file(f"{number}"), file("newest", b"%d" % number)) for number in range(126)]
    state = await step.apply(job_spec(layers[3], *layers), hostname="web-1")
    assert evaluate_in_root(state, "[content('/newest'), sum(name.isdigit() for name in os.listdir('/'))]") == [
        "125",
        126,
    ]
    await step.undo("web-1")
    state = await step.apply(job_spec(layers[0], layers[3], layers[1], layers[3]), hostname="web-1")
    assert evaluate_in_root(state, "[content('/newest'), os.path.exists('/0')]") == ["3", True]


async def test_layer_can_remove_all_lower_content(step: StorageStep) -> None:
    state = await step.apply(
        job_spec(add_base_layer(step), add_layer(step, file(".wh..wh..opq"), file("new"))), hostname="web-1"
    )
    assert evaluate_in_root(state, "[os.path.exists(path) for path in ('/data', '/etc/passwd', '/new')]") == [
        False,
        False,
        True,
    ]


async def test_host_network_job_uses_host_nameservers(step: StorageStep) -> None:
    state = await step.apply(job_spec(add_base_layer(step)), hostname="web-1")
    assert evaluate_in_root(state, "content('/etc/resolv.conf')") == Path("/etc/resolv.conf").read_text()


async def test_root_is_minimal_and_restricted(step: StorageStep) -> None:
    state = await step.apply(job_spec(add_base_layer(step)), hostname="web-1", nameserver="100.100.0.1")
    devices = evaluate_in_root(state, "sorted(os.listdir('/dev'))")
    assert set(devices) - {"mqueue"} == {
        ".hostd-init", "fd", "full", "null", "ptmx", "pts", "random", "shm", "stderr", "stdin", "stdout", "tty",
        "urandom", "zero",
    }  # fmt: skip
    assert evaluate_in_root(state, "[can_write('/dev/null'), can_write('/dev/shm/x'), can_write('/x')]") == [
        True,
        True,
        True,
    ]
    read_only_paths = [
        "/proc/sys/kernel/hostname",
        "/proc/sysrq-trigger",
        "/sys/kernel/mm/ksm/run",
        "/proc/irq/default_smp_affinity",
    ]
    assert evaluate_in_root(state, f"[can_write(path) for path in {read_only_paths}]") == [False] * len(read_only_paths)
    assert evaluate_in_root(state, "[len(content('/proc/kcore') or ''), content('/proc/timer_list') or '']") == [0, ""]
    assert evaluate_in_root(state, "[os.listdir('/sys/firmware'), os.path.exists('/sys/fs/cgroup/memory')]") == [
        [],
        False,
    ]
    assert evaluate_in_root(state, "oct(os.stat('/dev/null').st_mode)") == oct(0o20666)
    assert evaluate_in_root(state, "os.stat('/').st_mode & 0o777") == 0o755


async def test_root_contains_init_and_host_certificates(step: StorageStep) -> None:
    state = await step.apply(job_spec(add_base_layer(step)), hostname="web-1")
    output = evaluate_in_root(
        state, "[os.access('/dev/.hostd-init', os.X_OK), content('/etc/ssl/certs/ca-certificates.crt')[:9999]]"
    )
    assert output == [True, Path("/etc/ssl/certs/ca-certificates.crt").read_text()[:9999]]


def certificate(text: str) -> str:
    return f"-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n"


@pytest.mark.parametrize(
    ("members", "bundle_paths"),
    [
        ([], ["/etc/ssl/certs/ca-certificates.crt"]),
        ([link("etc/ssl/cert.pem", "certs/ca-certificates.crt")], ["/etc/ssl/cert.pem"]),
        # Fedora's layout
        (
            [
                directory("etc/pki/tls/certs"),
                link("etc/ssl/certs", "../pki/tls/certs"),
                link("etc/pki/tls/certs/ca-bundle.crt", "/etc/pki/extracted/bundle.pem"),
            ],
            ["/etc/ssl/certs/ca-bundle.crt", "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/extracted/bundle.pem"],
        ),
    ],
)
async def test_an_image_keeps_its_own_certificates(
    step: StorageStep, members: list[Any], bundle_paths: list[str]
) -> None:
    image_bundle = (
        bundle_paths[-1].removeprefix("/") if members and len(members) > 1 else "etc/ssl/certs/ca-certificates.crt"
    )
    certificate_layer = add_layer(step, *members, file(image_bundle, certificate("company").encode()))
    spec = job_spec(add_base_layer(step), certificate_layer, add_layer(step, file("app")))
    state = await step.apply(spec, hostname="web-1")
    host_bundle = Path("/etc/ssl/certs/ca-certificates.crt").read_text()
    assert evaluate_in_root(state, f"[content(path) for path in {bundle_paths}]") == [
        host_bundle + "\n" + certificate("company")
    ] * len(bundle_paths)
    if len(members) > 1:
        assert evaluate_in_root(state, "os.readlink('/etc/ssl/certs')") == "../pki/tls/certs"
    await step.undo("web-1")
    await step.remove_unused_layers([layer.digest for layer in spec.layers])
    host_layers = step.layers.path.parent / "host"
    assert len(list(host_layers.iterdir())) == 2
    await step.remove_unused_layers(())
    assert len(list(host_layers.iterdir())) == 1


async def test_job_writes_are_private_and_removed_with_job(step: StorageStep, tmp_path: Path) -> None:
    lower = add_base_layer(step)
    state = await step.apply(job_spec(lower), hostname="web-1")
    assert evaluate_in_root(state, "[can_write('/etc/passwd'), can_write('/etc/ssl/certs/ca-certificates.crt')]") == [
        True,
        True,
    ]
    assert (step.layers.path_of(lower.digest) / "etc/passwd").read_text() == "root"
    await step.undo("web-1")
    await step.close()
    assert list_tree(tmp_path / "state/jobs") == []


async def test_volumes_persist_and_read_only_is_enforced(step: StorageStep, tmp_path: Path) -> None:
    volumes = (VolumeMount(name="data", path="/data"), VolumeMount(name="ro", path="/data/ro", is_read_only=True))
    spec = job_spec(add_base_layer(step), volumes=volumes)
    state = await step.apply(spec, hostname="web-1")
    assert evaluate_in_root(state, "[can_write('/data/x'), can_write('/data/ro/x')]") == [True, False]
    await step.undo("web-1")
    assert step.volumes.names() == ("data", "ro")
    assert (tmp_path / "state/volumes/data/x").read_text() == "x"
    assert step.volumes.users("data") == ()


async def test_volume_size_is_enforced(step: StorageStep, tmp_path: Path) -> None:
    step.disks.unavailable_reason = ""
    volumes = (
        VolumeMount(name="data", path="/data", size_bytes=64 * MIB),
        VolumeMount(name="ro", path="/data/ro", size_bytes=64 * MIB, is_read_only=True),
    )
    state = await step.apply(job_spec(add_base_layer(step), volumes=volumes), hostname="web-1")
    assert len(state.volume_devices) == 2
    expression = (
        "[can_write('/data/x'), can_write('/data/ro/x'), os.statvfs('/data').f_blocks * 4096, os.listdir('/data')]"
    )
    is_writable, is_ro_writable, size_bytes, names = evaluate_in_root(state, expression)
    assert (is_writable, is_ro_writable, sorted(names)) == (True, False, ["ro", "x"])
    assert 32 * MIB < size_bytes <= 64 * MIB
    await step.undo("web-1")
    await step.close()
    assert loop_devices_in(tmp_path / "state/volumes") == []


async def test_volume_grows_although_its_previous_mount_is_closed_late(step: StorageStep) -> None:
    step._unmount_executor = ThreadPoolExecutor(1)
    step.disks.unavailable_reason = ""
    layer = add_base_layer(step)
    for size_bytes in (64 * MIB, 128 * MIB):
        volume = VolumeMount(name="data", path="/data", size_bytes=size_bytes)
        await step.apply(job_spec(layer, volumes=(volume,)), hostname="web-1")
        assert step.volumes.size_bytes("data") == size_bytes
        step._unmount_executor.submit(time.sleep, 1)  # like an unmount that has much data to write
        await step.undo("web-1")


async def test_idle_build_cache_takes_little_space_and_keeps_its_files(step: StorageStep) -> None:
    name = "shop.build-cache+" + "0" * 16
    step.volumes.reserve(name)
    image = step.volumes.path_of(name)
    step.disks.unavailable_reason = ""
    spec = job_spec(add_base_layer(step), volumes=(VolumeMount(name=name, path="/cache", size_bytes=30720 * MIB),))
    for build_count in (1, 2):
        await step.apply(spec, hostname="x")
        assert image.stat().st_blocks * 512 > 64 * MIB, "a mounted journal must have no holes"
        with closing(mount_volume(step.volumes, name)) as disk:
            (data_dir(disk) / str(build_count)).touch()
            assert len(list(data_dir(disk).iterdir())) == build_count
        await step.undo(spec.id)
        await async_wait_until("the journal is released", lambda: image.stat().st_blocks * 512 < 6 * MIB)
    await asyncio.to_thread(subprocess.check_output, ["e2fsck", "-fn", str(image)])


async def test_growing_volume_does_not_wait_for_unrelated_deletions(step: StorageStep) -> None:
    step.disks.unavailable_reason = ""
    layer, has_grown = add_base_layer(step), threading.Event()
    deletion = step._removal_executor.submit(has_grown.wait, 30 * TIMEOUT_MULTIPLIER)
    for size_bytes in (64 * MIB, 128 * MIB):
        volume = VolumeMount(name="data", path="/data", size_bytes=size_bytes)
        await step.apply(job_spec(layer, volumes=(volume,)), hostname="web-1")
        await step.undo("web-1")
    assert (step.volumes.size_bytes("data"), deletion.done()) == (128 * MIB, False)
    has_grown.set()


@pytest.mark.parametrize("size_bytes", [0, 64 * MIB])
async def test_new_volume_is_initialized_from_image(step: StorageStep, size_bytes: int) -> None:
    step.disks.unavailable_reason = ""
    data = directory("srv/data", mode=0o750, uid=1000)
    members = [data, file("srv/data/old"), file("srv/data/own", b"own", uid=1001), file("srv/data/.hidden")]
    links = [link("data", "/srv/data"), link("out", "/usr/share")]  # /usr/share is not empty on the host.
    lower = add_layer(step, *members, *links, directory("usr/share"), directory("empty", uid=7))
    top = add_layer(step, data, file("srv/data/.wh.old"), link("srv/data/link", "/etc/passwd"))
    volumes = tuple(
        VolumeMount(name=name, path=f"/{name}", size_bytes=size_bytes) for name in ("data", "out", "empty", "new")
    )
    state = await step.apply(job_spec(lower, top, volumes=volumes), hostname="web-1")
    expression = (
        "[sorted(os.listdir('/data')), os.readlink('/data/link'), os.stat('/data/own').st_uid, "
        "oct(os.stat('/data').st_mode), os.listdir('/out'), "
        "[os.stat(path).st_uid for path in ('/data', '/empty', '/new')]]"
    )
    assert evaluate_in_root(state, expression) == [
        [".hidden", "link", "own"],
        "/etc/passwd",
        1001,
        "0o40750",
        [],
        [1000, 7, 0],
    ]
    await step.undo("web-1")
    newer_layer = add_layer(step, file("data/newer"))  # A later image does not change the volume.
    state = await step.apply(job_spec(newer_layer, volumes=volumes[:1]), hostname="web-1")
    assert evaluate_in_root(state, "sorted(os.listdir('/data'))") == [".hidden", "link", "own"]


async def test_volume_too_small_for_image_content_is_not_created(step: StorageStep) -> None:
    step.disks.unavailable_reason = ""
    big_layer = add_layer(step, file("data/big", os.urandom(20 * MIB)))
    with pytest.raises(HostFull):
        await step.apply(
            job_spec(big_layer, volumes=(VolumeMount(name="data", path="/data", size_bytes=16 * MIB),)), hostname="w"
        )
    assert step.volumes.names() == ()


async def test_files_and_directories_are_bind_mounted_read_only_by_default(step: StorageStep, tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run/file").write_text("hello")
    mounts = (
        BindMount(source=str(tmp_path / "run"), path="/run/hostd"),
        BindMount(source=str(tmp_path / "run/file"), path="/opt/deep/file", is_read_only=False),
    )
    state = await step.apply(job_spec(add_base_layer(step), mounts=mounts), hostname="web-1")
    assert evaluate_in_root(state, "[content('/run/hostd/file'), content('/opt/deep/file')]") == ["hello", "hello"]
    assert evaluate_in_root(state, "[can_write('/run/hostd/x'), can_write('/opt/deep/file')]") == [False, True]


async def test_image_symlink_cannot_redirect_mount(step: StorageStep, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    traversal_path = "../../../../../../../.." + str(outside)
    malicious_layer = add_layer(
        step, directory("./"), directory(str(outside)[1:]), link("data", str(outside)), link("up", traversal_path)
    )
    volumes = (VolumeMount(name="a", path="/data/x"), VolumeMount(name="b", path="/up/y"))
    state = await step.apply(job_spec(malicious_layer, volumes=volumes), hostname="web-1")
    assert evaluate_in_root(state, "[can_write('/data/x/f'), can_write('/up/y/f')]") == [True, True]
    assert list_tree(outside) == []


async def test_undo_succeeds_twice_and_without_apply(step: StorageStep, tmp_path: Path) -> None:
    await step.undo("never-applied")
    await step.apply(job_spec(add_base_layer(step)), hostname="web-1")
    await step.undo("web-1")
    assert not (tmp_path / "state/jobs/web-1").exists()
    await step.undo("web-1")
    await step.close()
    assert list_tree(tmp_path / "state/jobs") == []


async def test_orphans_are_found_by_name_and_apply_replaces_one(step: StorageStep, tmp_path: Path) -> None:
    (tmp_path / "state/jobs/orphan/upper").mkdir(parents=True)
    (tmp_path / "state/jobs/web-1/upper").mkdir(parents=True)
    (tmp_path / "state/jobs/web-1/upper/old").write_text("x")
    assert step.orphaned_job_ids(["web-1"]) == ("orphan",)
    state = await step.apply(job_spec(add_base_layer(step)), hostname="web-1")
    assert not (Path(state.root).parent / "upper/old").exists()


async def test_restart_cleans_up_after_crash_and_keeps_layers(step: StorageStep, tmp_path: Path) -> None:
    lower = add_base_layer(step)
    await step.apply(job_spec(lower), hostname="web-1")
    (tmp_path / "state/jobs/.trash-abc/upper").mkdir(parents=True)
    (tmp_path / "state/downloads/blobs").mkdir(parents=True)
    restarted_step = StorageStep(tmp_path / "state")
    await restarted_step.open()
    assert [path.name for path in (tmp_path / "state/jobs").iterdir()] == ["web-1"]
    assert not (tmp_path / "state/downloads").exists()
    assert restarted_step.layers.has(lower.digest)
    assert len(list((tmp_path / "state/host").iterdir())) == 1
    await restarted_step.close()


async def test_missing_layer_is_reported(step: StorageStep, tmp_path: Path) -> None:
    with pytest.raises(ImageNotFound, match="no reachable host has it"):
        await step.apply(job_spec(LayerRef(digest="sha256:" + "0" * 64, size_bytes=1)), hostname="web-1")
    assert list_tree(tmp_path / "state/jobs") == []


async def test_layer_with_path_traversal_is_rejected(step: StorageStep, tmp_path: Path) -> None:
    with pytest.raises(LaunchFailed) as caught:
        await step.apply(job_spec(add_layer(step, file("../x"))), hostname="web-1")
    assert caught.value.detail["step"] == "storage"
    assert list_tree(tmp_path / "state/jobs") == []


async def test_oversized_slug_is_rejected_and_cleaned_up(step: StorageStep, tmp_path: Path) -> None:
    bomb = add_layer(step, directory("./"), file("app/zeros", bytes(3_000_000)))
    many_files = add_layer(step, directory("./"), *(file(f"app/{number}") for number in range(100)))
    for slug, reason in ((bomb, "unpacks to more than 1000000 bytes"), (many_files, "more than 61 entries")):
        with pytest.raises(LaunchFailed, match=reason):
            await step.apply(job_spec(msgspec.structs.replace(slug, unpacked_max_bytes=1_000_000)), hostname="web-1")
        assert list_tree(tmp_path / "state/layers") == []
        await step.apply(job_spec(slug), hostname="web-1")  # An operator's image has no such limit.
        await step.undo("web-1")
        await step.remove_unused_layers(())


@asynccontextmanager
async def serving(raw: bytes) -> AsyncIterator[tuple[str, list[None]]]:
    """Serve `raw` for every request. Yield the address and a list that gets one item per request."""
    requests: list[None] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        requests.append(None)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % len(raw) + raw)
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", requests


async def test_layer_is_fetched_once_and_download_is_deleted(step: StorageStep, tmp_path: Path) -> None:
    raw = tar_of(directory("./"), file("app", b"x"))
    digest = "sha256:" + hashlib.sha256(raw).hexdigest()
    async with serving(raw) as (address, requests):
        remote_layer = LayerRef(digest=digest, size_bytes=len(raw), url=f"{address}/x")
        for number in range(3):
            await step.apply(JobSpec(id=f"web-{number}", layers=(remote_layer,), args=("true",)), hostname="web")
    assert len(requests) == 1
    assert list((tmp_path / "state/downloads/blobs/sha256").iterdir()) == []
    unreachable_layer = LayerRef(digest="sha256:" + "0" * 64, size_bytes=1, url=f"{address}/x")
    with pytest.raises(Unavailable):
        await step.apply(job_spec(unreachable_layer), hostname="web-1")


async def test_layer_from_peer_can_be_served_to_third_host(tmp_path: Path) -> None:
    raw = tar_of(directory("./"), file("app", b"x"))
    digest = "sha256:" + hashlib.sha256(raw).hexdigest()
    async with serving(raw) as (address, _):
        step = StorageStep(tmp_path / "state", peer_addresses=lambda: [address])
        await step.open()
        await step.apply(job_spec(LayerRef(digest=digest, size_bytes=len(raw))), hostname="web-1")
        await step.close()
    assert step.images.blob(digest).read_bytes() == raw


async def test_layers_are_in_use_from_apply_until_undo(step: StorageStep) -> None:
    digests = []
    for number in range(4):
        job_layer = add_layer(step, file(f"f{number}"))
        digests.append(job_layer.digest)
        await step.apply(JobSpec(id=f"web-{number}", layers=(job_layer,), args=("true",)), hostname="web")
    await step.undo("web-2")
    await step.undo("web-3")
    assert step.layers_in_use() == set(digests[:2])
    assert await step.remove_unused_layers([digests[2]]) == 1
    assert set(step.layers.digests()) == set(digests[:3])


async def test_concurrent_starts_do_not_interfere(step: StorageStep) -> None:
    lower = add_base_layer(step)
    specs = [JobSpec(id=f"web-{number}", layers=(lower,), args=("true",)) for number in range(20)]
    states = await asyncio.gather(*(step.apply(spec, hostname=spec.id) for spec in specs))
    assert len({state.root for state in states}) == 20
    await asyncio.gather(*(step.undo(spec.id) for spec in specs))
    assert step.orphaned_job_ids([]) == ()


async def test_nothing_is_mounted_on_the_host(step: StorageStep, tmp_path: Path) -> None:
    state = await step.apply(job_spec(add_base_layer(step)), hostname="web-1")
    evaluate_in_root(state, "1")
    assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text()


async def test_root_is_readable_despite_strict_umask(tmp_path: Path) -> None:
    old_umask = os.umask(0o077)
    try:
        step = StorageStep(tmp_path / "state")
        await step.open()
        spec = job_spec(add_layer(step, file("a/b")), volumes=(VolumeMount(name="data", path="/data"),))
        state = await step.apply(spec, hostname="web-1")
    finally:
        os.umask(old_umask)
    paths = ["/", "/etc", "/etc/ssl/certs", "/a", "/data", "/.hostd/init", "/etc/hosts"]
    assert evaluate_in_root(state, f"[os.stat(path).st_mode & 0o777 for path in {paths}]") == [0o755] * (
        len(paths) - 1
    ) + [0o644]
    await step.close()


ZERO_LAYER = LayerRef(digest="sha256:" + "0" * 64, size_bytes=1)


@pytest.mark.parametrize(
    "fields",
    [
        {"layers": ()},
        {"layers": (LayerRef(digest="sha256:../../x", size_bytes=1),)},
        {"volumes": (VolumeMount(name="..", path="/data"),)},
        {"volumes": (VolumeMount(name="a/b", path="/data"),)},
        {"volumes": (VolumeMount(name="A b", path="/data"),)},
        {"volumes": (VolumeMount(name="a", path="/data/../etc"),)},
        {"volumes": (VolumeMount(name="a", path="/proc/1"),)},
        {"volumes": (VolumeMount(name="a", path="/x"), VolumeMount(name="b", path="/x"))},
        {"mounts": (BindMount(source="etc", path="/x"),)},
        {"mounts": (BindMount(source="/etc", path="x"),)},
        {"working_dir": "app"},
        {"working_dir": "/../etc"},
        {"id": "../x"},
    ],
)
def test_names_with_path_traversal_are_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(Invalid):
        check_files(JobSpec(**{"id": "web-1", "layers": (ZERO_LAYER,), "args": ("true",), **fields}))


async def test_missing_mount_source_is_rejected_and_cleaned_up(step: StorageStep, tmp_path: Path) -> None:
    spec = job_spec(add_base_layer(step), mounts=(BindMount(source=str(tmp_path / "nosuch"), path="/x"),))
    with pytest.raises(InvalidSpec, match="nosuch"):
        await step.apply(spec, hostname="web-1")
    with pytest.raises(InvalidSpec, match="hostname"):
        await step.apply(job_spec(add_base_layer(step)), hostname="a\nb")
    assert list_tree(tmp_path / "state/jobs") == []


async def test_mount_source_inside_volume_is_rejected(step: StorageStep, tmp_path: Path) -> None:
    (step.volumes.ensure("shared") / "public").symlink_to(tmp_path)
    spec = job_spec(
        add_base_layer(step), mounts=(BindMount(source=str(step.volumes.path / "shared/public"), path="/x"),)
    )
    with pytest.raises(InvalidSpec, match="is inside a volume"):
        await step.apply(spec, hostname="web-1")


async def test_partially_unpacked_layers_are_ignored(tmp_path: Path) -> None:
    script = (
        "import asyncio, os, sys; from pathlib import Path; from hostd.runtime.storage.manager import StorageStep\n"
        "from hostd.types.images import LayerRef; from hostd.types.jobs import JobSpec\n"
        "async def main():\n"
        f"    step = StorageStep(Path({str(tmp_path / 'state')!r}))\n"
        "    await step.open()\n"
        "    print('ready', flush=True)\n"
        "    layer = LayerRef(digest=sys.argv[1], size_bytes=1)\n"
        "    await step.apply(JobSpec(id='web-1', layers=(layer,), args=('true',)), hostname='web-1')\n"
        "asyncio.run(main())\n"
    )
    raw = tar_of(directory("./"), *(file(f"f{number}", b"x" * 100) for number in range(4_000)))
    step = StorageStep(tmp_path / "state")
    digest = step.images.add_blob(raw)
    layers = tmp_path / "state/layers"
    with subprocess.Popen([sys.executable, "-c", script, digest], stdout=subprocess.PIPE) as process:  # noqa: ASYNC220
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        async with asyncio.timeout(20 * TIMEOUT_MULTIPLIER):
            while not list(layers.glob("new-*/f10")):
                await asyncio.sleep(0.002)
        process.kill()
    assert not (layers / digest[7:]).exists()
    await step.open()
    assert list_tree(layers) == []
    await step.apply(job_spec(LayerRef(digest=digest, size_bytes=len(raw))), hostname="web-1")
    assert len(list((layers / digest[7:]).iterdir())) == 4_000
    await step.close()
    shutil.rmtree(tmp_path / "state")


async def test_unpack_images_unpacks_stored_layers(step: StorageStep) -> None:
    base_layer = add_base_layer(step)
    stored_layer = StoredLayer(
        digest=base_layer.digest,
        size_bytes=base_layer.size_bytes,
        media_type=base_layer.media_type,
        diff_id=base_layer.digest,
    )
    step.images.set_image("base", [stored_layer], StoredImageConfig())
    await step.unpack_images()
    assert step.layers.has(base_layer.digest)
    await step.unpack_images()


async def test_disk_error_in_unpack_images_is_only_logged(step: StorageStep, caplog: pytest.LogCaptureFixture) -> None:
    """Regression test: an exception in this daemon task made the daemon restart all its components in a loop."""
    base_layer = add_base_layer(step)
    stored_layer = StoredLayer(
        digest=base_layer.digest,
        size_bytes=base_layer.size_bytes,
        media_type=base_layer.media_type,
        diff_id=base_layer.digest,
    )
    step.images.set_image("base", [stored_layer], StoredImageConfig())
    shutil.rmtree(step.layers.path)
    step.layers.path.touch()
    await step.unpack_images()
    assert "failed to unpack images in advance" in caplog.text


async def test_concurrent_requests_fetch_layer_once(tmp_path: Path) -> None:
    peer = BlobServer()
    async with web.serving(peer.handle) as peer.port:
        step = StorageStep(tmp_path / "state", peer_addresses=lambda: [f"http://127.0.0.1:{peer.port}"])
        layer = LayerRef(digest=DIGEST, size_bytes=len(CONTENT))
        await asyncio.gather(step.fetch(layer, step.images), step.fetch(layer, step.images))
    assert len(peer.requests) == 1


@pytest.mark.parametrize(
    "partial_response", [b"", b"HTTP/1.1 200 OK\r\nContent-Length: 999\r\n\r\nabc"], ids=["head", "body"]
)
async def test_layer_fetch_skips_a_host_that_stalls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, partial_response: bytes
) -> None:
    monkeypatch.setattr(manager, "FETCH_STALL_TIMEOUT_S", 0.5 * TIMEOUT_MULTIPLIER)

    async def stall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            writer.write(partial_response)
            await reader.read()

    async with (
        await asyncio.start_server(stall, "127.0.0.1") as stalled_server,
        web.serving(BlobServer().handle) as port,
    ):
        ports = stalled_server.sockets[0].getsockname()[1], port
        step = StorageStep(tmp_path / "state", peer_addresses=lambda: [f"http://127.0.0.1:{item}" for item in ports])
        async with asyncio.timeout(5 * TIMEOUT_MULTIPLIER):
            path = await step.fetch(LayerRef(digest=DIGEST, size_bytes=len(CONTENT)), step.images)
    assert path.read_bytes() == CONTENT


async def test_adopted_job_keeps_its_exclusive_volume_until_undo(step: StorageStep) -> None:
    volumes = (VolumeMount(name="data", path="/data", is_exclusive=True),)
    step.adopt(JobSpec(id="old", layers=(), args=("true",), volumes=volumes), pid=2**22 + 1)
    with pytest.raises(VolumeInUse, match="old"):
        await step.apply(job_spec(add_base_layer(step), volumes=volumes), hostname="web-1")
    await step.undo("old")
    assert step.volumes.users("data") == ()


async def test_link_name_is_local_only_if_all_its_links_lead_to_the_job(step: StorageStep) -> None:
    targets = [("a", "web", 80), ("a", "web", 81), ("b", "api", 80), ("c", "", 82), ("own", "web", 80)]
    links = tuple(JobLink(hostname=name, service=service, port=port) for name, service, port in targets)
    spec = job_spec(add_base_layer(step), links=links, ports=(Port(service="web", target=80), Port(target=82)))
    state = await step.apply(spec, hostname="web-1", ip="10.0.0.7")
    hosts = Path(state.writable_dir, "upper/etc/hosts").read_text().splitlines()
    assert hosts[-4:] == ["198.19.255.1\ta", "198.19.255.2\tb", "198.19.255.3\tc", "10.0.0.7\town"]


async def test_layer_and_launch_record_stay_while_they_are_needed(step: StorageStep) -> None:
    layer = add_base_layer(step)
    await step.apply(job_spec(layer), hostname="web-1")
    for content in (b"longer", b"short"):
        step.write_record("web-1", content)
    assert (step.read_record("web-1"), await step.remove_unused_layers([])) == (b"short", 0)
    await step.undo("web-1")
    assert (step.read_record("web-1"), await step.remove_unused_layers([layer.digest])) == (b"", 0)
    assert await step.remove_unused_layers([]) == 1
