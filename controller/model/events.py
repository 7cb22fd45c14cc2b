"""Events and change notifications."""

from __future__ import annotations

from typing import Any

import msgspec


class ChangeNotice(msgspec.Struct, frozen=True, kw_only=True):
    """A prompt to read again.

    `state` means that records, jobs or nodes changed. `sample` announces each sample of the metrics, and `usage` is
    sent once a minute, for readers that are costly to update.
    """

    topic: str


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """A change to an app, release, deployment, formation, job, schedule, scheduled run, route or SSH key.

    `kind` names the type of object, with the suffix `_deleted` for a deletion. IDs increase but are not consecutive. In
    a stream, an event of kind `current`, without data, separates stored events from new ones.
    """

    id: int
    timestamp: float
    kind: str
    app_id: str = ""
    object_id: str = ""
    data: dict[str, Any] = {}
