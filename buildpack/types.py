"""Records that describe a stored repository and the result of a build."""

from __future__ import annotations

from typing import Annotated

import msgspec

from controller.model.shared_layers import BaseImage, Runtime, RuntimeRequest
from discovery.wire.limits import LineStr
from hostd.types.images import ImageDefaults

LAYERS_MAX = 127
BASE_IMAGES_MAX = 30
DEPENDENCY_LAYERS_MAX = 4


class BuiltLayer(msgspec.Struct, frozen=True, kw_only=True):
    """A layer of an image, as a build job reports it. The fields are those of `hostd.types.images.LayerRef`."""

    digest: str
    size_bytes: int
    media_type: Annotated[str, msgspec.Meta(max_length=100)]
    unpacked_max_bytes: Annotated[int, msgspec.Meta(gt=0)]


class BuildChoices(msgspec.Struct, frozen=True, kw_only=True):
    """What a build decided by itself, and the app's next build must not change by accident."""

    selection: Annotated[str, msgspec.Meta(max_length=64)]
    """A digest of the variables that select a builder."""
    publishes_source: bool
    """Whether nginx serves the app's whole directory."""
    has_other_python: bool
    """Whether the app runs on another Python than the stack's."""
    node_major: int | msgspec.UnsetType = msgspec.UNSET
    """The app's major version of Node.js, or 0 if it has none."""
    has_sqlite_icu: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the app's Python has an SQLite with ICU. Its indexes depend on that."""


class BuildResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a build job: the buildpack used, the command of each process type, and the slug.

    `lfs_digests` identify the source's Git LFS objects. For an app in a subdirectory, `paths` are git pathspecs for
    the files that affect its build. A complete image, which does not need the stack, has `image` and `layers` (lowest
    first) instead of a slug. An empty command then means the image's default command.
    """

    buildpack: str
    processes: dict[str, str]
    digest: str = ""
    size_bytes: int = 0
    media_type: str = ""
    layers: Annotated[tuple[BuiltLayer, ...], msgspec.Meta(max_length=LAYERS_MAX)] = ()
    keeps_buildpack: bool = False
    """Written only by version 0.3.0, and ignored."""
    choices: BuildChoices | None = None
    lfs_digests: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    image: ImageDefaults | None = None
    required_images: Annotated[tuple[LineStr, ...], msgspec.Meta(max_length=BASE_IMAGES_MAX)] = ()
    """If set, nothing was built, because the job needs the current versions of these base images."""
    required_runtime: RuntimeRequest | None = None
    """If set, nothing was built, because the job needs this runtime."""
    used_images: frozenset[str] = frozenset()
    """The references of the mounted base images that the build has used."""
    used_runtimes: frozenset[str] = frozenset()
    """The prefixes of the mounted runtimes and tools that the build has used."""
    released_runtimes: frozenset[str] = frozenset()
    """The prefixes of those that the slug needs at run time."""
    runtime: Runtime | None = None
    """What a pull job has found. It has `layers` only if the cluster did not have them yet."""
    base_image: BaseImage | None = None
    """Like `runtime`."""
    dependency_layers: Annotated[tuple[BuiltLayer, ...], msgspec.Meta(max_length=DEPENDENCY_LAYERS_MAX)] = ()
    """The layers that the next build can start on, lowest first. See `buildpack.builder.dependencies`."""
    released_layer_count: Annotated[int, msgspec.Meta(ge=0)] = 0
    """How many of the `dependency_layers` the slug needs below it at run time."""
    has_stale_dependencies: bool = False
    """If set, nothing was built, because the job must run without the dependency layers that it was given."""
    survey: Annotated[str, msgspec.Meta(max_length=4096)] = ""
    """A `controller.model.survey.CodeSurvey` as JSON."""
    image_digest: str = ""
    """The digest that the reference of a pulled image resolved to."""
    needs_secret_key: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the app needs the variable `SECRET_KEY_BASE`."""
    secret_key: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{128})?\Z")] | msgspec.UnsetType = msgspec.UNSET
    """The value that the app has used so far, if that was in its slug."""
