"""Remember the images that one attempt has built or pulled, so that services with the same source share one."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable

from controller.model.app_config import AppConfig
from controller.model.builds import SOURCE_DIGEST_META_KEY, build_variables
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.releases import IMAGE_REFERENCE_META_KEY, Release
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.kinds.appconfig.planning import ConfigPlan
from controller.server.changes.steps.operations import WITHOUT_SECRETS


class FetchedSources:
    """The first app and release of each source. A resumed change starts empty, and may build a source again."""

    def __init__(self, run: ChangeRun) -> None:
        self._run = run
        self._releases: dict[Hashable, tuple[str, Release]] = {}

    def reuse(self, plan: ConfigPlan) -> ConfigPlan:
        """Return a plan that needs no build or pull if another app already has its source."""
        key = _source_key(plan.target)
        if not plan.deploys_source or key not in self._releases:
            return plan
        app_name, release = self._releases[key]
        self._run.print(f"Using the same image as {app_name}")
        return dataclasses.replace(plan, fetched_release=release)

    async def add(self, plan: ConfigPlan, source_digest: str) -> None:
        """Record the result of an applied plan, whose app must outlive the attempt. Raises `ServiceError`."""
        if not plan.deploys_source or not plan.target.source or plan.fetched_release:
            return
        release = await self._run.api.send(GET_CURRENT_RELEASE(plan.snapshot.app.id, query=WITHOUT_SECRETS))
        image = plan.target.source.image
        meta_key, expected = (IMAGE_REFERENCE_META_KEY, image) if image else (SOURCE_DIGEST_META_KEY, source_digest)
        if release.meta.get(meta_key) == expected:  # Another deploy may have followed at once.
            self._releases[_source_key(plan.target)] = plan.target.name, release


def _source_key(config: AppConfig) -> Hashable:
    variables = build_variables(config.env) if config.source and config.source.directory else {}
    return config.source, frozenset(variables.items())
