"""Tests for decoding image documents concurrently, as hostd does right after it starts."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

from rootfs.errors import ImageInvalid
from rootfs.oci import documents
from rootfs.oci.documents import Descriptor, ImageIndex, Platform
from rootfs.types import MEDIA_INDEX, MEDIA_MANIFEST, MEDIA_TAR, StoredImageConfig
from tests.rootfs.ociimages import ARCHITECTURE, encode_json, sha256_digest

CONCURRENT_DECODE_SCRIPT = """
import sys, threading
from rootfs.oci import documents

def read():
    barrier.wait()
    for kind in (documents.ConfigDocument, documents.ImageManifest, documents.ImageIndex):
        try:
            documents.decode(b'{"config": {}, "rootfs": {}}', kind, "document")
        except documents.ImageInvalid:
            pass

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(8)
for thread in [threading.Thread(target=read) for _ in range(8)]:
    thread.start()
"""


def test_first_decode_is_safe_in_several_threads() -> None:
    """Without the decoders that are built at import, one in three of these processes crashed with SIGSEGV."""
    for _ in range(20):
        result = subprocess.run(
            [sys.executable, "-c", CONCURRENT_DECODE_SCRIPT], capture_output=True, text=True, check=False
        )
        assert (result.returncode, result.stderr) == (0, "")


BLOB = {"digest": sha256_digest(b""), "size": 0, "mediaType": MEDIA_TAR}


@pytest.mark.parametrize(
    ("document", "declared_type", "reason"),
    [
        ({"manifests": [], "layers": []}, "", "both"),
        ({"layers": []}, MEDIA_INDEX, "declared as"),
        ({"manifests": []}, MEDIA_MANIFEST, "declared as"),
        ({"mediaType": "text/plain", "layers": []}, "", "neither"),
        ({}, "application/vnd.docker.distribution.manifest.v1+json", "schema 1"),
    ],
)
def test_ambiguous_document_is_rejected(document: dict[str, Any], declared_type: str, reason: str) -> None:
    with pytest.raises(ImageInvalid, match=reason):
        documents.detect_media_type(encode_json(document), declared_type)


def test_indexes_and_manifests_are_accepted_up_to_their_limits() -> None:
    index = encode_json({"manifests": [BLOB] * 1000}).ljust(4 * 2**20)
    assert len(documents.parse_index(index).manifests) == 1000
    for content in (index + b" ", encode_json({"manifests": [BLOB] * 1001})):
        with pytest.raises(ImageInvalid, match="more than"):
            documents.parse_index(content)
    assert documents.parse_manifest(encode_json({"config": BLOB, "layers": [BLOB | {"size": 2**34}] * 127}))
    for name, value in (("size", -1), ("size", 2**34 + 1), ("mediaType", f"{MEDIA_TAR}+encrypted")):
        with pytest.raises(ImageInvalid):
            documents.parse_manifest(encode_json({"config": BLOB, "layers": [BLOB | {name: value}]}))


def test_index_entry_must_be_a_linux_image() -> None:
    native = Descriptor(digest="", size=0, platform=Platform(os="linux", architecture=ARCHITECTURE))
    others = (
        Descriptor(digest="", size=0),
        Descriptor(digest="", size=0, platform=native.platform, media_type="text/plain"),
        Descriptor(digest="", size=0, platform=Platform(os="windows", architecture=ARCHITECTURE)),
    )
    assert documents.select_platform(ImageIndex(manifests=(*others, native))) == native
    for entries in (others, ()):
        with pytest.raises(ImageInvalid, match="no image for"):
            documents.select_platform(ImageIndex(manifests=entries))


def test_old_config_without_a_platform_has_shell_commands() -> None:
    config = documents.parse_config(encode_json({"config": {"Entrypoint": "", "Cmd": "a b", "Env": ["=x", "A"]}}), 0)
    assert documents.process_config(config) == StoredImageConfig(cmd=("/bin/sh", "-c", "a b"), env={"A": ""})
    assert documents.parse_config(encode_json({"config": {"User": "x" * 2**17}}), 0)


@pytest.mark.parametrize(
    "fields",
    [
        {"os": "windows"},
        {"rootfs": {"diff_ids": ["md5:1"]}},
        {"rootfs": {}},
        {"config": {"Cmd": [""] * 4097}},
        {"config": {"Cmd": ["x" * 2**17] * 9}},
        *({"config": {name: "\0"}} for name in ("Entrypoint", "User", "WorkingDir")),
        *({"config": {name: {"\0": ""}}} for name in ("Volumes", "ExposedPorts", "Labels")),
    ],
)
def test_unusable_config_is_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(ImageInvalid):
        documents.parse_config(encode_json({"rootfs": {"diff_ids": [BLOB["digest"]]}, **fields}), 1)
