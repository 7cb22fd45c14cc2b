"""Pull an image into the host's store. skopeo downloads it, and it is then verified like any imported image."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from rootfs.errors import AccessDenied
from rootfs.oci import documents
from rootfs.oci.credentials import CredentialsFile, RegistryCredentials
from rootfs.oci.documents import DOCUMENT_MAX_BYTES, Descriptor
from rootfs.oci.importer import BlobImporter, resolve_manifest, verify_content
from rootfs.oci.reference import Reference, is_loopback, local_name
from rootfs.oci.skopeo import Skopeo
from rootfs.oci.store import ImageStore
from rootfs.types import ReportProgress, StoredImage, digest_hex, parse_image_name

STALL_TIMEOUT_S = 90.0


def pull(
    store: ImageStore,
    reference: Reference,
    *,
    name: str = "",
    credentials: RegistryCredentials | None = None,
    is_insecure: bool = False,
    may_replace: bool = False,
    progress: ReportProgress = lambda text: None,
) -> StoredImage:
    """Pull an image and store it as `name`, by default the reference's `local_name`.

    Raises `AccessDenied`, `ImageMissing`, `FetchFailed` and the errors of `import_images`.
    """
    image_name = parse_image_name(name or local_name(str(reference)))
    with store.prevent_gc(), store.download_directory() as directory:
        auth_file, image_dir = CredentialsFile(directory / "auth.json"), directory / "image"
        if credentials:
            _check_connection(reference.registry, is_insecure)
            auth_file.set(reference.registry, credentials)
        skopeo = _skopeo(auth_file.path, is_insecure)
        progress(f"{reference}: contacting {reference.registry}")
        content = resolve_manifest(
            skopeo.manifest(reference),
            lambda entry: verify_content(skopeo.manifest(replace(reference, digest=entry.digest)), entry),
        )
        max_bytes = 2 * DOCUMENT_MAX_BYTES + sum(layer.size for layer in documents.parse_manifest(content).layers)

        def fetch(blob: Descriptor, inspect: Callable[[Path], None]) -> None:
            if not image_dir.exists():  # Nothing is downloaded if the store has every blob.
                skopeo.copy(replace(reference, digest=documents.digest_bytes(content)), image_dir, max_bytes)
            store.commit_file(image_dir / digest_hex(blob.digest), blob.digest, blob.size, inspect=inspect)

        BlobImporter(store, progress=progress).import_blobs(content, fetch)
        return store.add_image(image_name, content, reference=str(reference), may_replace=may_replace)


def check_login(registry: str, credentials: RegistryCredentials, *, is_insecure: bool) -> None:
    """Verify credentials with a registry. Raises `AccessDenied` or `FetchFailed`."""
    _check_connection(registry, is_insecure)
    _skopeo(Path(os.devnull), is_insecure).check_login(registry, credentials.user, credentials.password)


def _check_connection(registry: str, is_insecure: bool) -> None:
    if is_insecure and not is_loopback(registry):
        raise AccessDenied("refusing to send credentials in clear text over a network", hint="omit --insecure")


def _skopeo(auth_file: Path, is_insecure: bool) -> Skopeo:
    return Skopeo(
        environment={**os.environ, "REGISTRY_AUTH_FILE": str(auth_file)},
        login_command="hostd image login",
        tls_hint="add the registry's CA to this host's trusted certificates, or pass --insecure",
        is_insecure=is_insecure,
        stall_timeout_s=STALL_TIMEOUT_S,
    )
