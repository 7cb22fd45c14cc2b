"""Take single programs from conda-forge's packages. The py-rattler library finds and verifies a package."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from rootfs.build.python_layers import LayerFile, run_pip
from rootfs.build.recipes import CondaPackage
from rootfs.errors import ImageBuildFailed

_RATTLER_REQUIREMENT = (
    "py-rattler==0.30.2"
    " --hash=sha256:6dfcae2273c57529c87c8a54c3a6cf3c4c0dcb152ce5ad1d912837acbaab40ba"
    " --hash=sha256:9a6310f18273e77d0710940b036b119d40587e9551baf9f60c96fad5491de030"
)
_TIMEOUT_S = 300
_EXTRACT_SCRIPT = """
import asyncio, os, sys
sys.path.insert(0, "library")
import rattler
from rattler.package_streaming import download_and_extract

async def extract(platform, spec):
    found = await rattler.Gateway(cache_dir="cache").query(["conda-forge"], [platform], [spec], recursive=False)
    records = [record for channel in found for record in channel]
    if not records:
        sys.exit("there is no such package")
    record = max(records, key=lambda record: record.build_number)
    await download_and_extract(rattler.Client(), record.url, os.path.abspath("package"), record.sha256)

asyncio.run(extract(*sys.argv[1:]))
os._exit(0)  # py-rattler can crash during interpreter shutdown
"""
_PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}


def program_files(package: CondaPackage, machine: str, scratch: Path) -> list[LayerFile]:
    """Download a package for a `uname -m`, and return the programs that it selects. Raises `ImageBuildFailed`."""
    if machine not in package.specs:
        raise ImageBuildFailed(f"the recipe has no conda-forge package for {machine}")
    directory, spec = Path(tempfile.mkdtemp(dir=scratch)), package.specs[machine]
    (directory / "requirements.txt").write_text(_RATTLER_REQUIREMENT)
    run_pip(["install", f"--target={directory}/library"], directory / "requirements.txt", "py-rattler")
    command = [sys.executable, "-I", "-c", _EXTRACT_SCRIPT, _PLATFORMS[machine], spec]
    try:
        subprocess.run(command, cwd=directory, capture_output=True, check=True, timeout=_TIMEOUT_S)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        reason = (error.stderr or b"no answer").decode(errors="replace").strip().rpartition("\n")[2]
        raise ImageBuildFailed(f"cannot download {spec} from conda-forge: {reason}") from None
    files = package.programs.items()
    return [(target, (directory / "package" / source).read_bytes(), 0o755) for source, target in files]
