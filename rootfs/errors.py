"""Errors raised by rootfs."""

from __future__ import annotations


class RootfsError(Exception):
    """Base class of all rootfs errors. `hint` suggests a next step to the operator."""

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class NameInvalid(RootfsError):
    """A digest, path or name is malformed or not allowed. Nothing was changed."""


class ImageMissing(RootfsError):
    """No image has this name."""


class BlobMissing(RootfsError):
    """The blob is not in the store or at its source."""


class BlobMismatch(RootfsError):
    """The content does not match the expected digest or size, and was discarded."""


class LayerInvalid(RootfsError):
    """A layer is unreadable, unsafe to unpack or too large."""


class ImageInvalid(RootfsError):
    """An archive, manifest or config is malformed, or this host cannot run the image."""


class ImageExists(RootfsError):
    """The name already refers to a different image."""


class StoreBusy(RootfsError):
    """Garbage collection cannot run while an image is being stored, because its blobs are still unreferenced."""


class FetchFailed(RootfsError):
    """A download failed. Retrying may help."""


class ImageBuildFailed(RootfsError):
    """An image could not be built. The cache holds no partial result."""


class AccessDenied(RootfsError):
    """Registry credentials are missing, unusable or rejected."""


class OutOfSpace(RootfsError):
    """There is not enough disk space."""
