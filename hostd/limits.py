"""The limits that a growing cluster can reach, and the warning that precedes each. This module does no I/O.

The daemon that can measure a limit passes its readings to `LimitWarnings`, and publishes the resulting conditions.
docs/limits.md gives the value of each limit.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import NamedTuple

from discovery.text import guide_reference
from hostd.types.conditions import Condition

LIMIT_CHECK_INTERVAL_S = 60.0
WARNING_PERCENT = 80
CLEAR_PERCENT = 75
"""A warning lasts until the usage is below this, so that it does not flap."""
_WARNINGS_MAX = 50


class Limit(Enum):
    """What each limit counts, and the next step for an operator who is close to it."""

    APP_PORTS = (
        "ports for apps",
        f"Run `hostd router extend-ports`, or let idle apps sleep. See {guide_reference('limits', 'Ports for apps')}.",
    )
    DATABASE_SERVERS = "database servers", "Purge unused resources, or move databases to the shared server."
    TCP_ROUTE_PORTS = "automatic ports for TCP routes", "Remove unused routes, or move some to ports above 3500."
    UDP_ROUTES = "UDP routes", "Remove unused routes, or publish fixed ports instead."
    REPORTED_SERVICES = "awake services that can sleep or autoscale", "Turn sleep off for apps that are never idle."
    STORE_MEMBERS = "members of the built-in store", "Move to an external etcd before you add more nodes."
    ALIAS_NODES = "nodes with sslip.io names", "Use a domain of your own, with `hostd domain set DOMAIN`."
    TEAM_RECORDS = "KiB of team records", "Delete and purge unused apps, or move some to another team."
    TEAM_LISTED_RECORDS = "KiB of apps, routes and schedules", "Delete and purge apps, or move some to another team."
    APP_RECORDS = "KiB of app records", "Remove unused routes and certificates, or use smaller variables and files."
    APP_JOBS = "jobs", "Run fewer and larger jobs, or split the app."
    APP_HTTP_ROUTES = "HTTP routes", "Use a wildcard route, or a second app."
    APP_TCP_ROUTES = "TCP routes of one app", "Remove unused routes, or split the app."
    APP_UDP_ROUTES = "UDP routes of one app", "Remove unused routes, or split the app."
    APP_TYPE_JOBS = "jobs of one process type", "Run fewer and larger jobs."
    APP_ONE_OFF_JOBS = "one-off jobs", "Stop some that `flynn -a {app} ps` lists."
    APP_SCHEDULES = "schedules", "Remove unused schedules, or combine some."
    APP_VOLUMES = "volumes", "Remove unused volumes, or split the app."
    APP_RESOURCES = "resources", "Purge removed resources, which count too."
    APP_REVIEW_APPS = "review apps", "Delete the review apps of finished branches."
    SERVER_SESSIONS = "database sessions", "Use smaller connection pools, or spread the apps over more servers."
    LOGIN_SESSIONS = "sessions of one login", "Use smaller connection pools, or fewer jobs."
    USER_ID_RANGES = "user ID ranges", "Add a node, or stop jobs."
    HISTORY_SERIES = "series in the metrics history", "Spread the apps and their clients over more nodes."
    API_CONNECTIONS = "API connections", "Close unused streams and tunnels, or spread the clients over more nodes."
    JOB_ADDRESSES = "job addresses", "Add a node, or let idle apps sleep."
    NODE_PORTS = "ports for other jobs", "Stop jobs that `hostd ps` lists, or lower the setting `port_low`."
    DAEMON_FILES = "file descriptors", "Stop jobs, or raise the limit with `prlimit --pid {pid} --nofile={doubled}`."
    TRACKED_CONNECTIONS = "tracked connections", "Run `sysctl -w net.netfilter.nf_conntrack_max={doubled}` there."
    THREADS = "processes and threads", "Raise the sysctls kernel.pid_max and kernel.threads-max, or add a node."
    PLATFORM_MEMORY = "MiB of memory", "Add memory to the node. This limit follows it."
    ROUTER_CONNECTIONS = "client connections", "Add memory to the node, or spread the clients over more nodes."
    SOURCE_PORTS = "source ports towards one job", "Scale the app with the most connections to more jobs."
    OLD_PROXIES = "old HAProxy processes", "Let long-lived clients reconnect before you add many more routes."
    UDP_SESSIONS = "UDP sessions", "Spread the clients over more nodes, or publish a fixed port instead."
    JOB_FILES = "open files in one process", "Run `flynn -a {app} limit set {type} files={doubled}`."
    JOB_CONNECTIONS = "outgoing connections", "Reuse connections, or scale the app to more jobs."

    def __init__(self, noun: str, hint: str) -> None:
        self.noun = noun
        self.hint = hint


class LimitReading(NamedTuple):
    """The usage of one limit. `holder` starts a sentence, such as "Node a". `type` and `pid` complete the hint."""

    limit: Limit
    holder: str
    used: int
    maximum: int
    app: str = ""
    type: str = ""
    pid: int = 0

    @property
    def percent(self) -> int:
        return 100 * self.used // self.maximum if self.maximum > 0 else 0

    @property
    def subject(self) -> str:
        return f"{self.holder}: {self.limit.noun}"

    def condition(self) -> Condition:
        """Return the warning."""
        message = f"{self.holder} uses {self.used:,} of {self.maximum:,} {self.limit.noun} ({self.percent} %)."
        hint = self.limit.hint.format(app=self.app, type=self.type, pid=self.pid, doubled=2 * self.maximum)
        return Condition("limit", message, hint, app=self.app, subject=self.subject)


def relevant_count(maximum: int) -> int:
    """Return the usage below which there is never a warning, so that a costly measurement can be skipped."""
    return maximum * CLEAR_PERCENT // 100


class LimitWarnings:
    """The warnings of one source of readings."""

    def __init__(self) -> None:
        self.conditions: list[Condition] = []

    def update(self, readings: Iterable[LimitReading]) -> list[Condition]:
        """Replace all readings, and return the conditions. Those of apps come last, so that they displace no others."""
        warned_subjects = {condition.subject for condition in self.conditions}
        high_readings = {
            reading.subject: reading
            for reading in readings
            if reading.percent >= WARNING_PERCENT
            or (reading.percent >= CLEAR_PERCENT and reading.subject in warned_subjects)
        }
        ordered_readings = sorted(high_readings.values(), key=lambda reading: bool(reading.app))
        self.conditions = [reading.condition() for reading in ordered_readings[:_WARNINGS_MAX]]
        return self.conditions
