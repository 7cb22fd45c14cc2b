"""Describe the files that a step reads from the build context, for its cache key.

A file that is left out here would give a stale image after it has changed. So only plain sources are looked up. If a
source may mean something else to buildah than to this module, the step is taken to read the whole context.
"""

from __future__ import annotations

import hashlib
import json
import re
import stat
from collections.abc import Iterable
from pathlib import Path

from buildpack.builder.packs.docker import build_context
from buildpack.builder.packs.docker.segments import ContextFiles
from buildpack.builder.packs.docker.syntax import Instruction

_UNCLEAR_SOURCE = re.compile(r"[$\[\\`]|\*\*")
"""A variable, an escape, or a pattern that Go and Python read differently."""
_PLAIN_COPY_FLAGS = ("--chmod", "--chown", "--parents")
_BYTES_PER_FILE = 8192
"""Creating a file takes about as long as copying this many bytes."""


class ContextDigests:
    """Describes parts of one context, and reads each file at most once."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()
        self._entries: dict[str, tuple[int, int, str]] = {}

    def of_step(self, step: Instruction) -> ContextFiles:
        """Describe what an instruction reads, which may be nothing."""
        sources = step.context_paths()
        if not sources:
            return ContextFiles()
        paths = [path for source in sources for path in build_context.matches(self._directory, source)]
        has_other_flags = step.keyword != "RUN" and step.flags_except(*_PLAIN_COPY_FLAGS)
        has_quotes = step.keyword != "RUN" and re.search("[\"']", "".join(step.words()))
        # A link to `/src` leads into the context for buildah. Here it leads elsewhere, so nothing matches below it.
        parent_patterns = [str(parent) for source in sources for parent in Path(source).parents]
        parents = [path for pattern in parent_patterns for path in build_context.matches(self._directory, pattern)]
        has_link = any((self._directory / path).is_symlink() for path in (*parents, *paths))
        if has_other_flags or has_quotes or has_link or any(map(_UNCLEAR_SOURCE.search, sources)):
            return self.of_everything()
        copied_parents = parents if step.values_of("--parents") else []
        return self._describe(paths, copied_parents, is_exact=True)

    def of_everything(self) -> ContextFiles:
        """Describe the whole context, for a step that reads an unknown part of it."""
        return self._describe(["."], [], is_exact=False)

    def _describe(self, paths: Iterable[str], parents: Iterable[str], *, is_exact: bool) -> ContextFiles:
        """Describe `paths` with everything below them, and only the modes of the directories among `parents`."""
        entries = {path: self._entry(path) for path in parents if (self._directory / path).is_dir()}
        pending = list(paths)
        while pending:
            path = pending.pop()
            mode, _, _ = entries[path] = self._entry(path)
            if stat.S_ISDIR(mode):
                pending += [str(Path(path, child.name)) for child in (self._directory / path).iterdir()]
        digest = hashlib.sha256(json.dumps(entries, sort_keys=True).encode()).hexdigest()
        return ContextFiles(
            digest, sum(size_bytes + _BYTES_PER_FILE for _, size_bytes, _ in entries.values()), is_exact
        )

    def _entry(self, path: str) -> tuple[int, int, str]:
        """Return the mode, the size in bytes, and a file's digest or a link's target."""
        if path not in self._entries:
            file = self._directory / path
            status = file.lstat()
            if stat.S_ISREG(status.st_mode):
                with file.open("rb") as content:
                    self._entries[path] = (
                        status.st_mode,
                        status.st_size,
                        hashlib.file_digest(content, "sha256").hexdigest(),
                    )
            else:
                self._entries[path] = status.st_mode, 0, str(file.readlink()) if file.is_symlink() else ""
        return self._entries[path]
