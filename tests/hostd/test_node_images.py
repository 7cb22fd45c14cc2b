"""Import an OCI image on a real node, run it, and delete it."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from rootfs.oci.store import ImageStore
from tests.rootfs.ociimages import (
    OCI_MEDIA_PREFIX,
    add_blob,
    encode_json,
    image_config,
    oci_layout,
    sha256_digest,
    write_layout,
)
from tests.rootfs.tars import directory, file, tar_of
from vagrant.lab.node import LabNode, node

pytestmark = pytest.mark.needs_root

TOP_LAYER = tar_of(
    directory("etc"),
    file("etc/passwd", b"root:x:0:0::/root:/bin/sh\napp:x:1001:1002::/srv/home:/bin/sh\n"),
    file("etc/group", b"root:x:0:\nstaff:x:50:\ncert:x:60:app\n"),
    directory("data", uid=1001),
    file("data/seed", b"from the image", uid=1001),
)


@pytest.fixture(scope="module")
def lab_node() -> Iterator[LabNode]:
    with node(7, has_discovery=False) as test_node:
        test_node.up()
        _import_app_image(test_node)
        yield test_node


def _import_app_image(lab_node: LabNode) -> None:
    """Import the image `base` with one additional layer as `app`."""
    store = ImageStore(lab_node.state_dir / "images")
    base = store.image("base")
    files: dict[str, bytes] = {}
    layers = [add_blob(files, store.read_blob(layer.digest), layer.media_type) for layer in base.layers]
    layers.append(add_blob(files, TOP_LAYER, OCI_MEDIA_PREFIX + "layer.v1.tar"))
    document = image_config(TOP_LAYER)
    document["rootfs"]["diff_ids"] = [*(layer.diff_id for layer in base.layers), sha256_digest(TOP_LAYER)]
    script = "id; pwd; echo $A $HOME; cat /data/seed; ls -A /var/new"
    document["config"] |= {"Entrypoint": ["/bin/sh", "-c"], "Cmd": [script], "Volumes": {"/data": {}, "/var/new/": {}}}
    manifest = {
        "schemaVersion": 2,
        "layers": layers,
        "config": add_blob(files, encode_json(document), OCI_MEDIA_PREFIX + "config.v1+json"),
    }
    layout_dir = write_layout(
        lab_node.directory / "layout",
        oci_layout(add_blob(files, encode_json(manifest), OCI_MEDIA_PREFIX + "manifest.v1+json"), files=files),
    )
    result = lab_node.hostd("image", "import", str(layout_dir), "--name", "app")
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("app sha256:")


def test_job_uses_the_image_configuration(lab_node: LabNode) -> None:
    result = lab_node.hostd("run", "--image", "app")
    assert result.returncode == 0, result.stderr
    identity = "uid=1001(app) gid=1002 groups=1002,60(cert)"
    assert result.stdout.splitlines() == [identity, "/srv", "1 /srv/home", "from the image"]
    assert "/data is deleted with the job" in result.stderr


def test_options_override_the_image_configuration(lab_node: LabNode) -> None:
    result = lab_node.hostd(
        "run", "--image", "app", "-u", "app:staff", "-w", "/data", "-e", "A=2", "--entrypoint", "/bin/sh",
        "--", "-c", "id -u; id -g; pwd; echo $A",
    )  # fmt: skip
    assert result.stdout.split() == ["1001", "50", "/data", "2"], result.stderr
    refusal = lab_node.hostd("run", "--image", "app", "-u", "no-such-user")
    assert refusal.returncode == 64
    assert "has no user" in refusal.stderr


def test_new_volume_gets_the_content_and_owner_of_the_image_directory(lab_node: LabNode) -> None:
    command = ["run", "--image", "app", "-v", "persistent:/data", "--", "cat /data/*; echo more > /data/mine"]
    assert lab_node.hostd(*command).stdout == "from the image"
    assert lab_node.hostd(*command).stdout == "more\nfrom the image"


@pytest.mark.parametrize("name", ["absent", "mnt"])
def test_new_empty_volume_belongs_to_the_user_of_the_job(lab_node: LabNode, name: str) -> None:
    script = f"touch /{name}/file && stat -c %u:%g /{name}"
    assert lab_node.hostd("run", "--image", "app", "-v", f"{name}:/{name}", "--", script).stdout == "1001:1002\n"


@pytest.mark.parametrize(
    ("program", "status"), [("/nosuch", 127), ("nosuch", 127), ("/etc/passwd", 126), ("/etc", 126)]
)
def test_exec_failure_has_the_exit_status_of_a_shell(lab_node: LabNode, program: str, status: int) -> None:
    result = lab_node.hostd("run", "--", program)
    assert (result.returncode, result.stderr[:12]) == (status, "hostd: exec:")


def test_working_directory_that_is_a_file_exits_126(lab_node: LabNode) -> None:
    result = lab_node.hostd("run", "-w", "/etc/passwd", "--", "true")
    assert (result.returncode, "working directory" in result.stderr) == (126, True)


def test_options_set_resource_limits(lab_node: LabNode) -> None:
    script = "df -m /dev/shm | tail -1; ulimit -n; hostname; grep CapBnd /proc/self/status"
    options = ["--shm", "96", "--open-files", "12345", "--hostname", "it", "--cap-add", "NET_RAW", "--cpus", "0.5"]
    result = lab_node.hostd("run", "--name", "limited", *options, "--", "/bin/sh", "-c", script)
    shm_line, open_files_max, hostname, capabilities = result.stdout.splitlines()
    assert (shm_line.split()[1], open_files_max, hostname) == ("96", "12345", "it")
    assert int(capabilities.split()[1], 16) & 1 << 13
    assert lab_node.job("limited").spec.resources.cpu_quota_millicores == 500
    assert lab_node.hostd("run", "--shm", "much", "--", "true").returncode == 64


def test_image_can_be_removed_only_when_unused(lab_node: LabNode) -> None:
    lab_node.hostd("image", "prune")  # start without unused layers from earlier image builds
    run_result = lab_node.hostd("run", "--image", "app", "-d", "--name", "sleeper", "--", "sleep 600")
    assert run_result.returncode == 0, run_result.stderr
    assert lab_node.job("sleeper").spec.stop_signal == 3
    assert lab_node.job("sleeper").spec.labels == {"image.a": "b"}
    refusal = lab_node.hostd("image", "rm", "app")
    assert (refusal.returncode, "in use by sleeper" in refusal.stderr) == (75, True), refusal.stderr
    lab_node.stop("sleeper")
    assert lab_node.hostd("image", "rm", "app").returncode == 0
    assert lab_node.hostd("image", "rm", "app").returncode == 66
    assert "app" not in lab_node.hostd("image", "ls").stdout
    lab_node.hostd("prune")
    top_layer_dir = lab_node.state_dir / "layers" / sha256_digest(TOP_LAYER)[7:]
    assert top_layer_dir.is_dir()
    prune_report = json.loads(lab_node.hostd("image", "prune", "--json").stdout)
    assert prune_report["layer_count"] == 1
    assert prune_report["freed_bytes"] > len(TOP_LAYER)
    assert not top_layer_dir.exists()
    assert lab_node.hostd("run", "--image", "base", "--", "/bin/true").returncode == 0
