"""Promote a pushed app with a release command, and roll a shared variable out to both apps."""

from __future__ import annotations

import pytest

from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]

FILES = {
    "package.json": '{"name": "shop", "scripts": {"build": "echo $STAGE-$TOKEN >built"}}\n',
    "Procfile": "web: node server.js\nrelease: echo migrating $STAGE with $TOKEN\n",
    "server.js": """
        const { STAGE, TOKEN, PEER = 'none', PORT } = process.env;
        const built = require('fs').readFileSync('built', 'utf8').trim();
        require('http').createServer((_, res) => res.end(`${built} ${STAGE} ${TOKEN} ${PEER}`)).listen(PORT);
    """,
}


@pytest.mark.usefixtures("registered_key")
def test_promotion_and_shared_variables(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "shop"

    def flynn(*arguments: str) -> str:
        return sandbox.run("flynn", *arguments, cwd=directory).text

    def page(app: str) -> str:
        return sandbox.curl(f"{app}.flynn.test").out

    directory.mkdir()
    for name, text in FILES.items():
        (directory / name).write_text(text)
    sandbox.run("git", "init", "-q", "-b", "main", cwd=directory)
    commit(sandbox, directory, "First version")
    flynn("team", "create", "shop")
    flynn("team", "env", "set", "--team", "shop", "TOKEN=one")
    for app in ("staging", "production"):
        flynn("create", app, "--team", "shop", "--remote", app)
        flynn("-a", app, "grant", "add", "TOKEN")
        flynn("-a", app, "env", "set", f"STAGE={app}", "TOKEN=${{shared.TOKEN}}")
    flynn("-a", "staging", "env", "set", "PEER=${{apps.production.url}}")
    sandbox.run("git", "push", "staging", "main", cwd=directory)

    output = flynn("promote", "staging", "production", "-y")
    assert "Variables only in staging: PEER\nVariables with different values: STAGE\n" in output
    assert "migrating production with one" in output
    assert "Deployed v2" in output
    assert page("production") == "staging-one production one none"

    assert "Updated production, staging" in flynn("team", "env", "set", "--team", "shop", "TOKEN=two")
    assert page("production") == "staging-one production two none"
    assert page("staging").startswith("staging-one staging two http://production.")

    flynn("-a", "staging", "delete", "--purge", "-y")
    flynn("-a", "production", "restart")
    assert page("production") == "staging-one production two none"
    sandbox.run("git", "push", "production", "main", cwd=directory)
    assert page("production") == "production-two production two none"
