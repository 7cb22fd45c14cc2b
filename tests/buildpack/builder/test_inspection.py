"""The inspection finds what keeps a built app from running on a newer runtime. All files are real."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from buildpack.builder import context, inspection, shared

VERSIONS = {"node": ("24.11.0", "24.24.0"), "python": ("3.12.8", "3.12.15")}


@dataclass
class InspectedSlug:
    """A slug in `app`, with the directories of the `old` and the `new` runtime."""

    app: Path
    old: Path
    new: Path

    def findings(self, name: str, version_range: str = "") -> dict[str, Any]:
        record = {"prefix": str(self.new), "range": version_range}
        context.write(self.app / shared.RECORDS_DIR / f"{name}.json", json.dumps(record))
        swap = inspection.RuntimeSwap(name, *VERSIONS[name], str(self.new), str(self.old))
        return inspection.findings([swap], context.BuildContext(self.app, self.app, {}, os.environ))

    def obstacle(self, name: str, version_range: str = "") -> str:
        return str(self.findings(name, version_range)["obstacles"].get(name, ""))


@pytest.fixture
def slug(tmp_path: Path) -> InspectedSlug:
    slug = InspectedSlug(tmp_path / "app", tmp_path / "old", tmp_path / "new")
    context.write(slug.new / "bin/python3", "")
    (slug.app / ".hostd/python/bin").mkdir(parents=True)
    (slug.app / ".hostd/python/bin/python").symlink_to(slug.new / "bin/python3")
    (slug.app / context.CONDA_PYTHON_DIR).symlink_to(slug.new)
    return slug


def compile_library(path: Path, source: str, *options: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    command = ["cc", "-shared", "-fPIC", "-o", str(path), "-xc", "-", *options]
    subprocess.run(command, input=source, text=True, check=True)


@pytest.mark.parametrize(
    ("name", "allowing", "refusing"),
    [("node", "^24.1", "24.11.0"), ("node", "", "~24.11"), ("python", "3.12", "3.12.8"), ("python", ">=3", "<3.12.9")],
)
def test_new_version_must_be_in_the_declared_range(
    slug: InspectedSlug, name: str, allowing: str, refusing: str
) -> None:
    assert slug.findings(name, allowing) == {"obstacles": {}, "embedded": []}
    assert f"asks for version {refusing};" in slug.obstacle(name, refusing)


def test_pins_in_package_json_count_unless_the_build_has_already_overridden_them(slug: InspectedSlug) -> None:
    def obstacle_with(package: object) -> str:
        context.write(slug.app / "web/package.json", json.dumps(package))
        return slug.obstacle("node", "24")

    (slug.app / "web").mkdir()
    (slug.app / "web/.hostd").symlink_to("../.hostd")
    assert "engines.node" in obstacle_with({"engines": {"node": "24.11.0"}})
    assert "devEngines.runtime" in obstacle_with({"devEngines": {"runtime": {"name": "node", "version": "24.11.0"}}})
    assert not obstacle_with({"engines": {"node": "18.x"}})


def test_node_dependency_is_found_even_as_a_dead_link(slug: InspectedSlug) -> None:
    (slug.app / "node_modules/.bin").mkdir(parents=True)
    (slug.app / "node_modules/.bin/node").symlink_to("/cache/pnpm/node")
    assert "node_modules/.bin/node" in slug.obstacle("node")
    assert not slug.obstacle("python")


def test_virtual_environment_with_copies_is_found(slug: InspectedSlug) -> None:
    command = [sys.executable, "-m", "venv", "--clear", "--copies", "--without-pip", str(slug.app / ".hostd/python")]
    subprocess.run(command, check=True)
    assert "not a link to the runtime" in slug.obstacle("python")


@pytest.mark.parametrize(("name", "symbol"), [("node", "napi_create_object"), ("python", "Py_Initialize")])
def test_copy_of_the_runtime_is_told_from_an_extension(slug: InspectedSlug, name: str, symbol: str) -> None:
    compile_library(slug.app / "extension.so", f"void {symbol}(void); void use(void) {{ {symbol}(); }}")
    assert not slug.obstacle(name)
    compile_library(slug.app / "vendor/engine", f"void {symbol}(void) {{}}")
    assert f"own copy in {slug.app}/vendor/engine" in slug.obstacle(name)


def test_files_for_one_version_of_v8_are_found(slug: InspectedSlug) -> None:
    (slug.app / "main.js").write_text("globalThis.ready = true")
    subprocess.run(["node", "--snapshot-blob", "start.bin", "--build-snapshot", "main.js"], cwd=slug.app, check=True)
    assert "start.bin was compiled for one version of V8" in slug.obstacle("node")
    (slug.app / "start.bin").unlink()
    (slug.app / "main.jsc").write_bytes(b"bytecode")
    assert "main.jsc" in slug.obstacle("node")


def test_library_that_only_the_old_runtime_has_is_found(slug: InspectedSlug) -> None:
    library = slug.old / "lib/libgone.so.1"
    compile_library(library, "void gone(void) {}", "-Wl,-soname,libgone.so.1")
    compile_library(slug.app / "extension.so", "void gone(void); void use(void) { gone(); }", "-xnone", str(library))
    assert "extension.so needs libgone.so.1" in slug.obstacle("python")
    library.unlink()  # The extension did not load before the move either.
    assert not slug.obstacle("python")


def test_runtimes_inside_an_old_slug_are_named(tmp_path: Path) -> None:
    compile_library(tmp_path / ".hostd/node/bin/node", "")
    (tmp_path / context.CONDA_PYTHON_DIR).mkdir()
    findings = inspection.findings([], context.BuildContext(tmp_path, tmp_path, {}, os.environ))
    assert findings["embedded"] == ["node", "python"]
