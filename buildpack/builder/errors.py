"""The error raised inside the build job."""

from __future__ import annotations


class BuildError(Exception):
    """The app cannot be built. `message` describes the failure to the user, and `hint` suggests a fix."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
