"""Which release of a runtime may replace another."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from controller.model.shared_layers import Runtime, RuntimeRequest, line_request, reason_to_keep

REQUEST = RuntimeRequest(name="python", versions=("3.12.9", "3.12"), has_sqlite_icu=True)
OLD = Runtime(request=REQUEST, version="3.12.9", machine="x86_64", prefix="/opt/python-3.12", identity="old")
NEW = replace(OLD, version="3.12.15", identity="new")


def test_request_for_a_line_keeps_the_kind_of_sqlite() -> None:
    assert line_request(OLD) == RuntimeRequest(name="python", versions=("3.12",), has_sqlite_icu=True)
    node = replace(OLD, request=RuntimeRequest(name="node", versions=("24.11.0",)), version="24.11.0")
    assert line_request(node).versions == ("24",)


@pytest.mark.parametrize("version", ["3.12.9", "3.12.15"])
def test_later_release_or_other_libraries_may_replace_a_runtime(version: str) -> None:
    assert not reason_to_keep(OLD, replace(NEW, version=version))


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        (replace(NEW, version="3.12.8"), "earlier 3.12.8"),
        (replace(NEW, prefix="/opt/python-3.12.15"), "another directory"),
        (replace(NEW, machine="aarch64"), "aarch64"),
        (replace(NEW, request=replace(REQUEST, has_sqlite_icu=False)), "another kind of SQLite"),
    ],
)
def test_unsafe_replacement_is_refused(new: Runtime, reason: str) -> None:
    assert reason in reason_to_keep(OLD, new)
