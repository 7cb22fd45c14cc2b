"""Install a package and its dependencies from conda-forge.

The py-rattler library resolves and verifies the packages. It is not part of the image, so uv downloads it and runs
this file as a script. The script therefore imports nothing else of the builder.

The argument is a JSON object with the fields of a `RuntimeSpec`, and with these:

    prefix_template: The directory to install into. `{0}` and `{1}` stand for the first two numbers of the version.
    only: The packages to install, if not all dependencies are needed.
    known_identities: Nothing is installed if the solution has one of these identities.
    result_file: Gets the `version`, `prefix` and `identity` as a JSON object.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import sys
from pathlib import Path
from typing import Any

RATTLER_REQUIREMENT = "py-rattler==0.30.2"
NO_SUCH_VERSION = "conda-forge has no such version"
_CHANNELS = ["conda-forge"]


def _needs_icu(depends: list[str]) -> bool:
    """Return whether a build of libsqlite with these dependencies uses ICU."""
    return any(dependency.split()[0] == "icu" for dependency in depends)


async def _sqlite_spec(rattler: Any, gateway: Any, *, has_icu: bool) -> str:
    """Return the newest SQLite of one kind. Which kind a solver prefers changes every few months."""
    found = await gateway.query(_CHANNELS, [rattler.Platform.current()], ["libsqlite"], recursive=False)
    records = [record for channel in found for record in channel if _needs_icu(record.depends) == has_icu]
    newest = max(records, key=lambda record: (record.version, record.build_number))
    return f"libsqlite =={newest.version} {newest.build}"


async def _install(task: dict[str, Any]) -> int:
    import rattler
    from rattler.exceptions import SolverError

    gateway = rattler.Gateway()
    name = task["name"]
    pins = [await _sqlite_spec(rattler, gateway, has_icu=task["has_sqlite_icu"])] if name == "python" else []
    for version in task["versions"]:
        try:
            specs = [f"{name} {version}.*", *pins]
            virtual_packages = rattler.VirtualPackage.detect()
            records = await rattler.solve(_CHANNELS, specs, gateway=gateway, virtual_packages=virtual_packages)
        except SolverError:
            continue
        records = [record for record in records if not task["only"] or record.name.normalized in task["only"]]
        found_version = next(str(record.version) for record in records if record.name.normalized == name)
        prefix = task["prefix_template"].format(*found_version.split("."))
        identity = hashlib.sha256(" ".join(sorted(record.file_name for record in records)).encode()).hexdigest()
        if identity not in task["known_identities"]:
            await rattler.install(records, prefix, show_progress=False)
        result = {"version": found_version, "prefix": prefix, "identity": identity}
        Path(task["result_file"]).write_text(json.dumps(result))
        return 0
    sys.stderr.write(f"{NO_SUCH_VERSION}\n")
    return 1


if __name__ == "__main__":
    os._exit(asyncio.run(_install(json.loads(sys.argv[1]))))  # py-rattler can crash during interpreter shutdown
