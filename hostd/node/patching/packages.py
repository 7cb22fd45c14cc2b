"""Inspect and upgrade the packages of this node's operating system with apt. Functions that run a program block."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from discovery import clock
from discovery.text import join_first
from discovery.wire.errors import Internal
from hostd.config import HostdConfig
from hostd.types.conditions import Condition
from rootfs.files import write_durably

COMMAND_TIMEOUT_S = 3600.0
RETRY_DELAYS_S = (10, 50)
"""apt waits for dpkg's lock, but not for those of its lists and downloads, which its daily timer takes."""
FAILED_CHECKS_MAX = 2
"""A run checks before and after the upgrade, so a source that it had to skip becomes a problem."""
_DPKG_DIR = Path("/var/lib/dpkg")
_ENVIRONMENT = {
    "LC_ALL": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
    "APT_LISTCHANGES_FRONTEND": "none",
    "UCF_FORCE_CONFFOLD": "1",
    "NEEDRESTART_SUSPEND": "1",  # needrestart(1) must not restart hostd or its jobs.
}
_KEEP_CONFFILES = ("--force-confdef", "--force-confold")
_APT_OPTIONS = ("DPkg::Lock::Timeout=600", "DPkg::Use-Pty=0", *(f"DPkg::Options::={flag}" for flag in _KEEP_CONFFILES))
_APT = ("apt-get", "--quiet", "--yes", *(f"--option={option}" for option in _APT_OPTIONS))
_UPGRADE = (*_APT, "upgrade", "--with-new-pkgs")
"""A new kernel is a new package. Unlike `dist-upgrade`, this never removes one."""


class PackageStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the last check. It is current while `fingerprint` is unchanged."""

    fingerprint: str = ""
    security_updates: tuple[str, ...] = ()
    reboot_reason: str = ""
    error: str = ""
    failure_count: int = 0


def run(*command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Run a program without a terminal, and return its output. Raises `Internal` with the end of the output."""
    with tempfile.TemporaryFile() as file:  # A daemon that the program starts would keep a pipe open.
        try:
            process = subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=os.environ | _ENVIRONMENT,
                timeout=timeout_s, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            raise Internal(f"{command[0]} timed out after {timeout_s:g} s") from None
        except OSError as error:
            raise Internal(f"cannot run {command[0]}: {error.strerror}") from None
        file.seek(0)
        output = file.read().decode(errors="replace")
    if process.returncode:
        tail = " ".join(output.strip().splitlines()[-4:])[-500:]
        raise Internal(f"{command[0]} exited with status {process.returncode}: {tail}")
    return output


def _retry(action: Callable[[], str]) -> str:
    for delay_s in RETRY_DELAYS_S:
        with contextlib.suppress(Internal):
            return action()
        time.sleep(delay_s)
    return action()


def refresh() -> None:
    """Update the package lists. An unreachable source is an error, because old lists would hide updates."""
    _retry(lambda: run(*_APT, "update", "--error-on=any"))


def pending_upgrades() -> dict[str, bool]:
    """Return the packages that `upgrade` would install, and whether each comes from a security archive."""
    output = run(*_UPGRADE, "--simulate")
    matches = re.findall(r"^Inst (\S+) (?:\[\S+\] )?\(\S+ (.*)\)", output, re.MULTILINE)
    return {name: "-security" in origins.lower() for name, origins in matches}


def download() -> None:
    """Download the pending upgrades."""
    _retry(lambda: run(*_UPGRADE, "--download-only"))


def is_interrupted() -> bool:
    """Return whether dpkg has an unapplied journal, or packages that are not fully installed."""
    states = set(run("dpkg-query", "--show", "--showformat=${db:Status-Status}\n").splitlines())
    unfinished_states = {"half-installed", "unpacked", "half-configured", "triggers-awaited", "triggers-pending"}
    return bool(states & unfinished_states) or any(_DPKG_DIR.glob("updates/[0-9]*"))


def upgrade() -> str:
    """Finish any interrupted installation, upgrade all packages, and return apt's output."""

    def attempt() -> str:
        if is_interrupted():
            with contextlib.suppress(Internal):  # apt supplies missing dependencies, and reports any other error.
                run("dpkg", *_KEEP_CONFFILES, "--configure", "--pending")
            run(*_APT, "install", "--fix-broken", "--no-remove")
        return run(*_UPGRADE)

    return _retry(attempt)


def boot_id() -> str:
    """Return the kernel's random ID of this boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def reboot_reason(daemon_pid: int, root: Path = Path("/")) -> str:
    """Return why installed upgrades are not in effect before a reboot, or an empty string.

    Debian creates /run/reboot-required for a kernel only if unattended-upgrades is installed. Kernels are compared by
    installation time, because an upgrade may keep the name, and the boot loader may be set to an older version.
    """
    now_s = clock.now_s()
    booted_at = now_s - float((root / "proc/uptime").read_text().split()[0])
    if any(booted_at < kernel.lstat().st_ctime <= now_s for kernel in root.glob("boot/vmlinu[xz]-*")):
        return "a kernel was installed since it booted"
    if (root / "run/reboot-required").exists():
        return "a package has created /run/reboot-required"
    for name, pid in (("init", 1), ("hostd", daemon_pid)):
        with contextlib.suppress(OSError):
            mappings = (root / f"proc/{pid}/maps").read_text()
            if match := re.search(r" r-xp .* (/(?:usr|lib)/\S+) \(deleted\)$", mappings, re.MULTILINE):
                return f"{name} still uses the old {match[1]}"
    return ""


def fingerprint() -> str:
    """Return a value that changes with each reboot, and with each change to the installed packages."""
    return f"{boot_id()} {(_DPKG_DIR / 'status').stat().st_mtime_ns}"


def read_status(config: HostdConfig) -> PackageStatus:
    """Return the result of the last check. Its fingerprint is empty if there is none."""
    try:
        return msgspec.json.decode((config.state_dir / "packages.json").read_bytes(), type=PackageStatus)
    except (FileNotFoundError, msgspec.MsgspecError):
        return PackageStatus()


def check(config: HostdConfig, daemon_pid: int, *, should_refresh: bool) -> PackageStatus:
    """Look for security updates and a pending reboot, and save the result. If apt fails, the known updates remain."""
    status = msgspec.structs.replace(
        read_status(config), fingerprint=fingerprint(), reboot_reason=reboot_reason(daemon_pid)
    )
    try:
        try:
            if should_refresh or status.failure_count:  # Old lists cannot show that apt works again.
                refresh()
        finally:  # One unreachable source must not hide the updates from the others.
            names = tuple(sorted(name for name, is_security in pending_upgrades().items() if is_security))
            status = msgspec.structs.replace(status, security_updates=names)
        status = msgspec.structs.replace(status, error="", failure_count=0)
    except Internal as error:
        status = msgspec.structs.replace(status, error=error.message, failure_count=status.failure_count + 1)
    write_durably(config.state_dir / "packages.json", msgspec.json.encode(status))
    return status


def conditions_of(node: str, status: PackageStatus) -> list[Condition]:
    """Return the problems that a check has found."""
    conditions, hint = [], "Run `hostd patch`. `hostd patch window sun 04:00` does that every week."
    if status.failure_count >= FAILED_CHECKS_MAX:
        message = f"Node {node} cannot check for security updates: {status.error}"
        conditions.append(Condition("security-updates", message, f"Fix apt on {node}, and run `hostd patch check`."))
    elif names := status.security_updates:
        listing = join_first(names, 3)
        conditions.append(Condition("security-updates", f"Node {node} lacks security updates of {listing}.", hint))
    if status.reboot_reason:
        conditions.append(Condition("reboot-required", f"Node {node} needs a reboot: {status.reboot_reason}.", hint))
    return conditions
