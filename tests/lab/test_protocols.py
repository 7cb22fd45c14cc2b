"""Real PostgreSQL, SMTP, gRPC and DNS clients reach a deployed app through every node of a cluster."""

from __future__ import annotations

import json
import smtplib
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import dns.exception
import dns.query
import grpc
import psycopg
import pytest
from dns.message import make_query

from router.errors import RouteExists
from tests.e2e.apps import APPS_DIR
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
TIMEOUT_S = 120
DEPLOY_SCRIPT = """
set -e
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
cp -r "$1" protocols
cd protocols
git init -q -b main
git add .
git commit -q -m First
flynn create shop
flynn route update shop.flynn.test --grpc
git push flynn main
flynn port add db 5432
flynn port add mail 25
flynn port add dns 53/udp
flynn port add dns 53
flynn scale db=1 mail=1 dns=1
flynn route add tcp -s shop--db-5432 -p 5432 --domain db.example.test --tls terminate
flynn route add tcp -s shop--db-5432 -p 5432 --domain raw.example.test --tls passthrough
flynn route add tcp -s shop--mail-25 -p 25 --proxy-protocol v1
flynn route add tcp -s shop--mail-25 -p 465 --proxy-protocol v2 --domain mail.example.test --tls terminate
flynn route add udp -s shop--dns-53 -p 5353
flynn route add tcp -s shop--dns-53 -p 5353
flynn route add http rpc.example.test --grpc
flynn -a hello route add tcp -p 5432 --domain hello.example.test --tls terminate
"""
KDIG = ("kdig", "-p", "5353", "+short", "+timeout=2", "ns.example.test")
DNS_ANSWER = "192.0.2.53\n"
CA_FILE = "/root/ca.pem"


@pytest.fixture(scope="module")
def nodes(three_nodes: list[Machine]) -> list[Machine]:
    """Three nodes with IPv6 addresses, and the app `shop`, which has one job of each type."""
    machines, node = three_nodes, three_nodes[0]
    for machine in machines:
        machine.run("ip", "address", "add", f"{ipv6_address(machine)}/64", "dev", "eth0", "nodad")
    print(node.run("bash", "-c", DEPLOY_SCRIPT, "bash", str(APPS_DIR / "protocols"), timeout_s=1800))
    node.run("sh", "-c", f"flynn cert ca >{CA_FILE}")
    return machines


@pytest.fixture(scope="module")
def ca_file(nodes: list[Machine]) -> Path:
    return nodes[0].root / CA_FILE.lstrip("/")


def ipv6_address(machine: Machine) -> str:
    return f"fd00::{machine.address.rpartition('.')[2]}"


def flynn(nodes: list[Machine], *args: str, stdin: str = "") -> str:
    return nodes[0].run("flynn", "-a", "shop", *args, stdin=stdin)


def wait_for_output(machine: Machine, expected: str, *command: str) -> None:
    wait_until(f"{command} prints {expected!r}", lambda: machine.try_run(*command).out == expected, TIMEOUT_S)


def is_session_encrypted(options: str) -> tuple[bool] | None:
    """Connect, and return whether the server sees TLS. Return `None` if the connection fails."""
    try:
        with psycopg.connect(options) as session:
            return session.execute("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()").fetchone()
    except psycopg.OperationalError as error:
        print(error)
        return None


@pytest.mark.parametrize("negotiation", ["direct", "postgres"])
def test_postgres_clients_connect_by_sni(nodes: list[Machine], ca_file: Path, negotiation: str) -> None:
    login = f"port=5432 user=app password=secret dbname=postgres connect_timeout=20 sslnegotiation={negotiation}"
    for machine in nodes:
        common = f"{login} hostaddr={machine.address}"
        terminated = f"{common} host=db.example.test sslmode=verify-full sslrootcert={ca_file}"
        passed_through = f"{common} host=raw.example.test sslmode=require"
        assert wait_until("libpq connects", partial(is_session_encrypted, terminated), TIMEOUT_S) == (False,)
        assert wait_until("libpq connects", partial(is_session_encrypted, passed_through), TIMEOUT_S) == (True,)
        assert is_session_encrypted(f"{common} host=unknown.example.test sslmode=require") is None
    options = f"{login} hostaddr={nodes[1].address} host=db.example.test sslmode=verify-full sslrootcert=/tmp/ca.pem"
    script = "cat >/tmp/ca.pem; /usr/lib/postgresql/17/bin/psql -At \"$0\" -c 'SELECT 6 * 7' -c '\\conninfo'"
    output = flynn(nodes, "run", "--", "sh", "-c", script, options, stdin=ca_file.read_text())
    assert (output.splitlines()[0], "ALPN: postgresql" in output) == ("42", True), output


def test_apps_share_a_port_but_not_a_route(nodes: list[Machine]) -> None:
    resolve = f"hello.example.test:5432:[{ipv6_address(nodes[2])}]"
    curl = ("curl", "-s", "-m", "10", "--cacert", CA_FILE, "--resolve", resolve, "https://hello.example.test:5432")
    wait_for_output(nodes[0], "Hello\n", *curl)
    for args in ("http rpc.example.test", "tcp -p 5432", "tcp -p 5432 --domain db.example.test --tls terminate"):
        refusal = nodes[0].try_run("flynn", "-a", "hello", "route", "add", *args.split())
        assert refusal.status == RouteExists.exit_code, refusal.text


def test_mail_server_sees_the_address_of_each_client(lab: Lab, nodes: list[Machine]) -> None:
    expected_lines = []
    for machine in nodes:
        with wait_until("the server greets", partial(smtplib.SMTP, machine.address, timeout=20), TIMEOUT_S) as client:
            client.sendmail("a@example.test", "b@example.test", f"plain via {machine.name}")
        expected_lines.append(f"mail from {lab.gateway} by PROXY v1: plain via {machine.name}")
    curl = ("curl", "-sS", "-m", "30", "--cacert", CA_FILE, "--mail-from", "a@a.test", "--mail-rcpt", "b@b.test")
    for client_address, host in (
        (nodes[0].address, nodes[1].address),
        (ipv6_address(nodes[0]), f"[{ipv6_address(nodes[2])}]"),
    ):
        destination = ("--resolve", f"mail.example.test:465:{host}", "smtps://mail.example.test")
        nodes[0].run(*curl, *destination, "-T", "-", stdin="encrypted")
        expected_lines.append(f"mail from {client_address} by PROXY v2: encrypted")
    for line in expected_lines:
        wait_until(f"the log has {line!r}", partial(is_logged, nodes, line), TIMEOUT_S)


def is_logged(nodes: list[Machine], line: str) -> bool:
    return line in flynn(nodes, "log")


def test_grpc_calls_streams_and_errors_pass_through(nodes: list[Machine], ca_file: Path) -> None:
    credentials = grpc.ssl_channel_credentials(ca_file.read_bytes())
    options = [("grpc.ssl_target_name_override", "rpc.example.test"), ("grpc.enable_http_proxy", 0)]
    for machine in nodes:
        with grpc.secure_channel(f"{machine.address}:443", credentials, options) as channel:
            greet, greet_all = channel.unary_unary("/Greeter/Greet"), channel.stream_stream("/Greeter/GreetAll")
            assert greet(b"you", timeout=TIMEOUT_S, wait_for_ready=True) == b"Hello, you"
            assert list(greet_all(iter([b"a", b"b"]), timeout=TIMEOUT_S)) == [b"Hello, a", b"Hello, b"]
            with pytest.raises(grpc.RpcError, match="the name is empty"):
                greet(b"", timeout=TIMEOUT_S)


def test_dns_is_answered_by_every_node(nodes: list[Machine]) -> None:
    for client, server in zip(nodes, [*nodes[1:], nodes[0]], strict=True):
        for address in (server.address, ipv6_address(server)):
            wait_for_output(client, DNS_ANSWER, *KDIG, "+notcp", f"@{address}")
        wait_for_output(client, DNS_ANSWER, *KDIG, "+tcp", f"@{server.address}")
        assert subprocess.check_output([*KDIG, "+notcp", f"@{server.address}"], text=True) == DNS_ANSWER
    script = "; ".join(" ".join([*KDIG, "+notcp", f"@{machine.address}"]) for machine in nodes)
    assert flynn(nodes, "run", "--", "sh", "-c", script) == DNS_ANSWER * 3
    assert not [route for route in json.loads(flynn(nodes, "route", "--json")) if route["problem"]]


def is_resolved(address: str) -> bool:
    """Query like a resolver does, with one retry."""
    for _ in range(2):
        try:
            return bool(dns.query.udp(make_query("ns.example.test", "A"), address, timeout=5, port=5353).answer)
        except dns.exception.Timeout:
            continue
    return False


def test_dns_is_answered_during_a_deployment(nodes: list[Machine]) -> None:
    wait_for_output(nodes[0], DNS_ANSWER, *KDIG, f"@{nodes[1].address}")
    with ThreadPoolExecutor() as pool:
        deployment = pool.submit(flynn, nodes, "env", "set", "VERSION=2")
        while not wait([deployment], timeout=0.1).done:
            assert is_resolved(nodes[1].address)
        deployment.result()
    assert is_resolved(nodes[1].address)


def test_nginx_ends_with_its_route(nodes: list[Machine]) -> None:
    pgrep = ("pgrep", "--count", "--uid", "nobody", "--exact", "nginx")
    assert [machine.run(*pgrep) for machine in nodes] == ["2\n"] * 3
    flynn(nodes, "route", "remove", "udp:5353")
    for machine in nodes:
        wait_for_output(machine, "0\n", *pgrep)
