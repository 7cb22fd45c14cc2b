"""Refuse passwords that are easy to guess. Only a worker process imports this module."""

from __future__ import annotations

from zxcvbn import zxcvbn

from controller.model.errors import WeakPassword

PASSWORD_LENGTH_MIN = 12
SCORE_MIN = 4
"""zxcvbn's score for at least 10**10 guesses."""
CONTEXT_WORDS = ("flynn", "hostd", "dashboard", "cluster", "controller")
_RATED_LENGTH_MAX = 72
_HINT = "use a password manager, or four or more unrelated words"


def check(password: str, words: list[str]) -> None:
    """Raise `WeakPassword` if a password is short, common, or derived from `words`."""
    if len(password) < PASSWORD_LENGTH_MIN:
        raise WeakPassword(f"the password is shorter than {PASSWORD_LENGTH_MIN} characters", hint=_HINT)
    if zxcvbn(password[:_RATED_LENGTH_MAX], [*words, *CONTEXT_WORDS])["score"] < SCORE_MIN:
        raise WeakPassword("the password is too easy to guess", hint=_HINT)
