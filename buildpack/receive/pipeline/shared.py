"""Provide the runtimes, tools and base images of one build from the cluster's shared artifacts.

A build job cannot be given more layers once it runs. It therefore starts with those that it will probably need, and
names any other in its result (`buildpack.builder.shared`). It may have run the app's code by then. So it can only ask
for a runtime or an image by name, and a pull job decides what that name stands for.

A base image is mounted only after a pull job of the same app has got its digest from the registry. The app's later
builds start with it again, unless it is private. The right to read a private image is proven again for each build.
"""

from __future__ import annotations

import platform
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic

import msgspec

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.layers import stored_layers
from buildpack.receive.pipeline.types import ProgressCallback
from buildpack.types import BASE_IMAGES_MAX, BuildResult
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.builds import DEFAULT_REGISTRY
from controller.model.endpoints.artifacts import CREATE_ARTIFACT, LIST_ARTIFACTS
from controller.model.releases import Artifact, NewArtifact
from controller.model.shared_layers import (
    RUNTIMES_MAX,
    SHARED_ID_PREFIX,
    BaseImage,
    Runtime,
    RuntimeRequest,
    SharedContent,
    content_meta,
    content_of,
)
from discovery import clock
from discovery.wire.errors import ServiceError
from hostd.types.images import ImageDefaults, ImageMount, LayerRef
from rootfs.errors import NameInvalid
from rootfs.oci.reference import parse

RUNTIME_CHECK_INTERVAL_S = 24 * 3600.0
"""For this long, builds use a runtime without asking its source for a newer release."""
_PINNED_TOOL = "buildah"
"""The builder asks for one tested version of this, so there is no newer release to look for."""
_KNOWN_IDENTITIES_MAX = 100

PullJob = Callable[[Mapping[str, str]], Awaitable[tuple[BuildResult, tuple[LayerRef, ...]]]]
"""Runs a pull job with these variables, and returns its result and its stored layers. Raises `AppBuildFailed`."""


@dataclass(frozen=True)
class SharedArtifact(Generic[SharedContent]):
    """An artifact, and what its metadata says."""

    artifact: Artifact
    content: SharedContent


class SharedArtifacts:
    """Finds the cluster's runtimes and base images, and adds the missing ones. Call `load` first."""

    def __init__(self, controller: ControllerClient, blobstore: BlobClient, pull: PullJob) -> None:
        self._controller = controller
        self._blobstore = blobstore
        self._pull = pull
        self.runtimes: list[SharedArtifact[Runtime]] = []
        """Those for this architecture, newest first."""
        self.images: list[SharedArtifact[BaseImage]] = []
        """Newest first."""

    async def load(self) -> None:
        artifacts = await self._controller.send(LIST_ARTIFACTS(query={"shared": "true"}))
        artifacts.sort(key=lambda artifact: artifact.created_at, reverse=True)
        runtimes = [SharedArtifact(item, runtime) for item in artifacts if (runtime := content_of(item, Runtime))]
        self.runtimes = [runtime for runtime in runtimes if runtime.content.machine == platform.machine()]
        self.images = [SharedArtifact(item, image) for item in artifacts if (image := content_of(item, BaseImage))]

    async def only_stored(self, items: Iterable[SharedArtifact[SharedContent]]) -> list[SharedArtifact[SharedContent]]:
        """Return those whose layers the blob store is known to have. The others may have been lost with a node."""
        candidates = list(items)
        try:
            stored = await stored_layers(self._blobstore, [one for item in candidates for one in item.artifact.layers])
        except ServiceError:
            return []
        return [item for item in candidates if all(layer.digest in stored for layer in item.artifact.layers)]

    def newest(self, request: RuntimeRequest) -> SharedArtifact[Runtime] | None:
        """Return the last answer to a request, however old it is."""
        return next((runtime for runtime in self.runtimes if runtime.content.request == request), None)

    async def fetch_runtime(self, request: RuntimeRequest) -> SharedArtifact[Runtime]:
        """Ask a runtime's source for its current release, and store that if it is new. Raises `AppBuildFailed`."""
        known = await self._known_runtimes(request.name)
        variables = {"PULL_RUNTIME": msgspec.json.encode(request).decode(), "KNOWN_IDENTITIES": " ".join(known)}
        result, layers = await self._pull(variables)
        assert result.runtime is not None
        # Another build may have stored the same release during this download. Its layers then replace the new ones.
        await self.load()
        known |= await self._known_runtimes(request.name)
        stored = known.get(result.runtime.identity)
        # Even a known runtime gets a new artifact, whose age tells later builds when its source was last asked.
        runtime = await self._create(result.runtime, stored.layers if stored else layers)
        self.runtimes.insert(0, runtime)
        return runtime

    async def _known_runtimes(self, name: str) -> dict[str, Artifact]:
        return await self._by_identity(item for item in self.runtimes if item.content.request.name == name)

    async def fetch_image(self, reference: str) -> SharedArtifact[BaseImage]:
        """Ask an image's registry for its digest, and store the image if it is new. Raises `AppBuildFailed`.

        A stored copy counts only if it came from the same repository. Anyone can serve a copied manifest from a
        registry of their own, and that must not give them the layers of a private image.
        """
        repository = _repository(reference)
        known = await self._by_identity(
            item for item in self.images if _repository(item.content.reference) == repository
        )
        result, layers = await self._pull({"PULL_BASE": reference, "KNOWN_IDENTITIES": " ".join(known)})
        assert result.base_image is not None
        layers = layers or known[result.base_image.identity].layers
        for image in self.images:
            if image.content == result.base_image and image.artifact.layers == layers:
                return image
        return await self._create(result.base_image, layers)

    async def _by_identity(self, items: Iterable[SharedArtifact[SharedContent]]) -> dict[str, Artifact]:
        newest: dict[str, SharedArtifact[SharedContent]] = {}
        for item in items:
            newest.setdefault(item.content.identity, item)
        stored = await self.only_stored(list(newest.values())[:_KNOWN_IDENTITIES_MAX])
        return {item.content.identity: item.artifact for item in stored}

    async def _create(self, content: SharedContent, layers: tuple[LayerRef, ...]) -> SharedArtifact[SharedContent]:
        new = NewArtifact(
            id=SHARED_ID_PREFIX + secrets.token_hex(16),
            kind="slug",
            layers=layers,
            config=ImageDefaults(user="0"),  # A slug without a user is taken to have a launcher.
            meta=content_meta(content),
        )
        return SharedArtifact(await self._controller.send(CREATE_ARTIFACT(body=new)), content)


class BuildMounts:
    """The shared artifacts that the next run of a build job gets."""

    def __init__(self, shared: SharedArtifacts, report: ProgressCallback, *, is_rebuild: bool) -> None:
        self._shared = shared
        self._report = report
        self._is_rebuild = is_rebuild
        self._runtimes_by_prefix: dict[str, SharedArtifact[Runtime]] = {}
        """In the order in which they were added."""
        self._images_by_reference: dict[str, SharedArtifact[BaseImage]] = {}
        self._requested_ids: set[str] = set()
        self._failures: dict[RuntimeRequest, AppBuildFailed] = {}

    async def keep_runtimes(self, previous_ids: Sequence[str]) -> None:
        """Start with the same runtimes as the previous build. Of two with the same prefix, the later one counts."""
        runtimes_by_id = {runtime.artifact.id: runtime for runtime in self._shared.runtimes}
        await self._start_with(runtimes_by_id[id] for id in previous_ids if id in runtimes_by_id)

    async def guess(self, previous_ids: Sequence[str], *, has_dockerfile: bool) -> None:
        """Start with the current versions of what the previous build used, or else of what other apps use."""
        requests = [runtime.content.request for runtime in self._shared.runtimes if runtime.artifact.id in previous_ids]
        if not previous_ids:
            # Only the job can tell the language of a new app. Node.js is the one that always needs a shared runtime, so
            # we mount the version that any app has asked for last. A wrong guess costs one more start of the job.
            name = _PINNED_TOOL if has_dockerfile else "node"
            requests = [item.content.request for item in self._shared.runtimes if item.content.request.name == name][:1]
        await self._start_with(filter(None, map(self._fresh, requests)))
        images = [item for item in self._shared.images if item.artifact.id in previous_ids]
        public_images = await self._shared.only_stored(item for item in images if not item.content.is_private)
        self._images_by_reference = {image.content.reference: image for image in public_images}

    async def _start_with(self, runtimes: Iterable[SharedArtifact[Runtime]]) -> None:
        self._runtimes_by_prefix = {}
        for runtime in await self._shared.only_stored(runtimes):
            self._mount(runtime)

    def _fresh(self, request: RuntimeRequest) -> SharedArtifact[Runtime] | None:
        """Return the last answer to a request, unless its source should be asked again."""
        runtime = self._shared.newest(request)
        if runtime is None or request.name == _PINNED_TOOL:
            return runtime
        # Another machine's clock has dated the artifact. If one of the clocks is wrong, we only ask once too often.
        is_fresh = abs(clock.now_s() - runtime.artifact.created_at) < RUNTIME_CHECK_INTERVAL_S
        return runtime if is_fresh and not self._is_rebuild else None

    async def add_runtime(self, request: RuntimeRequest) -> None:
        """Mount a runtime for the next run. If that fails, the run gets the error, and may choose another version."""
        stored = await self._shared.only_stored(filter(None, [self._shared.newest(request)]))
        if stored and self._fresh(request):
            (runtime,) = stored
        else:
            try:
                runtime = await self._shared.fetch_runtime(request)
            except AppBuildFailed as error:
                if not stored:
                    self._failures[request] = error
                    return
                (runtime,) = stored
                notice = f"Using the stored {request.name} {runtime.content.version}, which may not be the newest"
                await self._report(f" !     {error.message}. {notice}.")
        self._requested_ids.add(runtime.artifact.id)
        self._mount(runtime)

    def _mount(self, runtime: SharedArtifact[Runtime]) -> None:
        self._runtimes_by_prefix.pop(runtime.content.prefix, None)
        self._runtimes_by_prefix[runtime.content.prefix] = runtime
        if len(self._runtimes_by_prefix) > RUNTIMES_MAX:  # If the job needs the oldest one, it asks for it again.
            del self._runtimes_by_prefix[next(iter(self._runtimes_by_prefix))]

    async def add_images(self, references: Iterable[str]) -> None:
        """Mount the current versions of base images for the next run. Raises `AppBuildFailed`."""
        for reference in references:
            image = self._images_by_reference[reference] = await self._shared.fetch_image(reference)
            self._requested_ids.add(image.artifact.id)
            # The IDs include the requested runtimes, so the limit leaves room for those.
            if len(self._requested_ids) > BASE_IMAGES_MAX + RUNTIMES_MAX:
                raise AppBuildFailed(f"the build needs more than {BASE_IMAGES_MAX} base images")

    @property
    def runtime_ids(self) -> list[str]:
        """The artifacts that belong into the job's root file system."""
        return [runtime.artifact.id for runtime in self._runtimes_by_prefix.values()]

    @property
    def image_mounts(self) -> list[ImageMount]:
        """The mounts that `buildpack.builder.shared.MountedImage` expects."""
        mounts = {}
        for image in self._images_by_reference.values():
            *layers, description = image.artifact.layers
            mounts[f"{_directory(image)}/files"] = tuple(layers)
            mounts[f"{_directory(image)}/description"] = (description,)
        return [ImageMount(path=path, layers=layers) for path, layers in mounts.items() if layers]

    @property
    def base_layers(self) -> dict[str, LayerRef]:
        """The layers that the job may list in its result without uploading them, by digest."""
        return {layer.digest: layer for image in self._images_by_reference.values() for layer in image.artifact.layers}

    def describe(self) -> str:
        """Return the job's `SHARED_LAYERS`."""

        def fields_of(item: SharedArtifact[SharedContent]) -> dict[str, object]:
            return {**msgspec.to_builtins(item.content), "is_requested": item.artifact.id in self._requested_ids}

        images = self._images_by_reference.values()
        description = {
            "runtimes": [fields_of(runtime) for runtime in self._runtimes_by_prefix.values()],
            "images": [{**fields_of(image), "directory": _directory(image)} for image in images],
            "failures": [
                {"request": request, "message": error.message, "hint": error.hint}
                for request, error in self._failures.items()
            ],
        }
        return msgspec.json.encode(description).decode()

    def used_ids(self, result: BuildResult) -> list[str]:
        """Return the artifacts that a finished build has used."""
        images = [image for reference, image in self._images_by_reference.items() if reference in result.used_images]
        runtimes = [runtime for prefix, runtime in self._runtimes_by_prefix.items() if prefix in result.used_runtimes]
        return [item.artifact.id for item in runtimes] + [item.artifact.id for item in images]

    def released_ids(self, result: BuildResult) -> tuple[str, ...]:
        """Return the runtimes that a finished build's release needs below its slug."""
        prefixes = sorted(result.released_runtimes & self._runtimes_by_prefix.keys())
        return tuple(self._runtimes_by_prefix[prefix].artifact.id for prefix in prefixes)


def _directory(image: SharedArtifact[BaseImage]) -> str:
    """Return where a build sees an image. This changes only with the image's content, so caches can refer to it."""
    return f"/run/images/{image.artifact.layers[-1].digest.removeprefix('sha256:')}"


def _repository(reference: str) -> tuple[str, str]:
    try:
        parsed = parse(reference, DEFAULT_REGISTRY)
    except NameInvalid as error:
        raise AppBuildFailed(f"invalid base image: {error}", hint=error.hint) from error
    return parsed.registry, parsed.name
