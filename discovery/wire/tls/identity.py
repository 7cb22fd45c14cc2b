"""The identity and permissions encoded in the cluster's certificates.

A subject has a common name (a user, host, member or job) and at most one organizational unit, which is the role. A
job's store prefixes and grant are URIs among the subject alternative names. Each server decides the permissions of a
certificate without a role.

The functions work on the dictionaries of `ssl.SSLSocket.getpeercert`, so they do not need `cryptography`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote_to_bytes

ROLE_CONTROLLER, ROLE_HOST, ROLE_READ_ONLY, ROLE_JOB = "controller", "host", "read-only", "job"
ROLES = (ROLE_CONTROLLER, ROLE_HOST, ROLE_READ_ONLY, ROLE_JOB)
OU_RAFT_MEMBER = "discovery-member"
"""The organizational unit of Raft members. It identifies a node to hostd, and has no role in discovery's API."""
OU_PLATFORM_SERVICE = "service"
"""The organizational unit of a platform service's certificate. It grants nothing and is not valid for a client."""
GRANTS_PREFIX = "/discoverd/grants/"
"""The store has the key PREFIX/HOST/JOB for each active grant. Its value is the certificate's serial number."""
_PREFIX_URI, _GRANT_URI = "hostd:prefix:", "hostd:grant:"
NODE_DOMAIN = ".node.hostd"
"""A node's certificates have the DNS name UUID.node.hostd, so that TLS itself can verify which node a peer is."""

PeerCertificate = Mapping[str, Any]


def peer_certificate(transport: Any) -> PeerCertificate | None:
    """Return the peer's verified certificate, or `None` if there is no certificate or no transport."""
    certificate: PeerCertificate | None = None if transport is None else transport.get_extra_info("peercert")
    return certificate


def common_name(certificate: PeerCertificate) -> str:
    """Return the common name, or an empty string unless there is exactly one."""
    return _single_value(certificate, "commonName")


def organizational_units_of(certificate: PeerCertificate) -> tuple[str, ...]:
    """Return all organizational units. The cluster's CA issues at most one."""
    return tuple(str(value) for value in _subject(certificate, "organizationalUnitName"))


def organizational_unit_of(certificate: PeerCertificate) -> str:
    """Return the organizational unit, or an empty string unless there is exactly one."""
    return _single_value(certificate, "organizationalUnitName")


def node_uuid_of(certificate: PeerCertificate) -> str:
    """Return the UUID of the node that a certificate was issued to, or an empty string unless it names exactly one."""
    names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]
    uuids = [name.removesuffix(NODE_DOMAIN) for name in names if name.endswith(NODE_DOMAIN)]
    return uuids[0] if len(uuids) == 1 else ""


def prefix_uri(prefix: str) -> str:
    """Return the subject alternative name URI that grants access to a key prefix of the store."""
    return _PREFIX_URI + quote(prefix, safe="/")


def prefixes_of(certificate: PeerCertificate) -> tuple[bytes, ...]:
    """Return the key prefixes that a certificate grants. An empty prefix would match every key and is ignored."""
    return tuple(unquote_to_bytes(prefix) for prefix in _uris(certificate, _PREFIX_URI) if prefix)


def grant_uri(host_id: str, job_id: str) -> str:
    """Return the URI that restricts a certificate's validity to the lifetime of the job's grant."""
    return f"{_GRANT_URI}{host_id}/{job_id}"


def grant_of(certificate: PeerCertificate) -> tuple[bytes, bytes] | None:
    """Return the key and value that the store must hold for the certificate to be valid, or `None` if it has no grant.

    A certificate that names several grants, which the cluster's CA never issues, gets a key that does not exist.
    """
    grants = _uris(certificate, _GRANT_URI)
    if not grants:
        return None
    serial = str(certificate.get("serialNumber", ""))
    return (GRANTS_PREFIX + " ".join(grants)).encode(), serial.encode()


def _uris(certificate: PeerCertificate, scheme: str) -> list[str]:
    """Return the alternative name URIs that start with `scheme`, without that prefix."""
    names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    return [name.removeprefix(scheme) for name in names if name.startswith(scheme)]


def _subject(certificate: PeerCertificate, attribute: str) -> list[Any]:
    return [value for rdn in certificate.get("subject", ()) for name, value in rdn if name == attribute]


def _single_value(certificate: PeerCertificate, attribute: str) -> str:
    values = _subject(certificate, attribute)
    return str(values[0]) if len(values) == 1 else ""
