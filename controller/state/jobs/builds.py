"""Complete a build job with what git-receive cannot know: its memory limit and the app's resource variables.

All functions are pure.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from urllib.parse import urlsplit

from msgspec.structs import replace

from controller.model.jobs import NewJob
from controller.model.releases import expand_references
from hostd.types.limits import MIB

PLACEHOLDER_HOST = "unavailable-during-build.invalid"
"""A name that never resolves (RFC 6761). `buildpack.builder.diagnosis` looks for it in a failed build's output."""
_GIB = 1024 * MIB


def memory_limit_bytes(configured_bytes: int, node_bytes: int) -> int:
    """Return the most memory that a build may have. `configured_bytes` is 0 if unset.

    The default is half of the node, from 2 to 4 GiB. hostd grants what it can spare of that, and swap for the rest.
    """
    return (configured_bytes or min(max(node_bytes // 2, 2 * _GIB), 4 * _GIB)) // MIB * MIB


def placeholder(name: str, value: str) -> str:
    """Return a well-formed replacement for a resource variable, which reveals only a URL's scheme."""
    if "://" in value:
        return f"{urlsplit(value).scheme}://build:build@{PLACEHOLDER_HOST}:1/0"  # Redis needs a numeric database
    return PLACEHOLDER_HOST if name.endswith("HOST") else "1" if name.endswith("PORT") else "build"


def complete_build_job(new: NewJob, memory_bytes: int, resource_env: Mapping[str, str]) -> NewJob:
    """Return the job with its memory limit, and with placeholders for the resource variables.

    Frameworks often parse DATABASE_URL during a build without connecting. The real values must not be used, because
    git-receive chooses the code of a build and reads its output.
    """
    placeholders = {name: placeholder(name, value) for name, value in resource_env.items()}
    env = {"PLACEHOLDER_ENV": json.dumps(placeholders)}
    return replace(
        new,
        env=expand_references(new.env, placeholders) | env,
        resources=replace(new.resources, memory_bytes=memory_bytes),
    )
