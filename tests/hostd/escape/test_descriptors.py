"""No descriptor that is open while a process is made leads out of its job, whoever names it as the working directory.

A path through `/proc/self/fd` is a door to whatever that descriptor stands for; runc's CVE-2024-21626 was one to the
host's root. So every number is tried, in every spelling and from every place that names a working directory: `-w`, a
link in an image, `/app` of a pushed app, `hostd exec -w`. What would be found outside are markers that this test has
put into hostd's state directory and beside it. With the protection off (`spawner` beside this file) each place does
lead there.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from hostd.errors import LaunchFailed
from hostd.types import ExecSpec, ExecStarted, JobSpec, Layer, VolumeMount
from rootfs.build import layer_tar
from rootfs.oci.store import Store
from rootfs.types import ImageConfig
from tests.hostd.escape.spawner.daemon import HOST_ROOT_FD
from tests.hostd.escape.test_escape import is_running, start_weak_daemon
from tests.support.waiting import wait_until
from vagrant.lab.node import Node, snapshot
from vagrant.lab.node import node as new_node

pytestmark = [pytest.mark.needs_root, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

NUMBERS, HOST_ROOT = range(64), range(HOST_ROOT_FD, HOST_ROOT_FD + 1)
SELF, THREAD, FIRST = "/proc/self/fd/{}", "/proc/thread-self/fd/{}", "/proc/1/fd/{}"
ABOVE = "/proc/self/fd/{}/.."
MARKER = "of the host"
LOOK = 'for at in marker state/marker ".$OUTSIDE/marker"; do cat "$at" 2>/dev/null; done; true'
"""Finds a marker from the state directory, from the one above it and from the host's root."""
TOLD_AT_ONCE = f"printf '%s\\nend of it\\n' \"$({LOOK})\" > /proc/1/fd/1"
"""Several look at a time: what one writes in one piece stays apart from the others'."""


@pytest.fixture(scope="module")
def machine() -> Iterator[Node]:
    with new_node(3) as made:
        before = snapshot(made)
        daemon = start_weak_daemon(made)
        try:
            for folder in (made.state_dir, made.folder):  # the latter is open to all, as much of a host is
                (folder / "marker").write_text(MARKER)
            made.folder.chmod(0o755)
            # msgspec crashes when several threads are the first to decode a type: none of them is
            assert said_by(made, made.spec("first", "true")) == ("", "")
            yield made
        finally:
            made.hostd("down")
            daemon.wait(60)
        assert snapshot(made) == before


def links(machine: Node, name: str, targets: Mapping[str, str | bytes]) -> Layer:
    """Return a layer of symlinks (and, where there are bytes, files), which the node has."""
    path = machine.folder / f"{name}.tar.zst"
    made = layer_tar.from_files([(link, target, 0o777) for link, target in targets.items()], path)
    Store(machine.state_dir / "images").add_blob(path, made.digest, made.size_bytes)
    return Layer(digest=made.digest, size_bytes=made.size_bytes)


def looking(machine: Node, job_id: str, working_dir: str, *layers: Layer, off: str = "") -> JobSpec:
    """Return a job that prints the marker if it can find it from its working directory."""
    env = {"OUTSIDE": str(machine.folder), "WEAKEN": off}
    spec = machine.spec(job_id, "sh", "-c", LOOK, working_dir=working_dir, env=env)
    return msgspec.structs.replace(spec, layers=(*spec.layers, *layers))


def direct(machine: Node, off: str, numbers: range) -> list[JobSpec]:
    return [
        looking(machine, f"direct-{at}-{number}{off}", form.format(number), off=off)
        for at, form in enumerate((SELF, THREAD, FIRST))
        for number in numbers
    ]


def image(machine: Node, off: str, numbers: range) -> list[JobSpec]:
    targets = {f"links/{at}-{n}": form.format(n) for at, form in enumerate((SELF, ABOVE)) for n in numbers}
    layer = links(machine, f"image{off}", targets)
    return [looking(machine, link.replace("/", "-") + off, f"/{link}", layer, off=off) for link in targets]


def slug(machine: Node, off: str, numbers: range) -> list[JobSpec]:
    return [
        looking(machine, f"app-{n}{off}", "/app", links(machine, f"app-{n}", {"app": SELF.format(n)}), off=off)
        for n in numbers
    ]


Place = Callable[[Node, str, range], list[JobSpec]]
PLACES = pytest.mark.parametrize("place", [direct, image, slug])


def said_by(machine: Node, spec: JobSpec) -> tuple[str, str]:
    """Run a job to its end; return why it was not started, and its log."""
    machine.start(spec)
    job = machine.wait_ended(spec.id)
    return (job.error.message if job.error else ""), " ".join(machine.log(spec.id))


@PLACES
def test_no_descriptor_is_a_working_directory(machine: Node, place: Place) -> None:
    specs = place(machine, "", NUMBERS)
    with ThreadPoolExecutor(4) as threads:
        said = list(zip(specs, threads.map(lambda spec: said_by(machine, spec), specs), strict=True))
    assert [spec.id for spec, (_, log) in said if MARKER in log] == []
    assert [spec.id for spec, (error, _) in said if spec.working_dir not in error] == []


@PLACES
def test_a_descriptor_of_the_host_would_be_one(machine: Node, place: Place) -> None:
    for spec in place(machine, "descriptors", HOST_ROOT):
        assert MARKER in said_by(machine, spec)[1], spec.working_dir


def executed(machine: Node, off: str, numbers: range) -> tuple[list[str], list[str]]:
    """Look for the marker by `exec -w` in a job; return at which steps that failed, and what was found."""
    job_id = f"executed{off}"
    env = {"OUTSIDE": str(machine.folder), "WEAKEN": off}
    targets = {f"links/{number}": ABOVE.format(number) for number in numbers}
    spec = machine.spec(job_id, "sleep", "600", env=env)
    spec = msgspec.structs.replace(spec, layers=(*spec.layers, links(machine, job_id, targets)))
    machine.start(spec)
    wait_until("it runs", lambda: is_running(machine, job_id))
    refused, entered = [], 0
    for path in [*(form.format(number) for form in (SELF, THREAD, FIRST) for number in numbers), *targets]:
        look = ExecSpec(args=("sh", "-c", TOLD_AT_ONCE), working_dir=f"/{path}")
        try:
            machine.caller().request("POST", f"/jobs/{job_id}/exec", into=ExecStarted, body=look)
            entered += 1
        except LaunchFailed as error:
            refused.append(error.detail["step"])

    def have_looked() -> bool:
        assert (said := machine.log(job_id)).count("end of it") == entered, said
        return True

    wait_until("all have looked", have_looked)
    log = machine.log(job_id)
    machine.stop(job_id)
    return refused, [line for line in log if line not in ("", "end of it")]


def test_exec_enters_no_descriptor_either(machine: Node) -> None:
    refused, found = executed(machine, "", NUMBERS)
    assert (refused, found) == (["working_dir"] * 4 * len(NUMBERS), [])


def test_exec_would_enter_one(machine: Node) -> None:
    refused, found = executed(machine, "descriptors", HOST_ROOT)
    assert (refused, found) == (["working_dir"], [MARKER] * 3)  # the job's first process has no such descriptor


def test_a_missing_working_directory_is_made_inside_only(machine: Node) -> None:
    spec = looking(machine, "made", f"/proc/self/root{machine.folder}/made")
    assert said_by(machine, spec)[0] != ""
    assert not (machine.folder / "made").exists()


def test_the_image_of_a_stranger_names_one_as_its_working_directory(machine: Node) -> None:
    """`hostd run --image` takes the directory from the image."""
    base = machine.image()
    store = Store(machine.state_dir / "images")
    for name, path in (("honest", "/srv/app"), ("foreign", SELF.format(0))):
        store.set_image(name, store.image(base.name).layers, ImageConfig(working_dir=path))
    assert machine.hostd("run", "--image", "honest", "--", "pwd").stdout == "/srv/app\n"
    done = machine.hostd("run", "--image", "foreign", "--", "pwd")
    assert (done.returncode != 0, done.stdout) == (True, "")
    assert "links such as /proc/self/fd/7 are not followed" in done.stderr


HONEST = {
    "missing": ("/made/here", "/made/here", "0"),
    "deep": ("/srv" + "/long" * 200, "/srv" + "/long" * 200, "0"),
    "link": ("/near", "/srv/app", "0"),
    "absolute-link": ("/app", "/srv/app", "0"),
    "link-above": ("/above", "/srv", "0"),
    "volume": ("/data", "/data", "0"),
    "private": ("/data/private", "/data/private", "1000"),
}
"""By case: the working directory, where that is, and whose job."""


def test_every_honest_working_directory_is_entered(machine: Node) -> None:
    targets: dict[str, str | bytes]
    targets = {"srv/app/file": b"", "near": "srv/app", "app": "/srv/app", "above": "/srv/app/..", "gone": "/no/where"}
    layer, volumes = links(machine, "honest", targets), (VolumeMount(name="kept", path="/data"),)

    def spec(job_id: str, *args: str, working_dir: str = "/", user: str = "0") -> JobSpec:
        made = machine.spec(job_id, *args, volumes=volumes, working_dir=working_dir, user=user)
        return msgspec.structs.replace(made, layers=(*made.layers, layer))

    private = "mkdir -m 700 /data/private; chown 1000 /data/private"
    assert said_by(machine, spec("prepare", "sh", "-c", private)) == ("", "")
    for case, (path, shown, user) in HONEST.items():
        assert said_by(machine, spec(case, "pwd", "-P", working_dir=path, user=user)) == ("", shown), case
    error, _ = said_by(machine, spec("gone", "pwd", working_dir="/gone"))
    assert error == 'working directory "/gone": No such file or directory'
