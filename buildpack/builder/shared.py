"""Use the runtimes, tools and base images that the cluster stores once for all apps.

A build runs an app's code, so it can neither create nor change these. git-receive mounts the ones that the build will
probably need. If the build needs another, it raises `RuntimeRequired` or `ImagesRequired` and ends. git-receive then
has a pull job provide that one, and starts the build again. See `controller.model.shared_layers` for the fields.

Environment:
    SHARED_LAYERS: a JSON object with the mounted `runtimes` and `images`, and the `failures` of earlier requests.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from buildpack.builder.errors import BuildError

VERSIONS_MAX = 64
"""The most versions that one request may list."""
_VERSION_PATTERN = re.compile(r"[0-9]{1,4}(\.[0-9]{1,4}){0,2}")
RECORDS_DIR = Path(".hostd/runtimes")
"""Has a file `NAME.json` for each runtime that the app's files refer to, with its `prefix` and the app's `range`."""


@dataclass(frozen=True)
class RuntimeSpec:
    """A request for the newest release of the first of `versions` that exists."""

    name: str
    versions: tuple[str, ...]
    has_sqlite_icu: bool = False

    @classmethod
    def decode(cls, fields: Mapping[str, Any]) -> RuntimeSpec:
        return cls(fields["name"], tuple(fields["versions"]), fields["has_sqlite_icu"])


class RuntimeRequired(Exception):
    """The build can continue only after git-receive has mounted this runtime."""

    def __init__(self, request: RuntimeSpec) -> None:
        super().__init__(request)
        self.fields = asdict(request)


class ImagesRequired(Exception):
    """The build can continue only after git-receive has mounted the current versions of these images."""

    def __init__(self, references: list[str]) -> None:
        super().__init__(*references)
        self.references = references


@dataclass(frozen=True)
class MountedRuntime:
    """A runtime at `prefix`. `is_requested` means that an earlier run of this same build has asked for it."""

    request: RuntimeSpec
    version: str
    prefix: Path
    newest_versions: Sequence[str] = ()
    is_requested: bool = False


@dataclass(frozen=True)
class MountedImage:
    """A base image. `is_requested` means that a pull job of this same build has just asked its registry for it."""

    directory: Path
    digest: str
    is_requested: bool = False

    @property
    def files_dir(self) -> Path:
        """The image's root directory."""
        return self.directory / "files"

    def read_description(self) -> dict[str, Any]:
        """Return the image's `configuration`, and its `layers` as the fields of `slug.PackedLayer`, lowest first."""
        description: dict[str, Any] = json.loads((self.directory / "description/image.json").read_bytes())
        return description


@dataclass
class SharedLayers:
    """What one build job has mounted, and what it has used of that. `images` are by their complete reference."""

    runtimes: Sequence[MountedRuntime] = ()
    images: Mapping[str, MountedImage] = field(default_factory=dict)
    failures: Mapping[RuntimeSpec, BuildError] = field(default_factory=dict)
    used_prefixes: set[Path] = field(default_factory=set)
    used_references: set[str] = field(default_factory=set)

    @classmethod
    def read(cls, environment: Mapping[str, str]) -> SharedLayers:
        """Read `SHARED_LAYERS`."""
        fields = json.loads(environment.get("SHARED_LAYERS", "{}"))
        runtimes = [
            MountedRuntime(
                RuntimeSpec.decode(item["request"]),
                item["version"],
                Path(item["prefix"]),
                item["newest_versions"],
                item["is_requested"],
            )
            for item in fields.get("runtimes", ())
        ]
        images = {
            item["reference"]: MountedImage(Path(item["directory"]), item["identity"], item["is_requested"])
            for item in fields.get("images", ())
        }
        failures = {
            RuntimeSpec.decode(item["request"]): BuildError(item["message"], item["hint"])
            for item in fields.get("failures", ())
        }
        return cls(runtimes, images, failures)

    def require(self, request: RuntimeSpec) -> MountedRuntime:
        """Return a runtime or a tool. Raises `RuntimeRequired`, or `BuildError` if a pull job has failed to get it."""
        if invalid := [version for version in request.versions if not _VERSION_PATTERN.fullmatch(version)]:
            raise BuildError(
                f"{invalid[0][:40]!r} is not a version of {request.name}", "Use a form such as 3.4 or 3.4.1."
            )
        if request in self.failures:
            raise self.failures[request]
        runtime = next((runtime for runtime in self.runtimes if runtime.request == request), None)
        if runtime is None:
            raise RuntimeRequired(request)
        self.used_prefixes.add(runtime.prefix)
        return runtime

    def last_requested(self, name: str) -> RuntimeSpec | None:
        """Return the request for this language with which an earlier run of the build ended, if that was granted.

        That run may have worked for minutes to choose the version, for example by trying to install with another one.
        """
        requests = [item.request for item in self.runtimes if item.is_requested and item.request.name == name]
        return requests[-1] if requests else None

    def add_to_app(self, request: RuntimeSpec, app: Path, link: Path, version_range: str = "") -> MountedRuntime:
        """Like `require`, for a runtime that the app needs at run time too. `link` in the app then leads to it.

        `version_range` is what the app has declared. `hostd rebase` replaces the runtime only within that range.
        """
        runtime = self.require(request)
        (app / link).parent.mkdir(parents=True, exist_ok=True)
        (app / link).unlink(missing_ok=True)
        (app / link).symlink_to(runtime.prefix)
        (app / RECORDS_DIR).mkdir(parents=True, exist_ok=True)
        record = {"prefix": str(runtime.prefix), "range": version_range}
        (app / RECORDS_DIR / f"{request.name}.json").write_text(json.dumps(record))
        return runtime

    def use_recorded(self, app: Path) -> bool:
        """Count the runtimes that the app's files refer to as used. Return whether all of them are mounted."""
        prefixes = recorded_prefixes(app)
        self.used_prefixes |= prefixes
        return prefixes <= {runtime.prefix for runtime in self.runtimes}


def recorded_prefixes(app: Path) -> set[Path]:
    """Return the directories of the runtimes that the app's files refer to. Raises `BuildError`."""
    try:
        return {Path(json.loads(file.read_bytes())["prefix"]) for file in (app / RECORDS_DIR).glob("*.json")}
    except (ValueError, KeyError, TypeError) as error:
        raise BuildError(f"{RECORDS_DIR} is reserved for the platform", "Remove it from the app.") from error


def remove_from_app(name: str, app: Path) -> None:
    """Record that the app no longer needs a runtime, so that its release does not get it."""
    (app / RECORDS_DIR / f"{name}.json").unlink(missing_ok=True)
