"""Encrypt and decrypt backups with age(1), through pipes, so that no plaintext is written to a file."""

from __future__ import annotations

import contextlib
import errno
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from discovery.wire.errors import Invalid, Unavailable

_AGE_HEADERS = (b"age-encryption.org/", b"-----BEGIN AGE")


def _age_program() -> str:
    if (program := shutil.which("age")) is None:
        raise Unavailable("`age` is not installed", hint="apt-get install age")
    return program


def _first_line(stderr: bytes) -> str:
    return stderr.decode(errors="replace").partition("\n")[0][:300]


@contextlib.contextmanager
def encrypting(target: IO[bytes], recipients: Sequence[str]) -> Iterator[IO[bytes]]:
    """Yield a stream that encrypts to the age or SSH public keys `recipients` and writes to `target`.

    Without recipients, yield `target` itself.

    Raises:
        Invalid: a recipient is invalid. Nothing has been written.
        Unavailable: age is not installed.
        OSError: age failed to write to `target`.
    """
    if not recipients:
        yield target
        return
    if not all(recipient.startswith(("age1", "ssh-")) for recipient in recipients):  # never pass a private key to age
        raise Invalid("--encrypt-to takes a public key", hint="age1... from age-keygen, or an SSH public key")
    command = [_age_program(), "--encrypt", *(f"--recipient={recipient}" for recipient in recipients)]
    if (probe := subprocess.run(command, input=b"", capture_output=True)).returncode:
        raise Invalid(f"--encrypt-to: {_first_line(probe.stderr)}")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=target, stderr=subprocess.PIPE) as age:
        assert age.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # age's own error is raised below
            yield age.stdin
        _, stderr = age.communicate()
    if age.returncode:
        raise OSError(errno.EIO, f"encryption failed: {_first_line(stderr)}")


@contextlib.contextmanager
def decrypting(path: Path, identity: Path | None) -> Iterator[IO[bytes]]:
    """Yield a stream of the file's plaintext. Without `identity`, yield the file itself.

    Raises:
        Invalid: the identity is missing or wrong, or the file is corrupt or truncated.
        Unavailable: age is not installed.
        OSError: the file cannot be read.
    """
    with path.open("rb", buffering=0) as file:
        if identity is None:
            if file.read(32).startswith(_AGE_HEADERS):
                raise Invalid(f"{path} is encrypted", hint="pass the private key with --identity FILE")
            file.seek(0)
            yield file
            return
        command = [_age_program(), "--decrypt", f"--identity={identity.absolute()}"]
        with subprocess.Popen(command, stdin=file, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as age:
            assert age.stdout is not None
            assert age.stderr is not None
            try:
                yield age.stdout
            except Exception:
                if age.stdout.read(1) or not age.wait():
                    raise  # the error is unrelated to age
            while age.stdout.read(1024 * 1024):  # age detects truncation only at the end
                pass
            if age.wait():
                reason = _first_line(age.stderr.read())
                raise Invalid(f"cannot decrypt {path}: {reason}", hint="check --identity, or use another backup")
