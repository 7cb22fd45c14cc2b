"""The files that a job has written outside its volumes.

The job chose every path in these types, so a path may contain any character. A directory ends with a slash.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from discovery.wire.limits import max_chars, max_items

FILE_PATHS_MAX = 256
FILE_PATH_CHARS_MAX = 1024
FilePaths = Annotated[tuple[Annotated[str, max_chars(FILE_PATH_CHARS_MAX)], ...], max_items(FILE_PATHS_MAX)]


class FileGroup(msgspec.Struct, frozen=True, kw_only=True):
    """The number of files of one kind, and the paths of the first few."""

    count: int = 0
    paths: tuple[str, ...] = ()


class FileSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What a job has written. Its size does not depend on the number of files.

    Attributes:
        data: The files that are databases by their content, and the upload directories.
        code: Scripts, programs and other code.
        code_directories: The upload directories in `data` that also contain code.
        others: The remaining files, except for logs, caches and temporary files.
        written_paths: Those of `FileScan.watched_paths` at or below which the job has written a file.
        written_bytes: The size of the files at and below `written_paths`.
        gap: Why some files were not examined, or an empty string if all were. Any of those may be a database.
        has_shell: False if there is `data`, and the job's image has no /bin/sh.
        can_retain: False if the node's disk is too full to retain any of these files when the job ends.
    """

    data: FileGroup = FileGroup()
    code: FileGroup = FileGroup()
    code_directories: tuple[str, ...] = ()
    others: FileGroup = FileGroup()
    written_paths: tuple[str, ...] = ()
    written_bytes: int = 0
    gap: str = ""
    has_shell: bool = True
    can_retain: bool = True


class FileScan(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the `FileSummary` of a running job.

    Attributes:
        ignored_paths: Files and directories to leave out.
        watched_paths: If there are any, the summary only has those that the job has written to, and their `code`.
        is_advice: The result decides nothing, so hostd may repeat a recent one.
    """

    ignored_paths: FilePaths = ()
    watched_paths: FilePaths = ()
    is_advice: bool = False


class FileSelection(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a tar archive of files and directories that a job has written.

    Normally, `/app/a.db` has the name `./app/a.db` in the archive, and the journals of a database are included. With
    `is_relative`, there must be one path. A file is then named `./a.db`, and a directory is named `.`.
    """

    paths: FilePaths
    is_relative: bool = False


class RetainedFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The data files of a job that has ended, which its node keeps for a limited time.

    `team_id` is the team that the app had when the job started. `summary` describes what the job had written. If
    `summary.gap` is set, some of that is missing. Times are seconds since the epoch on the node's clock.
    """

    job_id: str
    host_id: str
    app_id: str
    team_id: str = ""
    process_type: str
    user: str = "0"
    started_at: float
    ended_at: float
    size_bytes: int = 0
    summary: FileSummary = FileSummary()
