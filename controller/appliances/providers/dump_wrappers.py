"""Remove the gzip and tar layers in which other platforms store a dump. The content decides, never a name.

The input is hostile. No name from an archive becomes a path, and the job's temporary disk limits what it expands to.
"""

from __future__ import annotations

import errno
import gzip
import shutil
import tarfile
import zlib
from pathlib import Path
from typing import IO

from discovery.wire.errors import Invalid

_LAYERS_MAX = 3
_GZIP_MAGIC, _TAR_MAGIC, _TAR_MAGIC_OFFSET = b"\x1f\x8b", b"ustar", 257


def unwrap(path: Path) -> None:
    """Replace a file with its innermost content. Blocks. Raises `Invalid`."""
    try:
        for _ in range(_LAYERS_MAX + 1):
            with path.open("rb") as file:
                head = file.read(512)
                file.seek(0)
                if head.startswith(_GZIP_MAGIC):
                    _store(gzip.GzipFile(fileobj=file), path)
                elif head.startswith(_TAR_MAGIC, _TAR_MAGIC_OFFSET) and not head.startswith(b"PGDMP"):
                    _store_only_member(file, path)
                else:
                    return
    except (gzip.BadGzipFile, EOFError, zlib.error, tarfile.TarError) as error:
        raise Invalid(f"the archive is damaged: {error}", hint="download it again") from None
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        hint = "raise the database's disk size with `flynn resource resize --disk`"
        raise Invalid("the dump does not fit on the job's temporary disk", hint=hint) from None
    raise Invalid(f"the input has more than {_LAYERS_MAX} layers of gzip and tar", hint="unpack it first")


def _store(source: IO[bytes] | gzip.GzipFile, path: Path) -> None:
    path.unlink()  # `source` is still reading it.
    with path.open("xb") as file:
        shutil.copyfileobj(source, file, 2**20)


def _store_only_member(file: IO[bytes], path: Path) -> None:
    with tarfile.open(fileobj=file, mode="r:") as archive:
        # macOS stores a file's attributes in a second file.
        members = [item for item in archive if item.isfile() and not Path(item.name).name.startswith("._")]
        if len(members) != 1:
            hint = "unpack it and restore one file; if pg_dump has made it, use --format=custom instead"
            raise Invalid(f"the tar archive has {len(members)} files instead of one dump", hint=hint)
        member = archive.extractfile(members[0])
        assert member is not None
        _store(member, path)
