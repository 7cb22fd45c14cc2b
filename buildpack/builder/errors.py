"""The errors raised inside the build job."""

from __future__ import annotations

from typing import NamedTuple


class BuildRemedy(NamedTuple):
    """A `flynn` command that may fix a build. `lead` introduces it, as in "To skip this step"."""

    lead: str
    command: str


class BuildError(Exception):
    """The app cannot be built. `message` describes the failure to the user, and `hint` suggests a fix.

    A `remedy` becomes the last line of the hint.
    """

    def __init__(self, message: str, hint: str = "", remedy: BuildRemedy | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.advise(hint, remedy)

    def advise(self, hint: str, remedy: BuildRemedy | None) -> None:
        """Replace the hint and the remedy."""
        self.hint = f"{hint}\n{remedy.lead}: {remedy.command}".strip() if remedy else hint
        self.remedy = remedy


class DiagnosedBuildError(BuildError):
    """A failure whose cause the buildpack knows better than the general rules of `buildpack.builder.diagnosis`."""


class DependenciesChanged(Exception):
    """The job's dependency layers do not fit the source, so the build must restart without them."""


class SlugTooLarge(BuildError):
    """A layer exceeds the size limits of a slug."""
