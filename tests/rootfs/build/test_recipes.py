"""Tests for the shipped image recipes and their inheritance."""

from pathlib import Path

import pytest

from rootfs.build import recipes
from rootfs.errors import ImageBuildFailed, ImageMissing
from rootfs.types import ON_DEMAND_IMAGES, PLATFORM_IMAGES


def test_shipped_recipes_load_parents_first() -> None:
    all_recipes = recipes.load()
    assert {"base", "system", "stack", "build"} <= set(all_recipes)
    names = list(all_recipes)
    assert all(
        names.index(recipe.extends) < names.index(name) for name, recipe in all_recipes.items() if recipe.extends
    )


def test_select_includes_ancestors() -> None:
    all_recipes = recipes.load()
    assert [recipe.name for recipe in recipes.select(all_recipes, ["build"])] == ["base", "stack", "build"]
    assert {recipe.name for recipe in recipes.select(all_recipes, None)} == PLATFORM_IMAGES
    with pytest.raises(ImageMissing, match="nosuch"):
        recipes.select(all_recipes, ["nosuch"])


def test_on_demand_recipes_extend_base_without_the_platform_code() -> None:
    on_demand_recipes = [recipe for recipe in recipes.load().values() if recipe.is_on_demand]
    assert {recipe.name for recipe in on_demand_recipes} == ON_DEMAND_IMAGES
    assert all(
        recipe.extends in ("base", "postgres") and set(recipe.layers) <= {"tools"} for recipe in on_demand_recipes
    )


def test_environment_is_inherited_and_overridden() -> None:
    env = recipes.image_config(recipes.load(), "build").env
    assert env["LANG"] == "C.UTF-8"
    assert env["PYTHONPATH"] == "/opt/hostd/code:/opt/hostd/deps"
    assert env["NODE_EXTRA_CA_CERTS"].startswith("/etc/ssl")


def test_cache_key_depends_on_packages_suite_and_architecture() -> None:
    all_recipes = recipes.load()
    key = recipes.packages_key(all_recipes, "stack", "bookworm", "x86_64")
    assert key == recipes.packages_key(all_recipes, "stack", "bookworm", "x86_64")
    assert key != recipes.packages_key(all_recipes, "stack", "trixie", "x86_64")
    assert key != recipes.packages_key(all_recipes, "stack", "bookworm", "aarch64")
    assert key != recipes.packages_key(all_recipes, "system", "bookworm", "x86_64")


@pytest.mark.parametrize(
    "text",
    [
        "description = 1",
        "description = 'x'\npakages = []",
        "not toml",
        "description = 'x'\nextends = 'a'",
        "description = 'x'\nlayers = ['z']",
    ],
)
def test_invalid_recipe_is_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.toml").write_text(text)
    with pytest.raises(ImageBuildFailed, match="recipe"):
        recipes.load(tmp_path)


def test_parent_must_exist_and_is_loaded_before_its_child(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text("description = ''\nextends = 'b'\nenv = {A = 'child'}")
    with pytest.raises(ImageBuildFailed, match="recipe a extends 'b'"):
        recipes.load(tmp_path)
    (tmp_path / "b.toml").write_text("description = ''\nenv = {A = 'parent'}")
    loaded = recipes.load(tmp_path)
    assert (list(loaded), recipes.image_config(loaded, "a").env) == (["b", "a"], {"A": "child"})


def test_wheel_needs_bytecode_if_any_of_its_files_is_importable() -> None:
    for target, expected in (("usr/lib/python3/dist-packages/a/", True), ("usr/lib/a/", False)):
        wheel = recipes.Wheel(requirement="a", sha256=(), files={"run": "usr/bin/run", "a/": target})
        assert wheel.has_python_modules == expected
