"""Recover facts from the sentences that release 1.1.0 and older ones stored or sent.

Newer releases put these facts into fields. A cluster keeps its old records after an update, and a client may talk to an
old controller, so a reader falls back to these functions when the field is absent. The texts that they match can no
longer change. No other module may match the text of an error.
"""

from __future__ import annotations


def reason_in(message: str) -> str:
    """Return what failed, without the lines of a job's log that the message quotes."""
    return message.partition("\n")[0].removesuffix("; its last lines:")
