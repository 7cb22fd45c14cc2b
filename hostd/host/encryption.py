"""Create and replace this node's key for encryption at rest, and rewrite its files with the current key.

Each node has its own keys (`discovery.keyring`), which no other node needs. Rewriting is safe to repeat, and is
checked after every start, which completes a rotation that a crash interrupted.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging

from discovery.errors import KeyUnavailable
from discovery.keyring import KEY_FILE
from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient
from hostd.config import HostdConfig
from hostd.jobs.store import JobStore
from rootfs.files import sync_dir, write_durably

log = logging.getLogger(__name__)

_STORE_TIMEOUT_S = 90.0


class NodeEncryption:
    """The only writer of the node's key file. Its methods raise `ServiceError`."""

    def __init__(self, config: HostdConfig, database: JobStore) -> None:
        self._config = config
        self._database = database
        self._keyring = database.keyring
        self._lock = asyncio.Lock()

    async def reconcile(self) -> None:
        """Encrypt whatever is plaintext or has an older key."""
        async with self._lock:
            if self._keyring.current is None:
                await asyncio.to_thread(self._add_key)
            await self._rewrite()

    async def rotate(self) -> None:
        """Add a key, and return once neither the job database nor the store uses an older one."""
        async with self._lock:
            await asyncio.to_thread(self._add_key)
            await self._rewrite()

    async def check_key_file(self) -> None:
        """Raise `KeyUnavailable` if the current key is only in memory, from where it can still be saved."""
        key, path = self._keyring.current, self._config.state_dir / KEY_FILE
        with contextlib.suppress(FileNotFoundError):
            if key is None or key.secret.hex().encode() in (await asyncio.to_thread(path.read_bytes)).split():
                return
        raise KeyUnavailable(
            f"this node's key is no longer in {path}, so a restart would lose its state. "
            "Put the file back, or run `hostd rotate`"
        )

    def _add_key(self) -> None:
        path = (self._config.state_dir / KEY_FILE).resolve()
        self._keyring.reload()  # Keep a key that the operator has added.
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            sync_dir(path.parent.parent)
            write_durably(path, self._keyring.with_new_key(), mode=0o600)
        except OSError as error:
            raise Unavailable(f"cannot write {path}: {error.strerror}", hint="see `hostd doctor`") from error
        self._keyring.reload()
        log.info("encrypting this node's state with the new key %s", self._keyring.current_id)

    async def _rewrite(self) -> None:
        await self._database.reencrypt()
        if self._config.has_discovery:
            async with HttpClient(f"unix://{self._config.discovery_socket}", timeout_s=_STORE_TIMEOUT_S) as store:
                await store.request("POST", "/reencrypt", query={"key_id": self._keyring.current_id})
