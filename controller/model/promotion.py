"""Promotion: deploying the code of one app's release to another app, without a build. All functions are pure."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from controller.model.apps import App
from controller.model.builds import SOURCE_META_KEY
from controller.model.release_history import PROMOTED_FROM_META_KEY, processes_for_code
from controller.model.releases import (
    CHECKS_META_KEY,
    DETECTED_PORT_META_KEY,
    HIDDEN_VALUE,
    IMAGE_DIGEST_META_KEY,
    IMAGE_REFERENCE_META_KEY,
    PROCFILE_META_KEY,
    NewRelease,
    Release,
)
from controller.model.survey import SURVEY_META_KEY
from discovery.wire.limits import NameStr

PROMOTION_KIND = "promotion"
_CODE_META_KEYS = (
    *("git", "git.commit", "git.branch", "git.pusher", IMAGE_REFERENCE_META_KEY, IMAGE_DIGEST_META_KEY),
    *(CHECKS_META_KEY, DETECTED_PORT_META_KEY, PROCFILE_META_KEY, SURVEY_META_KEY),
)
"""The metadata that describes code. Without the digest of the build's inputs, the next push always builds."""


class NewPromotion(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to deploy the code of a release of the app `source`.

    A request that repeats a `request_id` returns the change that the first one created.
    """

    request_id: NameStr = ""
    source: NameStr
    release_id: NameStr
    is_rehearsed: bool = False


def promoted_release(source_name: str, source: Release, target: App, current: Release) -> NewRelease:
    """Return the release that a push of the source's code would give the target, whose release is `current`."""
    args_by_type = {
        type: source.processes[type].args if type in source.processes else () for type in _code_types(source)
    }
    is_slug = len(source.artifact_ids) > 1  # The first artifact is then the stack.
    meta = {key: value for key, value in current.meta.items() if key == DETECTED_PORT_META_KEY}
    meta |= {key: value for key, value in source.meta.items() if key in _CODE_META_KEYS}
    return NewRelease(
        artifact_ids=source.artifact_ids,
        env=current.env,
        processes=processes_for_code(target.name, current.processes, args_by_type, is_slug=is_slug),
        meta=meta | {SOURCE_META_KEY: PROMOTION_KIND, PROMOTED_FROM_META_KEY: f"{source_name} v{source.number}"},
        schedules=source.schedules,
    )


def _code_types(release: Release) -> list[str]:
    """Return the process types that a release's code defines, as opposed to its operator."""
    if procfile := release.meta.get(PROCFILE_META_KEY):
        return [line.partition(":")[0] for line in procfile.split("\n")]
    return [type for type, process in release.processes.items() if not process.has_override]


def variable_differences(source: Mapping[str, str], target: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the names that are `only_source`, `only_target`, `different`, or `hidden` and so not comparable."""
    common = source.keys() & target.keys()
    hidden = {name for name in common if HIDDEN_VALUE in (source[name], target[name])}
    return {
        "only_source": sorted(source.keys() - common),
        "only_target": sorted(target.keys() - common),
        "different": sorted(name for name in common - hidden if source[name] != target[name]),
        "hidden": sorted(hidden),
    }
