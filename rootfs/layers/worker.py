"""Unpack a layer in a subprocess with a low priority.

Unpacking is Python code. In a thread of a daemon, it would compete with the event loop for the interpreter lock. The
subprocess runs this module, and prints its error as JSON.
"""

from __future__ import annotations

import dataclasses
import json
import subprocess
import sys
from pathlib import Path

from rootfs.commands import LOW_PRIORITY
from rootfs.errors import RootfsError
from rootfs.layers.stream import UnpackLimits
from rootfs.layers.unpack import unpack


def unpack_in_subprocess(blob: Path, target_dir: Path, *, digest: str, limits: UnpackLimits) -> None:
    """Do what `unpack` does, and raise its errors. Blocks. The subprocess ends with the calling thread."""
    command = ("setpriv", "--pdeathsig=KILL", *LOW_PRIORITY, sys.executable, "-P", "-m", __name__)
    arguments = (str(blob), str(target_dir), digest, json.dumps(dataclasses.asdict(limits)))
    result = subprocess.run([*command, *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False)
    if result.returncode:
        raise ChildProcessError(f"the process that unpacks layer {digest} exited with status {result.returncode}")
    if result.stdout:
        error = json.loads(result.stdout)
        if "errno" in error:
            raise OSError(error["errno"], error["message"])
        error_classes = {error_class.__name__: error_class for error_class in RootfsError.__subclasses__()}
        raise error_classes.get(error["class"], RootfsError)(error["message"], hint=error["hint"])


def main() -> None:
    """Unpack one layer. The arguments are the blob, the target directory, the digest and the limits."""
    blob, target_dir, digest, limits = sys.argv[1:]
    try:
        unpack(Path(blob), Path(target_dir), digest=digest, limits=UnpackLimits(**json.loads(limits)))
    except RootfsError as error:
        json.dump({"class": type(error).__name__, "message": str(error), "hint": error.hint}, sys.stdout)
    except OSError as error:
        json.dump({"errno": error.errno, "message": error.strerror or str(error)}, sys.stdout)


if __name__ == "__main__":
    main()
