"""The plan of `hostd recover`. tests/lab/test_lost_nodes.py runs the command."""

from __future__ import annotations

from controller.admin.recover import find_abandoned
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeRecord


def test_plan_names_all_data_that_is_neither_copied_nor_recovered() -> None:
    places = [
        ("shop", "uploads", "a"),
        ("shop", BUILD_CACHE_VOLUME, "a"),
        ("deleted", "uploads", "a"),
        ("blog", "uploads", "b"),
        ("postgres-1", "member-1", "a"),
        ("postgres-1", "member-2", "b"),
        ("mysql-1", "member-1", "a"),
        ("mysql-2", "member-1", "a"),
    ]
    volumes = [
        VolumeRecord(app_id=app, app_name=app, name=name, id="id", host_id=node, state="ready")
        for app, name, node in places
    ]
    recovered = {("shop", "uploads"), ("mysql-1", "")}
    assert find_abandoned(volumes, "a", recovered) == ["volume uploads of app deleted", "database server mysql-2"]
