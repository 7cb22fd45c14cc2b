"""The positive controls of the scanner that other tests use to show that a secret is absent."""

from __future__ import annotations

import base64
import bz2
import gzip
import itertools
import lzma
import random
import zlib
from collections.abc import Callable

import zstandard

from tests.support.secret_scan import find_secrets

SECRET = b"planted?>~secret"
ENCODERS: tuple[Callable[[bytes], bytes], ...] = (
    bytes,
    base64.b64encode,
    base64.urlsafe_b64encode,
    base64.encodebytes,
    base64.b16encode,
    gzip.compress,
    zlib.compress,
    zstandard.compress,
    lambda data: lzma.compress(data, preset=0),
    bz2.compress,
)


def test_secret_is_found_in_every_pair_of_encodings_at_every_alignment() -> None:
    for inner, outer, shift in itertools.product(ENCODERS, ENCODERS, range(4)):
        padding = b"a" * shift
        content = padding + outer(padding + inner(b"e " * 25 + padding + SECRET + b" t" * 200)) + b"trailer"
        assert len(find_secrets({"file": content}, [SECRET, "another-secret"])) == 1, (inner, outer, shift)


def test_random_data_has_no_secret() -> None:
    assert find_secrets({"file": random.Random(1).randbytes(500_000)}, [SECRET]) == []
