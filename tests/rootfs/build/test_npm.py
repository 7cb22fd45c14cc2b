"""The pinned npm packages, installed by the real npm."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from rootfs.build import npm
from rootfs.errors import ImageBuildFailed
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
