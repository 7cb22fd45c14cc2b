"""Shared helpers for the tests in tests/buildpack/builder."""

from __future__ import annotations

import base64
import gzip
import json
import re
import shlex
import shutil
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from buildpack.builder import compile, context
from buildpack.builder.shared import RuntimeSpec
from buildpack.types import BuildResult
from tests.buildpack.builder.conftest import MemoryBlobServer, pull_runtime
from tests.rootfs.ociimages import encode_json, sha256_digest
from tests.rootfs.tars import file, tar_of
from tests.support.build_tools import FakeBuildTools

RunJob = Callable[..., BuildResult | None]
LAYER_FILES = {"lower": ("etc/passwd", b"app:x:7:8::/srv:/bin/sh\n"), "upper": ("server", b"program")}
IMAGE_ID, BASE_ID, OLD_ID = ("a" * 64, "b" * 64, "c" * 64)
BASE_LAYER = {"digest": sha256_digest(b"base"), "size_bytes": 4, "media_type": "tar", "unpacked_max_bytes": 9}


@pytest.fixture
def run_job(tools: FakeBuildTools, blob_server: MemoryBlobServer, job_environment: dict[str, str]) -> RunJob:
    """Return a function that builds files with the app's variables, and returns the result unless the job fails.

    Like git-receive, it runs the job again with each layer that the job asks for, unless the test sets SHARED_LAYERS.
    """
    job_environment |= {f"{name.upper()}_URL": blob_server.url(name) for name in ("source", "slug", "result", "layers")}
    job_environment |= {f"{name.upper()}_DIR": str(tools.root / name) for name in ("build", "cache")}
    job_environment |= {"PATH": tools.path, "WORK_DIR": str(tools.root), "APP_NAME": "shop", "SOURCE_VERSION": "abc"}
    job_environment["SLUG_UNPACKED_MAX_BYTES"] = str(2**30)

    def run_once(files: dict[str, str], variables: dict[str, str]) -> BuildResult | None:
        for directory in tools.root.glob("build*"):
            shutil.rmtree(directory)
        blob_server.uploads.clear()
        blob_server.blobs["source"] = tar_of(*(file(name, text.encode(), mode=0o755) for name, text in files.items()))
        job_environment["APP_ENV"] = json.dumps(variables)
        if compile.main() != 0:
            assert "result" not in blob_server.uploads
            return None
        assert blob_server.uploads[-1] == "result"
        return msgspec.json.decode(blob_server.blobs["result"], type=BuildResult)

    def run(files: dict[str, str], **variables: str) -> BuildResult | None:
        if "SHARED_LAYERS" in job_environment:
            return run_once(files, variables)
        mounted: dict[str, list[dict[str, Any]]] = {"runtimes": [], "images": []}
        while (result := run_once(files, variables)) and (result.required_runtime or result.required_images):
            if result.required_runtime:
                runtime = pull_runtime(tools, RuntimeSpec.decode(msgspec.to_builtins(result.required_runtime)))
                assert asdict(runtime.request) not in [item["request"] for item in mounted["runtimes"]]
                mounted["runtimes"].append(asdict(runtime) | {"is_requested": True})
            mounted["images"] += [mounted_image(tools, name, is_requested=True) for name in result.required_images]
            job_environment["SHARED_LAYERS"] = json.dumps(mounted, default=str)
        job_environment.pop("SHARED_LAYERS", None)
        return result

    return run


def mounted_image(tools: FakeBuildTools, reference: str, *, is_requested: bool) -> dict[str, Any]:
    """Write a base image as a job sees it, and return its entry in SHARED_LAYERS."""
    directory = tools.root / "base"
    name, content = LAYER_FILES["lower"]
    context.write(directory / "files" / name, content.decode())
    context.write(directory / "description/image.json", json.dumps({"configuration": {}, "layers": [BASE_LAYER]}))
    identity = sha256_digest(b"manifest")
    return {"reference": reference, "directory": str(directory), "identity": identity, "is_requested": is_requested}


def write_storage(root: Path) -> None:
    """Write a base image, the app's image on top of it, and the image of an earlier build, as buildah stores them."""
    layers = []
    for (id, (name, content)), parent in zip(LAYER_FILES.items(), (None, "lower"), strict=True):
        context.write(root / "overlay" / id / "diff" / name, content.decode())
        tar = tar_of(file(name, content))
        header, padding = (base64.b64encode(part).decode() for part in tar.split(content))
        entries = [{"type": 2, "payload": header}, {"type": 1, "name": name, "size": len(content)}]
        lines = b"\n".join(map(encode_json, [*entries, {"type": 2, "payload": padding}]))
        (root / "overlay-layers").mkdir(exist_ok=True)
        (root / "overlay-layers" / f"{id}.tar-split.gz").write_bytes(gzip.compress(lines))
        layers.append({"id": id, "parent": parent, "diff-digest": sha256_digest(tar), "diff-size": len(tar)})
    images = [
        {"id": BASE_ID, "layer": "lower", "names": ["example.test/base:1"]},
        {"id": OLD_ID, "layer": "lower"},
        {"id": IMAGE_ID, "layer": "upper", "names": ["localhost/built-app:latest"]},
    ]
    context.write(root / "overlay-layers/layers.json", json.dumps(layers))
    context.write(root / "overlay-images/images.json", json.dumps(images))
    config = {"Cmd": ["/server"], "User": "app", "ExposedPorts": {"80/tcp": {}, "8080/tcp": {}}}
    config_name = "=" + base64.b64encode(f"sha256:{IMAGE_ID}".encode()).decode()
    context.write(root / "overlay-images" / IMAGE_ID / config_name, json.dumps({"config": config}))


@pytest.fixture
def disk(tools: FakeBuildTools, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Install the stand-in for buildah, and return the usage of the cache's volume."""
    write_storage(tools.root / "built")
    script = f"""store=${{1#--root=}}; shift 4; buildah "$@" || exit
    case $1 in
    pull) cp -a {tools.root}/built "$store"; cd "$store/overlay-images"; id=${{3##*-}}; mkdir $id
        sed -i s/{BASE_ID}/$id/ images.json; cp {IMAGE_ID}/=* "$id/=$(printf sha256:$id | base64 -w0)" ;;
    build) for option; do case $option in --iidfile=*) printf {IMAGE_ID} >"${{option#*=}}" ;; esac; done ;;
    esac"""
    tools.add("buildah")
    program = tools.add("buildah-with-storage", script, is_recorded=False)
    tools.add("pull-runtime", f'ln -s {program} "$1/bin/buildah"', is_recorded=False)
    tools.add("unshare", '[ "$1" = --mount ] && shift && exec "$@"', is_recorded=False)
    tools.add("sync", is_recorded=False)
    usage = SimpleNamespace(used=50, total=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    return usage


def hinted_variables(text: str) -> dict[str, str]:
    """Return what the first `flynn env set` of an error sets."""
    assignments, _, _ = re.findall(r" ! .*flynn env set (.*)", text)[0].partition(" && git push")
    return dict(word.split("=", 1) for word in shlex.split(assignments))
