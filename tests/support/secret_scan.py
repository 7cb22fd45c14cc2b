"""Search data for planted secrets, also where they are encoded or compressed, at any offset and in nested layers."""

from __future__ import annotations

import base64
import bz2
import contextlib
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import zstandard

SECRET_MIN_BYTES = 12
DEPTH_MAX = 4
_BASE64_RUN = re.compile(rb"[A-Za-z0-9+/_-]{16,}(?:(?:\r?\n|\\n)[A-Za-z0-9+/_-]+)*")
_HEX_RUN = re.compile(rb"[0-9a-fA-F]{24,}")
_DECOMPRESSORS: dict[str, tuple[bytes, Callable[[], Any]]] = {
    "gzip": (rb"\x1f\x8b\x08", lambda: zlib.decompressobj(31)),
    "zlib": (rb"\x78[\x01\x5e\x9c\xda]", zlib.decompressobj),
    "zstd": (rb"\(\xb5/\xfd", lambda: zstandard.ZstdDecompressor().decompressobj()),
    "xz": (rb"\xfd7zXZ\x00", lzma.LZMADecompressor),
    "bz2": (rb"BZh[1-9]1AY", bz2.BZ2Decompressor),
}
_STEP_BYTES = 1024


def read_files(path: Path) -> dict[str, bytes]:
    """Return the content of a file, or of every file below a directory, by path."""
    return {str(file): file.read_bytes() for file in (path, *path.rglob("*")) if file.is_file()}


def find_secrets(contents: Mapping[str, bytes], secrets: Iterable[str | bytes]) -> list[str]:
    """Return one line for each secret in each of `contents`, with the encodings that hid it."""
    needles = {secret.encode() if isinstance(secret, str) else secret for secret in secrets}
    assert any(contents.values()), "there is nothing to scan"
    assert min(map(len, needles)) >= SECRET_MIN_BYTES, "a short secret could be missed"
    findings: dict[tuple[str, bytes], str] = {}
    for name, content in contents.items():
        for encodings, data in _layers(name.encode() + b"\0" + content, ()):
            for needle in filter(data.__contains__, needles):
                findings.setdefault((name, needle), f"{name}: {needle!r} ({' > '.join(encodings) or 'plain'})")
    return sorted(findings.values())


def _layers(data: bytes, encodings: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], bytes]]:
    yield encodings, data
    if len(encodings) == DEPTH_MAX:
        return
    decodings = {"base64": _base64_runs(data), "hex": _hex_runs(data)}
    decodings |= {name: _streams(data, *decompressor) for name, decompressor in _DECOMPRESSORS.items()}
    for name, parts in decodings.items():
        if decoded := b"\0".join(filter(None, parts)):
            yield from _layers(decoded, (*encodings, name))


def _base64_runs(data: bytes) -> Iterator[bytes]:
    for run in set(_BASE64_RUN.findall(data)):
        text = re.sub(rb"\s|\\n", b"", run).replace(b"-", b"+").replace(b"_", b"/")
        for shift in range(4):  # The preceding bytes may happen to be in the alphabet.
            yield base64.b64decode(text[shift:] + b"A" * ((shift - len(text)) % 4))


def _hex_runs(data: bytes) -> Iterator[bytes]:
    for run in set(_HEX_RUN.findall(data)):
        for text in (run, run[1:]):
            yield bytes.fromhex(text[: len(text) // 2 * 2].decode())


def _streams(data: bytes, magic: bytes, create: Callable[[], Any]) -> Iterator[bytes]:
    """Decompress from each occurrence of `magic`, as far as the stream is intact."""
    for match in re.finditer(magic, data):
        decompressor, output = create(), bytearray()
        with contextlib.suppress(zlib.error, zstandard.ZstdError, lzma.LZMAError, OSError):
            for offset in range(match.start(), len(data), _STEP_BYTES):
                output += decompressor.decompress(data[offset : offset + _STEP_BYTES])
                if decompressor.eof:
                    break
        yield bytes(output)
