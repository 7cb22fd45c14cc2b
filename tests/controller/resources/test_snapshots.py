"""The parts of the Valkey and MariaDB providers that need no server."""

from __future__ import annotations

import subprocess
import traceback

import pytest

from controller.resources.providers.mariadb import _STRIP_DEFINERS, MariadbCli
from controller.resources.providers.valkey import ValkeyCli
from discovery.wire.errors import Invalid


@pytest.mark.parametrize(("client", "scheme"), [(ValkeyCli, "redis"), (MariadbCli, "mysql")])
@pytest.mark.parametrize(
    "rest",
    ["u:hunter2/x@host/db", "u:hunter2@/db", "u:hunter2@host:99999/db", "u:hunter2%00@host/db", "u:[hunter2@h/db"],
)
def test_malformed_url_is_refused_without_quoting_the_password(
    client: type[ValkeyCli | MariadbCli], scheme: str, rest: str
) -> None:
    with pytest.raises(Invalid) as caught:
        client.for_url(f"{scheme}://{rest}")
    assert "hunter2" not in "".join(traceback.format_exception(caught.value)) + caught.value.hint


@pytest.mark.parametrize(
    ("query", "options"),
    [
        ("", ["--skip-ssl-verify-server-cert"]),
        ("?ssl-mode=disabled", ["--skip-ssl"]),
        ("?ssl-mode=VERIFY_IDENTITY", ["--ssl-verify-server-cert", "--ssl-ca=/etc/ssl/certs/ca-certificates.crt"]),
    ],
)
def test_mariadb_url_selects_the_tls_options(query: str, options: list[str]) -> None:
    command = MariadbCli.for_url(f"mysql://u:p@host/db{query}").command("mariadb-dump")
    assert [arg for arg in command if "ssl" in arg] == options


@pytest.mark.parametrize("query", ["ssl-mode=REQUIRED", "sslmode=verify-full", "ssl-mode=PREFERRED&ssl-ca=ca.pem"])
def test_mariadb_url_parameter_that_cannot_be_honoured_is_refused(query: str) -> None:
    with pytest.raises(Invalid, match="unsupported parameter"):
        MariadbCli.for_url(f"mysql://u:p@host/db?{query}")


@pytest.mark.parametrize("definer", ["DEFINER=`app`@`%`", 'DEFINER="app"@"%"', "DEFINER=`role`"])
def test_definers_are_removed_from_statements_but_not_from_routine_bodies(definer: str) -> None:
    dump = """DELIMITER ;;
CREATE {0} FUNCTION `f`() RETURNS text
RETURN 'first line
CREATE DEFINER=`a`@`b` second line' ;;
/*!50003 SET time_zone             = 'SYSTEM' */ ;
DELIMITER ;;
/*!50106 CREATE*/ /*!50117 {0}*/ /*!50106 EVENT `e` ON SCHEDULE EVERY 1 DAY DO SELECT 1 */ ;;
/*!50003 SET time_zone             = 'SYSTEM' */ ;;
/*!50106 CREATE*/ /*!50117 {0}*/ /*!50106 EVENT `older_layout` ON SCHEDULE EVERY 1 DAY DO SELECT 1 */ ;;
/*!50001 CREATE ALGORITHM=UNDEFINED */
/*!50013 {0} SQL SECURITY DEFINER */
"""
    assert subprocess.check_output(_STRIP_DEFINERS, input=dump.format(definer), text=True) == dump.format("")
