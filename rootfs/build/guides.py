"""Find the guides that ship with the platform, and collect the files of the `guides` layer."""

from __future__ import annotations

import sys
from pathlib import Path

from rootfs.build.python_layers import LayerFile
from rootfs.errors import ImageBuildFailed

_LAYER_ROOT = "opt/hostd/guides"
_RUNNING_CODE_ROOT = Path(__file__).resolve().parents[2]


def guides_dir(code_root: Path = _RUNNING_CODE_ROOT) -> Path:
    """Return the directory with the guides for the Python packages in `code_root`, by default the running ones.

    A checkout has it next to the packages. An installed version runs them from site-packages, and keeps the guides
    with its copy of the source.
    """
    installed_dir = Path(sys.prefix, "source", "docs")
    return installed_dir if code_root.name == "site-packages" else code_root / "docs"


def guide_files(code_root: Path) -> list[LayerFile]:
    """Return the guides and their pictures under `/opt/hostd/guides`. Raises `ImageBuildFailed`."""
    directory = guides_dir(code_root)
    if not directory.is_dir():
        raise ImageBuildFailed(f"the guides are missing from {directory}", hint="use a complete copy of the source")
    paths = [path for path in sorted(directory.rglob("*")) if path.is_file()]
    return [(f"{_LAYER_ROOT}/{path.relative_to(directory)}", path.read_bytes(), 0o644) for path in paths]
