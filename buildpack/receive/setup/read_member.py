"""Print the first `$MAX_BYTES` of the regular file `$MEMBER` of the tar archive on stdin, which may be compressed.

The archive is untrusted, and `tarfile` allocates whatever its headers ask for. This therefore runs as a separate
process with resource limits. It prints nothing if the archive has no such file.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import resource
import sys
import tarfile

MEMORY_MAX_BYTES = 128 * 1024**2
CPU_MAX_S = 120


def main() -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_MAX_BYTES, MEMORY_MAX_BYTES))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_MAX_S, CPU_MAX_S))
    # The build job reports an empty or damaged archive.
    with contextlib.suppress(tarfile.ReadError), tarfile.open(fileobj=sys.stdin.buffer, mode="r|*") as archive:
        while member := archive.next():
            archive.members.clear()  # type: ignore[attr-defined]  # Python before 3.13 retains every header.
            is_match = member.isreg() and posixpath.normpath(member.name) == os.environ["MEMBER"]
            if is_match and (file := archive.extractfile(member)):
                content = file.read(int(os.environ["MAX_BYTES"]))
                os.close(sys.stdin.fileno())  # The parent reads the output only when it has stopped writing.
                sys.stdout.buffer.write(content)
                return


if __name__ == "__main__":
    main()
