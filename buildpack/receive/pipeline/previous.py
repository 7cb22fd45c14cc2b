"""Describe an app's current release to its next build, which keeps the choices that were made for it."""

from __future__ import annotations

import json
from contextlib import suppress

import msgspec

from buildpack.types import BuildChoices, BuildResult
from controller.model.generated_secrets import NEEDS_KEY_META_KEY
from controller.model.releases import (
    IMAGE_REFERENCE_META_KEY,
    STAGED_ON_META_KEY,
    Artifact,
    Release,
)

_CHOICES_META_KEY = "build.choices"


def artifact_meta(result: BuildResult) -> dict[str, str]:
    """Return the metadata of a build's artifact that `describe` and the controller read."""
    choices = {_CHOICES_META_KEY: msgspec.json.encode(result.choices).decode()} if result.choices else {}
    needs_key = "true" if result.needs_secret_key else "false"
    return {"buildpack": result.buildpack[:100], NEEDS_KEY_META_KEY: needs_key, **choices}


def may_have_unrecorded_sqlite(release: Release | None, slug: Artifact) -> bool:
    """Return whether a slug may contain a Python whose kind of SQLite only its files show. That was so until 1.1.0."""
    if release is None or len(release.artifact_ids) < 2:  # It is a complete image.
        return False
    try:
        choices = msgspec.json.decode(slug.meta.get(_CHOICES_META_KEY, ""), type=BuildChoices)
    except msgspec.DecodeError:
        return True
    return choices.has_other_python and choices.has_sqlite_icu is msgspec.UNSET


def may_embed_runtime(slug: Artifact) -> bool:
    """Return whether a slug was built until 1.1.0, when a runtime other than the stack's was copied into it."""
    try:
        choices = msgspec.json.decode(slug.meta.get(_CHOICES_META_KEY, ""), type=BuildChoices)
    except msgspec.DecodeError:
        return True
    return choices.has_sqlite_icu is msgspec.UNSET and (choices.has_other_python or choices.node_major != 0)


def describe(release: Release | None, slug: Artifact | None, settings: Release | None) -> str:
    """Return the fields of a `buildpack.builder.context.PreviousBuild` as JSON.

    `slug` is the release's topmost artifact, if it is readable. `settings` has the process types of the next release.
    """
    processes = settings.processes if settings else {}
    fields: dict[str, object] = {"has_own_commands": any(process.has_override for process in processes.values())}
    if release and release.artifact_ids and IMAGE_REFERENCE_META_KEY not in release.meta:
        meta = slug.meta if slug else {}
        if len(release.artifact_ids) > 1:  # the stack and a slug
            fields["builder"] = meta.get("buildpack") or "unknown"
        elif meta.get("buildpack", "").lower() == "dockerfile" or (slug is None and "git.commit" in release.meta):
            fields["builder"] = "Dockerfile"
        with suppress(msgspec.DecodeError):  # Version 0.3.0 recorded none.
            fields |= msgspec.to_builtins(msgspec.json.decode(meta.get(_CHOICES_META_KEY, ""), type=BuildChoices))
    is_web_staged = settings is not None and STAGED_ON_META_KEY in settings.meta and "web" in processes
    fields["has_web"] = is_web_staged or bool(release and release.artifact_ids and "web" in release.processes)
    return json.dumps(fields)
