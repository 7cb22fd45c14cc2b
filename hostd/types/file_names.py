"""Recognize code, and the journals of databases, by their names.

A deploy replaces whatever an intruder has written into a job. That protection would end if a script moved to a
volume. hostd therefore reports new code as unexpected, and the controller refuses to keep it.

This module imports nothing, because `hostd.files.reader` loads it for every deploy.
"""

from __future__ import annotations

JOURNAL_SUFFIXES = ("-wal", "-journal", ".wal")
"""A database is incomplete without the files that have its name and one of these suffixes."""
_CODE_SUFFIXES = (
    *(".sh", ".bash", ".py", ".pth", ".rb", ".erb", ".pl", ".lua", ".cgi", ".php", ".phtml", ".phar"),
    *(".js", ".mjs", ".cjs", ".ts", ".jsp", ".jar", ".war", ".class", ".so", ".node", ".dll"),
)
_STARTUP_NAMES = frozenset(
    {".profile.d", "profile.d", ".profile", ".bashrc", ".bash_profile", ".hostd", ".heroku", "Procfile"}
    | {".env", ".htaccess", ".user.ini", "node_modules", "site-packages", "docker-entrypoint.d"}
)
"""Files and directories from which a shell, a launcher or a runtime loads code or its settings."""


def is_code_name(name: str) -> bool:
    """Return whether a file with this name is code, in whichever directory it is."""
    return name.endswith(_CODE_SUFFIXES) or name in _STARTUP_NAMES


def is_code_path(path: str) -> bool:
    """Return whether a path is code, or is in a directory of code. A directory must end with a slash."""
    *directories, name = path.split("/")
    return is_code_name(name) or not _STARTUP_NAMES.isdisjoint(directories)
