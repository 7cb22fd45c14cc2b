"""The step that builds or pulls code without deploying it."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.builds import BuildEvent, BuildOutcome, NewBuild
from controller.model.endpoints.builds import CREATE_BUILD
from controller.model.releases import STAGED_ON_META_KEY, NewRelease
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.steps import operations
from discovery.wire.errors import ServiceError


@dataclass(frozen=True, kw_only=True)
class BuildCode(DeployStep):
    """Build or pull one source in an app, with that app's cache. The app's jobs are not affected.

    It has no undo. The garbage collector removes a build that no release uses.

    Attributes:
        source_key: Is equal for builds that give the same result. It may contain secrets.
        settings: The variables and process types that the build sees, if they are not those of the current release.
    """

    app: App
    source_key: str
    build: NewBuild
    settings: NewRelease | None = None
    description: str = "build the code"
    heading: str = ""

    def describe(self) -> str:
        return self.description

    async def run(self, run: ChangeRun) -> None:
        if self.heading:
            run.print("")
            run.print(self.heading)
        build = self.build
        if self.settings:
            # git-receive reads the settings from a release without code, which never becomes current.
            settings = replace(self.settings, artifact_ids=(), meta={STAGED_ON_META_KEY: self.app.release_id})
            staged = await operations.create_release(run.api, self.app.id, self.app.release_id, settings)
            build = replace(build, staged_release_id=staged.id)
        outcomes: list[BuildOutcome] = []

        def handle(event: BuildEvent) -> None:
            for line in event.lines:
                run.print(line)
            if event.outcome:
                outcomes.append(event.outcome)

        try:
            await run.api.follow(CREATE_BUILD(self.app.id, body=build), handle)
        except ServiceError as error:
            error.retry = False  # A build is too costly to repeat without being asked.
            raise
        await tables.CHANGE_BUILDS.put(run.api.store.raw, _record_name(run, self.source_key), outcomes[-1])


async def find_build(run: ChangeRun, source_key: str) -> BuildOutcome | None:
    """Return the result of this change's build of a source, if it has one. It has no code if it skipped the commit."""
    return await tables.CHANGE_BUILDS.get(run.api.store.raw, _record_name(run, source_key))


def _record_name(run: ChangeRun, source_key: str) -> str:
    return f"{run.change.id}/{run.derived_id(source_key)}"
