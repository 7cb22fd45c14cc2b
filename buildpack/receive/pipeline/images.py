"""Pure functions for deploying complete images: the request for a pull job, and its metadata."""

from __future__ import annotations

from collections.abc import Mapping

from buildpack.receive.pipeline.types import BuildSettings
from controller.model.builds import PULL_COMMAND
from controller.model.jobs import NewJob
from controller.model.releases import IMAGE_DIGEST_META_KEY, IMAGE_REFERENCE_META_KEY
from hostd.types.limits import MIB, Resources

_PULL_MEMORY_BYTES = 512 * MIB


def pull_job(settings: BuildSettings, env: Mapping[str, str]) -> NewJob:
    """Return a pull job. It has no volume, so nothing that a build has written can affect it."""
    return NewJob(
        args=PULL_COMMAND,
        artifact_ids=(settings.build_artifact,),
        inherits_env=False,
        is_detached=True,
        env=dict(env),
        resources=Resources(
            memory_bytes=_PULL_MEMORY_BYTES,
            is_batch=True,
            pids_max=settings.pids_max,
            temp_disk_bytes=settings.temp_disk_bytes,
        ),
        inherits_proxy=True,
        labels={"purpose": "build"},
    )


def release_meta(reference: str, digest: str) -> dict[str, str]:
    """Return the metadata that records which image a release was copied from, if any."""
    return {IMAGE_REFERENCE_META_KEY: reference, IMAGE_DIGEST_META_KEY: digest} if reference else {}
