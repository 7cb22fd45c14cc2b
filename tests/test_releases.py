"""The previous release and this code can read each other's records and messages while new features are unused."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import msgspec

from controller.model.programs import MODULES_IN_RELEASE_1_0_0, PROGRAMS, python_arguments
from discovery.wire.fields import decode_strict
from discovery.wire.version import VERSION
from rootfs.build.python_layers import code_files
from tests.support import wire_types
from tests.support.checkout import PACKAGES
from vagrant.lab.releases import RELEASE_COMMITS, export_release
from vagrant.lab.sandbox import ROOT


def test_every_earlier_release_has_its_commit(tmp_path: Path) -> None:
    releases = set(re.findall(r"^## ([\d.]+) ", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE))
    listed = RELEASE_COMMITS.keys() - {"0.3.0"}  # It is only a baseline, and has no entry in the changelog.
    assert releases - {VERSION} <= listed <= releases  # A commit cannot contain its own hash.
    for release in RELEASE_COMMITS:
        export_release(release, tmp_path, "discovery/wire/version.py")
        assert f'VERSION = "{release}"' in (tmp_path / "discovery/wire/version.py").read_text()


def test_every_type_survives_a_round_trip_from_release_1_0_0(tmp_path: Path) -> None:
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
    assert run_in_release("check", rewritten) == {}, (
        "1.0.0 cannot read what this code writes: give a new field the default msgspec.UNSET, or its type omit_defaults"
    )
    with_new_field = json.dumps(json.loads(rewritten["App"]) | {"new_field": 1})
    assert "unknown field" in run_in_release("check", {"App": with_new_field})["App"]


def test_this_code_starts_programs_by_the_names_that_release_1_0_0_has(tmp_path: Path) -> None:
    """During an update or a rollback, the leader of either version starts them in the code layer of the other."""
    export_release("1.0.0", tmp_path, "controller")
    source = "".join(path.read_text() for path in (tmp_path / "controller").rglob("*.py"))
    modules = re.findall(r'python3", (?:"-P", )?"-m", "(\w+\.[\w.]+)"', source)
    assert set(modules) == set(MODULES_IN_RELEASE_1_0_0.values())


def test_code_layer_has_every_program_under_its_name_and_its_module_of_release_1_0_0(tmp_path: Path) -> None:
    for name, content, _ in code_files(ROOT):
        assert isinstance(content, bytes)
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    code_dir = tmp_path / "opt/hostd/code"
    for name, (module, *_) in PROGRAMS.items():
        program_file = code_dir / f"{module.replace('.', '/')}.py"
        original = program_file.read_text()
        assert 'if __name__ == "__main__":' in original
        program_file.write_text("import sys; print(__name__, sys.argv[-1])")
        for arguments in {python_arguments(name), ("-m", "controller.start", name)}:
            output = subprocess.check_output([sys.executable, "-BS", *arguments, "last"], cwd=code_dir, text=True)
            assert output == "__main__ last\n", arguments
        program_file.write_text(original)
