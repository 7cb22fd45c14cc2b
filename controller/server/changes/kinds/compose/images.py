"""Give process types the images that differ from that of their app.

A build always deploys to an app, so such an image is fetched in a temporary app. A release that is never deployed then
holds it in the real app, which protects it from garbage collection and lets the app's deployers use it.
"""

from __future__ import annotations

import hmac

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.app_config import AppConfig
from controller.model.endpoints.releases import CREATE_RELEASE, GET_CURRENT_RELEASE
from controller.model.releases import (
    BUILT_SOURCE_PREFIX,
    IMAGE_DIGEST_META_KEY,
    PLACEHOLDER_PROCESS,
    NewRelease,
    ProcessImage,
    ProcessType,
)
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.steps.operations import WITHOUT_SECRETS


def source_name(code: AppConfig, context_digest: str, project: str, key: str) -> str:
    """Return the `ProcessImage.source` for a source and its build variables.

    Viewers can read it. Without `key` they could test guesses of an argument, and without `project` they could compare
    it with that of their own build.
    """
    if code.source and code.source.image:
        return code.source.image
    inputs = repr(("process image", project, context_digest, sorted(code.env.items())))
    return BUILT_SOURCE_PREFIX + hmac.new(key.encode(), inputs.encode(), "sha256").hexdigest()[:16]


def pending_images(config: AppConfig) -> dict[str, ProcessImage]:
    """Return, by process type, the images that have yet to be fetched."""
    return {type: item.image for type, item in config.processes.items() if item.image and not item.image.artifact_id}


def without_pending_images(config: AppConfig) -> AppConfig:
    """Return a configuration that can be checked before its images exist."""
    processes = {type: replace(config.processes[type], image=UNSET) for type in pending_images(config)}
    return replace(config, processes=config.processes | processes)


async def hold_image(api: CallerApi, app: str, trial_app: str, source: str) -> ProcessImage:
    """Make the image of `trial_app` available to `app`, and return it. Raises `ServiceError`."""
    fetched = await api.send(GET_CURRENT_RELEASE(trial_app, query=WITHOUT_SECRETS))
    image = ProcessImage(
        source=source, artifact_id=fetched.artifact_ids[-1], digest=fetched.meta.get(IMAGE_DIGEST_META_KEY, "")
    )
    holder = NewRelease(artifact_ids=(), processes={PLACEHOLDER_PROCESS: ProcessType(image=image)})
    await api.send(CREATE_RELEASE(app, body=holder, query=WITHOUT_SECRETS))
    return image
