"""A passkey (https://www.w3.org/TR/webauthn-2/), independent of the library that verifies it."""

from __future__ import annotations

import base64
import hashlib
import json
from typing import Any

import cbor2
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class SoftwarePasskey:
    """A passkey without attestation or a signature counter. It takes the options of WebAuthn, and returns JSON."""

    def __init__(self, origin: str) -> None:
        self._origin = origin
        self._key = Ed25519PrivateKey.generate()
        self._id = self._key.public_key().public_bytes_raw()
        self._user_handle = ""

    def register(self, options: dict[str, Any]) -> str:
        self._user_handle = options["user"]["id"]
        cose_key = cbor2.dumps({1: 1, 3: -8, -1: 6, -2: self._id})  # RFC 9053: OKP, EdDSA, Ed25519
        data = self._authenticator_data(b"\x45") + bytes(16) + len(self._id).to_bytes(2) + self._id + cose_key
        attestation = cbor2.dumps({"fmt": "none", "attStmt": {}, "authData": data})
        return self._credential(clientDataJSON=self._client_data("create", options), attestationObject=attestation)

    def authenticate(self, options: dict[str, Any]) -> str:
        data, client_data = self._authenticator_data(b"\x05"), self._client_data("get", options)
        signature = self._key.sign(data + hashlib.sha256(client_data).digest())
        return self._credential(clientDataJSON=client_data, authenticatorData=data, signature=signature)

    def _authenticator_data(self, flags: bytes) -> bytes:
        return hashlib.sha256(self._origin.removeprefix("https://").encode()).digest() + flags + bytes(4)

    def _client_data(self, action: str, options: dict[str, Any]) -> bytes:
        fields = {"type": f"webauthn.{action}", "challenge": options["challenge"], "origin": self._origin}
        return json.dumps(fields).encode()

    def _credential(self, **fields: bytes) -> str:
        response = {name: _base64url(value) for name, value in fields.items()} | {"userHandle": self._user_handle}
        id = _base64url(self._id)
        return json.dumps({"id": id, "rawId": id, "type": "public-key", "response": response})
