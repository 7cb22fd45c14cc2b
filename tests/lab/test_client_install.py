"""A user without root, who reaches only the public ports, installs the client from the cluster and works with it."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import msgspec
import pytest

from controller.model.cluster import InstallCommands
from controller.model.endpoints.credentials import APPROVE_CLI_LOGIN
from controller.model.signin import CliLoginCode
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.users import browser_session
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(3000)]

HOME = "/home/alice"
AS_ALICE = (
    *("setpriv", "--reuid=alice", "--regid=alice", "--clear-groups"),
    *("env", "-i", f"HOME={HOME}", f"PATH={HOME}/.local/bin:/usr/local/bin:/usr/bin", "PGCONNECT_TIMEOUT=20"),
    *("sh", "-ec"),
)
PUSH_SCRIPT = """
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
flynn key-add
git init -q -b main shop
cd shop
echo Shop >index.html
git add .
git -c user.name=Alice -c user.email=alice@lab.test commit -q -m Shop
FLYNN_TEAM=shop flynn create shop
git push flynn main
"""


@pytest.fixture(scope="module")
def laptop(lab: Lab, three_nodes: list[Machine]) -> Machine:
    """A machine with uv and the user alice. It reaches no DNS server and no package index."""
    machine = lab.add(is_empty=True)
    machine.run("useradd", "--create-home", "--user-group", "alice")
    shutil.copy(Path(sys.executable).with_name("uv"), machine.root / "usr/local/bin")
    addresses = ", ".join(node.address for node in three_nodes)
    for rule in ("ether type arp accept", f"ip daddr {{ {addresses} }} tcp dport {{ 80, 443, 2222 }} accept", "drop"):
        lab.nft(f"add rule bridge lab cut iifname {machine.link} {rule}")
    return machine


@contextmanager
def running(laptop: Machine, script: str) -> Iterator[IO[str]]:
    """Run a script as alice until the block ends, and yield its output."""
    command = laptop.command(*AS_ALICE, script, cwd=HOME)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        assert process.stdout
        try:
            yield process.stdout
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def test_one_line_from_a_joined_node_installs_the_client_and_signs_in(lab: Lab, laptop: Machine) -> None:
    browser = browser_session(lab["a"])
    line = msgspec.json.decode(lab["b"].run("flynn", "cluster", "installer", "--json"), type=InstallCommands).posix
    assert lab["b"].address in line
    with running(laptop, line) as output:
        code = next(text.strip() for text in output if re.fullmatch(r" +\w{4}-\w{4}-\w{4}\n", text))
        browser.send(APPROVE_CLI_LOGIN(body=CliLoginCode(code=code)))
        print(output.read())  # The output ends when the client has signed in.
    assert "alice" in laptop.run(*AS_ALICE, "flynn user me", cwd=HOME)


def test_updated_client_pushes_an_app(lab: Lab, laptop: Machine) -> None:
    laptop.run(*AS_ALICE, laptop.run(*AS_ALICE, "flynn cluster installer --update", cwd=HOME), cwd=HOME)
    laptop.run(*AS_ALICE, PUSH_SCRIPT, cwd=HOME)
    fetch = ("curl", "-s", "-m", "5", "-H", "Host: shop.flynn.test", lab["a"].address)
    wait_until("the app is served", lambda: laptop.run(*fetch) == "Shop\n")


def test_tunnel_accepts_new_sessions_after_the_primary_loses_power(lab: Lab, laptop: Machine) -> None:
    def roles() -> dict[str, str]:
        return {member.host_id: member.role for member in DatabaseApp(lab["a"], "shop").resources()[0].members}

    def psql(sql: str) -> str:
        return laptop.run(*AS_ALICE, 'psql -qAt "$1" -c "$2"', "sh", url, sql, cwd=HOME, timeout_s=90)

    laptop.run(*AS_ALICE, "flynn -a shop resource add postgres", cwd=HOME, timeout_s=BUILD_TIMEOUT_S)
    wait_until("there are two standbys", lambda: sorted(roles().values()) == ["primary", "standby", "standby"], 600)
    with running(laptop, "flynn -a shop tunnel postgres") as output:
        url = output.readline().strip()
        psql("CREATE TABLE notes AS SELECT 'before' AS note")
        wait_until("a standby is synchronous", lambda: psql("SHOW synchronous_standby_names").strip("*\n"), 60)
        cut_power([lab[name] for name, role in roles().items() if role == "primary"])
        wait_until("a new session commits", lambda: psql("INSERT INTO notes VALUES ('after') RETURNING note"), 180)
        assert psql("SELECT DISTINCT note FROM notes ORDER BY note").split() == ["after", "before"]
