"""Close the gaps that a failover leaves in the WAL archive, and find out where the others start.

Source: PostgreSQL 17 manual, chapters 25.3.6 (timelines) and 26.2.9 (continuous archiving in standby).
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Sequence
from pathlib import Path

from controller.appliances.providers.postgres.pgbackrest import BackupSet, PgBackRest, segment_number
from controller.model.errors import EngineFailed
from controller.model.resources import RecoveryWindow
from hostd.types.limits import MIB

log = logging.getLogger(__name__)
_SEGMENT_BYTES = 16 * MIB
_TIMELINE_END = re.compile(r"^([0-9]+)\t([0-9A-F]+)/([0-9A-F]+)\t", re.MULTILINE)
_CLOCK_SKEW_S = 5.0


def inherited_segments(wal_dir: Path, archived: Collection[str]) -> list[Path]:
    """Return the complete segments of earlier timelines that this server has and that are missing from the archive.

    A standby regards each streamed segment as archived, although its primary may die before it has done so.
    """
    history_file = wal_dir / f"{max(archived, default='')[:8]}.history"
    if not history_file.exists():
        return []
    end_numbers = {
        int(timeline): ((int(high, 16) << 32) + int(low, 16)) // _SEGMENT_BYTES
        for timeline, high, low in _TIMELINE_END.findall(history_file.read_text())
    }
    numbers, paths = set(map(segment_number, archived)), []
    for path in sorted(wal_dir.glob("[0-9A-F]" * 24)):
        number, is_complete = segment_number(path.name), (wal_dir / f"archive_status/{path.name}.done").exists()
        if is_complete and number not in numbers and min(numbers) < number < end_numbers.get(int(path.name[:8], 16), 0):
            paths.append(path)
    return paths


async def complete_archive(pgbackrest: PgBackRest, wal_dir: Path) -> list[str]:
    """Archive the `inherited_segments`, and return the names of all archived segments."""
    segments = await pgbackrest.segments()
    paths = inherited_segments(wal_dir, segments)
    for path in paths:
        try:
            await pgbackrest.run("archive-push", str(path))
        except EngineFailed as error:  # The gap then causes a new backup.
            log.warning("failed to archive segment %s of the former primary: %s", path.name, error.message)
    return await pgbackrest.segments() if paths else segments


async def windows_before_gaps(
    pgbackrest: PgBackRest, repository: str, backups: Sequence[BackupSet], segments: Collection[str]
) -> tuple[RecoveryWindow, ...]:
    """Return the windows that end at a gap. No commit is later than the archiving of its segment."""
    names = {segment_number(name): name for name in sorted(segments)}
    windows: dict[int, RecoveryWindow] = {}
    for backup in backups:
        last = segment_number(backup.archive.start) if backup.archive.start else -1
        if last not in names:
            continue
        while last + 1 in names:
            last += 1
        if last != max(names) and last not in windows:
            until_at = max(await pgbackrest.archived_at(names[last]), backup.timestamp.stop) + _CLOCK_SKEW_S
            windows[last] = RecoveryWindow(repository, backup.timestamp.stop, until_at)
    return tuple(windows.values())
