"""What people may ask for, without a store."""

from __future__ import annotations

import base64
import hashlib

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from hypothesis import given
from hypothesis import strategies as st

from controller.state import validation
from controller.types import NewArtifact, parse_app_name
from discovery.wire.errors import Invalid
from discovery.wire.http.server import password_of
from hostd.types import Layer

KEY = "k" * 32


@pytest.mark.parametrize(
    "private",
    [
        ed25519.Ed25519PrivateKey.generate(),
        rsa.generate_private_key(65537, 2048),
        ec.generate_private_key(ec.SECP256R1()),
    ],
    ids=["ed25519", "rsa", "ecdsa"],
)
def test_every_usual_kind_of_key_is_read_with_opensshs_fingerprints(private: ed25519.Ed25519PrivateKey) -> None:
    formats = serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    line = private.public_key().public_bytes(*formats).decode()
    key = validation.ssh_key(line + " me@laptop\n", 5.0)
    blob = base64.b64decode(line.split()[1])
    assert key.fingerprint.replace(":", "") == hashlib.md5(blob).hexdigest()
    assert key.sha256 == "SHA256:" + base64.b64encode(hashlib.sha256(blob).digest()).decode().rstrip("=")
    assert (key.public_key, key.comment, key.created_at) == (line, "me@laptop", 5.0)


@given(st.text())
def test_any_other_text_is_refused_not_crashed_on(text: str) -> None:
    with pytest.raises(Invalid):
        validation.ssh_key(text, 0)


@given(st.binary())
def test_any_blob_under_a_known_type_is_refused_or_read(blob: bytes) -> None:
    try:
        validation.ssh_key("ssh-ed25519 " + base64.b64encode(blob).decode(), 0)
    except Invalid:
        pass


def test_made_up_names_are_names() -> None:
    for _ in range(50):
        assert parse_app_name(validation.made_up_name())


@given(st.text())
def test_no_header_breaks_the_door(header: str) -> None:
    password_of(header)


def test_hosts_fetch_layers_from_services_of_the_cluster_only() -> None:
    """They ask as the host: its own services and the cloud's metadata would answer."""

    def admitted(url: str) -> str:
        layer = Layer(digest="sha256:" + "1" * 64, size_bytes=1, url=url)
        return validation.artifact(NewArtifact(kind="image", layers=(layer,)), 0).layers[0].url

    for url in ("", "http://blobstore.discoverd/sha256/11"):
        assert admitted(url) == url
    for host in ("127.0.0.1:9200", "169.254.169.254", "blobstore.discoverd:22", "x@127.0.0.1", "a.b.discoverd"):
        with pytest.raises(Invalid, match="layer URL"):
            admitted(f"http://{host}/")
