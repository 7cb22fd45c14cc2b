"""Adapt a dump of `mariadb-dump` or `mysqldump` to another database, and to a login without global privileges.

The dump is split into statements by the rules of MariaDB's client. Only statements that define objects or set up the
session are changed, and no string in an object's definition. Two rules protect table data, and either one suffices:

- Every other statement, including `INSERT` and `REPLACE`, is copied byte for byte.
- A changed statement starts a line. Both programs escape the line breaks in values.

This is no security boundary. The result must never be run as the administrator.
"""

from __future__ import annotations

import logging
import mmap
import re
from collections.abc import Iterator
from pathlib import Path

from discovery.text import join_first
from discovery.wire.errors import Invalid

log = logging.getLogger(__name__)

MARKER_DATABASE = "flynn_backup"
"""The second database in a backup. It is omitted."""
_SYSTEM_DATABASES = (MARKER_DATABASE, "flynn_probe", "information_schema", "mysql", "performance_schema", "sys")
_NAMES_SHOWN_MAX = 20
_HEADER_BYTES, _FOOTER_BYTES = 1024, 100
_NAME = rb'(?:(?:`[^`]*`)+|(?:"[^"]*")+|[\w$]+)'
_GAP = rb"(?:\s|/\*M?!\d*|\*/)*"
"""Whitespace, and the brackets of comments that the server executes."""


def _statement(pattern: bytes) -> re.Pattern[bytes]:
    """Compile a pattern for the start of a statement, in which a space stands for `_GAP`."""
    return re.compile((b" " + pattern).replace(b" ", _GAP), re.IGNORECASE)


_CHANGEABLE = _statement(rb"(?:CREATE|ALTER|DROP|USE|SET|COMMIT|CHANGE|START|STOP|FLUSH|LOCK)\b")
_SESSION_STATE = _statement(rb"(?:SET|COMMIT)\b")
_SKIPPED = _statement(
    rb"(?:SET (?:@@\w+\.|GLOBAL|SESSION)? (?:sql_log_bin|gtid_purged|gtid_slave_pos)|SET GLOBAL"
    rb"|CHANGE (?:MASTER|REPLICATION)|(?:START|STOP) (?:SLAVE|REPLICA)|FLUSH PRIVILEGES|DROP DATABASE|LOCK TABLES)\b"
)
"""Under `LOCK TABLES`, MariaDB 11.8 fails to load a table whose default is a sequence's next value."""
_SQL_MODE = _statement(rb"SET (?:@OLD_SQL_MODE=@@SQL_MODE,)? sql_mode = '?([\w,]*)")
_SELECT_DATABASE = _statement(rb"(?:USE|CREATE DATABASE (?:IF NOT EXISTS)?) (%b)" % _NAME)
_CREATE_TABLE = _statement(rb"CREATE TABLE\b")
_ALTER_DATABASE = _statement(rb"ALTER DATABASE (%b) CHARACTER SET" % _NAME)
_CREATE = _statement(rb"CREATE (?:OR REPLACE)? (?:ALGORITHM=\w+)? (DEFINER=%b(?:@%b)?)?" % (_NAME, _NAME))
_CHARACTER_SET = re.compile(rb"CHARACTER SET \w+(?: COLLATE \w+)?")
_BETWEEN_STATEMENTS = re.compile(rb"\s+|(?:--|#|/\*M?!999999\\-).*|/\*(?!M?!)(?s:.*?)\*/|(?i:DELIMITER) +(\S+)")
_QUOTE_OR_COMMENT = rb"""['"`#]|--(?=\s)|/\*(?!M?!)"""
_ESCAPED_TEXT = {quote: re.compile(rb"(?s)[^%b\\]*(?:\\.[^%b\\]*){0,1000}" % (quote, quote)) for quote in (b"'", b'"')}
"""The repetition is bounded, because `re` needs memory for each one."""
_GENERATED_NAME = re.compile(rb"db_[0-9a-f]{16}")
_SEQUENCE_CALLS = (b"nextval(", b"lastval(", b"setval(")


def without_definer(statement: bytes) -> bytes:
    """Remove the definer from a `CREATE` statement. Only an administrator may name another account."""
    match = _CREATE.match(statement)
    return statement[: match.start(1)] + statement[match.end(1) :] if match and match[1] else statement


def backup_marker(dump: Path) -> str:
    """Return the marker in a backup, or an empty string. Blocks, and raises `Invalid` if the backup is truncated."""
    with _map_complete(dump) as text:
        start = text.rfind(b"\nINSERT INTO `marker` VALUES")
        match = re.search(rb"\(1,'(\w+)'\);", text[start : start + _HEADER_BYTES])
    return match[1].decode() if match else ""


def choose_database(dump: Path, requested: str) -> str:
    """Return the database of a dump to load: `requested`, or else the only one with an app's tables.

    The result is empty for a dump that selects no database. Blocks. Raises `Invalid`.
    """
    with _map_complete(dump) as text:
        # The search is much faster than reading the statements of a large dump.
        has_tables = _DumpRewriter(text, b"").databases() if re.search(rb"\n(?i:USE)\b", text) else {}
    if not has_tables:
        if requested:
            raise Invalid("the dump was made without --databases or --all-databases", hint="omit --database")
        return ""
    names = [name for name in has_tables if name not in _SYSTEM_DATABASES]
    candidates = [name for name in names if has_tables[name]] or names
    if requested in has_tables:
        return requested
    if not requested and len(candidates) == 1:
        return candidates[0]
    problem = f"has no database {requested}" if requested else f"has {len(candidates)} databases that could be loaded"
    hint = f"pass --database with one of: {join_first(names or list(has_tables), _NAMES_SHOWN_MAX)}"
    raise Invalid(f"the dump {problem}", hint=hint)


def adapt_dump(dump: Path, database: str, source: str = "") -> str:
    """Rewrite a file so that it loads into `database`, and return the name of its source. Line numbers are kept.

    An empty `database` keeps the name. All databases but `source` are omitted, which by default is the first one.
    Blocks. Raises `Invalid` if the dump is truncated.
    """
    adapted = dump.with_suffix(".adapted")
    with _map_complete(dump) as text, memoryview(text) as view, adapted.open("wb") as output:
        rewriter = _DumpRewriter(text, database.encode(), source.encode(errors="surrogateescape"))
        position = 0
        for start, end, replacement in rewriter.changes():
            output.write(view[position:start])
            output.write(replacement)
            position = end
        output.write(view[position:])
    adapted.replace(dump)
    source = rewriter.source.decode(errors="replace")
    if rewriter.has_ambiguous_names:
        log.warning("views, routines, triggers or events mention %r; edit any that mean the source database", source)
    return source


def _map_complete(dump: Path) -> mmap.mmap:
    """Raise `Invalid` unless a dump has its last line. One that is cut between statements would load without error."""
    with dump.open("rb") as file:
        file.seek(max(0, dump.stat().st_size - _FOOTER_BYTES))
        if b"\n-- Dump completed" not in file.read():
            raise Invalid(
                "the dump is truncated, or is not the output of mariadb-dump or mysqldump",
                hint="it must end with the comment `Dump completed`; run other SQL files in the console",
            )
        return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)


class _DumpRewriter:
    """One pass over a dump."""

    def __init__(self, text: mmap.mmap, target: bytes, source: bytes = b"") -> None:
        self._text, self._target = text, target
        header = re.search(rb"^-- Host: .* Database: (\S+)", text[:_HEADER_BYTES], re.MULTILINE)
        self.source = source or (header[1] if header else b"")
        self._is_source_chosen = bool(source)
        self.has_ambiguous_names = False
        self._selected = b""
        self._sql_mode = b""

    def changes(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield the ranges to replace, in order."""
        for start, end in self._statements():
            if start and self._text[start - 1 : start] != b"\n":
                continue
            if self._is_in_omitted_database or _CHANGEABLE.match(self._text, start, end):
                statement = self._text[start:end]
                yield start, end, self._adapt(statement) or b"DO 0" + b"\n" * statement.count(b"\n")

    def databases(self) -> dict[str, bool]:
        """Return the databases that the dump selects, and whether each has a table."""
        has_tables: dict[str, bool] = {}
        name = ""
        for start, end in self._statements():
            if match := _SELECT_DATABASE.match(self._text, start, end):
                name = match[1].strip(b'`"').decode(errors="surrogateescape")
                has_tables.setdefault(name, False)
            elif match := _SQL_MODE.match(self._text, start, end):
                self._sql_mode = match[1]  # It decides where the strings of later statements end.
            elif name and _CREATE_TABLE.match(self._text, start, end):
                has_tables[name] = True
        return has_tables

    @property
    def _is_in_omitted_database(self) -> bool:
        return self._selected not in (b"", self.source)

    def _statements(self) -> Iterator[tuple[int, int]]:
        """Yield the range of each statement, without its delimiter."""
        text, position, delimiter = self._text, 0, b";"
        while position < len(text):
            if skipped := _BETWEEN_STATEMENTS.match(text, position):
                position, delimiter = skipped.end(), skipped[1] or delimiter
            elif end := next(self._find_in_code(text, re.escape(delimiter), position), None):
                yield position, end.start()
                position = end.end()
            else:
                return

    def _find_in_code(self, text: bytes | mmap.mmap, pattern: bytes, position: int = 0) -> Iterator[re.Match[bytes]]:
        """Yield the matches that do not start within quotes or a comment."""
        token = re.compile(b"(%b)|%b" % (pattern, _QUOTE_OR_COMMENT))
        while match := token.search(text, position):
            if match[1]:
                yield match
            position = match.end() if match[1] else self._end_of_quote(text, match[0], match.end())

    def _end_of_quote(self, text: bytes | mmap.mmap, opening: bytes, position: int) -> int:
        """Return the position after a string, a quoted name or a comment. A doubled quote counts as two of them."""
        is_string = opening == b"'" or (opening == b'"' and b"ANSI_QUOTES" not in self._sql_mode)
        if is_string and b"NO_BACKSLASH_ESCAPES" not in self._sql_mode:
            while (part := _ESCAPED_TEXT[opening].match(text, position)) and part.end() > position:
                position = part.end()
        closing = {b"#": b"\n", b"--": b"\n", b"/*": b"*/"}.get(opening, opening)
        end = text.find(closing, position)
        return len(text) if end < 0 else end + len(closing)

    def _adapt(self, statement: bytes) -> bytes | None:
        """Return the statement to run, or `None` to skip it."""
        if match := _SELECT_DATABASE.match(statement):
            self._select(match[1].strip(b'`"'))
            options = _CHARACTER_SET.search(statement, match.end())
            return b"ALTER DATABASE " + options[0] if options and not self._is_in_omitted_database else None
        if _SKIPPED.match(statement) or (self._is_in_omitted_database and not _SESSION_STATE.match(statement)):
            return None
        if match := _SQL_MODE.match(statement):
            self._sql_mode = match[1]
            # In the mode that a dump sets for its data, a stored date such as February 30 would load as zeros.
            return statement.replace(b"@@SQL_MODE, SQL_MODE='", b"@@SQL_MODE, SQL_MODE='ALLOW_INVALID_DATES,")
        if match := _ALTER_DATABASE.match(statement):
            return b"ALTER DATABASE" + statement[match.end(1) :]
        return self._renamed(without_definer(statement)) if _CREATE.match(statement) else statement

    def _select(self, name: bytes) -> None:
        if not self._is_source_chosen and name != MARKER_DATABASE.encode():
            self.source = name
            self._is_source_chosen = True
        self._selected = name

    def _renamed(self, statement: bytes) -> bytes:
        """Point the names that are qualified with the source database at the target.

        In `shop.id`, `shop` can also be a table or an alias. A name that the platform generated cannot.
        """
        if not self._target or self.source in (b"", self._target):
            return statement
        qualifier = rb"""(?<![\w$.@`"])(?P<quote>[`"]?)%b(?P=quote)(?=\s*\.)""" % re.escape(self.source)
        parts, position = [], 0
        for match in self._find_in_code(statement, qualifier):
            if _GENERATED_NAME.fullmatch(self.source) or statement.endswith(_SEQUENCE_CALLS, 0, match.start()):
                parts += [statement[position : match.start()], b"`%b`" % self._target]
                position = match.end()
            else:
                self.has_ambiguous_names = True
        return b"".join((*parts, statement[position:]))
