"""The previous release and this code can read each other's records and messages while new features are unused."""

from __future__ import annotations

import importlib
import inspect
import json
import re
import subprocess
import sys
from pathlib import Path

import msgspec

from discovery.wire.fields import decode_strict
from discovery.wire.version import VERSION
from tests.support import wire_types
from tests.support.checkout import PACKAGES
from vagrant.lab.releases import RELEASE_COMMITS, export_release
from vagrant.lab.sandbox import ROOT


def test_every_earlier_release_has_its_commit(tmp_path: Path) -> None:
    releases = set(re.findall(r"^## ([\d.]+) ", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE))
    supported = {release for release in releases if not release.startswith("0.")}
    assert supported - {VERSION} <= RELEASE_COMMITS.keys() <= releases  # A commit cannot contain its own hash.
    for release in RELEASE_COMMITS:
        export_release(release, tmp_path, "discovery/wire/version.py")
        assert f'VERSION = "{release}"' in (tmp_path / "discovery/wire/version.py").read_text()


def test_every_type_survives_a_round_trip_from_release_1_0_0(tmp_path: Path) -> None:
    """If this fails for a new field, give the field the default `msgspec.UNSET`."""
    export_release("1.0.0", tmp_path, *PACKAGES)

    def run_in_release(action: str, documents: dict[str, str]) -> dict[str, str]:
        command = [sys.executable, wire_types.__file__, action]
        output = subprocess.check_output(command, cwd=tmp_path, input=json.dumps(documents).encode())
        return msgspec.json.decode(output, type=dict[str, str])

    types, samples = wire_types.wire_types(ROOT), run_in_release("samples", {})
    shared_names = sorted(types.keys() & samples.keys())
    assert {"App", "ApplianceConfig", "Instance", "JobSpec", "Release", "Route", "UpdateRequest"} <= set(shared_names)
    rewritten, errors = {}, {}
    for name in shared_names:
        try:
            rewritten[name] = msgspec.json.encode(decode_strict(samples[name], types[name])).decode()
        except msgspec.ValidationError as error:
            errors[name] = str(error)
    assert errors == {}, "this code cannot read what 1.0.0 writes"
    assert run_in_release("check", rewritten) == {}, "1.0.0 cannot read what this code writes"
    with_new_field = json.dumps(json.loads(rewritten["App"]) | {"new_field": 1})
    assert "unknown field" in run_in_release("check", {"App": with_new_field})["App"]


def test_appliance_programs_exist_in_this_code_and_in_release_1_0_0(tmp_path: Path) -> None:
    """During an update or a rollback, the leader of either version starts them in the code layer of the other."""
    export_release("1.0.0", tmp_path, "controller")

    def programs(root: Path) -> set[str]:
        source = "".join(path.read_text() for path in (root / "controller").rglob("*.py"))
        return set(re.findall(r'"python3", "-m", "(controller\.[\w.]+)"', source))

    assert len(programs(tmp_path)) == 5
    gated = {"controller.appliances.volume_copy"}  # A mask needs the cluster version of release 1.1.
    assert programs(ROOT) == programs(tmp_path) | gated
    for name in programs(ROOT):
        assert 'if __name__ == "__main__":' in inspect.getsource(importlib.import_module(name))
