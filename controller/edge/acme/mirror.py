"""Mirror the router's records that ACME depends on, through one watch, so that they are consistent with each other."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.json import Decoder
from msgspec.structs import replace

from discovery.client import Store
from discovery.kit.notifier import ChangeNotifier
from discovery.types import WatchEvent
from router import client
from router.types import AcmeResult, AcmeSettings, AcmeStatus, CertificateRecord, EdgeSettings, Route

log = logging.getLogger(__name__)
_WATCHED_PREFIX = "/router/"


class AcmeMirror:
    """An in-memory copy of the records. `records` omits the PEM data. `revisions` has each key's last change."""

    def __init__(self) -> None:
        self.routes: dict[str, Route] = {}
        self.records: dict[str, CertificateRecord] = {}
        self.statuses: dict[str, AcmeStatus] = {}
        self.tasks: dict[str, bytes] = {}
        self.results: dict[str, AcmeResult] = {}
        self.revisions: dict[str, int] = {}
        self.revision = 0
        self.notifier = ChangeNotifier()
        self._edge: dict[str, EdgeSettings] = {}
        self._settings: dict[str, AcmeSettings] = {}
        self._job_id: dict[str, str] = {}
        self._tables: dict[str, tuple[dict[str, Any], Callable[[bytes], Any]]] = {
            client.ROUTES_PREFIX: (self.routes, client.decode_route),
            client.CERTIFICATES_PREFIX: (self.records, _decode_summary),
            client.ACME_STATUS_PREFIX: (self.statuses, Decoder(AcmeStatus).decode),
            client.ACME_TASKS_PREFIX: (self.tasks, bytes),
            client.ACME_RESULTS_PREFIX: (self.results, Decoder(AcmeResult).decode),
            client.SETTINGS_KEY: (self._edge, Decoder(EdgeSettings).decode),
            client.ACME_SETTINGS_KEY: (self._settings, Decoder(AcmeSettings).decode),
            client.ACME_JOB_KEY: (self._job_id, bytes.decode),
        }

    @property
    def edge(self) -> EdgeSettings:
        """The routers' settings."""
        return self._edge.get("") or EdgeSettings()

    @property
    def settings(self) -> AcmeSettings:
        """The ACME settings."""
        return self._settings.get("") or AcmeSettings()

    @property
    def job_id(self) -> str:
        """The ID of the job that may write, which may have ended."""
        return self._job_id.get("", "")

    async def run(self, store: Store) -> None:
        """Watch the store until cancelled. `revision` is 0 until the snapshot is complete."""
        async for event in store.watch(_WATCHED_PREFIX):
            is_relevant = self._apply(event)
            if event.is_current or (self.revision and is_relevant):
                self.revision = event.revision
                self.notifier.notify()

    def _apply(self, event: WatchEvent) -> bool:
        prefix = next((prefix for prefix in self._tables if event.key.startswith(prefix)), None)
        if prefix is None:
            return False
        (table, decode), name = self._tables[prefix], event.key.removeprefix(prefix)
        table.pop(name, None)
        self.revisions.pop(event.key, None)
        if event.value is not None:
            self.revisions[event.key] = event.revision
            try:
                table[name] = decode(event.value)
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                log.warning("ignoring malformed record %s: %s", event.key, error)
        return True


def _decode_summary(value: bytes) -> CertificateRecord:
    return replace(msgspec.json.decode(value, type=CertificateRecord), certificate="", private_key="")
