"""Act as a build job or a pull job on a fake host."""

from __future__ import annotations

import json
from typing import Any

from hostd.types.jobs import JobSpec
from tests.buildpack.receive.pipeline.conftest import next_job
from tests.controller.blobstore.support import upload
from tests.controller.fake_host import FakeHost
from tests.rootfs.ociimages import sha256_digest

CONTENT, DIGEST = b"layer", sha256_digest(b"layer")
SLUG_FIELDS: dict[str, Any] = {"digest": DIGEST, "media_type": "application/vnd.oci.image.layer.v1.tar+zstd"}
LAYER_FIELDS = {**SLUG_FIELDS, "size_bytes": 1, "unpacked_max_bytes": 7}
IMAGE_FIELDS: dict[str, Any] = {"layers": [LAYER_FIELDS], "image": {"cmd": ["serve"]}}


async def finish_job(host: FakeHost, exit_status: int = 0, **result: Any) -> JobSpec:
    """End the next job after it has uploaded the slug or layer that `result` describes, and then `result` itself."""
    spec = await next_job(host)
    if "digest" in result:
        await upload(spec.env["SLUG_URL"], CONTENT)
    if "layers" in result and DIGEST not in spec.env["KNOWN_LAYERS"]:
        await upload(spec.env["LAYERS_URL"].replace("?", "--0?"), CONTENT)
    if result:
        await upload(spec.env["RESULT_URL"], json.dumps({"buildpack": "Test", "processes": {}, **result}).encode())
    host.end(spec.id, status="crashed" if exit_status else "done", exit_status=exit_status)
    return spec
