"""The settings, input and output of a build."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import msgspec

from buildpack.receive.setup.app_json import AppJson
from buildpack.types import BuildResult
from controller.model.apps import App
from controller.model.builds import DEPLOY_JOB_TIMEOUT_S, SOURCE_META_KEY, DeployProgress
from controller.model.releases import Artifact
from hostd.types.limits import MIB

ProgressCallback = Callable[[str], Awaitable[None]]
REHEARSE_OPTION = "rehearse"
"""The push option that asks for a rehearsal."""
DISCARD_OPTION = "discard-files"
"""The push option that deploys although the old jobs have data outside their volumes."""


class ProgressTracker:
    """Holds what a running deploy knows so far, so that its attempt can be updated while it runs."""

    def __init__(self) -> None:
        self.value = DeployProgress()
        self.may_have_change = False
        """Set before the change is submitted, because the controller may store it even if no response arrives."""

    def update(self, **fields: object) -> None:
        self.value = msgspec.structs.replace(self.value, **fields)


@dataclass(frozen=True, kw_only=True)
class BuildSettings:
    """The resource limits of a build job, and the artifact IDs of the `build` and `stack` images."""

    build_artifact: str
    stack_artifact: str
    memory_bytes: int = 2048 * MIB  # replaced by `controller.state.jobs.builds`, except by an older controller
    pids_max: int = 2048
    temp_disk_bytes: int = 16384 * MIB
    cache_bytes: int = 4096 * MIB
    layer_cache_bytes: int = 30720 * MIB
    slug_unpacked_max_bytes: int = 4096 * MIB
    image_unpacked_max_bytes: int = 20480 * MIB
    timeout_s: float = DEPLOY_JOB_TIMEOUT_S


@dataclass(frozen=True, kw_only=True)
class BuildSource:
    """The input of a build.

    `content` is a tar of the commit's files, and `pusher` names the SSH key that pushed it. `submodules` is the output
    of `Repositories.submodules`. The build may create mounts only if `has_dockerfile` is set. `repository_id` is the
    app whose repository has the commit, which for a review app is its parent. `lfs_objects` are the digests of that
    repository's Git LFS objects, the only stored blobs that the build may read.

    With `image_reference`, the job copies that image from its registry instead, and `content` is not read.
    """

    app: App
    commit: str
    branch: str
    pusher: str
    content: AsyncIterator[bytes]
    submodules: str = ""
    has_dockerfile: bool = False
    repository_id: str = ""
    lfs_objects: frozenset[str] = frozenset()
    staged_release_id: str = ""
    """A release whose settings are deployed with the code. See `controller.model.releases.STAGED_ON_META_KEY`."""
    meta: Mapping[str, str] = field(default_factory=dict)
    """Additional metadata for the release."""
    image_reference: str = ""
    is_rebuild: bool = False
    """Whether to ignore the dependency layers and the buildpack's cache."""
    is_rehearsed: bool = False
    """Whether to rehearse the release even if the app does not require that."""
    discards_files: bool = False
    directory: str = ""
    """The directory of `content` to build, if that is not all of it."""
    progress: ProgressTracker = field(default_factory=ProgressTracker)
    app_json: AppJson = field(default_factory=AppJson)
    """Set by the build, once it has read `content`."""

    @property
    def push_command(self) -> str:
        """The command that pushes the commit again, or an empty string if the source was not pushed."""
        refspec = f"{self.commit[:12]}:refs/heads/{self.branch}"
        options = ["-o", REHEARSE_OPTION] if self.is_rehearsed else []
        return "" if SOURCE_META_KEY in self.meta else shlex.join(["git", "push", *options, "flynn", refspec])

    @property
    def may_be_image(self) -> bool:
        """Whether the build can produce a complete image instead of a slug."""
        return self.has_dockerfile or bool(self.image_reference)


@dataclass(frozen=True)
class BuildOutput:
    """A build's result, its slug artifact, the app environment that it was built with, and the slug's runtimes."""

    result: BuildResult
    slug: Artifact
    env: Mapping[str, str]
    app_json: AppJson = field(default_factory=AppJson)
    runtime_ids: tuple[str, ...] = ()
