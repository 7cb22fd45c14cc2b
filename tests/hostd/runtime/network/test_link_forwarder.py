"""The rules of links follow discovery. A script in place of `nsenter` records them."""

from __future__ import annotations

import asyncio
import os
import re
from contextlib import closing
from ipaddress import IPv4Address

from msgspec.structs import replace

from discovery.types import Instance
from hostd.runtime.network.link_forwarder import LinkForwarder, tcp_addresses
from hostd.types.network import JobLink
from tests.hostd.stand_in import StandInNode

API = Instance(service="api", id="1", host="192.0.2.1", port=7)


def test_targets_are_the_distinct_tcp_instances_with_an_ipv4_address() -> None:
    instances = [replace(API, port=8), API, API, replace(API, port=9, protocol="udp"), replace(API, host="::1")]
    assert tcp_addresses(instances) == [(IPv4Address(API.host), 7), (IPv4Address(API.host), 8)]


async def test_rules_are_rewritten_after_each_change_and_failure_until_undo(
    task_bugs: list[BaseException], stand_in: StandInNode
) -> None:
    rules_file, services = stand_in.directory / "rules", stand_in.services
    stand_in.add_program("nsenter", f"cat >>{rules_file}")

    async def new_targets() -> list[str]:
        await asyncio.sleep(1.5)
        rules = rules_file.read_text()
        rules_file.write_text("")
        return re.findall(r"dnat to (\S+)", rules)

    links = [JobLink(hostname="api", port=80, service="api"), JobLink(hostname="db", port=5432, internal_port=15700)]
    lease = await stand_in.store.lease_grant(3600)
    with closing(LinkForwarder(IPv4Address("10.0.0.1"))) as forwarder, rules_file.open("w") as namespace:
        forwarder.services = services
        await forwarder.apply("job", links, namespace.fileno())
        assert await new_targets() == ["10.0.0.1:15700"]
        stand_in.supervise(forwarder.start)
        assert await new_targets() == []
        await services.register(API, lease=lease)
        assert await new_targets() == ["192.0.2.1:7", "10.0.0.1:15700"]
        stand_in.add_program("nsenter", "cat >/dev/null; exit 1")
        await services.deregister("api", "1")
        assert await new_targets() == []
        stand_in.add_program("nsenter", f"cat >>{rules_file}")
        assert await new_targets() == ["10.0.0.1:15700"]
        forwarder.undo("job")
        await services.register(API, lease=lease)
        assert await new_targets() == []
    assert str(rules_file) not in [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
    assert task_bugs, "the error reached the supervisor"
    task_bugs.clear()
