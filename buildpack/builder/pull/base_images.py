"""Store a Dockerfile's base image for all apps that can pull it.

Its layers are stored as the registry has them, so a build can list them in its result without packing them again. One
further layer has the file `image.json`, from which a build learns the image's configuration and that list.
"""

from __future__ import annotations

import json
import subprocess
import tarfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

from buildpack.builder import context, image, slug
from buildpack.builder.errors import BuildError

_ID_MAX = 65535
"""The largest user or group ID that a job has."""


def publish(directory: Path, work_dir: Path) -> list[dict[str, Any]]:
    """Upload an image in skopeo's `dir:` format, and return the `BuildResult`'s `layers`. Raises `BuildError`."""
    manifest = json.loads((directory / "manifest.json").read_bytes())
    uploader = image.LayerUploader()
    layers = []
    for descriptor in manifest.get("layers") or ():
        file = image.blob_path(directory, descriptor)
        scan = image.scan_layer(file)
        layer = slug.PackedLayer(descriptor["digest"], file.stat().st_size, descriptor["mediaType"], scan.limit_bytes)
        if scan.largest_id > _ID_MAX:
            file = _without_large_ids(file, work_dir / "rewritten.tar.zst")
            layer = slug.from_file(file, scan.limit_bytes)
        uploader.add(layer, file)
        layers.append(asdict(layer))
    configuration = json.loads(image.blob_path(directory, manifest["config"]).read_bytes())
    context.write(work_dir / "image.json", json.dumps({"configuration": configuration, "layers": layers}))
    file = work_dir / "description.tar.zst"
    description = slug.pack_directory(work_dir, "image.json", file, keeps_times=False)
    uploader.add(description, file)
    return [*layers, asdict(description)]


def _without_large_ids(file: Path, target: Path) -> Path:
    """Copy a layer, and give root the files whose owners no job can have. A step could not read or change them."""
    with (
        image.open_layer(file) as source,
        subprocess.Popen(["zstd", "-qf", "-o", target], stdin=subprocess.PIPE) as zstd,
        tarfile.open(fileobj=zstd.stdin, mode="w|") as copy,
    ):
        for member in source:
            member.uid = member.uid if member.uid <= _ID_MAX else 0
            member.gid = member.gid if member.gid <= _ID_MAX else 0
            member.pax_headers = {key: text for key, text in member.pax_headers.items() if key not in ("uid", "gid")}
            copy.addfile(member, source.extractfile(member) if member.isreg() else None)
    if zstd.returncode:
        raise BuildError("Failed to compress a layer")
    return target
