"""Local ports, URLs, variables and exit statuses."""

from __future__ import annotations

import socket

import pytest

from controller.cli.tunnel.child import run_child
from controller.cli.tunnel.forwarder import listen_locally
from controller.cli.tunnel.variables import is_withheld, local_variables, url_for_tools
from discovery.kit.cli import CommandFailed
from discovery.wire.errors import Conflict
from tests.controller.cli.conftest import FlynnRunner


@pytest.mark.parametrize(
    ("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET, ""), (socket.AF_INET6, "")]
)
def test_port_of_a_local_server_is_refused(family: int, host: str) -> None:
    """Compare superfly/flyctl#2563."""
    with socket.create_server((host, 0), family=family) as server:
        port = server.getsockname()[1]
        with pytest.raises(Conflict, match=f"local port {port}"):
            listen_locally(port)
    with listen_locally(0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"


@pytest.mark.parametrize("target", ["9229", "8080:80", "shop:", "shop:0", "shop:65536", "shop:http", "10.0.0.1:22"])
def test_malformed_target_is_a_usage_error(flynn: FlynnRunner, target: str) -> None:
    assert flynn("tunnel", target).code == 64


def test_redis_url_names_the_default_user_only_with_a_password() -> None:
    assert url_for_tools("redis://:p@127.0.0.1:1", has_password=True) == "redis://default:p@127.0.0.1:1"
    assert url_for_tools("redis://:p@127.0.0.1:1", has_password=False) == "redis://127.0.0.1:1"


def test_each_resource_has_its_own_tunnel_and_only_its_address_is_replaced() -> None:
    resources = {
        "A_URL": "postgres://a:p@router.internal:15700/a",
        "B_URL": "postgres://b:q@router.internal:15700/b",
        "REDIS_URL": "redis://:r@router.internal:15701",
    }
    unrelated = {"LIMIT": "15701", "OTHERS": "my-router.internal:15701 router.internal:15702 ${{C_URL.port}}"}
    env = resources | unrelated | {"QUEUE": resources["REDIS_URL"] + "/2", "DSN": "${{A_URL.user}} ${{A_URL.port}}"}
    assert local_variables(env, resources, {"A_URL": 1, "B_URL": 2, "REDIS_URL": 3}) == unrelated | {
        "A_URL": "postgres://a:p@127.0.0.1:1/a",
        "B_URL": "postgres://b:q@127.0.0.1:2/b",
        "REDIS_URL": "redis://:r@127.0.0.1:3",
        "QUEUE": "redis://:r@127.0.0.1:3/2",
        "DSN": "a 1",
    }


def test_variables_that_run_code_are_withheld_and_ordinary_ones_are_not() -> None:
    dangerous = (
        "Path LD_AUDIT DYLD_INSERT_LIBRARIES BASH_ENV BASH_FUNC_ls%% NODE_OPTIONS npm_config_script_shell PYTHONPATH "
        "_JAVA_OPTIONS JDK_JAVA_OPTIONS RUBYOPT PERL5OPT GIT_SSH_COMMAND PSQL_PAGER https_proxy ComSpec FLYNN_DOMAIN "
        "UWSGI_EXEC_ASAP GUNICORN_CMD_ARGS ESBUILD_BINARY_PATH TS_NODE_COMPILER PIPENV_PYPI_MIRROR SPEC_OPTS RM"
    )
    ordinary = (
        "NODE_ENV RAILS_ENV PORT SECRET_KEY PGHOST LDAP_URL GITHUB_TOKEN GOOGLE_KEY TRUST_PROXY CORS_ORIGIN BASE_PATH"
    )
    assert [name for name in f"{dangerous} {ordinary}".split() if is_withheld(name)] == dangerous.split()


def test_exit_statuses_are_those_of_a_shell() -> None:
    assert run_child(["sh", "-c", "exit $STATUS"], {"STATUS": "3"}) == 3
    assert run_child(["sh", "-c", "kill -9 $$"], {}) == 137
    for program, status in (("no-such-program", 127), ("/dev/null", 126)):
        with pytest.raises(CommandFailed) as failure:
            run_child([program], {})
        assert failure.value.exit_code == status
