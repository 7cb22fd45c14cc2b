"""`flynn tunnel RESOURCE` and `flynn local`, with the machine's real PostgreSQL in place of the internal route."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import pty
import signal
import sys
import termios
from asyncio.subprocess import PIPE
from urllib.parse import urlsplit

import pytest
from msgspec.structs import replace

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres.client import query, socket_env
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.endpoints.apps import CREATE_APP
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.releases import ProcessType, ReleaseRef
from controller.model.resources import Inventory, NewResource
from controller.server import tunnels
from controller.state.resources import records
from discovery.wire.tls.certificates import create_self_signed
from tests.controller import conftest as controller_fixtures
from tests.controller.appliances.providers.postgres_support import INSTALLED_BIN_DIR, ensure
from tests.controller.appliances.providers.postgres_support import member as member
from tests.controller.cli.tunnel.conftest import TunnelLaptop
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.support.users import sign_in

pytestmark = pytest.mark.real_time
controller = controller_fixtures.controller
PSQL = (f"{INSTALLED_BIN_DIR}/psql", "-XAtqw")
COUNT_SIGNALS = """
import signal, subprocess, sys
numbers = {signal.SIGINT, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("ready", flush=True)
while signal.sigwait(numbers) == signal.SIGINT:
    print("interrupted", flush=True)
subprocess.run(sys.argv[1:])
sys.exit(7)
"""


@pytest.fixture(autouse=True)
async def shop(
    member: LocalMember, controller: ControllerDaemon, client: FullControllerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tunnels, "INTERNAL_ROUTER_HOST", "127.0.0.1")
    monkeypatch.setattr(records, "INTERNAL_ROUTER_PORTS", member.ports)
    app = await client.send(CREATE_APP(body=NewApp(name="shop")))
    await controller.backend.resources.add(app, NewResource(provider="postgres"))
    env = {"ADDRESS": "${{DATABASE_URL.host}}:${{DATABASE_URL.port}}", "PATH": "/app", "LD_PRELOAD": "x", "ENV": "live"}
    release = await new_release(client, app, env=env, processes={"web": ProcessType(args=("x",), env={"A": "b\nç"})})
    await client.send(SET_CURRENT_RELEASE("shop", body=ReleaseRef(release_id=release.id)))
    inventory = await controller.backend.resources.inventory.read()
    await ensure(member, inventory.resources["shop-postgres"].database)


async def psql(url: str, statement: str, stdin: bytes = b"") -> bytes:
    process = await asyncio.create_subprocess_exec(*PSQL, url, "-c", statement, stdin=PIPE, stdout=PIPE)
    out, _ = await process.communicate(stdin)
    assert process.returncode == 0
    return out


async def test_psql_copies_a_large_table_in_and_out_with_the_printed_url(laptop: TunnelLaptop) -> None:
    url = (await laptop.tunnel("shop-postgres")).url
    rows = b"".join(b"%d\t%b\n" % (number, os.urandom(500).hex().encode()) for number in range(16_000))
    await psql(url, "CREATE TABLE t (n int, v text); COPY t FROM STDIN", rows)
    assert hash(await psql(url, "COPY (TABLE t ORDER BY n) TO STDOUT")) == hash(rows)
    parts = urlsplit((await laptop.tunnel("-a", "shop", "postgres", "--no-password")).url)
    assert (parts.username, parts.password) == (urlsplit(url).username, None)


async def test_tunnel_ends_with_the_reason_once_its_url_is_outdated(
    controller: ControllerDaemon, laptop: TunnelLaptop
) -> None:
    def replace_database(inventory: Inventory) -> None:
        """A rollback with data keeps the name and the server too."""
        resource = inventory.resources["shop-postgres"]
        inventory.resources[resource.name] = replace(resource, database=records.new_database(10))

    tunnel = await laptop.tunnel("shop-postgres")
    await controller.backend.resources.inventory.update(replace_database)
    _, writer = await tunnel.connect()
    await tunnel.wait_for_notice("shop-postgres has been replaced")
    assert await tunnel.process.wait() == 77
    writer.close()


async def test_tunnel_outlasts_sessions_with_tls(member: LocalMember, laptop: TunnelLaptop) -> None:
    """psql ends such a session with a reset. Compare kubernetes/kubectl#1169."""
    pem = create_self_signed("postgres", ["router.internal"]).pem.decode()
    statements = f"""
        COPY (SELECT string_to_table('{pem}', E'\\n')) TO PROGRAM 'tee server.crt > server.key';
        ALTER SYSTEM SET ssl = on;
        SELECT pg_reload_conf();
    """
    await query(socket_env(member.run_dir, member.ports[0]), statements)
    url = (await laptop.tunnel("shop-postgres")).url
    for parameters in ("", "?sslmode=require", ""):
        assert b"TLSv1" in await psql(url + parameters, r"\conninfo")


async def test_local_command_gets_variables_and_tunnels_but_keeps_its_path(laptop: TunnelLaptop) -> None:
    command = (sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))")
    out, err = await laptop.run("-a", "shop", "local", "--allow", "ENV", "-e", "PGUSER=me", "--", *command)
    env = json.loads(out)
    address = f"127.0.0.1:{urlsplit(env['DATABASE_URL']).port}"
    assert env["ADDRESS"] == f"{env['PGHOST']}:{env['PGPORT']}" == address
    assert (env["A"], env["ENV"], env["PGUSER"]) == ("b\nç", "live", "me")
    assert (env["PATH"], env.get("LD_PRELOAD")) == (os.environ["PATH"], os.environ.get("LD_PRELOAD"))
    assert "LD_PRELOAD, PATH\n" in err
    assert env["PGPASSWORD"] not in err


@pytest.mark.parametrize("has_terminal", [True, False])
async def test_command_gets_each_signal_once_and_keeps_its_tunnels(laptop: TunnelLaptop, has_terminal: bool) -> None:
    """Compare railwayapp/cli#444, where Ctrl-C ends the wrapper before its command."""
    keyboard, terminal = pty.openpty()
    take_terminal = (lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)) if has_terminal else None
    command = (sys.executable, "-c", COUNT_SIGNALS, *PSQL, "-c", "SELECT 'connected'")
    process = await laptop.start("-a", "shop", "local", *command, stdin=terminal, preexec_fn=take_terminal)
    assert process.stdout
    assert await process.stdout.readline() == b"ready\n"
    if has_terminal:
        process.send_signal(signal.SIGSTOP)  # Otherwise the kernel could merge a second SIGINT with the first.
        os.write(keyboard, b"\x03")
    else:
        process.send_signal(signal.SIGINT)
    assert await process.stdout.readline() == b"interrupted\n"
    process.send_signal(signal.SIGCONT)
    process.terminate()
    assert (await process.stdout.read(), await process.wait()) == (b"connected\n", 7)
    os.close(keyboard)
    os.close(terminal)


async def test_caller_without_secrets_gets_no_url_and_runs_nothing(
    controller: ControllerDaemon, laptop: TunnelLaptop
) -> None:
    laptop.key = await sign_in(controller, "alice", RoleGrant(role="admin"))
    for command in (("tunnel", "postgres"), ("local", "echo", "started")):
        out, err = await laptop.run("-a", "shop", *command, status=77)
        assert not out
        assert "secrets" in err
