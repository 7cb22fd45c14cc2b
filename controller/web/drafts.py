"""Keep a pasted compose file while it is deployed, so that the user can correct it after a failure.

A form holds secrets, so it exists only in this process. A change does not depend on it.
"""

from __future__ import annotations

from dataclasses import dataclass

from discovery import clock

KEPT_MAX, KEPT_PER_OWNER_MAX = 50, 10
RETENTION_S = 3600.0


@dataclass(frozen=True, kw_only=True)
class AppDraft:
    """The form of the project `name`. `variables` is a dotenv file. A template from a catalog has no `compose_file`."""

    name: str = ""
    team: str = ""
    compose_file: str = ""
    variables: str = ""


class AppDrafts:
    """The recent drafts of all users, by the ID of their change."""

    def __init__(self) -> None:
        self._drafts: dict[tuple[str, str], tuple[float, AppDraft]] = {}

    def get(self, owner: str, id: str) -> AppDraft | None:
        self._drafts = {key: item for key, item in self._drafts.items() if item[0] > clock.monotonic_s()}
        _, draft = self._drafts.get((owner, id), (0, None))
        return draft

    def put(self, owner: str, id: str, draft: AppDraft) -> None:
        """Keep a draft, and forget the oldest ones beyond the limits."""
        self._drafts[owner, id] = (clock.monotonic_s() + RETENTION_S, draft)
        for key in [key for key in self._drafts if key[0] == owner][:-KEPT_PER_OWNER_MAX]:
            del self._drafts[key]
        for key in list(self._drafts)[:-KEPT_MAX]:
            del self._drafts[key]
