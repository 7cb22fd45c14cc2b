"""Installs Debian packages for one app: a language that the stack does not have, and what its `Aptfile` names.

They are installed in the build job. What the running app needs of them goes along in the slug, below `SYSTEM`, and is
back at its place when that is unpacked. The build cache keeps the files for a week. Called by `compile` and `packs`;
standard library, apt, find and tar only. Source of `Aptfile`: Heroku's apt buildpack.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from buildpack.builder import context as contract
from buildpack.builder import output
from buildpack.builder.errors import BuildRefused

SYSTEM = Path(".hostd/system")
"""The folder of an app whose content a slug has at the root."""
KEPT_S = 7 * 86400.0
_PACKAGE = re.compile(r"[a-z0-9][a-z0-9+.-]+(:[a-z0-9]+)?(=[\w.+:~-]+)?")
_NOT_COPIED = "the packages cannot be copied"
_APT = """
set -e
began=$(date +%s.%N) cache=$1 fresh=$2
shift 2
options="-o Dir::State::Lists=$cache/lists -o Dir::Cache::Archives=$cache -o APT::Sandbox::User=root"
options="$options -o Dpkg::Options::=--force-unsafe-io" # a build that the power cut ends begins anew
mkdir -p "$cache/lists/partial" "$cache/partial"
apt-get -qq $options update
apt-get -qq $options install -y --no-install-recommends "$@"
mkdir "$fresh"
find /usr /etc /var/lib -newerct "@$began" ! -path '/usr/share/doc/*' ! -path '/usr/share/man/*' \\
    ! -path '/var/lib/dpkg*' ! -path '/var/lib/apt*' -print0 |
    tar --null --no-recursion --one-file-system -T - -cPf - | tar -x -C "$fresh"
"""


def read_aptfile(app: Path) -> list[str]:
    """Return the packages that an app's `Aptfile` names. Raises `BuildRefused`."""
    lines = [line.split("#")[0].strip() for line in contract.text_of(app / "Aptfile").splitlines()]
    names = [name for name in lines if name]
    for name in names:
        if not _PACKAGE.fullmatch(name):
            raise BuildRefused(f"Aptfile: {name[:80]!r} is not a package of Debian", "one name in each line")
    return names


def is_recent(kept: Path) -> bool:
    """Return whether the build cache has something that is new enough to be taken again."""
    return kept.is_dir() and 0 <= time.time() - kept.stat().st_mtime < KEPT_S  # noqa: TID251 — the file system's time


def install(packages: Sequence[str], shop: contract.Workshop, *, is_for_running: bool = False) -> None:
    """Install packages here, and if asked for the running app as well. Raises `BuildRefused`."""
    shown = " ".join(packages)
    record = shop.app / ".hostd" / "packages"  # what was installed before is missing in what this adds
    record.parent.mkdir(exist_ok=True)
    with record.open("a+") as file:
        file.write(f"{shown}\n")
        file.seek(0)
        kept = shop.cache / "debian" / hashlib.sha256(file.read().encode()).hexdigest()
    if is_recent(kept):
        output.step(f"Using Debian's {shown} from the build cache")
        shop.copy(kept, Path("/"), _NOT_COPIED)
    else:
        output.step(f"Installing Debian's {shown}")
        shutil.rmtree(kept, ignore_errors=True)
        fresh = kept.with_name("new")
        shutil.rmtree(fresh, ignore_errors=True)
        kept.parent.mkdir(parents=True, exist_ok=True)
        shop.adding(DEBIAN_FRONTEND="noninteractive").run(
            ["/bin/sh", "-c", _APT, "apt", str(shop.cache / "apt"), str(fresh), *packages],
            f"Debian has no {shown}, or cannot be reached",
            "apt's output is above",
            cwd=shop.cache,
            silent=True,
        )
        os.utime(fresh)
        fresh.rename(kept)
    if is_for_running:
        shop.copy(kept, shop.app / SYSTEM, _NOT_COPIED)
