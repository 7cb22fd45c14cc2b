"""A job's SIGTERM goes to its process group. It must not kill the children of a daemon that is shutting down."""

from __future__ import annotations

import ast

from vagrant.lab.sandbox import ROOT

DAEMON_PACKAGES = (
    "buildpack/receive",
    "router",
    "controller/compose",
    "controller/loops",
    "controller/server",
    "controller/state",
)
SPAWN_FUNCTIONS = ("asyncio.create_subprocess_exec", "subprocess.Popen", "subprocess.check_output", "subprocess.run")
ONE_OFF_JOB_FILES = {"controller/compose/checkout.py", "controller/compose/reader.py"}


def test_daemons_start_their_children_in_a_new_session() -> None:
    sources = {path: path.read_text() for package in DAEMON_PACKAGES for path in (ROOT / package).rglob("*.py")}
    files_without_session = {
        str(path.relative_to(ROOT))
        for path, source in sources.items()
        if "subprocess" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and ast.unparse(node.func) in SPAWN_FUNCTIONS
        and "start_new_session=True" not in map(ast.unparse, node.keywords)
    }
    assert files_without_session == ONE_OFF_JOB_FILES
