"""Write and sign a release file. `packaging/install.sh` describes the format, and is its only reader.

Source: OpenSSH's PROTOCOL.sshsig. Ed25519 signatures are deterministic (RFC 8032), and so is the whole file.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from rootfs.oci.store import digest_file
from rootfs.types import digest_hex

HEADER_BYTES, SIGNATURE_BYTES = 8192, 4096
SIGNATURE_NAMESPACE = "hostd-release"
SOURCE_DATE_EPOCH = "315532800"  # 1980, the earliest time in a zip file
_INSTALLER = Path(__file__).parents[1] / "install.sh"
_TAR_OPTIONS = ("--sort=name", f"--mtime=@{SOURCE_DATE_EPOCH}", "--owner=0", "--group=0", "--numeric-owner")


def create_key(key_file: Path) -> None:
    """Create an Ed25519 key without a passphrase."""
    key_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", key_file], check=True)


def public_key(key_file: Path) -> str:
    """Return the type and value of a key, without its comment. A `.pub` file stands for a key in ssh-agent."""
    if key_file.suffix == ".pub":
        line = key_file.read_text()
    else:
        line = subprocess.check_output(["ssh-keygen", "-y", "-f", key_file], text=True)
    return " ".join(line.split()[:2])


def installer(publisher_key: str) -> str:
    """Return the installer, which trusts this public key on a machine without a pinned one."""
    return _INSTALLER.read_text().replace("publisher_key=''", f"publisher_key='{publisher_key}'")


def checksums(directory: Path, paths: list[Path]) -> str:
    """Return the input of `sha256sum --check` for files in a directory."""
    return "".join(f"{digest_hex(digest_file(path))}  {path.relative_to(directory)}\n" for path in sorted(paths))


def write_release(tree: Path, key_file: Path, target: Path) -> None:
    """Add the public key and the checksums to `tree`, and write it as a signed release file.

    Raises:
        subprocess.CalledProcessError: tar or ssh-keygen failed. `target` is then unchanged.
    """
    publisher_key = public_key(key_file)
    (tree / "source/prebuilt/release-key.pub").write_text(publisher_key + "\n")
    (tree / "SHA256SUMS").unlink(missing_ok=True)
    files = [path for path in tree.rglob("*") if path.is_file()]
    (tree / "SHA256SUMS").write_text(checksums(tree, files))
    names = sorted(path.name for path in tree.iterdir())
    partial_file = target.with_suffix(".partial")
    try:
        with partial_file.open("wb", buffering=0) as output, partial_file.open("rb") as signed_part:
            output.write(_pad(installer(publisher_key).encode(), HEADER_BYTES))
            subprocess.run(
                ["tar", "-c", *_TAR_OPTIONS, "--mode=u=rwX,go=rX", *names], cwd=tree, stdout=output, check=True
            )
            sign_command = ["ssh-keygen", "-q", "-Y", "sign", "-n", SIGNATURE_NAMESPACE, "-f", str(key_file)]
            output.write(_pad(subprocess.check_output(sign_command, stdin=signed_part), SIGNATURE_BYTES))
        partial_file.chmod(0o755)
        partial_file.replace(target)
    finally:
        partial_file.unlink(missing_ok=True)


def _pad(part: bytes, size_bytes: int) -> bytes:
    if len(part) > size_bytes:
        raise ValueError(f"a part of the release file has {len(part)} bytes, but the format allows {size_bytes}")
    return part.ljust(size_bytes, b"\n")
