"""Shared artifacts: the language runtimes, build tools and base images that the cluster stores once for all apps.

Only a pull job makes one. That job runs no code of an app, so no app can influence what another app gets. A shared
artifact has the kind `slug`, because the blob store has its layers. Its metadata says what it contains.

A release lists the runtimes that it needs between its stack and its slug. Tools and base images belong to no release.
A slug therefore names all shared artifacts that it was built with, and they are kept for as long as that slug is.
"""

from __future__ import annotations

import re
from typing import Annotated, Literal, TypeVar

import msgspec

from controller.model.releases import ARTIFACTS_MAX, NewArtifact
from hostd.types.images import ReplaceableRuntime

SHARED_ID_PREFIX = "shared-"
"""Starts the ID of every shared artifact, so that they can be listed without reading all slugs."""
BUILT_WITH_META_KEY = "build.shared"
"""Metadata key of a slug: the IDs of the shared artifacts that its build used, separated by spaces."""
RUNTIMES_MAX = ARTIFACTS_MAX - 2
"""A job also needs one artifact for the stack, and one for the slug or the dependencies."""

RuntimeName = Literal["buildah", "gradle", "node", "openjdk", "php", "python", "ruby", "rust"]
_VersionPrefix = Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,4}(\.[0-9]{1,4}){0,2}\Z")]


class RuntimeRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the newest release of the first of `versions` that exists. `3.12` stands for every 3.12.x.

    `has_sqlite_icu` concerns only Python. SQLite's `lower()` changes non-ASCII letters only if it was built with ICU.
    """

    name: RuntimeName
    versions: Annotated[tuple[_VersionPrefix, ...], msgspec.Meta(min_length=1, max_length=64)]
    has_sqlite_icu: bool = False


class Runtime(msgspec.Struct, frozen=True, kw_only=True):
    """A language runtime or a build tool, as a pull job has found it for `request`.

    Attributes:
        machine: The architecture, as `uname -m` prints it.
        prefix: The directory with its files. All releases of one line, such as Node.js 24, have the same.
        identity: Differs if any of its packages differs. OpenSSL and SQLite move while Python's version stays.
        newest_versions: For Node.js, the newest release of each major version at that time.
    """

    request: RuntimeRequest
    version: str
    machine: str
    prefix: str
    identity: str
    newest_versions: tuple[str, ...] = ()


class BaseImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image that Dockerfiles start from. The artifact has its layers, and then one layer that describes them.

    `reference` is complete, with the registry and the tag. `identity` is the digest that the registry gave for it.
    `is_private` means that the pull job had a login for that registry.
    """

    reference: str
    identity: str
    is_private: bool


class RuntimeDecision(msgspec.Struct, frozen=True, kw_only=True):
    """What `hostd rebase` should do with one runtime. With neither `new_id` nor `obstacle`, it is the newest.

    Attributes:
        old_id: The artifact that the release has now. It is empty for a runtime that is inside the slug.
        new_id: The artifact that replaces it.
        obstacle: Why the runtime stays, and what to do about that.
    """

    name: ReplaceableRuntime
    old_id: str = ""
    new_id: str = ""
    obstacle: str = ""


class RuntimePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The decisions on the runtimes of a release. They hold only for a release with the slug that was inspected."""

    slug_id: str = ""
    decisions: tuple[RuntimeDecision, ...] = ()

    def applies_to(self, artifact_ids: tuple[str, ...]) -> bool:
        """Return whether a release with these artifacts has the slug and the runtimes that were decided on."""
        old_ids = {decision.old_id for decision in self.decisions if decision.old_id}
        return not self.decisions or {self.slug_id, *old_ids} <= set(artifact_ids)

    def replaced(self, artifact_ids: tuple[str, ...]) -> tuple[str, ...]:
        """Return a release's artifacts with the new runtimes."""
        new_ids = {decision.old_id: decision.new_id for decision in self.decisions if decision.new_id}
        return tuple(new_ids.get(id, id) for id in artifact_ids)


SharedContent = TypeVar("SharedContent", Runtime, BaseImage)
_META_KEYS = {Runtime: "shared.runtime", BaseImage: "shared.base-image"}


def content_meta(content: Runtime | BaseImage) -> dict[str, str]:
    """Return the metadata of a shared artifact."""
    return {_META_KEYS[type(content)]: msgspec.json.encode(content).decode()}


def content_of(artifact: NewArtifact, kind: type[SharedContent]) -> SharedContent | None:
    """Return what a shared artifact contains, or None if it contains something else."""
    if not artifact.id.startswith(SHARED_ID_PREFIX):
        return None
    try:
        return msgspec.json.decode(artifact.meta.get(_META_KEYS[kind], ""), type=kind)
    except msgspec.DecodeError:  # A later version may have stored a language that this one does not know.
        return None


def built_with(slug: NewArtifact) -> list[str]:
    """Return the IDs of the shared artifacts that a slug's build used."""
    return slug.meta.get(BUILT_WITH_META_KEY, "").split()


def line_request(runtime: Runtime) -> RuntimeRequest:
    """Return the request for the newest release in the line of a Node.js or a Python, such as 24 or 3.12."""
    number_count = 1 if runtime.request.name == "node" else 2
    line = ".".join(runtime.version.split(".")[:number_count])
    return msgspec.structs.replace(runtime.request, versions=(line,))


def reason_to_keep(old: Runtime, new: Runtime) -> str:
    """Return why `new` must not replace `old` under any built app, or an empty string if it may.

    A Python with the same version may replace it, because that has other releases of OpenSSL or SQLite.
    """
    if new.prefix != old.prefix:  # The shell would skip the app's dead links, and run the stack's runtime instead.
        return f"{new.version} is in another directory; build the app again"
    if new.machine != old.machine:
        return f"it is for {old.machine}, and the node that was asked has {new.machine}; build the app again"
    if new.request.has_sqlite_icu != old.request.has_sqlite_icu:  # An index on `lower(name)` would miss rows.
        return f"{new.version} has another kind of SQLite"
    if _numbers(new.version) < _numbers(old.version):  # An add-on may need what the earlier release lacks.
        return f"its source now offers only the earlier {new.version}"
    return ""


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", version)[:3]]
