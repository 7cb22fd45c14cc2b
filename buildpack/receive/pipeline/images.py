"""Pure functions for deploying complete images: the request for a pull job, and its metadata."""

from __future__ import annotations

import json

from msgspec.structs import replace

from controller.model.builds import PULL_COMMAND, PULL_VARIABLES
from controller.model.jobs import NewJob
from controller.model.releases import IMAGE_DIGEST_META_KEY, IMAGE_REFERENCE_META_KEY
from hostd.types.limits import MIB

_PULL_MEMORY_BYTES = 512 * MIB


def image_pull_job(build_job: NewJob, reference: str) -> NewJob:
    """Return a job that uses the tickets of `build_job` to copy an image instead of building one."""
    env = {name: value for name, value in build_job.env.items() if name in PULL_VARIABLES}
    return replace(_pull_job(build_job), env={**env, "PULL_IMAGE": reference}, volumes=())


def base_pull_job(build_job: NewJob, references: tuple[str, ...]) -> NewJob:
    """Return a job that copies images into the cache of `build_job`."""
    return replace(_pull_job(build_job), env={"PULL_BASES": json.dumps(references)})


def _pull_job(build_job: NewJob) -> NewJob:
    resources = replace(build_job.resources, memory_bytes=_PULL_MEMORY_BYTES)
    return replace(build_job, args=PULL_COMMAND, resources=resources, can_bind_mount=False)


def release_meta(reference: str, digest: str) -> dict[str, str]:
    """Return the metadata that records which image a release was copied from, if any."""
    return {IMAGE_REFERENCE_META_KEY: reference, IMAGE_DIGEST_META_KEY: digest} if reference else {}
