"""An ambiguous or misplaced name in a certificate grants nothing."""

from __future__ import annotations

from discovery.wire.tls import identity


def test_only_unambiguous_names_of_the_right_kind_count() -> None:
    names = [("DNS", "a.node.hostd"), ("URI", "b.node.hostd"), ("DNS", identity.prefix_uri("/other/"))]
    names += [("URI", identity.prefix_uri(prefix)) for prefix in ("", "/%41/")]
    certificate = {"subjectAltName": names, "subject": [[("commonName", "a")], [("commonName", "b")]]}
    assert (identity.node_uuid_of(certificate), identity.prefixes_of(certificate)) == ("a", (b"/%41/",))
    assert (identity.common_name(certificate), identity.grant_of(certificate)) == ("", None)
    assert identity.node_uuid_of({"subjectAltName": [*names, ("DNS", "c.node.hostd")]}) == ""
