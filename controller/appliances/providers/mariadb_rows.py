"""Dump rows without rounding FLOAT values.

The server prints six digits of a FLOAT, and `mariadb-dump` has no option to select it as a DOUBLE. Two sessions cannot
share a snapshot either. So if a database has a FLOAT column, one script selects the rows of all its tables as SQL.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby

LIST_COLUMNS = """
SELECT HEX(c.table_name), HEX(c.column_name), c.data_type,
    t.table_type = 'SYSTEM VERSIONED', COALESCE(c.generation_expression, '') IN ('ROW START', 'ROW END')
FROM information_schema.columns c JOIN information_schema.tables t ON HEX(t.table_name) = HEX(c.table_name)
WHERE c.table_schema = DATABASE() AND t.table_schema = DATABASE()
    AND t.table_type IN ('BASE TABLE', 'SYSTEM VERSIONED') AND t.engine NOT IN ('MRG_MyISAM', 'FEDERATED')
    AND COALESCE(c.generation_expression, '') IN ('', 'ROW START', 'ROW END')
ORDER BY 1, c.ordinal_position
"""
_BEGIN = """
SET sql_mode = '', time_zone = '+00:00', net_write_timeout = 3600;
SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ;
START TRANSACTION WITH CONSISTENT SNAPSHOT;
SELECT "SET NAMES utf8mb4;";
SELECT "SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', time_zone = '+00:00', foreign_key_checks = 0;";
SELECT "/*M!101100 SET system_versioning_insert_history = 1 */;";
"""
_POSITION = """
SELECT CONCAT("-- CHANGE MASTER TO MASTER_LOG_FILE='", f.variable_value, "', MASTER_LOG_POS=", p.variable_value, ";")
FROM information_schema.session_status f, information_schema.session_status p
WHERE f.variable_name = 'BINLOG_SNAPSHOT_FILE' AND p.variable_name = 'BINLOG_SNAPSHOT_POSITION';
"""
"""Prints the snapshot's place in the binary log, as `mariadb-dump --master-data=2` does."""
_BINARY_TYPES = ("binary", "blob", "vector", "geometry", "point", "linestring", "polygon", "collection")
"""The endings of the names of types whose values are bytes."""
_STATEMENT_BYTES = 1_000_000


@dataclass(frozen=True)
class DumpedColumn:
    """A column whose values a dump must have. `is_period` is set for the start and end of a row's version."""

    table: str
    name: str
    data_type: str
    is_versioned: bool = False
    is_period: bool = False

    @property
    def literal_sql(self) -> str:
        """An expression for its value as a literal on one line."""
        name = _quoted(self.name)
        if self.data_type == "float":
            value = f"{name} * 1e0"
        elif self.data_type == "bit":
            value = f"{name} + 0"
        elif self.data_type.endswith(_BINARY_TYPES):
            value = f"""CONCAT("x'", HEX({name}), "'")"""
        else:
            value = rf"REPLACE(QUOTE(CONVERT({name} USING utf8mb4) COLLATE utf8mb4_bin), '\n', '\\n')"
        return f"IF(ISNULL({name}), 'NULL', {value})"


def parse_columns(output: str) -> list[DumpedColumn]:
    """Parse the output of `LIST_COLUMNS`."""
    return [
        DumpedColumn(bytes.fromhex(table).decode(), bytes.fromhex(name).decode(), kind, versioned == "1", period == "1")
        for table, name, kind, versioned, period in map(str.split, output.splitlines())
    ]


def rows_script(columns: list[DumpedColumn], *, has_history: bool, has_position: bool) -> str:
    """Return a script for `mariadb --raw` that prints the statements that insert all rows."""
    script = [_BEGIN, _POSITION if has_position else "", "SELECT 'DO 0';"]  # Each INSERT ends the previous statement.
    for _, group in groupby(columns, lambda column: column.table):
        select = hidden_from_client(_select_rows(list(group), has_history=has_history))
        script.append(f"SET @size = {_STATEMENT_BYTES}; {select};")
    return "\n".join([*script, "SELECT ';';"])


def hidden_from_client(statement: str) -> str:
    """Return SQL that runs a statement with names that an app chose. Hex hides them from the client's parser."""
    return f"SET @s = CONVERT(x'{statement.encode().hex()}' USING utf8mb4); PREPARE s FROM @s; EXECUTE s"


def _select_rows(columns: list[DumpedColumn], *, has_history: bool) -> str:
    table, has_history = columns[0].table, has_history and columns[0].is_versioned
    if not has_history:
        columns = [column for column in columns if not column.is_period]
    elif not any(column.is_period for column in columns):
        columns = [*columns, *(DumpedColumn(table, name, "timestamp") for name in ("row_start", "row_end"))]
    names = [_quoted(column.name) for column in columns]
    insert = f";\nINSERT INTO {_quoted(table)} ({','.join(names)}) VALUES\n".encode().hex()
    size = " + ".join(f"IFNULL(LENGTH({name}), 0) + 1" for name in names)
    is_first = f"(@size := IF(@size >= {_STATEMENT_BYTES}, 0, @size + {size})) = 0"
    values = ", ',', ".join(column.literal_sql for column in columns)
    row = f"CONCAT(IF({is_first}, _utf8mb4 x'{insert}', ','), '(', {values}, ')')"
    return f"SELECT {row} FROM {_quoted(table)}{' FOR SYSTEM_TIME ALL' if has_history else ''}"  # noqa: S608


def _quoted(name: str) -> str:
    return f"`{name.replace('`', '``')}`"
