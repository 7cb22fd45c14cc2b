"""Sample tables."""

from __future__ import annotations

from typing import Literal

import msgspec

from discovery.kit.table import BackupPolicy, Owner, Table


class SamplePart(msgspec.Struct, frozen=True):
    name: str = ""
    size: int = 0


class SampleRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    count: int = 0
    state: Literal["on", "off"] = "on"
    main: SamplePart = SamplePart()
    parts: tuple[SamplePart, ...] = ()
    by_name: dict[str, SamplePart] = {}


SAMPLES = Table("/kit/samples/", SampleRecord, owner=Owner.APP, backup=BackupPolicy.INCLUDE)
TOTAL = Table("/kit/total", int, owner=Owner.CLUSTER, backup=BackupPolicy.OMIT, is_derived=True)
