"""Load the recipes in `rootfs/recipes`, which define the packages and layers of each platform image.

A recipe is a TOML file with the following keys. Unknown keys are errors.

- `description`: a summary of the image.
- `extends`: the parent image.
- `is_on_demand`: the image is built on first use, on top of the parent image that the node already has.
- `is_in_release`: false for an on-demand image whose layers a release file omits.
- `packages`: Debian packages.
- `post_install`: a shell script that runs in the image after its packages are installed. It needs `extends`.
- `layers`: any of `tools`, `deps`, `code`, `assets`, `guides`, `client` and `wheelhouse`, stacked in that list's order.
- `wheels` and `npm_packages`: the content of the `tools` layer.
- `conda_packages`: further programs for that layer. It is built without them if they cannot be downloaded.
- `env`: environment variables.
"""

from __future__ import annotations

import hashlib
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Literal

import msgspec

from rootfs.errors import ImageBuildFailed, ImageMissing
from rootfs.types import StoredImageConfig

RECIPES_DIR = Path(__file__).parents[1] / "recipes"
_FORMAT_VERSION = "2"  # Increment when the way layers are built changes, to invalidate cached layers.
_DIST_PACKAGES = "usr/lib/python3/dist-packages/"

ExtraLayer = Literal["tools", "deps", "code", "assets", "guides", "client", "wheelhouse"]


class Wheel(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Files to extract from a wheel.

    `files` maps a path in the wheel (a directory if it ends with `/`) to a path in the image. `sha256` lists the
    accepted hashes, one per architecture.
    """

    requirement: str
    sha256: tuple[str, ...]
    files: dict[str, str]
    links: dict[str, str] = {}

    @property
    def has_python_modules(self) -> bool:
        """Whether files are placed on the import path of the image's Python. Such files need bytecode."""
        return any(target.startswith(_DIST_PACKAGES) for target in self.files.values())


class NpmPackage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Files to extract from the tarball of an npm package. `files` and `links` are as in `Wheel`.

    `integrity` is the output of `npm view NAME@VERSION dist.integrity`. `machine` limits the package to one `uname -m`.
    """

    name: str
    version: str
    integrity: str
    machine: str = ""
    files: dict[str, str]
    links: dict[str, str] = {}

    @property
    def spec(self) -> str:
        return f"{self.name}@{self.version}"


class CondaPackage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Programs to extract from a package of conda-forge, without its dependencies.

    `specs` maps a `uname -m` to a conda match specification. `programs` maps a path in the package to one in the image.
    """

    specs: dict[str, str]
    programs: dict[str, str]


class Recipe(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The definition of one platform image."""

    name: str
    description: str
    extends: str = ""
    is_on_demand: bool = False
    is_in_release: bool = True
    packages: tuple[str, ...] = ()
    post_install: str = ""
    layers: tuple[ExtraLayer, ...] = ()
    wheels: tuple[Wheel, ...] = ()
    npm_packages: tuple[NpmPackage, ...] = ()
    conda_packages: tuple[CondaPackage, ...] = ()
    env: dict[str, str] = {}

    def npm_packages_for(self, machine: str) -> list[NpmPackage]:
        """Return the npm packages that the image has on a `uname -m`."""
        return [package for package in self.npm_packages if package.machine in ("", machine)]


def load(directory: Path = RECIPES_DIR) -> dict[str, Recipe]:
    """Return all recipes by name, parents first.

    Raises:
        ImageBuildFailed: A recipe is malformed, or its parent is missing or forms a cycle.
    """
    recipes_by_name = {path.stem: _read_recipe(path) for path in sorted(directory.glob("*.toml"))}
    ordered_recipes: dict[str, Recipe] = {}

    def visit(name: str, path: tuple[str, ...]) -> None:
        if name in path or name not in recipes_by_name:
            raise ImageBuildFailed(f"recipe {path[-1]} extends {name!r}, which is missing or forms a cycle")
        if recipes_by_name[name].extends:
            visit(recipes_by_name[name].extends, (*path, name))
        ordered_recipes[name] = recipes_by_name[name]

    for name in recipes_by_name:
        visit(name, ())
    return ordered_recipes


def _read_recipe(path: Path) -> Recipe:
    try:
        return msgspec.convert({**tomllib.loads(path.read_text()), "name": path.stem}, Recipe)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise ImageBuildFailed(f"invalid recipe {path}: {error}") from error


def select(recipes: Mapping[str, Recipe], names: Iterable[str] | None) -> list[Recipe]:
    """Return the named recipes and their ancestors, parents first. `None` selects all that are not on-demand.

    Raises:
        ImageMissing: No recipe has one of the names.
    """
    selected_names: set[str] = set()
    for name in [name for name in recipes if not recipes[name].is_on_demand] if names is None else names:
        if name not in recipes:
            raise ImageMissing(f"no recipe for image {name!r}", hint=f"choose from: {', '.join(sorted(recipes))}")
        selected_names.update(recipe.name for recipe in lineage(recipes, name))
    return [recipe for name, recipe in recipes.items() if name in selected_names]


def lineage(recipes: Mapping[str, Recipe], name: str) -> list[Recipe]:
    """Return a recipe and its ancestors, parents first."""
    recipe = recipes[name]
    return [*(lineage(recipes, recipe.extends) if recipe.extends else []), recipe]


def layer_names(recipes: Mapping[str, Recipe], name: str) -> list[str]:
    """Return the names of an image's layers, bottom first, such as `base/packages` and `stack/tools`."""
    return [
        f"{recipe.name}/{kind}"
        for recipe in lineage(recipes, name)
        for kind in (("packages", *recipe.layers) if recipe.packages else recipe.layers)
    ]


def image_config(recipes: Mapping[str, Recipe], name: str) -> StoredImageConfig:
    """Return the image's config. A recipe's environment overrides that of its ancestors."""
    env: dict[str, str] = {}
    for recipe in lineage(recipes, name):
        env.update(recipe.env)
    return StoredImageConfig(env=env)


def packages_key(recipes: Mapping[str, Recipe], name: str, suite: str, architecture: str) -> str:
    """Return the cache key of an image's package layer. Debian's package updates do not change the key."""
    packages = [recipe.packages for recipe in lineage(recipes, name)]
    scripts = [recipe.post_install for recipe in lineage(recipes, name) if recipe.post_install]
    return cache_key("packages", suite, architecture, msgspec.json.encode(packages).decode(), *scripts)


def cache_key(*parts: str) -> str:
    """Return a short hash of `parts` and the layer format version."""
    return hashlib.sha256("\0".join((_FORMAT_VERSION, *parts)).encode()).hexdigest()[:16]
