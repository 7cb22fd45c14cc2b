"""The pinned npm packages, and their installation."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from rootfs.build import npm, python_layers, recipes
from rootfs.errors import ImageBuildFailed
from tests.hostd.stand_in import write_script
from tests.support.npm import TOOLS_PROJECT_DIR, assets_dir


@pytest.mark.parametrize("project_dir", [npm.ASSETS_PROJECT_DIR, TOOLS_PROJECT_DIR])
def test_every_package_has_a_hash_and_names_no_registry(project_dir: Path) -> None:
    packages = json.loads((project_dir / "package-lock.json").read_text())["packages"]
    for name in packages.keys() - {""}:
        assert packages[name]["integrity"].startswith("sha512-"), name
        assert "resolved" not in packages[name], "pass --omit-lockfile-registry-resolved to npm"


@pytest.mark.slow
def test_host_without_npm_gets_the_same_assets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected_script = (assets_dir() / "htmx.org/dist/htmx.min.js").read_bytes()
    monkeypatch.setenv("PATH", str(tmp_path))
    assert ("opt/hostd/assets/htmx.org/dist/htmx.min.js", expected_script, 0o644) in npm.asset_files(tmp_path)


def test_package_with_another_hash_is_refused(tmp_path: Path) -> None:
    lock_file = shutil.copytree(npm.ASSETS_PROJECT_DIR, tmp_path / "project") / "package-lock.json"
    lock = json.loads(lock_file.read_text())
    lock["packages"]["node_modules/uplot"]["integrity"] = f"sha512-{'A' * 86}=="
    lock_file.write_text(json.dumps(lock))
    with pytest.raises(ImageBuildFailed, match="EINTEGRITY"):
        npm.install(lock_file.parent, tmp_path)


def test_package_of_a_recipe_is_extracted_only_if_it_has_the_pinned_hash(tmp_path: Path) -> None:
    (package,) = [package for package in recipes.load()["stack"].npm_packages if package.name == "corepack"]
    modes = {name: mode for name, _, mode in npm.package_files([package], tmp_path)}
    assert modes["usr/local/lib/node_modules/corepack/dist/corepack.js"] == 0o755
    assert "usr/local/bin/corepack" in modes
    with pytest.raises(ImageBuildFailed, match="does not have the hash"):
        npm.package_files([replace(package, integrity=f"sha512-{'A' * 86}==")], tmp_path)


def test_stack_has_the_same_node_22_on_both_architectures() -> None:
    stack = recipes.load()["stack"]
    (x64,) = [package for package in stack.npm_packages_for("x86_64") if package.machine]
    (arm64,) = [package for package in stack.npm_packages_for("aarch64") if package.machine]
    assert (x64.version, x64.files) == (arm64.version, arm64.files)
    assert x64.version.startswith("22.")


def test_assets_are_the_files_that_npm_installs_without_running_scripts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = f"""
        set -e
        case $(pwd -P) in {tmp_path.resolve()}/*) ;; *) echo "npm runs in $PWD" >&2; exit 1;; esac
        cmp package.json {npm.ASSETS_PROJECT_DIR}/package.json
        cmp package-lock.json {npm.ASSETS_PROJECT_DIR}/package-lock.json
        echo "$@" >{tmp_path}/arguments
        mkdir -p node_modules/chart/dist
        cd node_modules
        for name in .package-lock.json chart/LICENSE chart/dist/a.js chart/dist/a.js.map chart/dist/a.d.ts; do
            printf %s $name >$name
        done
    """
    write_script(tmp_path / "bin/npm", script)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    assert sorted(npm.asset_files(tmp_path)) == [
        ("opt/hostd/assets/chart/LICENSE", b"chart/LICENSE", 0o644),
        ("opt/hostd/assets/chart/dist/a.js", b"chart/dist/a.js", 0o644),
    ]
    command, *options = (tmp_path / "arguments").read_text().split()
    assert command == "ci"
    assert "--ignore-scripts" in options


@pytest.mark.parametrize("name", ["package.json", "package-lock.json"])
def test_cache_key_changes_with_each_project_file(tmp_path: Path, name: str) -> None:
    project_dir = shutil.copytree(npm.ASSETS_PROJECT_DIR, tmp_path / "project")
    assert npm.project_key(project_dir) == npm.project_key(npm.ASSETS_PROJECT_DIR)
    (project_dir / name).write_text("{}")
    assert npm.project_key(project_dir) != npm.project_key(npm.ASSETS_PROJECT_DIR)


def test_host_without_npm_runs_the_downloaded_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = [("usr/local/lib/cli", b"#!/bin/sh\necho $1 >node_modules", 0o755), ("usr/local/bin/npm", "../lib/cli", 0)]
    monkeypatch.setattr(python_layers, "wheel_files", lambda wheel, _: files if "node" in wheel.requirement else [])
    monkeypatch.setenv("PATH", str(tmp_path))
    assert npm.install(npm.ASSETS_PROJECT_DIR, tmp_path).read_text() == "ci\n"
