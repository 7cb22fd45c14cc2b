"""Give process types the images that differ from that of their app."""

from __future__ import annotations

import hmac

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.app_config import AppConfig
from controller.model.releases import (
    BUILT_SOURCE_PREFIX,
    ProcessImage,
)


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
