"""Tests for the content of the `code`, `deps` and `tools` layers."""

import hashlib
import marshal
import subprocess
import sys
import zipfile
from importlib import metadata
from pathlib import Path

import grimp
import pytest

from rootfs.build import python_layers
from rootfs.build.recipes import Wheel
from rootfs.errors import ImageBuildFailed
from tests.rootfs.ociimages import write_layout
from tests.support.build_tools import FakeBuildTools

REPOSITORY = Path(python_layers.__file__).resolve().parents[2]


def test_code_layer_has_the_modules_that_jobs_import_and_no_bytecode() -> None:
    names = {name for name, _, _ in python_layers.code_files(REPOSITORY)}
    graph = grimp.build_graph("netns", "rootfs", "discovery", "hostd", "controller", "router", "buildpack")
    for package in ("controller", "router", "buildpack"):
        for module in graph.find_upstream_modules(package, as_package=True):
            path = module.replace(".", "/")
            assert {f"opt/hostd/code/{path}.py", f"opt/hostd/code/{path}/__init__.py"} & names, module
    assert "opt/hostd/code/controller/admin/bootstrap/manifest.json" in names
    assert not any("__pycache__" in name or "/tests/" in name for name in names)
    assert "opt/hostd/code/hostd/daemon.py" not in names


def test_code_layer_has_every_library_that_the_builder_imports() -> None:
    packages = ("netns", "rootfs", "discovery", "hostd", "controller", "router", "buildpack")
    graph = grimp.build_graph(*packages, include_external_packages=True)
    graph.remove_import(importer="buildpack.builder.pull.conda", imported="rattler")  # uv runs this script with it.
    imported_packages = {
        module.split(".")[0] for module in graph.find_upstream_modules("buildpack.builder", as_package=True)
    }
    assert imported_packages - {*packages, *sys.stdlib_module_names} == {"packaging", "yaml"}
    names = {name for name, _, _ in python_layers.code_files(REPOSITORY)}
    assert "opt/hostd/deps/packaging/specifiers.py" in names


def test_builder_reads_yaml_with_only_the_code_layer(tmp_path: Path) -> None:
    for name, content, _ in python_layers.code_files(REPOSITORY):
        assert isinstance(content, bytes)
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    assert not list(tmp_path.rglob("*.so"))
    script = "from buildpack.builder.compile import parse_default_process_types as parse; print(parse(input()))"
    output = subprocess.check_output(
        [sys.executable, "-SPc", script],
        input=b"default_process_types: {web: run}",
        env={"PYTHONPATH": f"{tmp_path}/opt/hostd/code:{tmp_path}/opt/hostd/deps"},
    )
    assert output == b"{'web': 'run'}\n"


def test_directory_without_the_platform_packages_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ImageBuildFailed, match="buildpack"):
        python_layers.code_files(tmp_path)


def test_deps_include_runtime_but_not_test_dependencies() -> None:
    names = {distribution.name.lower() for distribution in python_layers.deps()}
    assert {"starlette", "uvicorn", "cryptography", "cffi", "msgspec"} <= names
    assert not names & {"pytest", "mypy", "hostd"}


def test_deps_layer_has_extension_modules_but_no_scripts() -> None:
    files = python_layers.deps_files(item for item in python_layers.deps() if item.name == "msgspec")
    assert any(name.endswith(".so") for name, _, _ in files)
    assert all(name.startswith("opt/hostd/deps/") and ".." not in name for name, _, _ in files)


@pytest.mark.needs_root
def test_bytecode_is_unchecked_reproducible_and_has_the_image_path() -> None:
    source = b"def f() -> set[str]:\n    return {'a', 'b', 'c'} & {'x'}\n"
    files: list[python_layers.LayerFile] = [("opt/x/m.py", source, 0o644), ("opt/x/bad.py", b"def (", 0o644)]
    first, second = python_layers.with_bytecode(files), python_layers.with_bytecode(files)
    assert first == second
    ((name, content, _),) = [item for item in first if item[0].endswith(".pyc")]
    assert name.startswith("opt/x/__pycache__/m.")
    assert isinstance(content, bytes)
    assert content[4:8] == b"\x01\x00\x00\x00"
    assert marshal.loads(content[16:]).co_filename == "/opt/x/m.py"


def test_hash_covers_names_contents_and_modes() -> None:
    base_files: list[python_layers.LayerFile] = [("a", b"1", 0o644), ("b", b"2", 0o644)]
    hashes = {
        python_layers.hash_files(base_files),
        python_layers.hash_files([("a", b"1", 0o755), base_files[1]]),
        python_layers.hash_files([("a", b"12", 0o644), ("b", b"", 0o644)]),
        python_layers.hash_files([("a", "1", 0o644), base_files[1]]),
    }
    assert len(hashes) == 4
    assert python_layers.hash_files(reversed(base_files)) == python_layers.hash_files(base_files)


@pytest.mark.slow
def test_missing_wheel_is_reported(tmp_path: Path) -> None:
    wheel = Wheel(requirement=f"{tmp_path}/nosuch-1-py3-none-any.whl", sha256=("0" * 64,), files={})
    with pytest.raises(ImageBuildFailed, match="nosuch"):
        python_layers.wheel_files(wheel, tmp_path)


@pytest.mark.slow
def test_wheel_with_wrong_hash_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "tool-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("tool", "#!/bin/sh\n")
        archive.writestr("tool-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tool\nVersion: 1\n")
        archive.writestr("tool-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("tool-1.dist-info/RECORD", "")
    correct_hash, wrong_hash = hashlib.sha256(path.read_bytes()).hexdigest(), "0" * 64
    files = {"tool": "usr/local/bin/tool"}
    valid_wheel = Wheel(requirement=str(path), sha256=(wrong_hash, correct_hash), files=files)
    assert python_layers.wheel_files(valid_wheel, tmp_path) == [("usr/local/bin/tool", b"#!/bin/sh\n", 0o755)]
    with pytest.raises(ImageBuildFailed, match=rf"Expected sha256 {wrong_hash}\n.*Got +{correct_hash}"):
        python_layers.wheel_files(Wheel(requirement=str(path), sha256=(wrong_hash,), files=files), tmp_path)


def test_recipe_selects_files_of_a_wheel_that_pip_verifies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with zipfile.ZipFile(tmp_path / "tool.whl", "w") as archive:
        for name, text in {"tool": "#!", "tool.txt": "", "lib/": "", "lib/a/b": "b"}.items():
            archive.writestr(name, text)
    tools = FakeBuildTools(tmp_path)
    script = f'cp {tmp_path}/tool.whl "${{5#--dest=}}"; cp "${{11}}" {tmp_path}/requirements'
    monkeypatch.setattr(sys, "executable", str(tools.add("python", script)))
    wheel = Wheel(requirement="a==1", sha256=("1", "2"), files={"tool": "bin/t", "lib/": "usr/"}, links={"bin/u": "t"})
    expected = [("bin/t", b"#!", 0o755), ("usr/a/b", b"b", 0o644), ("bin/u", "t", 0o777)]
    assert python_layers.wheel_files(wheel, tmp_path) == expected
    assert " --no-deps --only-binary=:all: --require-hashes " in tools.take_commands()[0]
    assert (tmp_path / "requirements").read_text() == "a==1 --hash=sha256:1 --hash=sha256:2"
    with pytest.raises(ImageBuildFailed, match="has no missing"):
        python_layers.wheel_files(Wheel(requirement="a", sha256=(), files={"missing": "a"}), tmp_path)
    tools.add("python", "echo offline >&2; exit 1")
    with pytest.raises(ImageBuildFailed, match="pip cannot download a==1:\n  offline"):
        python_layers.wheel_files(wheel, tmp_path)


def installed_distribution(site: Path, name: str, *files: str) -> metadata.Distribution:
    """Install empty files as a distribution, whose record also lists a missing file."""
    info = {"METADATA": f"Name: {name}", "RECORD": "".join(f"{file},,\n" for file in (*files, "missing.py"))}
    write_layout(site, {f"{name}.dist-info/{key}": text.encode() for key, text in info.items()})
    write_layout(site, dict.fromkeys(files, b""))
    return metadata.Distribution.at(site / f"{name}.dist-info")


def test_distribution_contributes_only_its_own_runtime_files(tmp_path: Path) -> None:
    distribution = installed_distribution(tmp_path / "site", "a", "a.py", "run", "a.c", "../script", f"{tmp_path}/b")
    (tmp_path / "site/run").chmod(0o700)
    assert python_layers.deps_files([distribution]) == [
        ("opt/hostd/deps/a.py", b"", 0o644),
        ("opt/hostd/deps/run", b"", 0o755),
    ]
    with pytest.raises(ImageBuildFailed, match="installed without its files"):
        python_layers.deps_files([installed_distribution(tmp_path, "empty", "README")])


def test_only_extension_modules_are_downloaded_for_another_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    local = [
        installed_distribution(tmp_path, "MsgSpec", "a.py", "old.so"),
        installed_distribution(tmp_path, "b", "b.py"),
    ]
    installed_distribution(tmp_path / "index", "msgspec", "new.so")
    (tmp_path / "usr/bin").mkdir(parents=True)
    (tmp_path / "usr/bin/python3").symlink_to("python3.99")
    tools = FakeBuildTools(tmp_path)
    script = f'for word; do case $word in --target=*) cp -r {tmp_path}/index/. "${{word#*=}}" ;; esac; done'
    monkeypatch.setattr(sys, "executable", str(tools.add("python", f'{script}; grep -q ^msgspec== "$word"')))
    files = python_layers.deps_files(python_layers.compatible_distributions(tmp_path, local, tmp_path))
    assert [Path(name).name for name, _, _ in files] == ["new.so", "b.py"]
    assert " --python-version=3.99 --platform=manylinux_2_17_" in tools.take_commands()[0]
