"""Image builds from small recipes on real overlays, with stand-ins for mmdebstrap and apt."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Callable
from functools import partial
from importlib import metadata
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import zstandard

from rootfs.build import patches, python_layers, recipes
from rootfs.build.images import build_images, cache_stored_packages
from rootfs.errors import ImageBuildFailed, OutOfSpace, StoreBusy
from rootfs.layers.stream import decompress
from rootfs.oci.store import ImageStore
from rootfs.prebuilt import PrebuiltManifest
from rootfs.types import DEBIAN_SUITE, StoredImage, StoredLayer
from tests.support.build_tools import FakeBuildTools

pytestmark = pytest.mark.needs_root

BuildImages = Callable[..., dict[str, StoredImage]]
RECIPES = {
    "base": 'packages = ["git", "zstd"]\nenv = {A = "1"}',
    "stack": 'extends = "base"\npackages = ["gcc"]\npost_install = "clean up"',
    "build": 'extends = "stack"\npackages = ["skopeo"]',
    "database": 'extends = "base"\npackages = ["server"]\nis_on_demand = true',
    "addon": 'extends = "database"\npackages = ["plugin"]\nis_on_demand = true\nis_in_release = false',
}
BOOTSTRAP_SCRIPT = f"""
for root; do [ -d "$root" ] && break; done; cd "$root" || exit
mkdir -p etc/apt/apt.conf.d usr/sbin usr/lib
printf 'ID=debian\\nVERSION_CODENAME={DEBIAN_SUITE}\\n' >usr/lib/os-release
"""
CHROOT_SCRIPT = """
[ "$3" = install ] && [ -x "$1/usr/sbin/policy-rc.d" ] || exit 0
echo "on $(cat "$1/top" 2>/dev/null)" >"$1/$5"; echo "$5" >"$1/top"
"""


@pytest.fixture
def tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeBuildTools:
    tools = FakeBuildTools(tmp_path)
    tools.add("mmdebstrap", f"{BOOTSTRAP_SCRIPT}echo base >top")
    tools.add("chroot", CHROOT_SCRIPT)
    tools.add("mount", '[ "$2" != overlay ] || exec /bin/mount "$@"', is_recorded=False)  # Never expose /dev.
    tools.add("apt-config", "echo 'Acquire::Retries \"3\";'", is_recorded=False)
    monkeypatch.setenv("PATH", tools.path)
    return tools


@pytest.fixture
def build(tmp_path: Path, tools: FakeBuildTools, monkeypatch: pytest.MonkeyPatch) -> BuildImages:
    (tmp_path / "recipes").mkdir()
    for name, text in RECIPES.items():
        (tmp_path / "recipes" / f"{name}.toml").write_text(f'description = ""\n{text}')
    monkeypatch.setattr(recipes, "load", partial(recipes.load, tmp_path / "recipes"))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4 * 2**30))

    def build(*names: str, cache: str = "cache", **options: Any) -> dict[str, StoredImage]:
        tools.take_commands()
        images = build_images(tmp_path / "store", tmp_path / cache, tmp_path, names, lambda _: None, **options)
        return {image.name: image for image in images}

    return build


def layer_files(root: Path, image: StoredImage) -> list[dict[str, str]]:
    """Return the text of the regular files in each layer's top directory, lowest layer first."""
    layers = []
    for layer in image.layers:
        blob = ImageStore(root / "store").read_blob(layer.digest)
        with tarfile.open(fileobj=BytesIO(zstandard.ZstdDecompressor().decompressobj().decompress(blob))) as tar:
            assert not any(name.endswith("policy-rc.d") for name in tar.getnames())
            files = {member.name: tar.extractfile(member) for member in tar if "/" not in member.name}
            layers.append({name: file.read().decode().strip() for name, file in files.items() if file})
    return layers


def test_each_package_layer_is_installed_on_its_ancestors_and_cached(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path
) -> None:
    images = build("build")
    bootstrap, *steps = tools.take_commands()
    assert "--include=git,zstd " in bootstrap
    assert f'--aptopt=Acquire::Retries "3" {DEBIAN_SUITE} ' in bootstrap
    expected_steps = ["apt-get update -qq", "apt-get install -qq gcc", "sh -euc clean up"]
    assert [step.split(maxsplit=2)[2] for step in steps[:3]] == expected_steps
    assert layer_files(tmp_path, images["build"]) == [
        {"top": "base"},
        {"top": "gcc", "gcc": "on base"},
        {"top": "skopeo", "skopeo": "on gcc"},
    ]
    assert (images["stack"].layers, images["build"].config.env) == (images["build"].layers[:2], {"A": "1"})
    assert (build("build"), tools.take_commands()) == (images, [])
    assert not (tmp_path / "cache/tmp").exists()


def test_new_layer_is_built_on_without_unpacking_it(build: BuildImages, tmp_path: Path) -> None:
    stack = build("stack", "database")["stack"]
    trees = {f"sha256:{tree.name}" for tree in tmp_path.glob("cache/trees/*/*")}
    assert trees == {layer.digest for layer in stack.layers}  # A tree for an on-demand child would mostly waste space.


def test_new_base_rebuilds_the_layers_above_it_and_the_previous_stack_is_preserved(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path
) -> None:
    old_stack = build("stack")["stack"]
    tools.add("mmdebstrap", f"{BOOTSTRAP_SCRIPT}echo newer >top")
    build("base", ignore_cache=True)
    for _ in range(2):
        assert layer_files(tmp_path, build("stack")["stack"])[1]["gcc"] == "on newer"
    preserved = [image.layers for image in ImageStore(tmp_path / "store").images() if "-" in image.name]
    assert preserved == [old_stack.layers]
    assert len(list(tmp_path.glob("cache/trees/*/*"))) == 2  # the new base and the new stack


def test_on_demand_image_is_built_on_the_stored_base_of_the_same_suite(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path
) -> None:
    base = build("base")["base"]
    tools.add("mmdebstrap", "exit 1")
    (image,) = build("database", cache="empty").values()
    assert (image.layers[0], layer_files(tmp_path, image)[1]["server"]) == (base.layers[0], "on base")
    with pytest.raises(ImageBuildFailed, match=f"the base image is Debian {DEBIAN_SUITE}, but .* is other"):
        build("database", suite="other")


@pytest.mark.parametrize("is_release", [False, True])
def test_stored_packages_replace_the_older_ones_in_the_cache(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_release: bool
) -> None:
    old = build("build")
    if is_release:
        layers = {f"{name}/packages": image.layers[-1] for name, image in old.items()}
        manifest = PrebuiltManifest(version="1", suite=DEBIAN_SUITE, layers=layers)
        monkeypatch.setattr("rootfs.build.images.read_manifest", lambda: manifest)
    tools.add("chroot", 'echo newer >"$1/top"')
    patched = build("build", cache="other-node", keep=["base"], ignore_cache=True)
    assert list(patched) == ["stack", "build"]
    assert patched["stack"] != old["stack"]
    cache_stored_packages(tmp_path / "store", tmp_path / "cache", list(old), suite=DEBIAN_SUITE)
    assert (build("build"), tools.take_commands()) == (old | patched, [])
    replaced = [image.layers for image in ImageStore(tmp_path / "store").images() if image.is_replaced]
    assert replaced == [old["stack"].layers]


def test_corrupt_cached_layer_is_evicted(build: BuildImages, tmp_path: Path) -> None:
    build("base")
    shutil.rmtree(tmp_path / "store")
    (file,) = tmp_path.glob("cache/base-*.tar.zst")
    file.write_bytes(bytes(file.stat().st_size))
    with pytest.raises(ImageBuildFailed, match="corrupt and was evicted"):
        build("base")
    shutil.rmtree(tmp_path / "cache/trees")
    assert layer_files(tmp_path, build("base")["base"]) == [{"top": "base"}]


@pytest.mark.parametrize(("script", "error"), [("", ImageBuildFailed), ("echo No space left", OutOfSpace)])
def test_failed_installation_stores_nothing(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path, script: str, error: type[Exception]
) -> None:
    tools.add("mmdebstrap", f"{script}\nexit 1")
    with pytest.raises(error, match="failed to install Debian packages"):
        build("base")
    assert (ImageStore(tmp_path / "store").images(), list(tmp_path.glob("cache/base-*"))) == ((), [])


def test_cache_that_cannot_hold_an_overlay_is_named(build: BuildImages, tools: FakeBuildTools) -> None:
    tools.add("mount", "echo 'mount: /cache/root: wrong fs type, bad option, bad superblock on overlay' >&2; exit 32")
    with pytest.raises(ImageBuildFailed) as raised:
        build("base")
    assert "cache_dir" in raised.value.hint


def test_extra_layers_are_rebuilt_only_when_their_inputs_change(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rebuild(version: int, **options: Any) -> list[str]:
        """Return the programs that a build runs. `compile` runs once for each layer with bytecode."""
        wheel = f'requirement = "a=={version}", sha256 = [], files = {{a = "usr/lib/python3/dist-packages/a.py"}}'
        recipe = (
            f'description = ""\nextends = "base"\nlayers = ["tools", "assets", "deps", "code"]\nwheels = [{{{wheel}}}]'
        )
        (tmp_path / "recipes/system.toml").write_text(recipe)
        layers = build("system", **options)["system"].layers[1:]
        for layer, name in zip(
            layers, ("dist-packages/a.py", "assets/a/b", "deps/iniconfig", "code/job.py"), strict=True
        ):
            assert name.encode() in decompress(BytesIO(ImageStore(tmp_path / "store").read_blob(layer.digest))).read()
        return sorted(command.split()[0] for command in tools.take_commands())

    def compile_bytecode(files: list[python_layers.LayerFile], tree: Path) -> list[python_layers.LayerFile]:
        subprocess.run([compiler, (tree / "top").read_text()], check=True)
        return files

    bootstrap = f"{BOOTSTRAP_SCRIPT}mkdir usr/bin; ln -s python{python_layers.PYTHON_VERSION} usr/bin/python3"
    tools.add("mmdebstrap", f"{bootstrap}; echo old >top", is_recorded=False)
    compiler = tools.add("compile")
    tools.add("npm", "mkdir -p node_modules/a; touch node_modules/a/b")
    with zipfile.ZipFile(tmp_path / "a.whl", "w") as archive:
        archive.writestr("a", "")
    monkeypatch.setattr(sys, "executable", str(tools.add("pip", f'cp {tmp_path}/a.whl "${{5#--dest=}}"')))
    monkeypatch.setattr(python_layers, "with_bytecode", compile_bytecode)  # The stand-in for Debian has no Python.
    monkeypatch.setattr(python_layers, "deps", lambda: [metadata.distribution("iniconfig")])
    monkeypatch.setattr(python_layers, "JOB_CODE_PATHS", ("job.py",))
    (tmp_path / "job.py").touch()
    assert rebuild(1) == ["compile"] * 3 + ["npm", "pip"]
    assert rebuild(2) == ["compile", "pip"]
    (tmp_path / "job.py").write_text("changed = True")
    assert rebuild(2) == ["compile"]
    tools.add("mmdebstrap", f"{bootstrap}; echo new >top", is_recorded=False)
    build("base", ignore_cache=True)
    assert rebuild(2) == ["compile"] * 3 + ["pip"]


def test_edited_guide_changes_only_its_own_layer(build: BuildImages, tmp_path: Path) -> None:
    def layers_with(text: str) -> tuple[StoredLayer, ...]:
        (tmp_path / "docs/a.md").write_text(text)
        return build("system")["system"].layers

    (tmp_path / "docs").mkdir()
    (tmp_path / "recipes/system.toml").write_text('description = ""\nextends = "base"\nlayers = ["guides"]')
    old_base, old_guides = layers_with("old")
    new_base, new_guides = layers_with("new")
    assert (new_base == old_base, new_guides == old_guides) == (True, False)
    content = decompress(BytesIO(ImageStore(tmp_path / "store").read_blob(new_guides.digest))).read()
    assert b"opt/hostd/guides/a.md" in content


def test_on_demand_image_gets_a_base_and_its_previous_version_is_preserved(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path
) -> None:
    def collect(line: str) -> None:
        lines.append(line)
        with pytest.raises(StoreBusy):
            store.remove_unused_blobs()

    store, lines = ImageStore(tmp_path / "store"), list[str]()
    _, old = build_images(store.path, tmp_path / "cache", tmp_path, ["database"], collect)
    assert "1/2 database: installing packages..." in lines
    tools.add("chroot", 'echo newer >"$1/top"')
    with (tmp_path / "recipes/database.toml").open("a") as recipe:
        recipe.write('\npost_install = "new"')
    assert list(build("base", "database")) == ["base", "database"]
    assert [image.layers for image in store.images() if "-" in image.name] == [old.layers]


def test_client_libraries_that_cannot_be_fetched_are_left_to_the_next_build(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def has_wheel() -> bool:
        blob = ImageStore(tmp_path / "store").read_blob(build("system")["system"].layers[-1].digest)
        return b"opt/hostd/client/a.whl" in decompress(BytesIO(blob)).read()

    (tmp_path / "recipes/system.toml").write_text('description = ""\nextends = "base"\nlayers = ["wheelhouse"]')
    build("base")
    monkeypatch.setattr(sys, "executable", str(tools.add("pip", "exit 1")))
    assert not has_wheel()
    (command,) = tools.take_commands()
    assert "--require-hashes" in command
    tools.add("pip", 'for option; do case $option in --dest=*) touch "${option#--dest=}/a.whl";; esac; done')
    assert has_wheel()
    assert has_wheel()
    assert tools.take_commands() == []


def test_cached_layers_need_no_archive(build: BuildImages, tools: FakeBuildTools) -> None:
    images = build("stack", mirror="http://a.invalid")
    assert f"deb http://a.invalid {DEBIAN_SUITE} main" in tools.take_commands()[0]
    for program in ("mmdebstrap", "apt-config"):
        tools.add(program, "exit 1")
    assert build("stack", mirror="default") == images


def test_release_uses_its_own_layers_until_they_are_rebuilt(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install_release(version: str) -> StoredImage:
        monkeypatch.setattr("rootfs.build.images.read_manifest", lambda: None)
        tools.add("mmdebstrap", f"{BOOTSTRAP_SCRIPT}echo {version} >top")
        stack = build("stack", cache=version)["stack"]
        layers = dict(zip(("base/packages", "stack/packages"), stack.layers, strict=True))
        manifest = PrebuiltManifest(version=version, suite=DEBIAN_SUITE, layers=layers)
        monkeypatch.setattr("rootfs.build.images.read_manifest", lambda: manifest)
        assert (build("stack")["stack"], tools.take_commands()) == (stack, [])
        return stack

    first_stack = install_release("1.0.0")
    tools.add("mmdebstrap", f"{BOOTSTRAP_SCRIPT}echo patched >top")
    assert build("stack", ignore_cache=True)["stack"] == build("stack")["stack"] != first_stack
    ImageStore(tmp_path / "store").remove_blob(install_release("1.0.1").layers[1].digest)
    with pytest.raises(ImageBuildFailed, match="does not have the release's layer stack/packages"):
        build("stack")


def test_image_that_a_release_omits_is_built_on_the_layers_of_that_release(
    build: BuildImages, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shipped = build("database", cache="elsewhere")["database"].layers
    layers = dict(zip(("base/packages", "database/packages"), shipped, strict=True))
    manifest = PrebuiltManifest(version="1", suite=DEBIAN_SUITE, layers=layers)
    monkeypatch.setattr("rootfs.build.images.read_manifest", lambda: manifest)
    addon = build("addon")["addon"]
    assert (addon.layers[:-1], layer_files(tmp_path, addon)[-1]["plugin"]) == (shipped, "on server")


def test_patching_an_on_demand_image_leaves_its_current_parent_unchanged(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, store = build("addon"), ImageStore(tmp_path / "store")
    tools.add("chroot", 'echo newer >"$1/top"')
    monkeypatch.setattr(patches, "_pending_upgrades", lambda *_: {"base": [], "database": [], "addon": ["plugin"]})
    patches.patch_images(store.path, tmp_path / "cache", list(old), lambda _: None, suite=DEBIAN_SUITE, mirror="")
    assert store.image("database").layers == old["database"].layers == store.image("addon").layers[:-1]
    assert store.image("addon").layers != old["addon"].layers


def test_only_a_release_needs_the_programs_from_conda_forge(
    build: BuildImages, tools: FakeBuildTools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = f'specs = {{{os.uname().machine} = "a"}}, programs = {{"bin/a" = "usr/bin/a"}}'
    recipe = f'description = ""\nextends = "base"\nlayers = ["tools"]\nconda_packages = [{{{package}}}]'
    (tmp_path / "recipes/system.toml").write_text(recipe)
    monkeypatch.setattr(sys, "executable", str(tools.add("pip", "exit 1")))
    assert "system" in build("system")
    with pytest.raises(ImageBuildFailed, match="py-rattler"):
        build("system", is_strict=True)
