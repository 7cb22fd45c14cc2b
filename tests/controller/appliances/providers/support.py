"""Shared helpers for the tests in tests/controller/appliances/providers."""

from __future__ import annotations

import json
from datetime import UTC, datetime

from controller.model.resources import RepositoryAccess, SftpAccess
from tests.controller.appliances.programs import ProgramExit

SFTP = SftpAccess(host="store.test", port=22, username="user", private_key="PRIVATE", host_key="ssh-ed25519 AAAA")
ACCESS = RepositoryAccess(name="repo", passphrase="phrase", sftp=SFTP)
WRITES = r"(?<= )(init|unlock|backup|forget --prune.*|prune.*|repair .*|--force|--tag=sequence=\d+)(?=\s)|rm keys/\*"
LIST, NO_REPOSITORY = " snapshots --", ProgramExit(status=10)


def snapshot_listing(*days: int, marker: str = "") -> str:
    """Return restic's listing, in reverse order, of snapshots that were taken on these days in this order."""
    snapshots = [
        {
            "id": f"{day:08}full",
            "time": datetime.fromtimestamp(day * 86400, UTC).isoformat(),
            "tags": [f"sequence={sequence}", f"marker={marker}"],
            "summary": {"total_bytes_processed": day},
        }
        for sequence, day in enumerate(days, 1)
    ]
    return json.dumps(snapshots[::-1])
