"""A backup and the cluster's problem list report an app's missing blobs."""

from __future__ import annotations

import base64
import re
from typing import Any

import pytest

from controller.loops.missing_blobs import SINGLE_NODE_CHECK_INTERVAL_S
from hostd.tables import PROBLEMS
from tests.lab.snapshots import up_jobs
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1500)]


def published_problems(node: Machine) -> str:
    body = {"key": base64.b64encode(PROBLEMS.key("blobs").encode()).decode()}
    response = node.request("discovery/discovery.sock", "/v3/kv/range", dict[str, Any], body)
    return "".join(base64.b64decode(item["value"]).decode() for item in response.get("kvs", ()))


def test_missing_blobs_are_reported_with_their_app(node: Machine) -> None:
    node.run("hostd", "backup", "/root/complete.tar.zst")
    node.run("hostd", "exec", up_jobs(node, "blobstore")[0].spec.id, "--", "sh", "-c", "rm -r /data/blobs/sha256/*")
    backup = node.try_run("hostd", "backup", "/root/incomplete.tar.zst")
    assert backup.status == 69, backup.text
    wait_until("the controller reports the blobs", lambda: published_problems(node), SINGLE_NODE_CHECK_INTERVAL_S + 90)
    for report in (backup.text, published_problems(node)):
        for kind in ("slug", "git repository"):
            assert re.search(rf'{kind}[^"\n]*hello[^"\n]*sha256:', report), report
        assert "git push -o rebuild" in report
