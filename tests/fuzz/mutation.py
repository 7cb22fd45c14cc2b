"""Mutators for raw bytes, JSON and tar archives. Mutated tar headers get valid checksums."""

from __future__ import annotations

import gzip
import json
import random
from typing import Any

import zstandard

EDGE_CASE_NUMBERS = (
    0,
    1,
    -1,
    2**31 - 1,
    2**31,
    2**32,
    2**53,
    2**63 - 1,
    2**63,
    -(2**63),
    10**30,
    0.5,
    1e308,
    65536,
    16 * 2**30,
)
EDGE_CASE_STRINGS = (
    "", "/", "..", "../../etc/passwd", "/etc/passwd", "\0", "a\0b", "x" * 300, "x" * 5000, "é" * 100, "\ud800", "💥",
    "sha256:" + "0" * 64, "sha512:" + "0" * 128, ".wh.x", ".wh..wh..opq", "%s%n", "-1", "65536:65536", " ", "\n",
)  # fmt: skip
EDGE_CASE_VALUES: tuple[Any, ...] = (None, True, False, [], {}, [[]], *EDGE_CASE_NUMBERS, *EDGE_CASE_STRINGS)


def mutate_bytes(data: bytes, rng: random.Random) -> bytes:
    buffer = bytearray(data)
    position = rng.randrange(len(buffer) + 1)
    kind = rng.randrange(7)
    if kind == 0 and buffer:
        buffer[position % len(buffer)] ^= 1 << rng.randrange(8)
    elif kind == 1 and buffer:
        buffer[position % len(buffer)] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
    elif kind == 2:
        buffer[position:position] = rng.randbytes(rng.randrange(1, 9))
    elif kind == 3:
        del buffer[position : position + rng.choice((1, 2, 8, 64, 512))]
    elif kind == 4:
        del buffer[position:]
    elif kind == 5:
        length = rng.choice((1, 8, 64, 512, 1024))
        start = rng.randrange(len(buffer) + 1)
        buffer[position:position] = buffer[start : start + length]
    else:
        buffer[position : position + 4] = rng.choice((b"\0\0\0\0", b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff", b"0000"))
    return bytes(buffer)


def mutate_json(value: Any, rng: random.Random) -> Any:
    """Return a copy with one random mutation."""
    if isinstance(value, dict) and value and rng.random() < 0.8:
        key = rng.choice(list(value))
        copy = dict(value)
        kind = rng.randrange(8)
        if kind == 0:
            del copy[key]
        elif kind == 1:
            copy[rng.choice(EDGE_CASE_STRINGS)] = copy[key]
        elif kind == 2:
            copy[key] = copy[rng.choice(list(value))]
        else:
            copy[key] = mutate_json(copy[key], rng)
        return copy
    if isinstance(value, list) and value and rng.random() < 0.85:
        copy_list = list(value)
        position = rng.randrange(len(value))
        kind = rng.randrange(8)
        if kind == 0:
            del copy_list[position]
        elif kind == 1:
            copy_list.insert(position, copy_list[rng.randrange(len(value))])
        elif kind == 2:
            copy_list = copy_list * rng.choice((2, 3, 50))
        else:
            copy_list[position] = mutate_json(copy_list[position], rng)
        return copy_list
    if isinstance(value, str) and value and rng.random() < 0.5:
        return mutate_bytes(value.encode("utf-8", "surrogatepass"), rng).decode("utf-8", "replace")
    if isinstance(value, int) and rng.random() < 0.4:
        return value + rng.choice((-1, 1, 1000, -1000))
    if rng.random() < 0.03:
        nested_value: Any = value
        for _ in range(rng.choice((5, 500, 5000))):
            nested_value = [nested_value]
        return nested_value
    if rng.random() < 0.6:  # A value of another type rarely gets past the decoder.
        same_type_values = [candidate for candidate in EDGE_CASE_VALUES if type(candidate) is type(value)]
        return rng.choice(same_type_values or EDGE_CASE_VALUES)
    return rng.choice(EDGE_CASE_VALUES)


def mutate_json_text(data: bytes, rng: random.Random) -> bytes:
    try:
        return dump_json(mutate_json(json.loads(data), rng))
    except (ValueError, RecursionError):
        return mutate_bytes(data, rng)


def dump_json(value: Any) -> bytes:
    return json.dumps(value).encode("utf-8", "surrogatepass")


_TAR_HEADER_FIELDS = {
    "name": (0, 100), "mode": (100, 108), "uid": (108, 116), "gid": (116, 124), "size": (124, 136), "mtime": (136, 148),
    "type": (156, 157), "link": (157, 257), "magic": (257, 265), "major": (329, 337), "prefix": (345, 500),
}  # fmt: skip
_TAR_NAMES = (
    b"../x",
    b"/etc/x",
    b"a",
    b"a/b",
    b"a/../../x",
    b".wh.a",
    b".wh..wh..opq",
    b"./",
    b"",
    b"x" * 100,
    b"\xff\xfe",
)
_TAR_LINK_TARGETS = (b"/", b"..", b"a", b"a/b", b"../../..", b"", b"/etc/passwd", b"x" * 100)
_TAR_TYPE_FLAGS = b"0123456789gxLKSDVNM\0AXZ"
_TAR_NUMERIC_FIELDS = (
    b"00000000000\0", b"00000000001\0", b"00000001000\0", b"77777777777\0", b"\x80" + b"\0" * 10 + b"\x01",
    b"\xff" * 12, b"\x80" + b"\xff" * 11, b"-0000000001\0",
)  # fmt: skip
_PAX_RECORDS = (
    b"path=../x", b"path=" + b"d/" * 2000, b"linkpath=/etc", b"size=-1", b"size=99999999999999", b"uid=-1", b"mtime=nan",
    b"mtime=1e999", b"GNU.sparse.major=1", b"GNU.sparse.map=0,1,0,5", b"SCHILY.xattr.trusted.overlay.redirect=/etc",
    b"SCHILY.xattr.user.a=b", b"SCHILY.xattr.security.capability=x", b"hdrcharset=BINARY", b"path=\xff\xfe", b"=", b"x",
)  # fmt: skip


def mutate_tar(data: bytes, rng: random.Random) -> bytes:
    """Mutate a tar archive, decompressing and recompressing it if needed."""
    if rng.random() < 0.15:
        return mutate_bytes(data, rng)
    compression, plain_tar = _decompress(data)
    plain_tar = _mutate_plain_tar(plain_tar, rng)
    if rng.random() < 0.1:
        compression = rng.choice(("plain", "gzip", "zstd"))
    if compression == "gzip":
        return gzip.compress(plain_tar, 1, mtime=0)
    return zstandard.ZstdCompressor().compress(plain_tar) if compression == "zstd" else plain_tar


def _decompress(data: bytes) -> tuple[str, bytes]:
    try:
        if data[:2] == b"\x1f\x8b":
            return "gzip", gzip.decompress(data)[: 1 << 20]
        if data[:4] == b"\x28\xb5\x2f\xfd":
            return "zstd", zstandard.ZstdDecompressor().decompress(data, max_output_size=1 << 20)
    except Exception:
        pass
    return "plain", data


def _mutate_plain_tar(data: bytes, rng: random.Random) -> bytes:
    blocks = [data[position : position + 512] for position in range(0, len(data), 512)]
    headers = [position for position, block in enumerate(blocks) if len(block) == 512 and block[257:262] == b"ustar"]
    if not headers:
        return mutate_bytes(data, rng)
    position = rng.choice(headers)
    kind = rng.randrange(8)
    if kind < 4:
        blocks[position] = _mutate_header(blocks[position], rng)
    elif kind == 4:
        blocks[position:position] = _pax_member(rng)
    elif kind == 5:
        source_position = rng.choice(headers)
        blocks[position:position] = blocks[source_position : source_position + rng.choice((1, 2, 3))]
    elif kind == 6:
        del blocks[position : position + rng.choice((1, 2))]
    else:
        blocks[position] = mutate_bytes(blocks[position], rng)
    return b"".join(blocks)


def _mutate_header(block: bytes, rng: random.Random) -> bytes:
    name = rng.choice(list(_TAR_HEADER_FIELDS))
    start, end = _TAR_HEADER_FIELDS[name]
    if name in ("name", "prefix"):
        value = rng.choice(_TAR_NAMES)
    elif name == "link":
        value = rng.choice(_TAR_LINK_TARGETS)
    elif name == "type":
        value = bytes((rng.choice(_TAR_TYPE_FLAGS),))
    else:
        value = rng.choice(_TAR_NUMERIC_FIELDS) if rng.random() < 0.7 else rng.randbytes(end - start)
    buffer = bytearray(block)
    buffer[start:end] = value[: end - start].ljust(end - start, b"\0")
    return with_checksum(buffer)


def with_checksum(block: bytearray) -> bytes:
    """Return a tar header with its checksum corrected."""
    block[148:156] = b" " * 8
    block[148:156] = b"%06o\0 " % (sum(block) & 0o777777)
    return bytes(block)


def _pax_member(rng: random.Random) -> list[bytes]:
    records = b""
    for _ in range(rng.choice((1, 2, 5))):
        body = b" " + rng.choice(_PAX_RECORDS) + b"\n"
        length = len(body) + 1
        while len(str(length)) + len(body) != length:
            length = len(str(length)) + len(body)
        records += str(length).encode() + body
    header = bytearray(512)
    header[0:3] = b"pax"
    header[100:108], header[108:116], header[116:124] = (b"0000644\0",) * 3
    header[124:136] = b"%011o\0" % len(records)
    header[136:148] = b"00000000000\0"
    header[156:157] = rng.choice((b"x", b"g", b"L", b"K"))
    header[257:265] = b"ustar\00000"
    return [
        with_checksum(header),
        *(records[position : position + 512].ljust(512, b"\0") for position in range(0, len(records), 512)),
    ]
