"""Cluster-wide records that hold secrets."""

from __future__ import annotations

import msgspec

from controller.types import BucketAccess, ImageRegistry


class ClusterCa(msgspec.Struct, frozen=True, kw_only=True):
    """The CA's certificate and key in PEM. `name` is its common name, which is unique."""

    name: str
    certificate: str
    private_key: str


class StoredRegistry(ImageRegistry, frozen=True, kw_only=True):
    """A registry's settings together with its password."""

    password: str = ""

    def __repr__(self) -> str:
        return f"StoredRegistry({self.host})"

    def without_password(self) -> ImageRegistry:
        return ImageRegistry(**{name: getattr(self, name) for name in ImageRegistry.__struct_fields__})


def bucket_of(setting: dict[str, str]) -> BucketAccess | None:
    """Decode the stored bucket setting. Raises one of `discovery.wire.fields.DECODE_ERRORS`."""
    if "access" not in setting:
        raise ValueError("the field `access` is missing")
    return msgspec.json.decode(setting["access"], type=BucketAccess) if setting["access"] else None
