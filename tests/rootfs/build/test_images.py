"""Tests for building the platform's images. The slow ones fill the shared cache, which takes about two minutes."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from rootfs.build import images, layer_tar
from rootfs.build.guides import guides_dir
from rootfs.build.images import CACHE_DIR, build_images
from rootfs.build.python_layers import JOB_CODE_PATHS
from rootfs.errors import ImageBuildFailed, ImageMissing, OutOfSpace
from rootfs.layers.unpack import unpack
from rootfs.oci.store import ImageStore
from rootfs.types import StoredImageConfig, StoredLayer
from tests.support.time_zones import browser_time_zones

pytestmark = [pytest.mark.needs_root, pytest.mark.timeout(600)]


@pytest.fixture
def source_dir(tmp_path: Path) -> Path:
    """Copy the platform's packages, so that editing a file during the test cannot change the result."""
    for package in {name.partition("/")[0] for name in JOB_CODE_PATHS}:
        source = Path(images.__file__).resolve().parents[2] / package
        shutil.copytree(source, tmp_path / "code" / package, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copytree(guides_dir(), tmp_path / "code/docs")
    return tmp_path / "code"


def cache_mounts() -> list[str]:
    """Return the mounts under the build cache, ignoring those of concurrent tests."""
    return [line for line in Path("/proc/mounts").read_text().splitlines() if str(CACHE_DIR) in line]


@pytest.mark.slow
def test_all_images_build_with_reproducible_digests(tmp_path: Path, source_dir: Path) -> None:
    mounts_before = cache_mounts()
    output: list[str] = []
    first_build = build_images(tmp_path / "images", CACHE_DIR, source_dir, progress=output.append)
    assert {image.name for image in first_build} == {"base", "system", "system-dashboard", "stack", "build"}
    assert ImageStore(tmp_path / "images").images() == tuple(sorted(first_build, key=lambda image: image.name))
    by_name = {image.name: image for image in first_build}
    assert by_name["stack"].layers[0] == by_name["system"].layers[0] == by_name["base"].layers[0]
    assert by_name["build"].layers[:-2] == by_name["stack"].layers
    assert by_name["build"].layers[-1] == by_name["system"].layers[-1]
    second_build = build_images(tmp_path / "again", CACHE_DIR, source_dir, progress=output.append)
    assert [image.digest for image in second_build] == [image.digest for image in first_build]
    assert cache_mounts() == mounts_before
    assert not list((CACHE_DIR / "tmp").glob(f"{os.getpid()}-*"))


def time_zone_check() -> str:
    """Return a command that fails unless the image's Python knows each browser's time zone."""
    names = " ".join(browser_time_zones())
    return f'python3 -c "import sys, zoneinfo; list(map(zoneinfo.ZoneInfo, sys.argv[1:]))" {names}'


LOCALE_CHECK = r'python3 -c "import locale; locale.setlocale(locale.LC_ALL, \"en_US.UTF-8\")"'


def run_in_overlay(layers: list[Path], tmp_path: Path, *script: str, env: dict[str, str]) -> str:
    """Run a script on an overlay of `layers` in a private mount namespace, and return its output."""
    for name in ("upper", "work", "root"):
        (tmp_path / name).mkdir(parents=True)
    lower = ":".join(str(path) for path in reversed(layers))
    root = tmp_path / "root"
    commands = [
        f"mount -t overlay overlay -o lowerdir={lower},upperdir={tmp_path}/upper,workdir={tmp_path}/work {root}"
    ]
    commands += [f"mount --rbind /dev {root}/dev", f"mount -t proc proc {root}/proc"]
    commands += [f"exec chroot {root} /bin/sh -ec '{' && '.join(script)}'"]
    result = subprocess.run(
        ["unshare", "--mount", "--pid", "--fork", "--ipc", "--net", "/bin/sh", "-ec", " && ".join(commands)],
        capture_output=True,
        text=True,
        check=False,
        env={"HOME": "/root", **env},
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def unpack_layers(store: ImageStore, layers: tuple[StoredLayer, ...], target_dir: Path) -> list[Path]:
    paths = []
    for layer in layers:
        path = target_dir / layer.digest[7:19]
        if not path.exists():
            path.mkdir(parents=True)
            unpack(store.blob(layer.digest), path, digest=layer.digest)
        paths.append(path)
    return paths


@pytest.mark.slow
def test_programs_in_the_stack_image_run(tmp_path: Path, source_dir: Path) -> None:
    image = build_images(tmp_path / "images", CACHE_DIR, source_dir, ["stack"], progress=lambda _: None)[-1]
    layers = unpack_layers(ImageStore(tmp_path / "images"), image.layers, tmp_path / "layers")
    script = ["node --version", "npm --version", "npx --version", "uv --version", "gcc --version | head -1"]
    script += ["python3 -m venv --without-pip /tmp/v", "git --version", "/usr/sbin/nginx -v 2>&1", "id -u nobody"]
    script += ["corepack --version", "test -f /usr/local/include/node/common.gypi"]
    script += [time_zone_check(), LOCALE_CHECK, "TZ=US/Eastern date -d @0 +%z | grep -qx -- -0500"]
    script += ["locale 2>&1 | head -1", "dpkg --audit", "stat -c %a /tmp", "node -p process.arch"]
    output = run_in_overlay(layers, tmp_path / "job", *script, env=image.config.env).splitlines()
    assert output[0] == "v22.24.0"
    assert output[-4:-1] == ["65534", "LANG=C.UTF-8", "1777"]
    assert list((layers[0] / "dev").iterdir()) == []
    assert not [path for path in (layers[0] / "usr/share/man").rglob("*") if not path.is_dir()]


@pytest.mark.slow
def test_previous_stack_layers_survive_a_rebuild(tmp_path: Path, source_dir: Path) -> None:
    store = ImageStore(tmp_path / "images")
    store.create()
    old_layer = StoredLayer(digest=store.add_blob(b"Debian 12"), size_bytes=9)
    store.set_image("stack", [old_layer], StoredImageConfig())
    for _ in range(2):
        build_images(store.path, CACHE_DIR, source_dir, ["stack"], progress=lambda _: None)
    assert old_layer not in store.image("stack").layers
    assert len(store.images()) == 3  # base, stack, and the previous stack
    store.remove_unused_blobs()
    assert store.has_blob(old_layer.digest)


ON_DEMAND_CHECKS = {
    "postgres": [
        "python3 -m patroni --version | grep -q 4.1.6",
        'python3 -c "import patroni.ctl, patroni.dcs.etcd3, patroni.ha, psycopg2"',
        "pgbackrest info --repo1-path=/tmp",
        "/usr/lib/postgresql/17/bin/initdb --no-sync --locale en_US.UTF-8 /tmp/data",
        "ls /usr/lib/postgresql/17/lib/pgextwlist.so /usr/lib/postgresql/17/lib/vector.so",
    ],
    "valkey": ["valkey-server --version", "valkey-cli --version", "restic version"],
    "mariadb": ["mariadbd --version", "mariadb-dump --version", "restic version", LOCALE_CHECK],
}


@pytest.mark.parametrize("name", ON_DEMAND_CHECKS)
@pytest.mark.slow
def test_on_demand_image_runs_as_nobody_and_has_no_generated_state(tmp_path: Path, name: str) -> None:
    image = build_images(tmp_path / "images", names=[name], progress=lambda _: None)[-1]
    layers = unpack_layers(ImageStore(tmp_path / "images"), image.layers, tmp_path / "layers")
    script = [f"setpriv --reuid 65534 --regid 65534 --clear-groups {command}" for command in ON_DEMAND_CHECKS[name]]
    if name == "postgres":  # Root could write missing bytecode, which would show in the upper directory.
        script += ON_DEMAND_CHECKS[name][:2]
    run_in_overlay(layers, tmp_path / "job", *script, env=image.config.env)
    assert list((tmp_path / "job/upper").rglob("*.pyc")) == []
    for pattern in ("etc/ssl/*/*", "etc/postgresql/*", "var/lib/postgresql/*", "var/lib/mysql/*", "var/lib/mariadb/*"):
        assert list(layers[1].glob(pattern)) == []


@pytest.mark.slow
def test_replaced_on_demand_image_keeps_its_layers(tmp_path: Path) -> None:
    store = ImageStore(tmp_path / "images")
    store.create()
    old_layer = StoredLayer(digest=store.add_blob(b"restic 0.14"), size_bytes=11)
    store.set_image("restic", [old_layer], StoredImageConfig())
    build_images(store.path, names=["restic"], progress=lambda _: None)
    assert old_layer not in store.image("restic").layers
    store.remove_unused_blobs()
    assert store.has_blob(old_layer.digest)


@pytest.mark.slow
def test_daemons_can_be_imported_in_the_system_image(tmp_path: Path, source_dir: Path) -> None:
    image = build_images(tmp_path / "images", CACHE_DIR, source_dir, ["system"], progress=lambda _: None)[-1]
    layers = unpack_layers(ImageStore(tmp_path / "images"), image.layers, tmp_path / "layers")
    daemons = "controller.daemon, router.daemon, buildpack.receive.daemon, controller.blobstore.daemon"
    import_command = f'python3 -c "import {daemons}"'
    script = [import_command, "haproxy -v | head -1", "git --version", time_zone_check()]  # Schedules have time zones.
    output = run_in_overlay(layers, tmp_path / "job", *script, env=image.config.env).splitlines()
    assert output[0].startswith("HAProxy version 3.")
    assert list((tmp_path / "job/upper").rglob("*.pyc")) == []


@pytest.mark.slow
def test_changed_file_changes_only_the_code_layer(tmp_path: Path, source_dir: Path) -> None:
    first = build_images(tmp_path / "images", CACHE_DIR, source_dir, ["system"], progress=lambda _: None)[-1]
    (source_dir / "hostd/new.py").write_text("x = 1\n")  # no job imports it
    assert build_images(tmp_path / "images", CACHE_DIR, source_dir, ["system"], progress=lambda _: None)[-1] == first
    (source_dir / "controller/new.py").write_text("x = 1\n")
    second = build_images(tmp_path / "images", CACHE_DIR, source_dir, ["system"], progress=lambda _: None)[-1]
    assert first.layers[:-1] == second.layers[:-1]
    assert first.layers[-1] != second.layers[-1]


def test_unknown_image_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ImageMissing, match="nosuch"):
        build_images(tmp_path / "images", tmp_path / "cache", names=["nosuch"])


@pytest.mark.slow
def test_failed_bootstrap_reports_its_output_and_caches_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_bin = tmp_path / "bin"
    fake_bin.mkdir()
    (fake_bin / "mmdebstrap").write_text(
        "#!/bin/sh\necho 'I: running apt-get update...'\necho 'E: no archive' >&2\nexit 25\n"
    )
    (fake_bin / "mmdebstrap").chmod(0o755)
    monkeypatch.setenv("PATH", f"{fake_bin}:{os.environ['PATH']}")
    output: list[str] = []
    with pytest.raises(ImageBuildFailed, match="E: no archive"):
        build_images(tmp_path / "images", tmp_path / "cache", names=["base"], progress=output.append)
    assert "0/1 base: running apt-get update..." in output
    assert sorted(path.name for path in (tmp_path / "cache").iterdir()) == [".lock"]


def test_low_disk_space_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(images, "_FREE_MIN_BYTES", 2**60)
    with pytest.raises(OutOfSpace, match="GiB free"):
        build_images(tmp_path / "images", tmp_path / "cache", names=["base"], progress=lambda _: None)


def test_prune_evicts_the_oldest_unused_layers_of_each_kind(tmp_path: Path) -> None:
    with images.BuildCache.open(tmp_path, lambda _: None) as cache:
        for number in range(12):
            layer = cache.put(f"code-{number}", lambda target: layer_tar.pack_files([], target))
            os.utime(tmp_path / f"code-{number}.json", (number, number))
        cache.put("base-1", lambda target: layer_tar.pack_files([], target))
        cache.used_keys.add("code-0")
        cache.prune()
        assert cache.get("code-0") == cache.get("code-11") == cache.get("base-1") == layer
        assert len(list(tmp_path.glob("code-*.json"))) == len(list(tmp_path.glob("code-*.tar.zst"))) == 9
        cache.file("base-1").write_bytes(b"torn")
        assert cache.get("base-1") is None


def test_prune_tolerates_a_file_that_vanishes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tree = tmp_path / "trees/old-boot/layer"
    tree.mkdir(parents=True)
    (tree / "file").touch()
    unlink = os.unlink

    def unlink_after_another_process(path: str, *, dir_fd: int) -> None:
        unlink(path, dir_fd=dir_fd)
        unlink(path, dir_fd=dir_fd)

    monkeypatch.setattr(os, "unlink", unlink_after_another_process)
    images.BuildCache(tmp_path, tmp_path, print).prune()
    assert not tree.exists()


def test_build_waits_for_a_layer_that_another_build_has_locked(tmp_path: Path) -> None:
    script = (
        "import sys; from functools import partial; from pathlib import Path\n"
        "from rootfs.build.images import BuildCache\n"
        "report = partial(print, flush=True)\n"
        f"with BuildCache.open(Path({str(tmp_path)!r}), report) as cache, cache.lock('code-1'):\n"
        "    report('locked'); sys.stdin.read()"
    )
    command = [sys.executable, "-c", script]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as first,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as second,
    ):
        streams = [(process, process.stdout) for process in (first, second)]
        assert all(stream is not None for _, stream in streams)
        output = {process.pid: stream.readline() for process, stream in streams if stream is not None}
        assert sorted(output.values()) == ["code: waiting for another build of this layer\n", "locked\n"]
        holder, waiter = (first, second) if output[first.pid] == "locked\n" else (second, first)
        holder.communicate("", timeout=20)
        assert waiter.communicate("", timeout=20)[0] == "locked\n"
