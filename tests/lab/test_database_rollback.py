"""A job that release 1.0.0 started keeps reaching its database while `make up` fails and rolls its only node back."""

from __future__ import annotations

import json
import time

import pytest

from tests.lab import database_failover as failover
from tests.lab.app_databases import DatabaseApp
from tests.lab.database_sessions import InsertWorkload
from tests.lab.snapshots import up_jobs
from tests.lab.update_support import CHECKOUT_DIR, copy_checkout, versions
from vagrant.lab.cluster import Lab

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]


def test_old_router_returns_before_the_old_hostd(lab: Lab) -> None:
    node = failover.install_release(lab, "1.0.0")
    old_version, app = versions(node)[0], DatabaseApp.create(node, "shop")
    failover.start_client_job(node)
    copy_checkout(node)
    path = node.root / CHECKOUT_DIR.removeprefix("/") / "controller/admin/bootstrap/manifest.json"
    manifest = json.loads(path.read_text())
    manifest["steps"].append({"action": "wait", "id": "failure", "tcp": "127.0.0.1:1", "timeout_s": 1})
    path.write_text(json.dumps(manifest))
    workload = InsertWorkload([node], app.url(), app.resources()[0].appliance, failover.CLIENT_APP)
    (first_router,) = up_jobs(node, "router")
    try:
        workload.start()
        result = node.try_run("make", "up", "VERBOSE=1", cwd=CHECKOUT_DIR, timeout_s=failover.BUILD_TIMEOUT_S)
        print(result.text)
        assert (result.status != 0, versions(node)[0]) == (True, old_version)
        failover.wait_for_commit(workload, 0, time.monotonic(), failover.REJOIN_TIMEOUT_S)
        hostd_started_at = (node.root / "var/lib/hostd/hostd.lock").stat().st_mtime
        (router,) = up_jobs(node, "router")
        assert first_router.created_at < router.created_at < hostd_started_at
        failover.check_history(workload)
    finally:
        workload.stop.set()
    for writer in workload.writers:  # The server restarts with each version, which pauses both sessions.
        inserts = [insert for insert in workload.inserts if insert.session == writer.name]
        print(f"{writer.name}: longest pause {failover.longest_pause_s(inserts, inserts[0].started_s):.1f} s")
