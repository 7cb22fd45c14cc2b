"""The examples in docs/api.md print what the guide shows, and its table of errors is correct."""

from __future__ import annotations

import asyncio
import doctest
import os
import re
import ssl
import subprocess
from pathlib import Path

import pytest

from controller.daemon import ControllerDaemon
from controller.model.auth import NewToken
from controller.model.endpoints.tokens import CREATE_TOKEN
from controller.server.api.app import create_application
from controller.server.auth.authenticator import Authenticator
from discovery.wire.errors import ErrorBody, ServiceError
from discovery.wire.http.server import listen_tcp
from discovery.wire.tls.certificates import create_self_signed
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.e2e.readme import command_blocks
from tests.support.virtual_time import real_time
from vagrant.lab.sandbox import ROOT

GUIDE = (ROOT / "docs/api.md").read_text()


@pytest.mark.usefixtures("short_min_uptime")
async def test_examples_print_what_the_guide_shows(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, tmp_path: Path
) -> None:
    """The test replaces the guide's first block, and a TLS listener replaces the router."""
    await running_app(client, host, 1, "shop")
    host.write_log(host.up_jobs()[0].spec.id, "Listening on port 8080")
    token = await client.send(CREATE_TOKEN(body=NewToken(name="script", role="deployer", app="shop")))
    (tmp_path / "cluster-ca.crt").write_bytes(create_self_signed("controller", ["controller.localhost"]).pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cluster-ca.crt")
    application = create_application(controller.backend, Authenticator(controller.backend.directory, ()))

    _, api_function = command_blocks(GUIDE)
    examples = re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", GUIDE, re.MULTILINE)
    assert len(examples) >= 10
    script = "\n".join([*api_function, *(f"{command}; printf '\\0'" for command, _ in examples)])
    async with listen_tcp(application, "127.0.0.1", 0, lambda: context) as port:
        env = {"PATH": os.environ["PATH"], "TOKEN": token.secret, "NODE": f"127.0.0.1:{port}"}
        with real_time():
            output = await asyncio.to_thread(
                lambda: subprocess.check_output(["sh", "-ec", script], cwd=tmp_path, env=env, text=True, timeout=120)
            )
    for (command, shown), printed in zip(examples, output.split("\0")[:-1], strict=True):
        assert doctest.OutputChecker().check_output(shown.strip(), printed.strip(), doctest.ELLIPSIS), (
            f"{command}\n{printed}"
        )


def test_error_families_have_the_documented_status() -> None:
    rows = re.findall(r"^\| `(\w+)` \| (\d+)", GUIDE, re.MULTILINE)
    assert rows
    for family, status in rows:
        error = ServiceError.from_body(ErrorBody(code=family, message=""))
        assert (error.family, error.http_status) == (family, int(status))
