"""The rules that are added to other firewalls, and the problems that are reported, in a private namespace."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from netns.firewalls import Firewalls
from tests.hostd.stand_in import write_script
from tests.netns import topology
from tests.netns.firewalls import DOCKER_RULES, set_rules

pytestmark = pytest.mark.needs_root


@pytest.fixture
def firewalls() -> Iterator[Firewalls]:
    with topology.node(), closing(Firewalls("node", "br0")) as firewalls:
        yield firewalls


def filter_rules() -> list[str]:
    listing = subprocess.check_output(["iptables-nft", "-S"], text=True)
    return sorted(line for line in listing.splitlines() if line.startswith("-A"))


async def test_rules_are_added_once_to_dropping_chains_and_foreign_rules_stay(firewalls: Firewalls) -> None:
    tag = "-m comment --comment node -j ACCEPT"
    set_rules(f"*filter\n-A FORWARD -i br01 -o virbr0 -j ACCEPT\n-A FORWARD -j REJECT\n-A OUTPUT {tag}\nCOMMIT\n")
    foreign_rules = filter_rules()
    for _ in range(2):
        await firewalls.ensure()
        assert filter_rules() == sorted([*foreign_rules, f"-A FORWARD -i br0 {tag}", f"-A FORWARD -o br0 {tag}"])
    await firewalls.remove()
    assert filter_rules() == foreign_rules


@pytest.mark.parametrize(("program", "reason"), [("iptables-nft-save", "locked"), ("other", "No such file")])
async def test_iptables_failure_is_reported_until_it_ends(
    firewalls: Firewalls, tmp_path: Path, program: str, reason: str
) -> None:
    set_rules(DOCKER_RULES)
    write_script(tmp_path / program, "echo locked >&2; exit 1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(tmp_path))
        await firewalls.ensure()
    assert reason in firewalls.find_problems([])[0]
    await firewalls.ensure()
    assert firewalls.find_problems([]) == ()


@pytest.mark.parametrize(("table", "chain"), [("ip filter", "incoming"), ("inet own", "INPUT")])
def test_blocked_ports_are_reported_by_table_and_protocol(firewalls: Firewalls, table: str, chain: str) -> None:
    set_rules(f"""
        table {table} {{ chain {chain} {{
            type filter hook input priority 0; iifname br0 accept; tcp dport 10-12 accept; udp dport 9 accept; drop
        }}; }}
        table ip other {{ chain passing {{ type filter hook forward priority 0; policy drop; }}; }}
    """)
    problems = firewalls.find_problems([("tcp", 9), ("tcp", 10), ("tcp", 12), ("tcp", 13), ("udp", 9), ("udp", 11)])
    assert [problem.partition("run: ")[2] for problem in problems] == [
        f"nft 'insert rule {table} {chain} tcp dport {{ 9,13 }} accept'",
        f"nft 'insert rule {table} {chain} udp dport {{ 11 }} accept'",
    ]
    assert firewalls.fix_for_jobs({"forward"}).endswith(
        "nft 'insert rule ip other passing iifname br0 accept; insert rule ip other passing oifname br0 accept'"
    )


def test_ports_in_named_sets_count_as_accepted(firewalls: Firewalls) -> None:
    set_rules("""table inet own {
        set web { type inet_service; flags interval; elements = { 80, 443 comment "TLS", 2000-2222 }; }
        set empty { type inet_service; }
        chain input { type filter hook input priority 0; policy drop; tcp dport @web accept; tcp dport @empty accept; }
    }""")
    (problem,) = firewalls.find_problems([("tcp", port) for port in (80, 81, 443, 2222)])
    assert "blocks tcp 81; a new rule lasts until the next reload" in problem


async def test_rule_is_added_if_only_the_input_chain_exists(firewalls: Firewalls) -> None:
    set_rules("table ip filter { chain INPUT { type filter hook input priority filter; policy drop; }; }")
    await firewalls.ensure()
    assert filter_rules() == ["-A INPUT -i br0 -m comment --comment node -j ACCEPT"]


@pytest.mark.parametrize(("policy", "rule"), [("drop", "iifname br0 accept;"), ("accept", "")])
async def test_native_table_that_lets_jobs_pass_is_no_problem(firewalls: Firewalls, policy: str, rule: str) -> None:
    rules = f"{rule} meta l4proto {{ tcp, udp }} th dport 53 accept;"
    set_rules(f"table ip filter {{ chain INPUT {{ type filter hook input priority 0; policy {policy}; {rules} }}; }}")
    await firewalls.ensure()
    assert firewalls.find_problems([]) == ()


async def test_failure_to_add_a_needed_rule_is_reported(firewalls: Firewalls, monkeypatch: pytest.MonkeyPatch) -> None:
    set_rules("table ip filter { chain INPUT { type filter hook input priority filter; policy drop; }; }")
    monkeypatch.setenv("PATH", "/nonexistent")
    await firewalls.ensure()
    assert firewalls.find_problems([])[0].startswith("hostd cannot add its rules to iptables")
