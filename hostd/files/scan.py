"""Sort the files that a job has written into databases, upload directories, code and other files.

Only the first two can refuse a deploy. A database is recognized by its content, whatever its name is. The names in
this module decide only what an upload directory is, which files are too ordinary to mention, and which directories
belong to a tool instead of the app.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from hostd.files.walk import BoundedWalk, UpperDirectory
from hostd.types.file_names import JOURNAL_SUFFIXES, is_code_name, is_code_path

_DATABASE_SIGNATURES = (
    (0, b"SQLite format 3\0"),
    (0, b"H:2,"),  # H2
    (8, b"DUCK"),  # DuckDB
    (16, b"\xed\xda\x0c\xed"),  # Bolt
    (16, b"\xde\xc0\xef\xbe"),  # LMDB
)
"""The offset and the bytes that identify each format."""
_SQLITE_WAL_SIGNATURES = (b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83")
_HEADER_BYTES = 20
_PAGE_MIN_BYTES = 512
"""All these formats consist of whole pages. Most other files have another size, so they need not be opened."""

_UPLOAD_NAMES = frozenset({"upload", "uploads", "media", "attachments", "avatars", "userfiles", "user_files"})
_TOOL_NAMES = frozenset({".cache", ".npm", ".pki", ".mozilla", "__pycache__"})
"""These directories are not read. Package managers and browsers keep databases in them that nobody would miss."""
_BYPRODUCT_DIRECTORY_NAMES = frozenset(
    {"tmp", "temp", "run", "spool", "log", "logs", "_logs", "cache", "session", "sessions", "flask_session"}
    | {"framework", "staticfiles", "static_root", "dist", "build", ".next", ".config", ".local", ".pm2"}
)
"""Only a database counts in these directories."""
_BYPRODUCT_SUFFIXES = (".log", ".pid", ".lock", ".pyc", "_history", "-shm", *JOURNAL_SUFFIXES)
_DISPOSABLE_DATABASE_NAMES = ("celerybeat-schedule",)
_HOSTD_FILES = ("/etc/hostname", "/etc/hosts", "/etc/resolv.conf")
_REMEMBERED_NAMES_MAX = 50_000
_REMEMBERED_NAMES_PER_DIRECTORY_MAX = 10_000


class FoundFiles:
    """Counts the files of one kind, and remembers a limited number of their names by directory."""

    def __init__(self) -> None:
        self.count = 0
        self._remembered_count = 0
        self._names_by_directory: dict[str, list[str]] = {}

    def add(self, directory_path: str, names: list[str]) -> None:
        self.count += len(names)
        if names and self._remembered_count < _REMEMBERED_NAMES_MAX:
            remembered = self._names_by_directory.setdefault(directory_path, [])
            new_names = names[: _REMEMBERED_NAMES_PER_DIRECTORY_MAX - len(remembered)]
            remembered += new_names
            self._remembered_count += len(new_names)

    def paths(self, count_max: int) -> list[str]:
        """Return some paths. Small directories come first, so that a crowded one does not hide the others."""
        paths: list[str] = []
        for directory_path, names in sorted(self._names_by_directory.items(), key=lambda item: (len(item[1]), item[0])):
            if len(paths) >= count_max:
                break
            paths += [directory_path + name for name in sorted(names)]
        return paths[:count_max]


class UpperScan:
    """One pass over a job's files. A database in an upload directory is reported only as a part of that.

    Most of the time goes into reading the size of each file. Several processes can therefore share a scan. Each of them
    lists all directories, but examines only its `share` of the files, which it chooses by the hash of their names.
    """

    def __init__(self, ignored_paths: Iterable[str], share: int = 0, share_count: int = 1) -> None:
        self._share = share
        self._share_count = share_count
        self.databases = FoundFiles()
        self.uploads = FoundFiles()
        self.code = FoundFiles()
        self.others = FoundFiles()
        self.uploads_with_code: set[str] = set()
        self._ignored_paths = {path.removesuffix("/") for path in (*ignored_paths, *_HOSTD_FILES)}
        self._ignored_names = {path.rpartition("/")[2] for path in self._ignored_paths}
        self._upload_paths: set[str] = set()

    def run(self, root: UpperDirectory, walk: BoundedWalk) -> None:
        if self._is_skipped(root.path):
            return
        for directory, names in walk.batches(root, self._is_skipped):
            if not self._ignored_names.isdisjoint(names):
                names[:] = [name for name in names if directory.path + name not in self._ignored_paths]
            if upload_path := _upload_directory_of(directory.path):
                if self._share == 0:
                    self._examine_uploads(directory, names, upload_path)
            else:
                self._examine(directory, [name for name in names if hash(name) % self._share_count == self._share])

    def _is_skipped(self, directory_path: str) -> bool:
        path = directory_path.removesuffix("/")
        return path in self._ignored_paths or path.rpartition("/")[2] in _TOOL_NAMES

    def _examine_uploads(self, directory: UpperDirectory, names: list[str], upload_path: str) -> None:
        """One written file makes it an upload directory. After that, only the names of its files are read."""
        code_names = [name for name in names if is_code_name(name)]
        if written_code := [name for name, _ in directory.written_files(code_names)]:
            self.code.add(directory.path, written_code)
            self.uploads_with_code.add(upload_path)
        if upload_path in self._upload_paths:
            return
        if any(directory.written_files(name for name in names if not is_code_name(name))):
            self._upload_paths.add(upload_path)
            self.uploads.add(upload_path, [""])

    def _examine(self, directory: UpperDirectory, names: list[str]) -> None:
        has_only_byproducts = not _BYPRODUCT_DIRECTORY_NAMES.isdisjoint(directory.path.split("/"))
        has_only_code = is_code_path(directory.path)
        databases: list[str] = []
        code: list[str] = []
        others: list[str] = []
        for name, status in directory.written_files(names):
            if status.st_size % _PAGE_MIN_BYTES == 0 and _is_database(directory, name):
                databases.append(name)
            elif name.endswith("-wal") and _is_only_written_part(directory, name):
                databases.append(name.removesuffix("-wal"))
            elif has_only_byproducts or name.endswith(_BYPRODUCT_SUFFIXES):
                continue
            elif has_only_code or is_code_name(name) or (status.st_mode & 0o111 and _is_program(directory, name)):
                code.append(name)
            else:
                others.append(name)
        databases = [name for name in databases if not name.startswith(_DISPOSABLE_DATABASE_NAMES)]
        databases = [name for name in databases if directory.path + name not in self._ignored_paths]
        self.databases.add(directory.path, databases)
        self.code.add(directory.path, code)
        self.others.add(directory.path, others)


def _upload_directory_of(directory_path: str) -> str:
    """Return the upload directory that a directory is or is in, or an empty string."""
    parts = directory_path.split("/")
    for index, name in enumerate(parts):
        is_in_storage = parts[index - 1] == "storage"
        if name in _BYPRODUCT_DIRECTORY_NAMES:
            break
        if name in _UPLOAD_NAMES or (is_in_storage and name == "app"):  # Laravel uses storage/app.
            return "/".join(parts[: index + 1]) + "/"
        if is_in_storage and len(name) == 2:  # Rails uses storage/, with two characters of a file's key below it.
            return "/".join(parts[:index]) + "/"
    return ""


def _is_database(directory: UpperDirectory, name: str) -> bool:
    header = directory.read_start(name, _HEADER_BYTES)
    return any(header.startswith(signature, offset) for offset, signature in _DATABASE_SIGNATURES)


def _is_only_written_part(directory: UpperDirectory, wal_name: str) -> bool:
    """Return whether a file is the write-ahead log of a SQLite database that is itself still as in the image."""
    is_wal = directory.read_start(wal_name, _HEADER_BYTES).startswith(_SQLITE_WAL_SIGNATURES)
    return is_wal and not any(directory.written_files([wal_name.removesuffix("-wal")]))


def _is_program(directory: UpperDirectory, name: str) -> bool:
    return directory.read_start(name, _HEADER_BYTES).startswith((b"#!", b"\x7fELF"))


def find_written(root: UpperDirectory, walk: BoundedWalk, paths: Collection[str]) -> dict[str, int]:
    """Return those of the paths at or below which the job has written a file, each with the size of these in bytes."""
    sizes_bytes = {path: _written_bytes(root, walk, path) for path in paths}
    return {path: size_bytes for path, size_bytes in sizes_bytes.items() if size_bytes}


def find_code(root: UpperDirectory, walk: BoundedWalk, paths: Collection[str]) -> FoundFiles:
    """Return the code that the job has written in those of the paths that are directories."""
    scan = UpperScan(ignored_paths=())
    for path in paths:
        if tree := root.open_below(path):
            with tree:
                scan.run(tree, walk)
    return scan.code


def _written_bytes(root: UpperDirectory, walk: BoundedWalk, path: str) -> int:
    def size_of(directory: UpperDirectory, names: Iterable[str]) -> int:
        return sum(status.st_size for _, status in directory.written_files(names))

    if tree := root.open_below(path):
        with tree:
            return sum(size_of(directory, names) for directory, names in walk.batches(tree))
    parent_path, _, name = path.removesuffix("/").rpartition("/")
    parent = root.open_below(parent_path)
    if parent is None:
        return 0
    with parent:
        return size_of(parent, (name + suffix for suffix in ("", *JOURNAL_SUFFIXES)))
