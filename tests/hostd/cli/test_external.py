"""How `hostd` finds and runs the programs named `hostd-NAME`."""

from __future__ import annotations

from pathlib import Path

import pytest

from discovery.wire.errors import NotFound
from hostd.cli.external import require_program
from tests.hostd.cli.support import run_hostd, write_program
from tests.hostd.stand_in import write_script


def test_executable_beside_the_real_hostd_takes_precedence_over_the_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = [tmp_path / "installed/hostd-greet", tmp_path / "path/hostd-greet"]
    for program in programs:
        write_script(program, "")
    (tmp_path / "hostd").symlink_to("installed/hostd")
    monkeypatch.setattr("sys.argv", [str(tmp_path / "hostd")])
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    for program in programs:
        assert require_program("greet") == str(program)
        program.chmod(0o644)
    with pytest.raises(NotFound, match="hostd-greet"):
        require_program("greet")


@pytest.mark.parametrize(("name", "output"), [("restore", "/run/other\n"), ("greet", "\n")])
def test_only_an_admin_command_gets_the_run_dir_of_the_settings_file(tmp_path: Path, name: str, output: str) -> None:
    (tmp_path / "hostd.toml").write_text('run_dir = "/run/other"')
    path = write_program(tmp_path / f"hostd-{name}", "echo $HOSTD_RUN_DIR")
    assert run_hostd("--config", str(tmp_path / "hostd.toml"), name, PATH=path, HOSTD_HOST_ID="a").stdout == output


def test_completion_does_not_run_other_programs(tmp_path: Path) -> None:
    path = write_program(tmp_path / "hostd-greet", "echo executed")
    result = run_hostd(PATH=path, _HOSTD_COMPLETE="bash_complete", COMP_WORDS="hostd greet x", COMP_CWORD="2")
    assert (result.returncode, result.stdout.strip()) == (0, "")
