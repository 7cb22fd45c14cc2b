"""The secrets that the platform generates for built code. They are variables, because apps can share a slug."""

from __future__ import annotations

from collections.abc import Mapping

from controller.model.releases import Artifact, NewRelease

SECRET_KEY_VARIABLE = "SECRET_KEY_BASE"  # noqa: S105 — a name
GENERATED_META_KEY = "env.generated"
"""Metadata key of a release: the names of its generated variables, separated by spaces."""
NEEDS_KEY_META_KEY = "build.needs_secret_key"
"""Metadata key of a slug: `true` for a Rails app, and otherwise `false`. Slugs of version 1.0.0 lack it."""


def generated_variables(release: NewRelease) -> list[str]:
    """Return the variables that the platform has generated. One stays in the list if a user replaces its value."""
    return [name for name in release.meta.get(GENERATED_META_KEY, "").split() if name in release.env]


def may_hold_secret_key(slug: Artifact) -> bool:
    """Return whether version 1.0.0 or older may have written a `SECRET_KEY_BASE` into a release's topmost artifact.

    Those versions did not record whether a Ruby app was a Rails app without a key.
    """
    return slug.meta.get("buildpack") == "Ruby" and NEEDS_KEY_META_KEY not in slug.meta


def needs_secret_key(slug: Artifact, env: Mapping[str, str]) -> bool:
    """Return whether a slug cannot run with these variables until a key is generated."""
    return slug.meta.get(NEEDS_KEY_META_KEY) == "true" and not has_secret_key(env)


def has_secret_key(env: Mapping[str, str]) -> bool:
    """Return whether Rails finds its key in the variables, or can decrypt the credentials that have it."""
    return SECRET_KEY_VARIABLE in env or "RAILS_MASTER_KEY" in env
