"""Install baselines from conda-forge, in the way that builds install languages."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from buildpack.builder.pull import conda

INSTALL_TIMEOUT_S = 600


def install_from_conda_forge(name: str, version: str, prefix: Path) -> None:
    """Install a package and its dependencies into `prefix`. Raises `CalledProcessError`."""
    env = os.environ | {"PYTHONPATH": f"{prefix}/python", "XDG_CACHE_HOME": f"{prefix}/cache"}
    task = {
        "name": name,
        "versions": [version],
        "has_sqlite_icu": False,
        "prefix_template": str(prefix),
        "only": [],
        "known_identities": [],
        "result_file": f"{prefix}/result.json",
    }
    for arguments in (
        ["-m", "pip", "install", "-q", f"--target={prefix}/python", conda.RATTLER_REQUIREMENT],
        ["-P", conda.__file__, json.dumps(task)],
    ):
        subprocess.run([sys.executable, *arguments], env=env, stdout=sys.stderr, check=True, timeout=INSTALL_TIMEOUT_S)
