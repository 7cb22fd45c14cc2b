"""docs/limits.md lists every limit with the values that the code has, and each warning has a measurement."""

from __future__ import annotations

import json
import re

from buildpack.receive import lfs_quota, repositories
from controller.appliances.providers.postgres import provider, settings
from controller.loops.limits import APP_MAXIMA
from controller.model.resources import READER_CONNECTIONS_MAX
from controller.server import tunnels
from controller.server.api.endpoints.edge.network import ALLOWED_CLIENTS_MAX
from controller.server.api.endpoints.operations.alerts import SILENCES_MAX
from controller.server.api.endpoints.ssh_keys import KEYS_PER_USER_MAX
from controller.server.auth.directory import TOKENS_PER_KIND_MAX
from controller.server.auth.signin.enrollment import PASSKEYS_MAX
from controller.state.admission import usage
from controller.state.alerts.channels import CHANNELS_MAX
from controller.state.domains import ALIAS_NODES_MAX
from controller.state.log_drains import DRAINS_MAX
from discovery.types import MEMBERS_MAX
from discovery.wire.http import server
from hostd.config import SETTINGS
from hostd.host.history.database import SERIES_PER_SLOT_MAX
from hostd.limits import Limit, LimitReading, LimitWarnings
from hostd.runtime.descriptors import JOB_RESERVE_FDS
from hostd.runtime.network import manager
from hostd.runtime.security import idmap
from hostd.types.limits import MIB, PLATFORM_BASE_MEMORY_BYTES, Resources, open_files_limit, platform_memory_bytes
from hostd.types.network import APP_PORTS, EXTENSION_PORTS, INTERNAL_ROUTER_PORTS
from netns import sysctls
from netns.addresses import BRIDGE_PORTS_MAX, AddressPool, free_subnet
from netns.nat import JOB_FLOWS_MAX
from router import capacity, udp
from router.haproxy import spares
from router.haproxy.process import OLD_PROCESSES_MAX
from router.routes import AUTOMATIC_PORTS
from router.types import REPORTED_SERVICES_MAX, UDP_ROUTES_MAX
from vagrant.lab.sandbox import ROOT, sh

GIB = 1024 * MIB
UNWARNED_VALUES = {
    "new tcp routes between reloads": [spares.TCP_SPARE_COUNT, spares.OTHER_SPARE_COUNT],
    "ports, running releases and mib of job settings": [
        usage.APP_BUDGETS["port_count"][0],
        usage.APP_BUDGETS["release_count"][0],
        usage.APP_BUDGETS["spec_bytes"][0] // MIB,
    ],
    "git repository": [repositories.REPOSITORY_MAX_BYTES // GIB, repositories.REFS_MAX],
    "git lfs objects": [lfs_quota.APP_MAX_BYTES // GIB, lfs_quota.APP_OBJECTS_MAX],
    "log drains and allowed clients": [DRAINS_MAX, ALLOWED_CLIENTS_MAX],
    "alert channels and silences": [CHANNELS_MAX, SILENCES_MAX],
    "api tokens, ssh keys and passkeys": [TOKENS_PER_KIND_MAX, KEYS_PER_USER_MAX, PASSKEYS_MAX],
    "tunnel connections": [tunnels.CONNECTIONS_MAX, tunnels.CALLER_CONNECTIONS_MAX],
    "size of a request, release, push or build": [],
}


def warned_values() -> dict[Limit, list[int]]:
    steps = json.loads((ROOT / "controller/admin/bootstrap/manifest.json").read_text())["steps"]
    (router,) = (step["app"]["processes"]["web"]["resources"] for step in steps if step["id"] == "router")
    (unit_files,) = re.findall(r"LimitNOFILE=(\d+)", (ROOT / "packaging/hostd.service").read_text())
    port_low, port_high = (int(str(item.default)) for item in SETTINGS if item.name in ("port_low", "port_high"))
    base_bytes, defaults = PLATFORM_BASE_MEMORY_BYTES, Resources()
    return {
        Limit.APP_PORTS: [len(APP_PORTS), len(APP_PORTS) + len(EXTENSION_PORTS)],
        Limit.DATABASE_SERVERS: [len(INTERNAL_ROUTER_PORTS)],
        Limit.TCP_ROUTE_PORTS: [len(AUTOMATIC_PORTS)],
        Limit.UDP_ROUTES: [UDP_ROUTES_MAX],
        Limit.REPORTED_SERVICES: [REPORTED_SERVICES_MAX],
        Limit.STORE_MEMBERS: [MEMBERS_MAX],
        Limit.TEAM_RECORDS: [usage.TEAM_STORE_MAX_BYTES // 1024],
        Limit.TEAM_LISTED_RECORDS: [usage.TEAM_LISTED_MAX_BYTES // 1024],
        **{limit: [maximum] for limit, maximum in APP_MAXIMA.items()},
        Limit.ALIAS_NODES: [ALIAS_NODES_MAX],
        Limit.SERVER_SESSIONS: [settings.CONNECTIONS_MAX],
        Limit.LOGIN_SESSIONS: [
            *(provider.PostgresProvider().connections_max(is_shared=flag) for flag in (True, False)),
            READER_CONNECTIONS_MAX,
        ],
        Limit.USER_ID_RANGES: [idmap.UidAllocator().usage()[1]],
        Limit.HISTORY_SERIES: [SERIES_PER_SLOT_MAX],
        Limit.API_CONNECTIONS: [server.CONNECTIONS_MAX],
        Limit.OLD_PROXIES: [OLD_PROCESSES_MAX],
        Limit.UDP_SESSIONS: [udp.SESSIONS_MAX, udp.sessions_per_route(1)],
        Limit.JOB_ADDRESSES: [AddressPool(free_subnet([], start=0)).usage()[1], BRIDGE_PORTS_MAX],
        Limit.NODE_PORTS: [port_high + 1 - port_low],
        Limit.DAEMON_FILES: [int(unit_files), JOB_RESERVE_FDS],
        Limit.TRACKED_CONNECTIONS: [GIB // manager._MEMORY_PER_FLOW_BYTES, manager._TRACKED_FLOWS_MAX],
        Limit.THREADS: [],
        Limit.PLATFORM_MEMORY: [base_bytes // MIB, defaults.memory_bytes // MIB, router["memory_bytes"] // MIB],
        Limit.ROUTER_CONNECTIONS: [
            (platform_memory_bytes(GIB) - base_bytes) // capacity.MEMORY_PER_CONNECTION_BYTES,
            (router["open_files_max"] - capacity.RESERVED_FDS) // 2,
        ],
        Limit.SOURCE_PORTS: [capacity.source_port_count("32768\t60999\n", f"80,16384-32767,{port_low}-65535\n")],
        Limit.JOB_FILES: [
            open_files_limit(defaults) * MIB // defaults.memory_bytes,
            open_files_limit(Resources(memory_bytes=4 * MIB)),
        ],
        Limit.JOB_CONNECTIONS: [JOB_FLOWS_MAX],
    }


def test_guide_lists_every_limit_with_its_values() -> None:
    lines = [line for line in (ROOT / "docs/limits.md").read_text().splitlines() if line.startswith("| ")]
    warned, unwarned = dict[str, list[int]](), dict[str, list[int]]()
    for name, _, value, _, warning in (line.strip("| ").split(" | ") for line in lines[1:]):
        rows = unwarned if warning.startswith("no: ") else warned
        rows[name.lower()] = [int(number) for number in re.findall(r"\d+", value.replace(",", ""))]
    values = warned_values()
    assert warned == {limit.noun.lower(): values[limit] for limit in Limit}
    assert unwarned == UNWARNED_VALUES


def test_every_limit_is_measured() -> None:
    packages = (str(ROOT / name) for name in ("controller", "hostd", "router"))
    uses = sh("grep", "-rhoE", "--include=*.py", r"\bLimit\.[A-Z_]+", *packages)
    assert set(uses.split()) == set(map(str, Limit))


def test_warning_starts_at_80_percent_and_ends_below_75() -> None:
    for limit in Limit:
        warnings = LimitWarnings()
        counts = [
            len(warnings.update([LimitReading(limit, "Node a", used, 1000)])) for used in (799, 800, 750, 749, 799)
        ]
        assert counts == [0, 1, 1, 0, 0]


def test_warnings_of_many_apps_do_not_hide_that_of_the_cluster() -> None:
    readings = [LimitReading(Limit.APP_JOBS, f"App {number}", 9, 9, str(number)) for number in range(100)]
    conditions = LimitWarnings().update([*readings, LimitReading(Limit.APP_PORTS, "The cluster", 7000, 8536)])
    assert (len(conditions), conditions[0].message) == (50, "The cluster uses 7,000 of 8,536 ports for apps (82 %).")


def test_kernel_limit_is_never_lowered() -> None:
    assert [sysctls.at_least(10)(value) for value in ("0", "9", "11")] == ["0", "10", "11"]
