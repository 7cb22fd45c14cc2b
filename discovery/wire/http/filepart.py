"""A file range in a streamed response, to be sent with sendfile(2).

This is separate from `server` so that producers do not have to import Starlette and uvicorn.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from io import FileIO


@dataclass(frozen=True)
class FilePart:
    """One chunk of a stream: `head`, then `size_bytes` of `file` at `offset_bytes`, then a trailer.

    The file may shrink while it is sent. `trailer` is therefore called with the number of bytes actually sent. It must
    return padding for the missing bytes, followed by `trailer_bytes` more bytes.
    """

    head: bytes
    file: FileIO
    offset_bytes: int
    size_bytes: int
    trailer_bytes: int
    trailer: Callable[[int], bytes]
