"""An app that is one folder of a repository: `APP_BASE`."""

from __future__ import annotations

import json
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from buildpack.builder import launcher, source
from buildpack.builder.errors import BuildRefused
from buildpack.receive import activator
from buildpack.receive import daemon as receive
from buildpack.receive.repositories import Repositories
from controller.types import Release
from tests.buildpack.conftest import Cluster, Git, Server


def _files(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("{}")


def _left(root: Path) -> list[str]:
    return sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())


def test_only_the_apps_folder_is_left(tmp_path: Path) -> None:
    _files(tmp_path, "package-lock.json", "README", "apps/api/main.py", "apps/web/index.html")
    source.choose_folder(tmp_path, "apps/api")
    assert _left(tmp_path) == ["apps/api/main.py"]
    launcher.install(tmp_path, {"web": "pwd; echo $HOME"}, "apps/api")
    done = subprocess.run([tmp_path / ".hostd" / "start", "web"], capture_output=True, text=True, check=True)
    assert done.stdout.split() == [f"{tmp_path}/apps/api"] * 2


@pytest.mark.parametrize("manifest", ['{"workspaces": ["apps/*"]}', "{}"])
def test_a_workspace_stays_whole(tmp_path: Path, manifest: str) -> None:
    names = ["apps/api/package.json", "apps/ui/package.json", "package.json", "yarn.lock"]
    _files(tmp_path, *names)
    (tmp_path / "package.json").write_text(manifest)
    source.choose_folder(tmp_path, "apps/api")
    assert _left(tmp_path) == (names if "workspaces" in manifest else names[:1])


async def test_of_a_workspace_matters_what_the_app_needs(tmp_path: Path) -> None:
    git = Git(tmp_path / "work")
    needs = {"api": ["shared"], "shared": ["tiny"], "tiny": [], "web": ["shared", "api"], "root": []}
    manifests = {name: json.dumps({"name": name, "dependencies": dict.fromkeys(needs[name], "1")}) for name in needs}
    manifests["root"] = json.dumps({"name": "root", "workspaces": ["*"]})
    files = {f"{name}/package.json".removeprefix("root/"): text for name, text in manifests.items()}
    await git.commit(files | {"yarn.lock": ""})
    copy = tmp_path / "copy"
    shutil.copytree(git.folder, copy)
    paths = source.choose_folder(copy, "api")
    repositories = Repositories(tmp_path, tmp_path, reserve_bytes=0)
    for changed, is_same in (("web/x", True), ("tiny/x", False), ("tsconfig.json", False), ("api/x", False)):
        old = (await git("rev-parse", "HEAD")).text.strip()
        await git.commit({changed: "1"})
        new = (await git("rev-parse", "HEAD")).text.strip()
        assert await repositories.are_same(git.folder, old, new, paths, {}) is is_same, changed


@pytest.mark.parametrize("folder", ["nosuch", "../..", "file", "link"])
def test_what_is_no_folder_of_the_repository_is_refused(tmp_path: Path, folder: str) -> None:
    _files(tmp_path, "file", "real/file")
    (tmp_path / "link").symlink_to("real")
    with pytest.raises(BuildRefused, match="APP_BASE"):
        source.choose_folder(tmp_path, folder)


async def test_the_same_files_are_built_again_only_if_that_is_said(server: Server) -> None:
    server.controller.add_app("example")
    git = server.git()
    said = []
    for options in ((), (), ("-o", "rebuild")):
        await git.commit({"index.html": "1"})
        pushed = await git("push", *options, server.url("example"), "master")
        assert pushed.status == 0, pushed.text
        said.append(pushed.text)
    assert ["Application deployed" in text for text in said] == [True, False, True]
    assert "git push -o rebuild flynn master" in said[1]


async def test_the_same_files_are_built_again_after_an_update_of_the_platform(
    server: Server, cluster: Cluster, tmp_path: Path
) -> None:
    server.controller.add_app("example")
    old = cluster.settings(f"http://127.0.0.1:{server.blobstore_port}", tmp_path / "updated")
    updated = replace(old, build=replace(old.build, stack_artifact="newer"))
    git = server.git()
    async with receive.running(updated, activator.listen("127.0.0.1", 0)) as port:
        for each in (server, replace(server, port=port)):
            await git.commit({"index.html": "1"})
            pushed = await git("push", each.url("example"), "master")
            assert "Application deployed" in pushed.text, pushed.text


async def test_a_push_that_changes_nothing_of_the_app_builds_nothing(server: Server) -> None:
    app = server.controller.add_app("example")
    environment = {"APP_BASE": "/site/"}
    server.controller.current[app.id] = Release(id="r", app_id=app.id, number=1, artifact_ids=(), env=environment)
    git = server.git()

    async def push(files: dict[str, str]) -> str:
        await git.commit(files)
        pushed = await git("push", server.url("example"), "master")
        assert pushed.status == 0, pushed.text
        return pushed.text

    assert "Building the folder site" in await push({"site/index.html": "1", "other/file": "1"})
    count = len(server.controller.jobs)
    assert "Nothing changed that this app is built from: the running release stays" in await push({"other/file": "2"})
    assert len(server.controller.jobs) == count
    assert "Application deployed" in await push({"site/index.html": "2"})
    current = server.controller.current[app.id]
    server.controller.current[app.id] = msgspec.structs.replace(current, env=environment | {"BUILT_WITH": "this"})
    assert "Application deployed" in await push({"other/file": "3"})


async def test_a_workspace_of_many_packages_is_taken(server: Server) -> None:
    app = server.controller.add_app("example")
    environment = {"APP_BASE": "site", "BUILDPACK_URL": "static"}
    server.controller.current[app.id] = Release(id="r", app_id=app.id, number=1, artifact_ids=(), env=environment)
    others = {f"packages/{'long' * 10}-{number}/package.json": "{}" for number in range(100)}
    root = {"package.json": '{"workspaces": ["*"]}', "yarn.lock": ""}
    git = server.git()
    await git.commit({"site/package.json": "{}", "site/index.html": "1", **root, **others})
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
