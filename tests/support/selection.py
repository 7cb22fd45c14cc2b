"""A pytest plugin that sets the marker `integration`, which keeps a test out of `make test`."""

from __future__ import annotations

from fnmatch import fnmatch

import pytest

README_WALK = "tests/e2e/test_readme.py"
MACHINE_MARKERS = {"needs_root", "real_time", "timing"}
SERVER_FIXTURES = {"etcd", "haproxy", "host_key"}
"""`host_key` belongs to git-receive, whose tests run git, ssh and builds."""
SCENARIO_FILES = (
    "controller/server/changes/kinds/test_data_rollback.py",
    "controller/server/changes/kinds/test_fork.py",
    "controller/server/changes/steps/test_rehearsal.py",
    "controller/server/changes/kinds/test_shared_variables.py",
    "controller/server/api/test_grant_model.py",
    "controller/loops/volume_backups/test_manager.py",
)
"""These run a whole controller through long scenarios. They guard data and secrets, so `make test-cluster` has them."""
INTEGRATION_FILES = (
    *SCENARIO_FILES,
    # These run other programs: mypy, pytest, builds, or several members of the store.
    "test_static_checks.py",
    "test_tiers.py",
    "controller/cli/test_portability.py",
    "controller/cli/test_catalog.py",
    "controller/cli/test_compose.py",
    "discovery/raft/test_cluster.py",
    # These repeat one check for every table, task, endpoint or page, or for many random inputs.
    "*/test_unreadable*.py",
    "*/test_task_faults.py",
    "controller/server/api/test_access_matrix.py",
    "controller/server/api/test_largest_inputs.py",
    "controller/web/test_roles.py",
    "controller/simulation/*",
    "controller/state/admission/test_hostile_deployer.py",
    "discovery/crash/*",
    "fuzz/*",
)
"""Patterns relative to tests/."""


def pytest_itemcollected(item: pytest.Function) -> None:
    path = item.nodeid.partition("::")[0]
    if path != README_WALK and (
        MACHINE_MARKERS.intersection(marker.name for marker in item.iter_markers())
        or SERVER_FIXTURES.intersection(item.fixturenames)
        or hasattr(item.module, "export_release")  # which needs git's history
        or any(fnmatch(path, f"tests/{pattern}") for pattern in INTEGRATION_FILES)
    ):
        item.add_marker("integration")
