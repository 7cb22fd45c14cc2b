"""Create key files for encryption at rest, and decrypt a node's files, without hostd."""

from __future__ import annotations

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from discovery.keyring import Keyring
from discovery.raft.storage import frames, snapshot, wal
from tests.support.waiting import wait_until


def add_key(keyring: Keyring) -> Keyring:
    """Make a new key the current one, in the file and in memory."""
    assert keyring.path is not None
    keyring.path.parent.mkdir(parents=True, exist_ok=True)
    keyring.path.write_bytes(keyring.with_new_key())
    keyring.reload()
    return keyring


def uses_key(contents: dict[str, bytes], key_id: str) -> bool:
    """Return whether any bytes of the files, used or not, hold a value that this key encrypted."""
    return any(bytes.fromhex(key_id) in content for content in contents.values())


def _stable_content(directory: Path, *patterns: str) -> dict[Path, bytes]:
    """Read files that a daemon is writing, until two passes agree."""

    def read() -> dict[Path, bytes]:
        try:
            paths = (path for pattern in patterns for path in directory.glob(pattern) if path.suffix != ".tmp")
            return {path: path.read_bytes() for path in paths}
        except FileNotFoundError:
            return {}

    return wait_until(f"{directory} is stable", lambda: content if (content := read()) == read() else {})


def decrypted_jobs(state_dir: Path) -> dict[str, bytes]:
    """Return the plaintext of a running node's job records, by job ID. hostd locks the database, so it is copied."""
    with tempfile.TemporaryDirectory() as directory:
        for file, content in _stable_content(state_dir, "hostd.db*").items():
            Path(directory, file.name).write_bytes(content)
        with closing(sqlite3.connect(Path(directory, "hostd.db"))) as database:
            rows = database.execute("SELECT id, record FROM jobs").fetchall()
    path = state_dir / "hostd.db"
    keyring = Keyring.beside(path)
    return {id: keyring.decrypt(record, f"job {id}".encode(), path) for id, record in rows}


def decrypted_store(state_dir: Path) -> dict[str, bytes]:
    """Return the plaintext of the WAL and the snapshots of a running node's store, by file name."""
    files = _stable_content(state_dir / "discovery", "journal-*", "snapshot-*")
    keyring, plaintexts = Keyring.beside(state_dir / "discovery"), {}
    for path, content in files.items():
        is_wal = path.name.startswith("journal-")
        plaintexts[path.name] = b"".join(
            keyring.decrypt(record.payload, wal._FILE_TYPE if is_wal else snapshot._block_context(number), path)
            for number, record in enumerate(frames.decode_all(content, str(path), may_be_torn=is_wal))
        )
    return plaintexts
