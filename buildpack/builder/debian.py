"""Install Debian packages for one app: a language runtime that the stack lacks, or the entries of its `Aptfile`.

Packages are installed in the build job. Those needed at run time are also copied to `SYSTEM_DIR`, so that they appear
at their original paths when the slug is unpacked. The installed files are cached for a week.

Source of the `Aptfile` format: Heroku's apt buildpack.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from buildpack.builder import context, output
from buildpack.builder.errors import BuildError

SYSTEM_DIR = Path(".hostd/system")
"""The app subdirectory whose contents are placed at the root of the slug."""
CACHE_TTL_S = 7 * 86400.0
_PACKAGE_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9+.-]+(:[a-z0-9]+)?(=[\w.+:~-]+)?")
_COPY_FAILED_MESSAGE = "Failed to copy the Debian packages"
_APT_INSTALL_SCRIPT = """
set -e
started=$(date +%s.%N) cache=$1 staging=$2
shift 2
options="-o Dir::State::Lists=$cache/lists -o Dir::Cache::Archives=$cache -o APT::Sandbox::User=root"
options="$options -o Dpkg::Options::=--force-unsafe-io" # a build restarts from scratch after a power failure
options="$options -o Dpkg::Options::=--force-confnew" # a dependency layer may have older configuration files
mkdir -p "$cache/lists/partial" "$cache/partial"
apt-get -qq $options update
# Only the build image has skopeo's libraries. Reinstalling those that the packages need adds them to the copy.
only_in_build() {
    apt-get -s $options -o APT::AutoRemove::RecommendsImportant=0 -o APT::AutoRemove::SuggestsImportant=0 \\
        autoremove skopeo | sed -n 's/^Remv \\([^ ]*\\).*/\\1/p'
}
before=$(only_in_build)
apt-get -qq $options install -y --no-install-recommends "$@"
needed=$(echo "$before" | grep -vxF "$(only_in_build)") || true
[ -z "$needed" ] || apt-get -qq $options install -y --no-install-recommends --reinstall $needed
mkdir "$staging"
find /usr /etc /var/lib -newerct "@$started" ! -path '/usr/share/doc/*' ! -path '/usr/share/man/*' \\
    ! -path '/var/lib/dpkg*' ! -path '/var/lib/apt*' -print0 |
    tar --null --no-recursion --one-file-system -T - -cPf - | tar -x -C "$staging"
"""


def read_aptfile(app: Path) -> list[str]:
    """Return the packages listed in the app's `Aptfile`. Raises `BuildError`."""
    lines = [line.split("#")[0].strip() for line in context.read_optional(app / "Aptfile").splitlines()]
    names = [name for name in lines if name]
    for name in names:
        if not _PACKAGE_NAME_PATTERN.fullmatch(name):
            raise BuildError(f"Aptfile: {name[:80]!r} is not a Debian package name", "List one package per line.")
    return names


def is_cache_entry_fresh(cache_entry: Path) -> bool:
    """Return whether a cache directory exists and is younger than `CACHE_TTL_S`."""
    return cache_entry.is_dir() and 0 <= time.time() - cache_entry.stat().st_mtime < CACHE_TTL_S  # noqa: TID251 — compared with an mtime


def install(packages: Sequence[str], ctx: context.BuildContext, *, is_for_runtime: bool = False) -> None:
    """Install packages in the build job, and also in the slug if `is_for_runtime`. Raises `BuildError`."""
    names = " ".join(packages)
    # Earlier packages are part of the cache key, because a cache entry omits the files that they installed.
    history_file = ctx.app / ".hostd" / "packages"
    history_file.parent.mkdir(exist_ok=True)
    with history_file.open("a+") as file:
        file.write(f"{names}\n")
        file.seek(0)
        cache_entry = ctx.cache / "debian" / hashlib.sha256(file.read().encode()).hexdigest()
    if is_cache_entry_fresh(cache_entry):
        output.step(f"Restoring Debian packages from the build cache: {names}")
        ctx.copy(cache_entry, Path("/"), _COPY_FAILED_MESSAGE)
    else:
        output.step(f"Installing Debian packages: {names}")
        shutil.rmtree(cache_entry, ignore_errors=True)
        staging = cache_entry.with_name("new")
        shutil.rmtree(staging, ignore_errors=True)
        cache_entry.parent.mkdir(parents=True, exist_ok=True)
        ctx.with_env(DEBIAN_FRONTEND="noninteractive").run(
            ["/bin/sh", "-c", _APT_INSTALL_SCRIPT, "apt", str(ctx.cache / "apt"), str(staging), *packages],
            f"Failed to install Debian packages: {names}",
            "Debian has no such package. Check the names in apt's output.",
            hint_if="Unable to locate package|has no installation candidate",
            cwd=ctx.cache,
            silent=True,
        )
        os.utime(staging)
        staging.rename(cache_entry)
    if is_for_runtime:
        ctx.copy(cache_entry, ctx.app / SYSTEM_DIR, _COPY_FAILED_MESSAGE)
