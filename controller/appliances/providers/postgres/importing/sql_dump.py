"""Read the SQL scripts of pg_dump and pg_dumpall, and leave out what pg_restore would leave out of an archive.

Each object's statements follow a comment that names it. The result runs with the app's privileges in psql's restricted
mode, so this parser is not a security boundary.
"""

from __future__ import annotations

import contextlib
import mmap
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from controller.appliances.providers.postgres.client import select_entries, sort_order_notices
from controller.appliances.providers.postgres.post_data import adapt_post_data
from discovery.wire.errors import Invalid

ENTRY_HEADER = re.compile(
    r"-- (?:\w+ for )?Name: (?P<name>.*); Type: (?P<kind>[A-Z ]+); Schema: (?P<schema>.*?); Owner: (?P<owner>[^;\n]*)"
)
_TOKEN = re.compile(
    rb"""'[^']*'|"[^"]*"|(?P<quote>\$(?:[A-Za-z_]\w*)?\$)|(?P<line>(?:--|\\)[^\n]*)|(?P<end>;\n)""",
)
"""pg_dump doubles each quote in a string, and ends each statement with a line."""
_DATABASE_HEADER = re.compile(r'-- Database "(.*)" dump')
_FIRST_LINES = re.compile(rb"--\n-- PostgreSQL database (cluster )?dump\n")
_SETTING = re.compile(rb"\s*(SET (?!default_tablespace|SESSION AUTH)|SELECT pg_catalog\.set_config)")
_OMITTED = re.compile(
    rb'\s*(BEGIN;|COMMIT;|SET default_tablespace|(RE)?SET SESSION AUTH|ALTER [^\n]* OWNER TO (\w+|"([^"]|"")+");\n)'
)
_COPY = re.compile(rb"\s*COPY ")
_OMITTED_KINDS = ("ACL", "DEFAULT ACL", "SECURITY LABEL", "DATABASE", "DATABASE PROPERTIES")
_DATA_KINDS = ("TABLE DATA", "SEQUENCE SET", "BLOB", "BLOBS", "BLOB METADATA")
UNCHECKED_KINDS = ("MATERIALIZED VIEW DATA", "USER MAPPING")
"""A view's query can fail on empty tables. A mapping has a password, and the server logs each failed statement."""
_CHUNK_BYTES = 2**20


@dataclass
class _DumpEntry:
    """One object of a dump. `spans` are the start and end offsets of its statements."""

    kind: str = "SETTINGS"
    name: str = ""
    header: str = ""
    listing: str = ""
    """Its line in the format of `pg_restore --list`."""
    spans: list[tuple[int, int]] = field(default_factory=list)

    @property
    def is_omitted(self) -> bool:
        return self.kind in _OMITTED_KINDS or (self.kind == "COMMENT" and self.name.startswith("DATABASE "))

    @property
    def is_unchecked(self) -> bool:
        is_data = self.kind in _DATA_KINDS or (self.kind == "COMMENT" and self.name.startswith("LARGE OBJECT"))
        return is_data or self.kind in UNCHECKED_KINDS

    def add(self, start: int, end: int) -> None:
        if self.spans and self.spans[-1][1] == start:
            start = self.spans.pop()[0]
        self.spans.append((start, end))


def is_sql_dump(head: bytes) -> bool:
    """Return whether a file with these first bytes is a script of pg_dump or pg_dumpall."""
    return _FIRST_LINES.match(head) is not None


def split(dump: Path, database: str, schema: Path, everything: Path) -> list[str]:
    """Write one database's definitions to `schema`, and those with its data to `everything`. Return notices.

    `database` may be empty if only one has tables. Blocks. Raises `Invalid`.
    """
    with contextlib.ExitStack() as stack:
        text = stack.enter_context(mmap.mmap(stack.enter_context(dump.open("rb")).fileno(), 0, prot=mmap.PROT_READ))
        schema_file, file = (stack.enter_context(path.open("wb")) for path in (schema, everything))
        entries = _choose_database(_read_databases(text), database)
        table_of_contents = "".join(f"{entry.listing}\n" for entry in entries)
        listing, skipped = select_entries(table_of_contents)
        selected, notices = set(listing.splitlines()), [f"skipping {name}, which needs a superuser" for name in skipped]
        for entry in entries:
            if entry.kind == "DATABASE":
                notices += sort_order_notices(_statements(text, entry))
            if entry.listing not in selected or entry.is_omitted:
                continue
            if entry.kind == "MATERIALIZED VIEW DATA":
                file.write(b"SET row_security = on;\n")  # See `adapt_post_data`.
            if entry.is_unchecked:
                _copy_spans(text, entry, file)
                continue
            sql = _statements(text, entry)
            if entry.kind == "POLICY":
                sql, policy_notices = adapt_post_data(sql, entry.listing)
                notices += policy_notices
            for target in (schema_file, file):
                target.write(f"{entry.header}\n{sql}".encode(errors="surrogateescape"))
    return notices


def _statements(text: mmap.mmap, entry: _DumpEntry) -> str:
    return b"".join(text[start:end] for start, end in entry.spans).decode(errors="surrogateescape")


def _copy_spans(text: mmap.mmap, entry: _DumpEntry, file: IO[bytes]) -> None:
    for start, end in entry.spans:
        for offset in range(start, end, _CHUNK_BYTES):
            file.write(text[offset : min(end, offset + _CHUNK_BYTES)])


def _choose_database(databases: dict[str, list[_DumpEntry]], name: str) -> list[_DumpEntry]:
    if list(databases) == [""]:
        if name:
            raise Invalid("the dump is not from pg_dumpall", hint="omit --database")
        return databases[""]
    candidates = [key for key, entries in databases.items() if any(entry.kind == "TABLE" for entry in entries)]
    if name in databases.keys() - {""}:
        return databases[name]
    if not name and len(candidates) == 1:
        return databases[candidates[0]]
    problem = f"has no database {name}" if name else f"has {len(candidates)} databases with tables"
    raise Invalid(f"the dump {problem}", hint=f"pass --database with one of: {', '.join(filter(None, databases))}")


def _read_databases(text: mmap.mmap) -> dict[str, list[_DumpEntry]]:
    """Return the entries by database. The name is empty for pg_dump's only one, and for pg_dumpall's roles."""
    entry, is_complete = _DumpEntry(), False
    entries = [entry]
    databases = {"": entries}
    last_line = text[3 : text.find(b"\n", 3)].decode() + " complete"
    for start, end, line in _scan(text):
        if header := ENTRY_HEADER.match(line):
            listing = f"{len(entries)}; 0 0 {header['kind']} {header['schema']} {header['name']} {header['owner']}"
            entries.append(entry := _DumpEntry(header["kind"], header["name"], line, listing))
        elif database := _DATABASE_HEADER.fullmatch(line):
            entries = databases[database[1]] = [entry := _DumpEntry()]
        elif line:
            is_complete = is_complete or line == last_line
        elif is_complete:
            raise Invalid("the input continues after the end of the dump", hint="restore one dump at a time")
        elif _SETTING.match(text, start):  # It applies to the later entries too, so it must not be left out.
            entries.append(_DumpEntry(spans=[(start, end)]))
        elif entry.header and not _OMITTED.match(text, start):
            entry.add(start, end)
    if not is_complete:
        raise _truncated()
    if "cluster" in last_line and len(databases) == 1:
        raise Invalid("the output of pg_dumpall names no database", hint="dump the database with pg_dump")
    return databases


def _scan(text: mmap.mmap) -> Iterator[tuple[int, int, str]]:
    """Yield the offsets of each statement, with the rows of a COPY, and each comment or psql command between them."""
    start = position = 0
    while token := _TOKEN.search(text, position):
        position = token.end()
        if token["quote"]:
            position = _end_of(text, token["quote"], position)
        elif token["line"] and token.start() - start < _CHUNK_BYTES and not text[start : token.start()].strip():
            yield start, position, token["line"].decode(errors="surrogateescape")
            start = position
        elif token["end"]:
            if _COPY.match(text, start):
                position = _end_of(text, b"\n\\.\n", position - 1)
            yield start, position, ""
            start = position


def _end_of(text: mmap.mmap, terminator: bytes, position: int) -> int:
    if (offset := text.find(terminator, position)) < 0:
        raise _truncated()
    return offset + len(terminator)


def _truncated() -> Invalid:
    return Invalid("the dump is damaged: it is truncated", hint="nothing was changed")
