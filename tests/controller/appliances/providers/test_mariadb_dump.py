"""Rewriting a dump for another database and login."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controller.appliances.providers.mariadb_dump import adapt_dump

OLD = "db_0123456789abcdef"
CHANGES = {
    f"ALTER DATABASE `{OLD}` CHARACTER SET latin1 ;": "ALTER DATABASE CHARACTER SET latin1 ;",
    f"CREATE DATABASE /*!32312 IF NOT EXISTS*/ `{OLD}` /*!40100 CHARACTER SET a */;": "ALTER DATABASE CHARACTER SET a;",
    f"/*!40000 DROP DATABASE IF EXISTS `{OLD}`*/;": "DO 0;",
    f"USE `{OLD}`;": "DO 0;",
    "SET @@SESSION.SQL_LOG_BIN= 0;": "DO 0;",
    "SET @@GLOBAL.GTID_PURGED=/*!80000 '+'*/ 'a:1,\nb:1';": "DO 0\n;",
    "/*!50606 SET GLOBAL INNODB_STATS_AUTO_RECALC=OFF */;": "DO 0;",
    "CHANGE MASTER TO MASTER_LOG_FILE='log';": "DO 0;",
    f"CREATE DEFINER=`a`@`b` VIEW v AS SELECT {OLD}.f('{OLD}.f');": f"CREATE  VIEW v AS SELECT `new`.f('{OLD}.f');",
}
FRAGMENTS = (*CHANGES, *"'\"`\\;\n#\0\xff", "-- ", "/*", "*/", "DELIMITER ;;", "USE flynn_backup;", "\\" * 2500)


def adapted(sql: str, source: str = OLD) -> str:
    header, footer = f"-- Host: x    Database: {source}\n", "\n-- Dump completed\n"
    with tempfile.TemporaryDirectory() as directory:
        (path := Path(directory, "dump")).write_bytes((header + sql + footer).encode("latin1"))
        assert adapt_dump(path, "new") == source
        return path.read_bytes().decode("latin1").removeprefix(header).removesuffix(footer)


@settings(derandomize=True, deadline=None, max_examples=200)
@given(st.lists(st.lists(st.sampled_from(FRAGMENTS)).map("".join), min_size=1), st.sampled_from(("\\'", "''")))
def test_rows_are_never_changed_and_never_hide_a_statement(values: list[str], escaped_quote: str) -> None:
    rows = ",\n".join("('" + value.replace("\\", "\\\\").replace("'", escaped_quote) + "')" for value in values)
    insert = f"\nINSERT INTO `it's` VALUES\n{rows};\n"
    assert adapted(insert.join(CHANGES)) == insert.join(CHANGES.values())


def test_name_that_may_be_a_table_is_kept_and_reported(caplog: pytest.LogCaptureFixture) -> None:
    statement = "CREATE VIEW v AS SELECT `shop`.`id`, nextval(`{}`.`ids`) FROM shop;"
    assert adapted(statement.format("shop"), "shop") == statement.format("new")
    assert "mention 'shop'" in caplog.text


@pytest.mark.parametrize("definer", ["DEFINER=`app`@`%`", 'DEFINER="app"@"%"', "DEFINER=`role`"])
def test_definers_are_removed_from_statements_but_not_from_routine_bodies(definer: str) -> None:
    dump = """/*!50003 SET sql_mode = 'NO_BACKSLASH_ESCAPES' */ ;
DELIMITER ;;
CREATE {0} FUNCTION `f`() RETURNS text -- it's a comment
RETURN 'first line
DELIMITER ;;
CREATE DEFINER=`a`@`b` second line\\' ;;
/*!50106 CREATE*/ /*!50117 {0}*/ /*!50106 EVENT `e` ON SCHEDULE EVERY 1 DAY DO SELECT 1 */ ;;
/*!50003 SET time_zone             = 'SYSTEM' */ ;;
/*!50106 CREATE*/ /*!50117 {0}*/ /*!50106 EVENT `older_layout` ON SCHEDULE EVERY 1 DAY DO SELECT 1 */ ;;
DELIMITER ;
/*!50001 CREATE ALGORITHM=UNDEFINED */
/*!50013 {0} SQL SECURITY DEFINER */;
"""
    assert adapted(dump.format(definer)) == dump.format("")
