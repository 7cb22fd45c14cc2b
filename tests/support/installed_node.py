"""A pytest plugin that keeps tests away from a node that is installed on the same machine.

The default paths of `hostd` and `flynn` lead to a temporary directory, also in child processes. A test that still uses
a node's path in its own process fails, whether or not a node is installed. Tests that need root are exempt, because
they use these paths inside containers and virtual machines. Their nodes have settings of their own.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from hostd import config

NODE_PATHS = ("/etc/hostd/", "/var/lib/hostd/", "/run/hostd/", "/opt/hostd/", f"{Path.home()}/.flynnrc/")
PATH_EVENTS = {"open", "os.listdir", "os.mkdir", "os.scandir", "socket.bind", "socket.connect", "sqlite3.connect"}
"""Audit events (PEP 578) that have a path among their arguments."""

_is_guarding = False


def _refuse_node_paths(event: str, arguments: tuple[object, ...]) -> None:
    if _is_guarding and event in PATH_EVENTS:
        for argument in arguments:
            if isinstance(argument, str | Path) and f"{argument}/".startswith(NODE_PATHS):
                pytest.fail(f"{argument} belongs to an installed node ({event}); use a path in tmp_path")


def pytest_configure() -> None:
    sys.addaudithook(_refuse_node_paths)


@pytest.fixture(scope="session")
def absent_node_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("node")
    (directory / "hostd.toml").write_text(f'state_dir = "{directory}/state"\nrun_dir = "{directory}/run"\n')
    return directory


@pytest.fixture(autouse=True)
def without_installed_node(request: pytest.FixtureRequest, absent_node_dir: Path) -> Iterator[None]:
    state_dir = str(absent_node_dir / "state")
    settings = [replace(item, default=state_dir) if item.name == "state_dir" else item for item in config.SETTINGS]
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("needs_root"):
            patch.setattr(config, "SETTINGS", settings)  # for tests that name another settings file
            for setting in settings:
                patch.delenv(f"HOSTD_{setting.name.upper()}", raising=False)
            patch.setenv("HOSTD_CONFIG", str(absent_node_dir / "hostd.toml"))
            patch.setenv("FLYNNRC", str(absent_node_dir / "flynnrc"))
            patch.setattr(f"{__name__}._is_guarding", True)
        yield
