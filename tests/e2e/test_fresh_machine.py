"""`make up` on a fresh machine."""

from __future__ import annotations

import fcntl
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from rootfs.build import debian
from tests.e2e.readme import README_PATH, shell_script
from tests.e2e.support import USER_SETUP
from vagrant.lab.fresh_debian import debian_command, fresh_debian
from vagrant.lab.sandbox import ROOT, cgroups, network_state

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root]


def test_concurrent_runs_are_serialized(tmp_path: Path) -> None:
    """Concurrent runs would overwrite each other's files."""
    environment = {"PATH": os.environ["PATH"], "HOSTD_NO_SYSTEMD": "1", "HOSTD_PREFIX": str(tmp_path / "none")}
    with (tmp_path / "run.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        second_run = subprocess.Popen(
            [ROOT / "packaging/provision.sh", "down"],
            env=environment | {"HOSTD_RUN_DIR": str(tmp_path / "run")},
            stdout=subprocess.PIPE,
            text=True,
        )
        assert second_run.stdout is not None
        assert "Waiting for another make up" in second_run.stdout.readline()
        with pytest.raises(subprocess.TimeoutExpired):
            second_run.wait(0.5)
    assert "nothing to stop" in second_run.communicate(timeout=60)[0]
    assert second_run.returncode == 0


def test_progress_has_one_line_per_step_and_a_bar_on_a_terminal(tmp_path: Path) -> None:
    log, steps = tmp_path / "up.log", "----- First\n1/4 base: done\nbase sha256:1\n----- Second\nerror"
    load_function = "eval \"$(sed -n '/^show_progress()/,/^}/p' packaging/provision.sh)\""
    script = f"set -eu; {load_function}; printf %s '{steps}' | show_progress {log}"
    piped_output = subprocess.run(["bash", "-c", script], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert re.fullmatch(r"First +\d+ s  done\nSecond +\d+ s  FAILED\n", piped_output)
    assert log.read_text() == steps + "\n"
    terminal_command = ["script", "-qec", f"bash -c {shlex.quote(script)}", "/dev/null"]
    screen = subprocess.run(
        terminal_command, cwd=ROOT, capture_output=True, text=True, check=True, stdin=subprocess.DEVNULL
    ).stdout
    assert f"[{'#' * 5:<20}] 1/4" in screen


@pytest.mark.timeout(2400)  # the first run builds the Debian 13 images
@pytest.mark.slow
def test_readme_commands_work_on_debian_13() -> None:
    with fresh_debian() as sandbox:
        before = network_state(sandbox.name)
        result = sandbox.run(
            *debian_command(sandbox, "bash", "-c", USER_SETUP + shell_script(README_PATH.read_text())), timeout_s=2300
        )
        assert "Hello from Flynn on port" in result.out
        assert network_state(sandbox.name) == before
        assert not [path for path in cgroups() if sandbox.name in str(path)]


@pytest.mark.slow
def test_image_build_mounts_several_lower_trees_on_debian_13() -> None:
    """The README test shares the host's image cache, so it does not get here. These paths are as long as real ones."""
    lower_dirs, root, upper, work = [f"/{letter * 130}" for letter in "ab"], "/merged", "/upper", "/workdir"
    script = f"mkdir {' '.join(lower_dirs)} {root} {upper} {work}\n{debian._OVERLAY_SCRIPT}"
    with fresh_debian() as sandbox:
        sandbox.run(*debian_command(sandbox, "sh", "-c", script, "sh", root, ":".join(lower_dirs), upper, work))


def test_purge_empties_a_state_directory_that_is_a_mount_point(tmp_path: Path) -> None:
    directories = {f"HOSTD_{name}": str(tmp_path / name) for name in ("PREFIX", "STATE_DIR", "RUN_DIR", "CACHE_DIR")}
    environment = {"PATH": os.environ["PATH"], "HOSTD_NO_SYSTEMD": "1", "HOSTD_UP_LOG": str(tmp_path / "up.log")}
    mount_script = 'mkdir "$HOSTD_STATE_DIR" && cd "$HOSTD_STATE_DIR" && mount -t tmpfs tmpfs "$PWD" && cd "$PWD"'
    result = subprocess.run(
        [
            "unshare",
            "--mount",
            "sh",
            "-c",
            f'{mount_script} && mkdir volumes && "$0" purge >&2 && ls -A',
            ROOT / "packaging/provision.sh",
        ],
        env=environment | directories | {"HOSTD_BIN_DIR": str(tmp_path / "bin")},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (result.returncode, result.stdout) == (0, ""), result.stderr
