"""The error raised inside the build job."""

from __future__ import annotations


class BuildError(Exception):
    """The app cannot be built. The user sees `message` (what failed) and `hint` (what to do)."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
