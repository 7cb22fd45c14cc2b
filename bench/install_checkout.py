"""Measure `make up` and the README's first app, beside release 1.0.0, each on a fresh Debian 12."""

from __future__ import annotations

import tempfile
from pathlib import Path

from bench.install import install_s
from bench.measure import BASELINE_RELEASE, Row, row
from vagrant.lab.releases import export_release

_FIRST_APP_SCRIPT = """
cp -r examples/flask ~/hello
cd ~/hello
git init -qb main
git add .
git -c user.name=Bench -c user.email=bench@example.test commit -qm Hello
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
flynn key-add >&2
flynn create hello >&2
git push flynn main
curl -fsS -o /dev/null http://hello.localhost/
"""


def measure(rounds: int) -> list[Row]:
    """Return the row `install_checkout`."""
    with tempfile.TemporaryDirectory(prefix="hostd-checkouts-", dir="/var/tmp") as directory:
        times_s: dict[str, list[float]] = {"HEAD": [], BASELINE_RELEASE: []}
        checkouts = {name: export_release(name, Path(directory, name)) for name in times_s}
        for number in range(rounds):
            for name in reversed(times_s) if number % 2 else times_s:
                times_s[name].append(install_s(checkouts[name], "make up", _FIRST_APP_SCRIPT))
    return [row("install_checkout", times_s["HEAD"], times_s[BASELINE_RELEASE], f"release {BASELINE_RELEASE}", "s")]
