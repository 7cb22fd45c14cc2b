"""What the API reports about the cluster, and the cluster-wide records that hold secrets."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from controller.model.builds import ImageRegistry
from discovery.wire.limits import LineStr, NameStr, TextStr

KitReadiness = Literal["missing", "unverified", "verified", "waived"]
"""`waived` means that root has accepted the risk of having no verified recovery kit."""


class ClusterCa(msgspec.Struct, frozen=True, kw_only=True):
    """The CA's certificate and key in PEM. `name` is its common name, which is unique."""

    name: str
    certificate: str
    private_key: str


class BlobKey(msgspec.Struct, frozen=True, kw_only=True):
    """A key that encrypts blobs in the bucket."""

    secret: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]

    def __repr__(self) -> str:
        return "BlobKey(...)"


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


class ClusterInfo(msgspec.Struct, frozen=True, kw_only=True):
    """General information about a cluster."""

    version: str
    domain: str
    git_address: str
    host_count: int = 0
    member_count: int = 0
    """The number of nodes in the cluster, including those that are down."""
    addresses: tuple[str, ...] = ()
    """The IP address at which clients reach each node."""
    git_host_keys: tuple[str, ...] = ()
    """git-receive's public keys, each as `TYPE BASE64`."""


class ProductionReadiness(msgspec.Struct, frozen=True, kw_only=True):
    """Which of the things that a cluster in production needs are set up.

    Attributes:
        has_domain: Whether the apps or the dashboard are under a domain that root has chosen.
        has_https: Whether the dashboard's name has an unexpired certificate, from ACME or from an administrator.
    """

    has_domain: bool
    is_acme_enabled: bool
    has_https: bool
    recovery_kit: KitReadiness
    has_alert_channel: bool

    @property
    def is_complete(self) -> bool:
        is_kit_settled = self.recovery_kit in ("verified", "waived")
        return self.has_domain and self.has_https and is_kit_settled and self.has_alert_channel


class DashboardInfo(msgspec.Struct, frozen=True, kw_only=True):
    """Where the dashboard is served. Each origin is `https://HOST`, and the first is the one for links."""

    origins: tuple[str, ...]


class InstallCommands(msgspec.Struct, frozen=True, kw_only=True):
    """The line that installs the cluster's client and signs in, for each shell. Installer options can be appended."""

    posix: str
    powershell: str


class BucketAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The location of an S3-compatible blob bucket, and the credentials for it.

    `url` is `https://HOST/BUCKET` or `https://BUCKET.HOST`. `prefix` is this cluster's key prefix in the bucket.
    `ca_pem` is the CA certificate of the S3 server, if it does not use a public CA. `is_draining` means that the blobs
    are being moved back to the nodes' disks.
    """

    url: LineStr
    prefix: LineStr
    region: NameStr
    access_key_id: LineStr
    secret_access_key: LineStr
    ca_pem: TextStr = ""
    is_draining: bool = False
