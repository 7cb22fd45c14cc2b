"""The checks and the package installation of `provision.sh`, in namespaces that lack one thing or another."""

from __future__ import annotations

import fcntl
import os
import subprocess
from pathlib import Path

import pytest

from hostd.runtime.security.idmap import FIRST_CONTAINER_UID
from hostd.runtime.spawner import children
from netns import syscalls
from vagrant.lab.sandbox import ROOT

pytestmark = pytest.mark.needs_root
PREFLIGHT = "packaging/provision.sh preflight"


def run_isolated(script: str, *namespaces: str) -> subprocess.CompletedProcess[str]:
    command = ["unshare", "--mount", "--net", *namespaces, "sh", "-ec", script]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)


def missing_requirements(result: subprocess.CompletedProcess[str]) -> list[str]:
    assert (result.returncode, result.stdout) == (1, ""), result.stderr
    return [line.removeprefix("  - ") for line in result.stderr.splitlines() if line.startswith("  - ")]


def test_name_of_the_distribution_does_not_matter_and_nothing_is_left_behind(tmp_path: Path) -> None:
    (tmp_path / "os-release").write_text('ID=ubuntu\nVERSION_ID="24.04"\n')
    result = run_isolated(f"mount --bind {tmp_path}/os-release /etc/os-release; {PREFLIGHT}; ip link; nft list ruleset")
    assert result.returncode == 0, result.stderr
    assert "probe" not in result.stdout


@pytest.mark.parametrize("command", ["preflight", "join"])
def test_everything_that_is_missing_is_named_at_once(tmp_path: Path, command: str) -> None:
    old_python = tmp_path / "python"
    old_python.write_text("#!/bin/sh\necho Python 3.9.2\n")
    old_python.chmod(0o755)
    result = run_isolated(f"""
        mount --bind {old_python} /usr/bin/python3
        umount --lazy /sys/fs/cgroup
        mount -t tmpfs tmpfs /run
        mkdir -p /run/systemd/system
        HOSTD_NO_SYSTEMD= setarch linux32 --uname-2.6 packaging/provision.sh {command}
    """)
    expected = ["Linux on x86_64", "Python 3.11", "a systemd", "Linux 5.19", "a writable cgroup"]
    for line, start in zip(missing_requirements(result), expected, strict=True):
        assert line.startswith(start)


def test_small_disk_and_noexec_are_named(tmp_path: Path) -> None:
    script = f"""
        mount -t tmpfs -o noexec,size=8m tmpfs {tmp_path}
        export HOSTD_PREFIX={tmp_path}/opt HOSTD_STATE_DIR={tmp_path}/lib/hostd
    """
    expected = ["noexec", "opt (found 8 MiB)", "lib/hostd (found 8 MiB)"]
    for line, text in zip(missing_requirements(run_isolated(script + PREFLIGHT)), expected, strict=True):
        assert text in line
    installed = run_isolated(f"{script} mkdir -p $HOSTD_PREFIX/programs $HOSTD_STATE_DIR/images; {PREFLIGHT}")
    assert len(missing_requirements(installed)) == 1


def test_purge_keeps_the_command_until_the_data_is_deleted(tmp_path: Path) -> None:
    names = ("PREFIX", "STATE_DIR", "RUN_DIR", "CACHE_DIR", "BIN_DIR", "UP_LOG")
    result = run_isolated(f"""
        export HOSTD_NO_SYSTEMD=1 {" ".join(f"HOSTD_{name}={tmp_path / name}" for name in names)}
        mkdir -p $HOSTD_PREFIX/venv/bin $HOSTD_BIN_DIR $HOSTD_STATE_DIR/busy
        cp /bin/true $HOSTD_PREFIX/venv/bin/hostd
        ln -s $HOSTD_PREFIX/venv/bin/hostd $HOSTD_BIN_DIR
        mount -t tmpfs tmpfs $HOSTD_STATE_DIR/busy
        if packaging/provision.sh purge; then exit 1; fi
        $HOSTD_BIN_DIR/hostd
        umount $HOSTD_STATE_DIR/busy
        packaging/provision.sh purge
    """)
    assert result.returncode == 0, result.stderr
    assert {path.name for path in tmp_path.rglob("*")} == {"BIN_DIR", "RUN_DIR.lock"}


def test_disabled_user_namespaces_are_named() -> None:
    # The limit belongs to the user namespace, so the host's does not change.
    result = run_isolated(f"echo 0 >/proc/sys/user/max_user_namespaces; {PREFLIGHT}", "--map-root-user")
    assert any("user.max_user_namespaces" in line for line in missing_requirements(result))


def test_spawner_is_as_privileged_as_the_probe_when_it_creates_a_user_namespace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Simulate Ubuntu's restriction, which exempts only a caller with CAP_SYS_ADMIN."""
    unshare = syscalls.unshare

    def restricted_unshare(flags: int) -> None:
        unshare(syscalls.CLONE_NEWNS)  # fails without CAP_SYS_ADMIN
        unshare(flags)

    monkeypatch.setattr(syscalls, "unshare", restricted_unshare)
    os.close(children.create_userns(FIRST_CONTAINER_UID))


def test_unusable_network_devices_and_firewall_are_named() -> None:
    result = run_isolated(f"setpriv --bounding-set=-net_admin --inh-caps=-net_admin {PREFLIGHT}")
    for line, name in zip(missing_requirements(result), ["bridge", "veth", "firewall"], strict=True):
        assert name in line


@pytest.mark.slow
@pytest.mark.parametrize(("command", "lock_name"), [("update", "lists/lock"), ("install", "lock-frontend")])
def test_apt_waits_for_another_package_manager(tmp_path: Path, command: str, lock_name: str) -> None:
    (tmp_path / "lists").mkdir()
    (tmp_path / "status").touch()
    directories = {"Etc": "", "Cache": "", "State": "", "State::status": "status"}
    (tmp_path / "config").write_text("".join(f'Dir::{key} "{tmp_path / name}";\n' for key, name in directories.items()))
    load_function = "eval \"$(sed -n '/^apt_get()/,/^}/p' packaging/provision.sh)\""
    arguments = ["bash", "-euc", f"apt_output=/dev/stdout; {load_function}; apt_get {command}"]
    environment = os.environ | {"APT_CONFIG": str(tmp_path / "config")}
    with (tmp_path / lock_name).open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        with subprocess.Popen(arguments, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as apt:
            assert apt.stdout is not None
            first_line = apt.stdout.readline()
            lock.close()
            apt.communicate(timeout=60)
    assert first_line.startswith("Waiting for another package manager")
    assert apt.returncode == 0


def test_steps_do_not_depend_on_the_callers_directory_umask_or_path(tmp_path: Path) -> None:
    """In a directory such as /tmp, `python -m venv` would run any user's `venv.py` as root."""
    program = tmp_path / "venv/bin/hostd"
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\npwd; umask; command -v nft\n")
    program.chmod(0o755)
    settings = f"PATH=/usr/bin:/bin HOSTD_NO_SYSTEMD=1 HOSTD_PREFIX={tmp_path} HOSTD_RUN_DIR={tmp_path}/run"
    result = run_isolated(f"umask 077; {settings} packaging/provision.sh down")
    assert result.stdout.split() == ["/", "0022", "/usr/sbin/nft"], result.stderr
