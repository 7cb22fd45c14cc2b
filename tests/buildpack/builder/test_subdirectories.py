"""Apps in a subdirectory of their repository (`APP_BASE`)."""

from __future__ import annotations

import json
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from buildpack.builder import launcher, source
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import pythondeps
from buildpack.receive import daemon
from buildpack.receive.repositories import Repositories
from controller.model.releases import Release
from discovery.kit import activator
from tests.buildpack.conftest import Git, GitTestCluster, GitTestServer


def _create_files(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("{}")


def _remaining_files(root: Path) -> list[str]:
    return sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())


def test_files_outside_app_directory_are_removed(tmp_path: Path) -> None:
    _create_files(tmp_path, "package-lock.json", "README", "apps/api/main.py", "apps/web/index.html")
    source.select_subdirectory(tmp_path, "apps/api")
    assert _remaining_files(tmp_path) == ["apps/api/main.py"]
    launcher.install(tmp_path, {"web": "pwd; echo $HOME"}, "apps/api")
    result = subprocess.run([tmp_path / ".hostd" / "start", "web"], capture_output=True, text=True, check=True)
    assert result.stdout.split() == [f"{tmp_path}/apps/api"] * 2


@pytest.mark.parametrize("manifest", ['{"workspaces": ["apps/*"]}', "{}"])
def test_all_workspace_files_are_preserved(tmp_path: Path, manifest: str) -> None:
    names = ["apps/api/package.json", "apps/ui/package.json", "package.json", "yarn.lock"]
    _create_files(tmp_path, *names)
    (tmp_path / "package.json").write_text(manifest)
    source.select_subdirectory(tmp_path, "apps/api")
    assert _remaining_files(tmp_path) == (names if "workspaces" in manifest else names[:1])


@pytest.mark.parametrize(
    ("settings", "own_file", "is_member"),
    [
        ('members = ["apps/*"]', "main.py", True),
        ('members = ["apps/*"]', "requirements.txt", False),
        ('members = ["apps/*"]\nexclude = ["apps/api"]', "main.py", False),
        ('members = ["libs/*"]', "main.py", False),
    ],
)
def test_member_of_a_uv_workspace_keeps_its_siblings_and_lock_file(
    tmp_path: Path, settings: str, own_file: str, is_member: bool
) -> None:
    _create_files(tmp_path, "uv.lock", "apps/lib/pyproject.toml", f"apps/api/{own_file}")
    (tmp_path / "pyproject.toml").write_text(f"[tool.uv.workspace]\n{settings}")
    (tmp_path / "apps/api/pyproject.toml").write_text("[project]")
    source.select_subdirectory(tmp_path, "apps/api")
    assert (tmp_path / "apps/lib").exists() == is_member
    assert ("uv.lock" in pythondeps.dependency_files(tmp_path / "apps/api")) == is_member


async def test_only_workspace_dependencies_trigger_rebuild(tmp_path: Path) -> None:
    git = Git(tmp_path / "work")
    dependencies = {"api": ["shared"], "shared": ["tiny"], "tiny": [], "web": ["shared", "api"], "root": []}
    manifests = {
        name: json.dumps({"name": name, "dependencies": dict.fromkeys(dependencies[name], "1")})
        for name in dependencies
    }
    manifests["root"] = json.dumps({"name": "root", "workspaces": ["*"]})
    files = {f"{name}/package.json".removeprefix("root/"): text for name, text in manifests.items()}
    await git.commit(files | {"yarn.lock": ""})
    copy = tmp_path / "copy"
    shutil.copytree(git.directory, copy)
    paths = source.select_subdirectory(copy, "api")
    repositories = Repositories(tmp_path, tmp_path, reserve_bytes=0)
    for changed_file, is_app_unchanged in (
        ("web/x", True),
        ("tiny/x", False),
        ("tsconfig.json", False),
        ("api/x", False),
    ):
        old = (await git("rev-parse", "HEAD")).text.strip()
        await git.commit({changed_file: "1"})
        new = (await git("rev-parse", "HEAD")).text.strip()
        assert await repositories.have_same_files(git.directory, old, new, paths, {}) is is_app_unchanged, changed_file


@pytest.mark.parametrize("directory", ["nosuch", "../..", "file", "link"])
def test_invalid_app_base_is_refused(tmp_path: Path, directory: str) -> None:
    _create_files(tmp_path, "file", "real/file")
    (tmp_path / "link").symlink_to("real")
    with pytest.raises(BuildError, match="APP_BASE"):
        source.check_subdirectory(tmp_path, directory)


async def test_unchanged_source_is_rebuilt_only_with_rebuild_option(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    outputs = []
    for options in ((), (), ("-o", "rebuild")):
        await git.commit({"index.html": "1"})
        result = await git("push", *options, server.url("example"), "master")
        assert result.status == 0, result.text
        outputs.append(result.text)
    assert ["Application deployed" in text for text in outputs] == [True, False, True]
    assert "git push -o rebuild flynn master" in outputs[1]


async def test_unchanged_source_is_rebuilt_after_platform_update(
    server: GitTestServer, cluster: GitTestCluster, tmp_path: Path
) -> None:
    server.controller.add_app("example")
    old_settings = cluster.settings(f"http://127.0.0.1:{server.blobstore_port}", tmp_path / "updated")
    updated_settings = replace(old_settings, build=replace(old_settings.build, stack_artifact="newer"))
    git = server.git()
    async with daemon.running(updated_settings, activator.listen("127.0.0.1", 0)) as port:
        for target in (server, replace(server, port=port)):
            await git.commit({"index.html": "1"})
            result = await git("push", target.url("example"), "master")
            assert "Application deployed" in result.text, result.text


async def test_push_that_does_not_affect_app_skips_build(server: GitTestServer) -> None:
    app = server.controller.add_app("example")
    environment = {"APP_BASE": "/site/"}
    server.controller.current_releases[app.id] = Release(
        id="r", app_id=app.id, number=1, artifact_ids=(), env=environment
    )
    git = server.git()

    async def push(files: dict[str, str]) -> str:
        await git.commit(files)
        result = await git("push", server.url("example"), "master")
        assert result.status == 0, result.text
        return result.text

    assert "Building subdirectory site" in await push({"site/index.html": "1", "other/file": "1"})
    job_count = len(server.controller.jobs)
    assert "No changes affect this app, keeping the current release" in await push({"other/file": "2"})
    assert len(server.controller.jobs) == job_count
    assert "Application deployed" in await push({"site/index.html": "2"})
    current = server.controller.current_releases[app.id]
    server.controller.current_releases[app.id] = msgspec.structs.replace(
        current, env=environment | {"BUILT_WITH": "this"}
    )
    assert "Application deployed" in await push({"other/file": "3"})


async def test_workspace_with_many_packages_is_accepted(server: GitTestServer) -> None:
    app = server.controller.add_app("example")
    environment = {"APP_BASE": "site", "BUILDPACK_URL": "static"}
    server.controller.current_releases[app.id] = Release(
        id="r", app_id=app.id, number=1, artifact_ids=(), env=environment
    )
    other_packages = {f"packages/{'long' * 10}-{number}/package.json": "{}" for number in range(100)}
    root = {"package.json": '{"workspaces": ["*"]}', "yarn.lock": ""}
    git = server.git()
    await git.commit({"site/package.json": "{}", "site/index.html": "1", **root, **other_packages})
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text


def test_only_the_build_context_is_kept(tmp_path: Path) -> None:
    _create_files(tmp_path, "README", "api/api/main.py", "api/Dockerfile", "web/index.html")
    (tmp_path / "link").symlink_to("api")
    source.keep_only(tmp_path, "link")
    assert _remaining_files(tmp_path) == ["Dockerfile", "api/main.py"]


@pytest.mark.parametrize("directory", ["absolute", "relative", "..", "../../outside", "file", "missing"])
def test_build_context_must_be_a_directory_of_the_repository(tmp_path: Path, directory: str) -> None:
    _create_files(tmp_path, "app/file", "outside/secret")
    (tmp_path / "app/absolute").symlink_to(tmp_path / "outside")
    (tmp_path / "app/relative").symlink_to("../../outside")  # `keep_only` first moves the link one level down.
    with pytest.raises(BuildError, match="not a directory of the repository"):
        source.keep_only(tmp_path / "app", directory)
    assert (tmp_path / "outside/secret").exists()
