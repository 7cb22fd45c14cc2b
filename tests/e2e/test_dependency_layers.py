"""On a real node, a push starts on the dependencies of the current release, and its scripts can change them."""

from __future__ import annotations

import json

import pytest

from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]

BUILD_SCRIPT = "semver $(cat version) >>node_modules/ms/license.md && rm node_modules/ms/readme.md"
SERVER_JS = """
const body = require('child_process').execSync('cd node_modules; echo * ms/*.md $(grep ^1 ms/license.md) $(hello)')
require('http').createServer((_, response) => response.end(body)).listen(process.env.PORT)
"""


@pytest.mark.usefixtures("registered_key")
def test_dependencies_are_reused_until_they_change_or_a_rebuild_is_requested(sandbox: Sandbox) -> None:
    def is_reused(version: str, ms: str, *options: str) -> bool:
        package = {"dependencies": {"ms": ms}, "devDependencies": {"semver": "7"}, "scripts": {"build": BUILD_SCRIPT}}
        files = {"package.json": json.dumps(package), "server.js": SERVER_JS, "version": version}
        for name, text in (files | {"Aptfile": "hello", ".slugignore": "*.md"}).items():
            (directory / name).write_text(text)
        commit(sandbox, directory, "Change")
        log = sandbox.run("git", "push", *options, "flynn", "main", cwd=directory).text
        print(log)
        assert sandbox.curl("reuse.flynn.test").out == f"ms semver ms/license.md {version} Hello, world!\n"
        # Only a build that reuses the dependencies offers the option that installs them again.
        return "-o rebuild" in log and "Installing" not in log

    directory = sandbox.directory / "reuse"
    sandbox.run("git", "init", "-q", "-b", "main", str(directory))
    sandbox.run("flynn", "create", "reuse", cwd=directory)
    assert not is_reused("1.0.0", "2")
    assert is_reused("1.0.1", "2")
    assert not is_reused("1.0.2", "2.1.2")
    sandbox.run("flynn", "release", "rollback", "-y", cwd=directory)
    assert "1.0.1" in sandbox.curl("reuse.flynn.test").out
    assert is_reused("1.0.3", "2")
    assert not is_reused("1.0.4", "2", "-o", "rebuild")
