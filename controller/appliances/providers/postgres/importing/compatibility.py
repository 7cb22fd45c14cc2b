"""Find everything in a dump's schema that the server refuses, by running it there and rolling it back."""

from __future__ import annotations

import asyncio
import bisect
import collections
import re
import secrets
import sys
import tempfile
from collections.abc import Mapping
from typing import NamedTuple

from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, running_process, summarize
from controller.appliances.providers.postgres.client import CLEAR_SQL, PSQL
from controller.appliances.providers.postgres.importing.sql_dump import ENTRY_HEADER
from controller.model.errors import EngineFailed
from controller.model.extensions import OPTIONAL_EXTENSIONS, enable_hint
from discovery.text import join_first
from discovery.wire.errors import Invalid

_ERROR = re.compile(r"^psql:[^:\n]+:(\d+): (?:ERROR:  (\w{5})|error): (.*)", re.MULTILINE)
_SYNTAX_ERROR, _UNDEFINED_FUNCTION, _UNDEFINED_TABLE = "42601", "42883", "42P01"
_OBJECTS_SHOWN_MAX = 10
_BEGIN_SQL = """
SET client_min_messages = error; SET default_transaction_read_only = on; BEGIN READ WRITE;
CREATE TEMPORARY TABLE never_committed (n int UNIQUE DEFERRABLE INITIALLY DEFERRED);
INSERT INTO never_committed VALUES (1), (1);
"""
"""A COMMIT in an edited dump fails on the deferred constraint, and the statements after it cannot write."""
_NEWER_CALLS_SQL = r"""
SELECT DISTINCT format('the function %s calls %s(), which PostgreSQL 17 lacks; it will fail when it runs',
    p.oid::regprocedure, name)
FROM pg_catalog.pg_proc p, pg_catalog.unnest('{array_reverse, array_sort, casefold, crc32, crc32c, gamma, lgamma,
    uuidv4, uuidv7}'::text[]) name
WHERE p.oid >= 16384 AND prosrc ~* ('\m' || name || '\s*\(') AND name NOT IN (SELECT proname FROM pg_catalog.pg_proc);
"""
"""The server resolves the names in a function's body only when it runs. Source: PostgreSQL 18 release notes."""


class _RefusedStatement(NamedTuple):
    kind: str
    name: str
    sqlstate: str
    message: str


async def check_schema(env: Mapping[str, str], script: str, *, replaces_data: bool) -> None:
    """Print the first error of each statement of `script`, which has pg_dump's comments. It changes nothing.

    Raises:
        Invalid: A statement failed.
        EngineFailed: The server is unreachable.
    """
    key, first_sql = secrets.token_hex(32), CLEAR_SQL if replaces_data else ""
    script = f"\\restrict {key}\n{_BEGIN_SQL}{first_sql}\n{script}"
    script += f"\\unrestrict {key}\n\\o\n{_NEWER_CALLS_SQL}ROLLBACK;\n"
    options = ("--set=ON_ERROR_STOP=0", "--set=ON_ERROR_ROLLBACK=on", "--set=VERBOSITY=verbose", "-At", "-o/dev/null")
    with tempfile.NamedTemporaryFile("w", errors="surrogateescape") as file:
        file.write(script)
        file.flush()
        pipe = asyncio.subprocess.PIPE
        async with running_process((*PSQL, *options, f"--file={file.name}"), env=env, stdout=pipe, stderr=pipe) as psql:
            warnings, errors = await asyncio.wait_for(psql.communicate(), TRANSFER_TIMEOUT_S)
    if psql.returncode:
        raise EngineFailed(f"the schema could not be checked: {summarize(errors[-300:])}", hint="nothing was changed")
    print(warnings.decode(errors="replace"), end="", file=sys.stderr)
    if refused := _refused_statements(script, errors.decode(errors="replace")):
        print(*_report(refused), sep="\n", file=sys.stderr)
        raise Invalid("the dump is incompatible with this PostgreSQL 17 server", hint=_hint(refused))


def _refused_statements(script: str, error_output: str) -> list[_RefusedStatement]:
    line_numbers, objects = [0], [("", "the existing data")]
    for number, line in enumerate(script.split("\n"), 1):
        if header := ENTRY_HEADER.match(line):
            line_numbers.append(number)
            objects.append((header["kind"].lower(), f"{header['schema']}.{header['name']}".removeprefix("-.")))
    return [
        _RefusedStatement(*objects[bisect.bisect(line_numbers, int(number)) - 1], sqlstate, message)
        for number, sqlstate, message in _ERROR.findall(error_output)
    ]


def _report(refused: list[_RefusedStatement]) -> list[str]:
    """Return a line for each distinct error. Those that only follow from a refused table are counted."""
    causes = [item for item in refused if item.sqlstate != _UNDEFINED_TABLE or item is refused[0]]
    objects_by_message = collections.defaultdict(list)
    for item in causes:
        objects_by_message[item.message].append(f"{item.kind} {item.name}".strip())
    lines = []
    for message, objects in objects_by_message.items():
        lines.append(f"  {join_first(objects, _OBJECTS_SHOWN_MAX)}: {message}")
    if len(causes) < len(refused):
        lines.append(f"  further statements that need those tables: {len(refused) - len(causes)}")
    return lines


def _hint(refused: list[_RefusedStatement]) -> str:
    names = [item.name for item in refused if item.kind == "extension" and item.name in OPTIONAL_EXTENSIONS]
    hint = "change the listed objects in the source"
    if names:
        hint = f"{enable_hint(names)}; for any other error, {hint}"
    if any(item.sqlstate in (_SYNTAX_ERROR, _UNDEFINED_FUNCTION) for item in refused):
        hint += "; 17 lacks version 18's uuidv7(), virtual generated columns, WITHOUT OVERLAPS and NOT ENFORCED"
    return hint
