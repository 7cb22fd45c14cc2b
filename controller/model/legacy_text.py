"""Recover facts from the sentences that release 1.1.0 and older ones stored or sent.

Newer releases put these facts into fields. A cluster keeps its old records after an update, and a client may talk to an
old controller, so a reader falls back to these functions when the field is absent. The texts that they match can no
longer change. No other module may match the text of an error.
"""

from __future__ import annotations

import re


def reason_in(message: str) -> str:
    """Return what failed, without the lines of a job's log that the message quotes."""
    return message.partition("\n")[0].removesuffix("; its last lines:")


def is_unknown_request(hint: str) -> bool:
    """Return whether an error with this hint means that the server does not know an endpoint or a field."""
    return hint.startswith("see /openapi.json")


def is_data_rollback(reason: str) -> bool:
    """Return whether a rollback with data has created the release with this reason."""
    return bool(re.fullmatch(r"rollback to v\d+ with data", reason))


def changes_in(reason: str) -> list[str]:
    """Return the changes that a release's reason names, as in "set A, set B, set C and 2 more"."""
    return reason.partition(" and ")[0].split(", ")
