"""Records that describe a stored repository and the result of a build."""

from __future__ import annotations

import msgspec

from hostd.types import ImageDefaults


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """A git bundle in the blob store. `refs_digest` identifies the repository's refs after the bundle is applied."""

    digest: str
    size_bytes: int
    refs_digest: str


class BundleChain(msgspec.Struct, frozen=True, kw_only=True):
    """A repository as stored in the cluster: one complete bundle, followed by incremental ones.

    `head` is the ref of the deployed branch. `lfs_digests` identify the deployed commit's Git LFS objects.
    """

    bundles: tuple[Bundle, ...]
    head: str
    lfs_digests: tuple[str, ...] = ()


class BuildResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a build job: the buildpack used, the command of each process type, and the slug.

    `lfs_digests` identify the source's Git LFS objects. For an app in a subdirectory, `paths` are git pathspecs for
    the files that affect its build. `image` is set if the slug is a complete image that does not need the stack. An
    empty command then means the image's default command.

    `keeps_buildpack` marks an app that has had both a buildpack and an unused Dockerfile since before Dockerfiles took
    precedence. Its next build ignores the Dockerfile too, so a platform update does not change how an app is built.
    """

    buildpack: str
    processes: dict[str, str]
    digest: str
    size_bytes: int
    media_type: str
    keeps_buildpack: bool = False
    lfs_digests: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    image: ImageDefaults | None = None
