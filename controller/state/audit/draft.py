"""Collect the facts about an action while it runs, and record it with its outcome."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Literal

from controller.model.apps import App
from controller.model.audit import ANONYMOUS_ACTOR, AuditEntry, AuditOutcome
from controller.state.audit.recorder import AuditRecorder
from discovery import clock
from discovery.wire.errors import Forbidden, Internal, ServiceError, Unauthorized

_RECORDED_FIELDS = (
    *("name", "user", "team", "role", "app", "provider", "variable", "domain", "port", "service", "branch", "target"),
    *("host_id", "process_type", "is_enabled", "min_count", "max_count", "after_s", "operation", "can_read_secrets"),
    *("is_undo", "target_at", "backup_id"),
)
"""The only fields of request bodies that are recorded. A field that can hold a secret, a URL or a command is not."""
_REFUSAL_STATUSES = (Unauthorized.http_status, Forbidden.http_status, 429)


@dataclass(kw_only=True)
class AuditDraft:
    """The audit entry of an action in progress, which its handler may complete. See `AuditEntry` for the fields.

    A plain `read` is recorded only if it is refused. A successful action is not recorded if it has no actor.
    """

    action: str
    kind: Literal["read", "secret_read", "change"] = "change"
    address: str = ""
    actor: str = ANONYMOUS_ACTOR
    credential: str = ""
    app: App | None = None
    team_id: str = ""
    details: dict[str, str] = field(default_factory=dict)
    outcome: AuditOutcome | None = None
    """Set once the outcome is known, so that a later disconnect does not change it."""
    error: str = ""
    discloses_secrets: bool = False

    def describe_body(self, body: object) -> None:
        """Add the fields of a request body that are known to hold no secret."""
        for name in _RECORDED_FIELDS:
            value = getattr(body, name, None)
            if isinstance(value, bool):
                self.details[name] = str(value).lower()
            elif value and isinstance(value, str | int | float):
                self.details.setdefault(name, str(value))

    def fail(self, error: Exception) -> None:
        """Set the outcome from an error. Its message is omitted, because it may quote the request."""
        cause = error if isinstance(error, ServiceError) else Internal
        self.error = cause.code
        if self.outcome != "refused":
            self.outcome = "refused" if cause.http_status in _REFUSAL_STATUSES else "failed"

    def entry(self, outcome: AuditOutcome) -> AuditEntry:
        """Return an entry with the current time."""
        details = dict(self.details)
        if self.app and details.get("app") in (self.app.id, self.app.name):
            del details["app"]
        return AuditEntry(
            timestamp=round(clock.now_s(), 6),
            actor=self.actor,
            credential=self.credential,
            address=self.address,
            action=self.action,
            app=self.app.name if self.app else details.pop("app", ""),
            app_id=self.app.id if self.app else "",
            team_id=(self.app and self.app.team_id) or self.team_id,
            details=details,
            outcome=outcome,
            error=self.error,
        )

    @asynccontextmanager
    async def recorded(self, recorder: AuditRecorder) -> AsyncIterator[None]:
        """Record the action when the block ends, even if the client disconnects to avoid that."""
        try:
            yield
        except (asyncio.CancelledError, ConnectionError):
            if self.kind == "change":
                recorder.add(self.entry(self.outcome or "interrupted"))
            raise
        except Exception as error:
            self.fail(error)
            if self.kind == "change" or self.outcome == "refused":
                recorder.add(self.entry(self.outcome or "failed"))
            raise
        if self.kind != "read" and (self.actor != ANONYMOUS_ACTOR or self.outcome):
            await recorder.record(self.entry(self.outcome or "ok"), is_read=self.kind == "secret_read")
