"""Rollback targets and the descriptions of releases."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from controller.model.release_history import (
    processes_for_code,
    rollback_processes,
    rollback_target,
    with_creation_reason,
)
from controller.model.releases import STAGED_ON_META_KEY, ProcessType, Release
from discovery.wire.errors import Invalid
from hostd.types.volumes import VolumeMount

DATA = VolumeMount(name="data", path="/data")
BASE = Release(app_id="a", number=1, artifact_ids=("a",), env={"A": "1"}, processes={"web": ProcessType()})


def test_rollback_selects_the_last_earlier_release_that_served_code() -> None:
    first, second, current = (replace(BASE, number=number, outcome="served") for number in (1, 2, 6))
    skipped = [
        replace(first, number=3, artifact_ids=()),
        replace(BASE, number=4, outcome="failed"),
        replace(BASE, number=5),
    ]
    releases = [first, second, *skipped, current]
    assert rollback_target(releases, current) == second
    assert rollback_target(releases, replace(current, rollback_to=2)) == first
    assert rollback_target(releases, first) is None


def test_rollback_restores_the_code_and_keeps_the_current_volumes_and_placement() -> None:
    code = ProcessType(
        args=("a",), command=("c",), entrypoint=("e",), env={"A": "b"}, files=(), user="5", working_dir="/w"
    )
    logs, tmp = (VolumeMount(name=name, path=f"/{name}") for name in ("logs", "tmp"))
    agent, web = ProcessType(is_global=True), ProcessType(volumes=(DATA, tmp), tags={"ssd": "1"})
    old = {"web": code, "agent": agent, "clock": ProcessType(volumes=(replace(DATA, name="old"), logs))}
    assert rollback_processes(replace(BASE, processes=old), replace(BASE, processes={"web": web})) == {
        "web": replace(code, volumes=web.volumes, tags=web.tags),
        "agent": agent,
        "clock": ProcessType(volumes=(DATA, tmp, logs)),
    }


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, "no change"),
        ({"meta": {STAGED_ON_META_KEY: ""}}, "settings for a build"),
        ({"artifact_ids": ("b",)}, "new code"),
        ({"artifact_ids": ("b",), "meta": {"git.commit": "c"}}, "push"),
        ({"artifact_ids": ("b",), "meta": {"git.commit": "c", "source": "upload"}}, "deploy (upload)"),
        ({"env": {"A": "2"}}, "change A"),
        ({"env": dict.fromkeys("BC", "")}, "unset A, set B, set C"),
        ({"env": dict.fromkeys("BCD", "")}, "unset A, set B, set C and 1 more"),
        ({"processes": {"web": ProcessType(env={"B": "1"})}}, "set B (web)"),
        ({"processes": {"web": ProcessType(volumes=(DATA,))}}, "volumes of web"),
        ({"processes": {"web": ProcessType(user="5")}}, "settings of web"),
        ({"processes": {"web": ProcessType(), "worker": ProcessType()}}, "add process worker"),
        ({"processes": {}}, "remove process web"),
        ({"meta": {"note": "1"}}, "metadata"),
    ],
)
def test_reason_names_what_changed(changes: dict[str, Any], reason: str) -> None:
    assert with_creation_reason(replace(BASE, **changes), BASE).reason == reason


def test_code_with_too_many_process_types_is_refused_before_they_are_expanded() -> None:
    with pytest.raises(Invalid, match="defines 65 process types"):
        processes_for_code("shop", {}, {f"type{number}": () for number in range(65)}, is_slug=True)
