"""What the key of the dependency layers covers, and how a build's files are divided among its layers."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from types import ModuleType

import pytest

from buildpack.builder import context, source
from buildpack.builder.dependencies import DependencyLayers
from buildpack.builder.errors import BuildError, DependenciesChanged
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.packs import java, nodejs, php, python, ruby
from buildpack.types import DEPENDENCY_LAYERS_MAX
from tests.buildpack.builder.conftest import new_build
from tests.support.build_tools import FakeBuildTools

MAX_BYTES = 2**30


@pytest.mark.parametrize(
    ("pack", "files", "changed_file"),
    [
        (python, {"requirements.txt": "shop\n-r a/b.txt # shop/", "a/b.txt": "--constraint=c\n-rb.txt"}, "a/c"),
        (python, {"requirements.txt": "-e ./lib[extra] ; os_name == 'posix'"}, "lib/a.py"),
        (python, {"requirements.txt": "a @ file:///${PROJECT_ROOT}/a.whl \\\n --hash=x"}, "a.whl"),
        (python, {"requirements.txt": "--find-links /app/wheels"}, "wheels/a.whl"),
        (python, {"requirements.txt": "./a", "a/pyproject.toml": "tool.uv.sources.b.path = '../b'"}, "b/b.py"),
        (python, {"uv.lock": 'source = { editable = "." }\nsource = { directory = "lib" }'}, "lib/a.py"),
        (python, {"poetry.lock": 'url = "lib"'}, "lib/a.py"),
        (python, {"Pipfile.lock": '{"path": "./lib"}'}, "lib/a.py"),
        (python, {"pyproject.toml": "project.dependencies = ['shop', 'a @ file:lib']"}, "lib/a.py"),
        (python, {"requirements.txt": "", "package.json": '{"scripts": {"build": ""}}'}, "yarn.lock"),
        (nodejs, {"package.json": '{"main": "./shop", "dependencies": {"a": "./lib"}}'}, "lib/a.js"),
        (nodejs, {"package.json": "{}", "pnpm-lock.yaml": "version: file:lib(b@1)"}, "lib/a.js"),
        (nodejs, {"package.json": "{}"}, "patches/a.patch"),
        (nodejs, {"package.json": "{}"}, "prisma/schema.prisma"),
        (nodejs, {"package.json": "{}"}, ".yarn/plugins/a.cjs"),
        (nodejs, {"package.json": "{}"}, ".nvmrc"),
        (nodejs, {"package.json": "{}"}, ".puppeteerrc.cjs"),
        (nodejs, {"package.json": "{}"}, "prisma.config.ts"),
        (ruby, {"Gemfile": "gem 'shop'\neval_gemfile 'more'", "more": "gem 'a', :path => 'lib'"}, "lib/a.rb"),
        (php, {"composer.json": json.dumps({"repositories": [{"url": "packages/*"}]})}, "packages/a/a.php"),
        (java, {}, "system.properties"),
    ],
)
def test_key_changes_with_an_input_but_not_with_the_apps_code(
    tools: FakeBuildTools, pack: ModuleType, files: dict[str, str], changed_file: str
) -> None:
    def key(version: int, code: str) -> object:
        ctx = new_build(tools, files | {changed_file: f"java.runtime.version={version}", "shop/code": code})
        return pack.install_inputs(ctx).key(ctx.app)

    assert key(21, "old") == key(21, "new") != key(25, "new")


@pytest.mark.parametrize(
    ("pack", "files"),
    [
        (python, {"requirements.txt": "-e ."}),
        (python, {"setup.py": ""}),
        (python, {"pyproject.toml": "project.dynamic = ['dependencies']"}),
        (ruby, {"Gemfile": "gemspec"}),
    ],
)
def test_app_that_is_its_own_dependency_gets_no_layer(
    tools: FakeBuildTools, pack: ModuleType, files: dict[str, str]
) -> None:
    assert pack.install_inputs(new_build(tools, files)) is None


def test_links_are_followed_within_the_source(tmp_path: Path) -> None:
    context.write(tmp_path / "real/file", "")
    for name, target in (("link", "real"), ("real/loop", "loop"), ("real/outside", "/etc")):
        (tmp_path / name).symlink_to(target)
    assert InstallInputs([tmp_path / "link"]).files(tmp_path) == {"link", "real/file", "real/loop", "real/outside"}


def first_build(ctx: context.BuildContext, install_script: str = "") -> DependencyLayers:
    def install() -> None:
        ctx.run(["sh", "-c", f"mkdir m; touch m/a m/b m/c; {install_script}"], "failed")

    layers = DependencyLayers(ctx, [], MAX_BYTES)
    layers.prepare(ctx.app, InstallInputs([ctx.app / "lock"]))
    layers.install(install)
    return layers


def next_build(ctx: context.BuildContext, first: DependencyLayers, files: dict[str, str]) -> DependencyLayers:
    work_dir = Path(ctx.environment["TMPDIR"])
    source.remove(ctx.app)
    for layer in sorted(work_dir.glob("dependencies-*.tar.zst")):
        subprocess.run(["tar", "-xf", layer, "-C", ctx.app.parent], check=True)
    for name, text in files.items():
        context.write(work_dir / "source" / name, text)
    layers = DependencyLayers(ctx, first.layers, MAX_BYTES)
    layers.prepare(work_dir / "source", InstallInputs([work_dir / "source/lock"]))
    layers.install(lambda: pytest.fail("installed again"))
    return layers


def files_in(layer: Path) -> set[str]:
    names = subprocess.check_output(["tar", "-tf", layer], text=True).split()
    return {name.removeprefix("app/") for name in names if not name.endswith("/") and ".hostd" not in name}


@pytest.mark.parametrize("is_reused", [False, True])
def test_slug_has_only_the_source_and_later_changes(tools: FakeBuildTools, is_reused: bool) -> None:
    files, slug = {"lock": "1", "code": ""}, tools.root / "slug"
    layers = first_build(ctx := new_build(tools, files))
    assert files_in(tools.root / "home/dependencies-0.tar.zst") == {"m/a", "m/b", "m/c"}
    layers = next_build(ctx, layers, files) if is_reused else layers
    assert (ctx.app / "lock").read_text() == "1"
    ctx.run(["sh", "-c", "echo >>m/a; rm m/b; touch m/new"], "failed")
    assert (len(layers.pack_slug(slug)), files_in(slug)) == (2, {"lock", "code", "m/a", "m/.wh.b", "m/new"})
    os.truncate(ctx.app / "code", MAX_BYTES - 2**19)
    with pytest.raises(BuildError, match="unpacked"):  # The limit applies to the layers together.
        layers.pack_slug(slug)


def test_many_files_are_divided_among_layers_that_the_next_build_reuses_together(tools: FakeBuildTools) -> None:
    ctx = new_build(tools, {"lock": "1"})
    first = first_build(ctx, "mkdir m/many; seq -f m/many/%g 9000 | xargs touch")
    names_by_layer = [files_in(layer) for layer in tools.root.glob("home/dependencies-*.tar.zst")]
    all_names = sorted(name for names in names_by_layer for name in names)
    assert all_names == sorted(["m/a", "m/b", "m/c", *(f"m/many/{number}" for number in range(1, 9001))])
    assert len(names_by_layer) == len(first.layers) == DEPENDENCY_LAYERS_MAX

    second = next_build(ctx, first, {"lock": "1"})
    (ctx.app / "m/many/7").unlink()
    assert second.pack_slug(tools.root / "slug")[:-1] == first.layers
    assert files_in(tools.root / "slug") == {"lock", "m/many/.wh.7"}


@pytest.mark.parametrize("files", [{"lock": "2"}, {"lock": "1", "m/a": "now committed"}])
def test_layers_are_refused_for_other_inputs_or_overlapping_files(tools: FakeBuildTools, files: dict[str, str]) -> None:
    layers = first_build(ctx := new_build(tools, {"lock": "1"}))
    with pytest.raises(DependenciesChanged):
        next_build(ctx, layers, files)


@pytest.mark.parametrize("script", ["echo >>code", "rm lock"])
def test_install_that_changes_the_source_is_not_reused(tools: FakeBuildTools, script: str) -> None:
    layers = first_build(new_build(tools, {"lock": "1", "code": ""}), script)
    assert (len(layers.pack_slug(tools.root / "slug")), "m/a" in files_in(tools.root / "slug")) == (1, True)


def test_dependencies_may_exceed_the_limit_if_the_build_removes_them(tools: FakeBuildTools) -> None:
    script = f"truncate -s {MAX_BYTES} m/a; mkdir -p .hostd/system/usr; touch .hostd/system/usr/package"
    layers = first_build(ctx := new_build(tools, {"lock": "1"}), script)
    source.remove(ctx.app / "m")
    assert (len(layers.pack_slug(tools.root / "slug")), files_in(tools.root / "slug")) == (1, {"lock", "usr/package"})


@pytest.mark.parametrize("is_reused", [False, True])
def test_omitted_layer_is_stored_but_not_released(tools: FakeBuildTools, is_reused: bool) -> None:
    layers = first_build(ctx := new_build(tools, {"lock": "1"}))
    layers = next_build(ctx, layers, {"lock": "1"}) if is_reused else layers
    ctx.run(["rm", "m/a", "m/b"], "failed")
    layers.omit()
    assert (len(layers.pack_slug(tools.root / "slug")), files_in(tools.root / "slug")) == (1, {"lock", "m/c"})
    assert len(layers.layers) == 1
