"""Checks of what one operation does, which the visitor cannot see. The checks of the history are in checks.py."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from tests.production.history import PROJECT, OperatorCommand
from tests.production.operator import SETTLE_TIMEOUT_S, ClusterOperator
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine

VERSION_READ_COUNT = 8
"""The project has two web jobs, and each request reaches one of them."""


def _query(operator: ClusterOperator, line: str, team: str) -> Any:
    """Repeat a query until it has a result, because the controller may have just moved."""
    return wait_until(f"`{line}` has a result", lambda: operator.query(line, team))


def check_exception_is_shown(operator: ClusterOperator, push: OperatorCommand, exception_name: str) -> None:
    """The output of a rejected push quotes the app's own exception."""
    if exception_name not in push.output:
        operator.report("deploy", f"the rejected push does not show the {exception_name}: {push.output[-600:]}")


def wait_for_project_versions(operator: ClusterOperator, *, code: int, schema: int) -> None:
    """The compose project serves the version `code`, and its data has the version `schema`."""
    expected = {"web": code, "worker": code, "schema": schema}

    def obstacle() -> str:
        versions = wait_until("the project serves", operator.visitor.read_project_versions)
        return "" if versions == expected else f"the project has the versions {versions}, instead of {expected}"

    operator.wait("deploy", obstacle, SETTLE_TIMEOUT_S)


def wait_for_one_project_commit(operator: ClusterOperator) -> None:
    """Every attempt to deploy the compose project ends, and its three services then have the code of one commit."""

    def pending_attempts() -> str:
        attempts = operator.query("flynn deploys", PROJECT)  # The list is empty until the source is first deployed.
        if attempts is None:
            return "`flynn deploys` has no result"
        pending = [item for item in attempts if item["state"] in ("queued", "running", "needs_approval")]
        return "; ".join(f"deploy {item['number']} is {item['state']}: {item['detail']}" for item in pending)

    def other_versions() -> str:
        for _ in range(VERSION_READ_COUNT):
            versions = wait_until("the project serves", operator.visitor.read_project_versions)
            if not versions["web"] == versions["worker"] == migration_version:
                return f"the project has the versions {versions}, and its migration has version {migration_version}"
        return ""

    operator.wait("project", pending_attempts)
    line = f"flynn -a {PROJECT}-migrate run -- cat /app/VERSION 2>/dev/null"
    migration_version = int(operator.run(line, PROJECT).output)
    operator.wait("project", other_versions, SETTLE_TIMEOUT_S)


def wait_for_kept_migration(operator: ClusterOperator, remedy: str | None) -> None:
    """The project has one problem `migration-kept`, which offers the command `remedy`. With `None`, it has none."""

    def obstacle() -> str:
        problems = operator.query("flynn problems", PROJECT)
        if problems is None:
            return "`flynn problems` has no result"
        hints = [problem["hint"] for problem in problems if problem["kind"] == "migration-kept"]
        is_expected = len(hints) == 1 and f"`{remedy}`" in hints[0] if remedy else not hints
        return "" if is_expected else f"the problems of the kind migration-kept have these hints: {hints}"

    operator.wait("alerts", obstacle, SETTLE_TIMEOUT_S)


def check_postgres_has_left(operator: ClusterOperator, node_name: str) -> None:
    """`hostd drain` returns only after another node has become the primary."""
    resources = _query(operator, "flynn resource", "shop")
    database = next(item for item in resources if "DATABASE_URL" in item["attachments"].values())
    primary_nodes = [member["host_id"] for member in database["members"] if member["role"] == "primary"]
    if len(primary_nodes) != 1 or node_name in primary_nodes:
        operator.report("drain", f"after the drain of node {node_name}, the primary is on {primary_nodes}")


def _blog_job_ids(operator: ClusterOperator) -> set[str]:
    return {job["id"] for job in _query(operator, "flynn ps", "blog") if job["state"] == "up"}


@contextmanager
def keeping_app_jobs(operator: ClusterOperator) -> Iterator[None]:
    """The block must not replace a job of the blog, which has no database that could restart it."""
    old_ids = _blog_job_ids(operator)
    yield
    new_ids = _blog_job_ids(operator)
    if new_ids != old_ids:
        operator.report("update", f"the blog's jobs were {sorted(old_ids)}, and are now {sorted(new_ids)}")


def _router_error(operator: ClusterOperator, node: Machine) -> str:
    client = replace(operator.visitor.shop, resolve=lambda _: [node.address], cookies={})
    try:
        client.get("/")
    except (OSError, AssertionError) as error:
        return f"node {node.name} does not serve the shop: {error}"
    return ""


def wait_until_every_node_serves(operator: ClusterOperator) -> None:
    """The visitor uses only the node that has the floating address, so ask the router of each node."""

    def obstacle() -> str:
        errors = [_router_error(operator, node) for node in operator.lab.machines()]
        return "; ".join(filter(None, errors))

    operator.wait("recovery", obstacle, SETTLE_TIMEOUT_S)
