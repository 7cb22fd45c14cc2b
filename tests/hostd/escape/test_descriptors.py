"""A working directory cannot escape the job through a descriptor that is open during process setup.

A path through `/proc/self/fd` resolves to the descriptor's target. In runc's CVE-2024-21626 that was the host's
root. These tests try every fd number and every form of the path. They do so through every source of a working
directory: `-w`, a symlink in an image, `/app` of a pushed app, and `hostd exec -w`. An escape would find the marker
files in and next to hostd's state directory. Control tests disable the protection (`weak_daemon`) and show that each
source then escapes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from hostd.errors import LaunchFailed
from hostd.types.images import LayerRef
from hostd.types.jobs import ExecSpec, ExecStarted, JobSpec
from hostd.types.volumes import VolumeMount
from rootfs.build import layer_tar
from rootfs.oci.store import ImageStore
from rootfs.types import StoredImageConfig
from tests.hostd.escape.support import is_running, start_weak_daemon
from tests.hostd.escape.weak_daemon import HOST_ROOT_FD
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, kernel_state
from vagrant.lab.node import node as new_node

pytestmark = pytest.mark.needs_root

FD_NUMBERS, HOST_ROOT_FDS = range(64), range(HOST_ROOT_FD, HOST_ROOT_FD + 1)
SELF_FD_PATH, THREAD_FD_PATH, INIT_FD_PATH = "/proc/self/fd/{}", "/proc/thread-self/fd/{}", "/proc/1/fd/{}"
FD_PARENT_DIR = "/proc/self/fd/{}/.."
MARKER_CONTENT = "host marker content"
FIND_MARKER_SCRIPT = 'for path in marker state/marker ".$OUTSIDE/marker"; do cat "$path" 2>/dev/null; done; true'
"""A script that finds a marker from the state directory, its parent or the host's root."""
ATOMIC_PRINT_SCRIPT = f"printf '%s\\nend of output\\n' \"$({FIND_MARKER_SCRIPT})\" > /proc/1/fd/1"
"""A script that prints in a single write, so that the output of concurrent processes does not interleave."""


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with new_node(3) as node:
        initial_kernel_state = kernel_state(node)
        daemon = start_weak_daemon(node)
        try:
            for directory in (node.state_dir, node.directory):  # node.directory is world-readable, like much of a host.
                (directory / "marker").write_text(MARKER_CONTENT)
            node.directory.chmod(0o755)
            # msgspec crashes if several threads decode a type for the first time at once, so decode it here first.
            assert run_job(node, node.spec("first", "true")) == ("", "")
            yield node
        finally:
            node.hostd("down")
            daemon.wait(60)
        assert kernel_state(node) == initial_kernel_state


def store_link_layer(node: LabNode, name: str, targets: Mapping[str, str | bytes]) -> LayerRef:
    """Store a layer on the node and return it. String values become symlinks and bytes values become files."""
    path = node.directory / f"{name}.tar.zst"
    layer = layer_tar.pack_files([(link, target, 0o777) for link, target in targets.items()], path)
    ImageStore(node.state_dir / "images").add_blob(path, layer.digest, layer.size_bytes)
    return LayerRef(digest=layer.digest, size_bytes=layer.size_bytes)


def marker_search_job(
    node: LabNode, job_id: str, working_dir: str, *layers: LayerRef, disabled_protection: str = ""
) -> JobSpec:
    """Return a job that prints the marker if it is reachable from its working directory."""
    env = {"OUTSIDE": str(node.directory), "WEAKEN": disabled_protection}
    spec = node.spec(job_id, "sh", "-c", FIND_MARKER_SCRIPT, working_dir=working_dir, env=env)
    return msgspec.structs.replace(spec, layers=(*spec.layers, *layers))


def direct_specs(node: LabNode, disabled_protection: str, fd_numbers: range) -> list[JobSpec]:
    return [
        marker_search_job(
            node,
            f"direct-{index}-{number}{disabled_protection}",
            template.format(number),
            disabled_protection=disabled_protection,
        )
        for index, template in enumerate((SELF_FD_PATH, THREAD_FD_PATH, INIT_FD_PATH))
        for number in fd_numbers
    ]


def image_specs(node: LabNode, disabled_protection: str, fd_numbers: range) -> list[JobSpec]:
    targets = {
        f"links/{index}-{n}": template.format(n)
        for index, template in enumerate((SELF_FD_PATH, FD_PARENT_DIR))
        for n in fd_numbers
    }
    layer = store_link_layer(node, f"image{disabled_protection}", targets)
    return [
        marker_search_job(
            node,
            link.replace("/", "-") + disabled_protection,
            f"/{link}",
            layer,
            disabled_protection=disabled_protection,
        )
        for link in targets
    ]


def slug_specs(node: LabNode, disabled_protection: str, fd_numbers: range) -> list[JobSpec]:
    return [
        marker_search_job(
            node,
            f"app-{n}{disabled_protection}",
            "/app",
            store_link_layer(node, f"app-{n}", {"app": SELF_FD_PATH.format(n)}),
            disabled_protection=disabled_protection,
        )
        for n in fd_numbers
    ]


SpecSource = Callable[[LabNode, str, range], list[JobSpec]]
FOR_EACH_SOURCE = pytest.mark.parametrize("build_specs", [direct_specs, image_specs, slug_specs])


def run_job(node: LabNode, spec: JobSpec) -> tuple[str, str]:
    """Run a job to completion and return its launch error, if any, and its log."""
    node.start(spec)
    job = node.wait_ended(spec.id)
    return (job.error.message if job.error else ""), " ".join(node.log(spec.id))


@FOR_EACH_SOURCE
def test_descriptor_cannot_be_working_directory(node: LabNode, build_specs: SpecSource) -> None:
    specs = build_specs(node, "", FD_NUMBERS)
    with ThreadPoolExecutor(4) as threads:
        outcomes = list(zip(specs, threads.map(lambda spec: run_job(node, spec), specs), strict=True))
    assert [spec.id for spec, (_, log) in outcomes if MARKER_CONTENT in log] == []
    assert [spec.id for spec, (error, _) in outcomes if spec.working_dir not in error] == []


@FOR_EACH_SOURCE
def test_leaked_descriptor_escapes_without_protection(node: LabNode, build_specs: SpecSource) -> None:
    for spec in build_specs(node, "descriptors", HOST_ROOT_FDS):
        assert MARKER_CONTENT in run_job(node, spec)[1], spec.working_dir


def search_with_exec(node: LabNode, disabled_protection: str, fd_numbers: range) -> tuple[list[str], list[str]]:
    """Search for the marker with `exec -w`. Return the steps at which launches failed, and the markers found."""
    job_id = f"executed{disabled_protection}"
    env = {"OUTSIDE": str(node.directory), "WEAKEN": disabled_protection}
    targets = {f"links/{number}": FD_PARENT_DIR.format(number) for number in fd_numbers}
    spec = node.spec(job_id, "sleep", "600", env=env)
    spec = msgspec.structs.replace(spec, layers=(*spec.layers, store_link_layer(node, job_id, targets)))
    node.start(spec)
    wait_until("the job is running", lambda: is_running(node, job_id))
    failed_steps, started_count = [], 0
    for path in [
        *(
            template.format(number)
            for template in (SELF_FD_PATH, THREAD_FD_PATH, INIT_FD_PATH)
            for number in fd_numbers
        ),
        *targets,
    ]:
        exec_spec = ExecSpec(args=("sh", "-c", ATOMIC_PRINT_SCRIPT), working_dir=f"/{path}")
        try:
            node.client().request("POST", f"/jobs/{job_id}/exec", into=ExecStarted, body=exec_spec)
            started_count += 1
        except LaunchFailed as error:
            failed_steps.append(error.detail["step"])

    def all_finished() -> bool:
        assert (lines := node.log(job_id)).count("end of output") == started_count, lines
        return True

    wait_until("all exec processes have finished", all_finished)
    log = node.log(job_id)
    node.stop(job_id)
    return failed_steps, [line for line in log if line not in ("", "end of output")]


def test_descriptor_cannot_be_exec_working_directory(node: LabNode) -> None:
    failed_steps, markers = search_with_exec(node, "", FD_NUMBERS)
    assert (failed_steps, markers) == (["working_dir"] * 4 * len(FD_NUMBERS), [])


def test_exec_escapes_without_protection(node: LabNode) -> None:
    failed_steps, markers = search_with_exec(node, "descriptors", HOST_ROOT_FDS)
    assert (failed_steps, markers) == (["working_dir"], [MARKER_CONTENT] * 3)  # The job's init has no such descriptor.


def test_missing_working_directory_is_created_only_inside_job(node: LabNode) -> None:
    spec = marker_search_job(node, "new", f"/proc/self/root{node.directory}/new")
    assert run_job(node, spec)[0] != ""
    assert not (node.directory / "new").exists()


def test_untrusted_image_cannot_use_descriptor_as_working_directory(node: LabNode) -> None:
    """`hostd run --image` takes the directory from the image."""
    base_image = node.image()
    store = ImageStore(node.state_dir / "images")
    for name, path in (("benign", "/srv/app"), ("malicious", SELF_FD_PATH.format(0))):
        store.set_image(name, store.image(base_image.name).layers, StoredImageConfig(working_dir=path))
    assert node.hostd("run", "--image", "benign", "--", "pwd").stdout == "/srv/app\n"
    result = node.hostd("run", "--image", "malicious", "--", "pwd")
    assert (result.returncode != 0, result.stdout) == (True, "")
    assert "links such as /proc/self/fd/7 are not followed" in result.stderr


LEGITIMATE_CASES = {
    "missing": ("/new/dir", "/new/dir", "0"),
    "deep": ("/srv" + "/long" * 200, "/srv" + "/long" * 200, "0"),
    "link": ("/relative", "/srv/app", "0"),
    "absolute-link": ("/app", "/srv/app", "0"),
    "link-above": ("/above", "/srv", "0"),
    "volume": ("/data", "/data", "0"),
    "private": ("/data/private", "/data/private", "1000"),
}
"""The working directory, its resolved path, and the job's user for each case."""


def test_legitimate_working_directories_are_entered(node: LabNode) -> None:
    targets: dict[str, str | bytes]
    targets = {
        "srv/app/file": b"",
        "relative": "srv/app",
        "app": "/srv/app",
        "above": "/srv/app/..",
        "dangling": "/no/where",
    }
    layer, volumes = store_link_layer(node, "benign", targets), (VolumeMount(name="data", path="/data"),)

    def spec(job_id: str, *args: str, working_dir: str = "/", user: str = "0") -> JobSpec:
        base_spec = node.spec(job_id, *args, volumes=volumes, working_dir=working_dir, user=user)
        return msgspec.structs.replace(base_spec, layers=(*base_spec.layers, layer))

    setup_script = "mkdir -m 700 /data/private; chown 1000 /data/private"
    assert run_job(node, spec("prepare", "sh", "-c", setup_script)) == ("", "")
    for case, (path, resolved_path, user) in LEGITIMATE_CASES.items():
        assert run_job(node, spec(case, "pwd", "-P", working_dir=path, user=user)) == ("", resolved_path), case
    error, _ = run_job(node, spec("dangling", "pwd", working_dir="/dangling"))
    assert error == 'working directory "/dangling": No such file or directory'
