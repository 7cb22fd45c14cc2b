"""An image from elsewhere on a real node: imported, run as it says, kept while it is used, and gone without a trace."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from rootfs.oci.store import ImageStore
from tests.rootfs.ociimages import OCI, add_blob, config, dump, layout, sha, write
from tests.rootfs.tars import directory, file, tar_of
from vagrant.lab.node import LabNode, node

pytestmark = pytest.mark.needs_root

TOP = tar_of(
    directory("etc"),
    file("etc/passwd", b"root:x:0:0::/root:/bin/sh\napp:x:1001:1002::/srv/home:/bin/sh\n"),
    file("etc/group", b"root:x:0:\nstaff:x:50:\ncert:x:60:app\n"),
    directory("data", uid=1001),
    file("data/seed", b"from the image", uid=1001),
)


@pytest.fixture(scope="module")
def machine() -> Iterator[LabNode]:
    with node(7, has_discovery=False) as found:
        found.up()
        _import(found)
        yield found


def _import(machine: LabNode) -> None:
    """Put one more layer on `base` and import that."""
    store = ImageStore(machine.state_dir / "images")
    base = store.image("base")
    files: dict[str, bytes] = {}
    parts = [add_blob(files, store.read_blob(each.digest), each.media_type) for each in base.layers]
    parts.append(add_blob(files, TOP, OCI + "layer.v1.tar"))
    document = config(TOP)
    document["rootfs"]["diff_ids"] = [*(each.diff_id for each in base.layers), sha(TOP)]
    say = "id; pwd; echo $A $HOME; cat /data/seed; ls -A /var/new"
    document["config"] |= {"Entrypoint": ["/bin/sh", "-c"], "Cmd": [say], "Volumes": {"/data": {}, "/var/new/": {}}}
    of = {"schemaVersion": 2, "layers": parts, "config": add_blob(files, dump(document), OCI + "config.v1+json")}
    place = write(
        machine.directory / "layout", layout(add_blob(files, dump(of), OCI + "manifest.v1+json"), files=files)
    )
    done = machine.hostd("image", "import", str(place), "--name", "app")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("app sha256:")


def test_runs_as_its_config_says(machine: LabNode) -> None:
    done = machine.hostd("run", "--image", "app")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [
        "uid=1001(app) gid=1002 groups=1002,60(cert)", "/srv", "1 /srv/home", "from the image"
    ]  # fmt: skip
    assert "/data is deleted with the job" in done.stderr


def test_the_operators_words_win(machine: LabNode) -> None:
    done = machine.hostd(
        "run", "--image", "app", "-u", "app:staff", "-w", "/data", "-e", "A=2", "--entrypoint", "/bin/sh",
        "--", "-c", "id -u; id -g; pwd; echo $A",
    )  # fmt: skip
    assert done.stdout.split() == ["1001", "50", "/data", "2"], done.stderr
    refused = machine.hostd("run", "--image", "app", "-u", "nobody-of-that-name")
    assert refused.returncode == 64
    assert "has no user" in refused.stderr


def test_a_new_volume_is_the_users_as_the_images_folder_is(machine: LabNode) -> None:
    command = ["run", "--image", "app", "-v", "kept:/data", "--", "cat /data/*; echo more > /data/mine"]
    assert machine.hostd(*command).stdout == "from the image"
    assert machine.hostd(*command).stdout == "more\nfrom the image"


@pytest.mark.parametrize(
    ("program", "status"), [("/nosuch", 127), ("nosuch", 127), ("/etc/passwd", 126), ("/etc", 126)]
)
def test_what_cannot_run_ends_as_in_a_shell(machine: LabNode, program: str, status: int) -> None:
    done = machine.hostd("run", "--", program)
    assert (done.returncode, done.stderr[:12]) == (status, "hostd: exec:")


def test_a_working_directory_that_is_none_is_126(machine: LabNode) -> None:
    done = machine.hostd("run", "-w", "/etc/passwd", "--", "true")
    assert (done.returncode, "working directory" in done.stderr) == (126, True)


def test_limits_are_options(machine: LabNode) -> None:
    look = "df -m /dev/shm | tail -1; ulimit -n; hostname; grep CapBnd /proc/self/status"
    options = ["--shm", "96", "--open-files", "12345", "--hostname", "it", "--cap-add", "NET_RAW", "--cpus", "0.5"]
    done = machine.hostd("run", "--name", "limited", *options, "--", "/bin/sh", "-c", look)
    size, files, name, capabilities = done.stdout.splitlines()
    assert (size.split()[1], files, name) == ("96", "12345", "it")
    assert int(capabilities.split()[1], 16) & 1 << 13
    assert machine.job("limited").spec.resources.cpu_quota_millis == 500
    assert machine.hostd("run", "--shm", "much", "--", "true").returncode == 64


def test_an_image_in_use_stays_and_then_goes(machine: LabNode) -> None:
    machine.hostd("image", "prune")  # what was built anew since the state was made
    started = machine.hostd("run", "--image", "app", "-d", "--name", "sleeper", "--", "sleep 600")
    assert started.returncode == 0, started.stderr
    assert machine.job("sleeper").spec.stop_signal == 3
    assert machine.job("sleeper").spec.labels == {"image.a": "b"}
    refused = machine.hostd("image", "rm", "app")
    assert (refused.returncode, "in use by sleeper" in refused.stderr) == (75, True), refused.stderr
    machine.stop("sleeper")
    assert machine.hostd("image", "rm", "app").returncode == 0
    assert machine.hostd("image", "rm", "app").returncode == 66
    assert "app" not in machine.hostd("image", "ls").stdout
    machine.hostd("forget")
    top = machine.state_dir / "layers" / sha(TOP)[7:]
    assert top.is_dir()
    pruned = json.loads(machine.hostd("image", "prune", "--json").stdout)
    assert pruned["layers"] == 1
    assert pruned["freed_bytes"] > len(TOP)
    assert not top.exists()
    assert machine.hostd("run", "--image", "base", "--", "/bin/true").returncode == 0
