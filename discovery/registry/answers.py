"""Build and cache DNS responses for the `discoverd` zone.

    SERVICE.discoverd              A, AAAA, SRV        every instance, shuffled
    leader.SERVICE.discoverd       A, AAAA, SRV        the leader
    _SERVICE._tcp.discoverd        SRV (A, AAAA)       RFC 2782
    INSTANCE.SERVICE._i.discoverd  A, AAAA, SRV        one instance

Names are case-insensitive, and the response preserves the case of the query. The TTL is 0 because instances move. ANY
returns all record types. An unknown name gets NXDOMAIN. A name without records of the requested type gets an empty
answer. Both include the SOA. An oversized response is truncated to whole records and has the TC flag. Additional
addresses that do not fit into an SRV response are omitted without that flag (RFC 2181, section 9).

dnspython takes about 0.3 ms to encode a response, so encoded responses are cached by question and options. A change to
a service invalidates its entries. Only the ID, the case of the question and the order of the answer records differ
between clients. Reordering is safe because each other name in the response is a compression pointer into the question,
a pointer past the answer section, or written in full. A truncated response is rebuilt periodically, so that every
instance receives traffic.
"""

from __future__ import annotations

import ipaddress
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeVar

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.rrset
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType
from dns.rdtypes.IN.A import A
from dns.rdtypes.IN.AAAA import AAAA
from dns.rdtypes.IN.SRV import SRV

from discovery.registry.services import Catalog
from discovery.types import Instance

DISCOVERD_ZONE = dns.name.from_text("discoverd.")
UDP_DEFAULT_BYTES = 512
UDP_MAX_BYTES = 1232
"""The largest UDP response that avoids fragmentation (DNS Flag Day 2020)."""
TCP_MAX_BYTES = 65535
TRUNCATED_RESPONSE_REUSE_COUNT = 32
"""Average number of times a truncated response is reused before it is rebuilt with other instances."""
CACHE_ENTRIES_MAX = 4096
_TAIL_MAX_BYTES = 64

_SOA_RRSET = dns.rrset.from_text(
    DISCOVERD_ZONE, 0, "IN", "SOA", "ns.discoverd. hostmaster.discoverd. 1 3600 600 86400 0"
)
_ZONE_WIRE = DISCOVERD_ZONE.to_wire() or b""
_RECORD_TYPES = (RdataType.A, RdataType.AAAA, RdataType.SRV)
_RECORD_BYTES = 12
"""Size of a record without its data: name pointer, type, class, TTL and length."""
_ZONE_TRANSFER_TYPES = (RdataType.AXFR, RdataType.IXFR)


@dataclass(slots=True)
class _CacheEntry:
    """An encoded response, split so that its answer records can be rotated."""

    header: bytes
    records: list[bytes]
    tail: bytes
    is_truncated: bool


CacheKey = tuple[bytes, bytes, bytes, bool]
"""The lowercase name, the header without the ID, the bytes after the name, and whether the query came over UDP."""
K = TypeVar("K")
T = TypeVar("T")


class ZoneResponder:
    """Answers queries from the catalog. Only the order of the records is random."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._random = random.Random()  # noqa: S311  # used for load balancing, not security
        self._cache: dict[CacheKey, _CacheEntry] = {}
        self._keys_by_service: dict[str, set[CacheKey]] = {}
        self._negative_cache: dict[tuple[int, bytes, bytes, bool], bytes] = {}  # NXDOMAIN responses, by name length
        catalog.on_changed(self._invalidate)

    def cached_answer(self, raw: bytes, *, is_udp: bool) -> bytes | None:
        """Return the response to a query from the cache, or `None` on a miss."""
        name_end_bytes = _question_name_end_bytes(raw)
        if not name_end_bytes:
            return None
        name = raw[12:name_end_bytes].lower()
        options = (raw[2:12], raw[name_end_bytes:], is_udp)
        if entry := self._cache.get((name, *options)):
            if entry.is_truncated and self._random.random() < 1 / TRUNCATED_RESPONSE_REUSE_COUNT:
                return None
            records = entry.records
            if len(records) > 1:
                rotation = int(self._random.random() * len(records))
                records = records[rotation:] + records[:rotation]
            return b"".join(
                (
                    raw[:2],
                    entry.header,
                    raw[12:name_end_bytes],
                    raw[name_end_bytes : name_end_bytes + 4],
                    *records,
                    entry.tail,
                )
            )
        if (len(name), *options) in self._negative_cache and self._resolve_labels(_labels(name))[1] is None:
            wire = self._negative_cache[len(name), *options]
            return raw[:2] + wire[2:12] + raw[12:name_end_bytes] + wire[name_end_bytes:]
        return None

    def answer(self, raw: bytes, query: dns.message.Message, *, is_udp: bool) -> bytes:
        """Build and cache the response to a query that has one question in the zone."""
        response, service = self._respond(query, is_udp=is_udp)
        wire = _encode_truncated(response, _size_limit_bytes(query, is_udp=is_udp))
        name_end_bytes = _question_name_end_bytes(raw)
        if name_end_bytes and wire[12:name_end_bytes] == raw[12:name_end_bytes]:
            name, options = raw[12:name_end_bytes].lower(), (raw[2:12], raw[name_end_bytes:], is_udp)
            if response.rcode() == dns.rcode.NXDOMAIN:
                _clear_if_full(self._negative_cache)[len(name), *options] = wire
            else:
                self._cache_response((name, *options), wire, name_end_bytes + 4, service)
        return wire

    def _respond(self, query: dns.message.Message, *, is_udp: bool) -> tuple[dns.message.Message, str]:
        """Return the response and the name of the service that it depends on."""
        question = query.question[0]
        response = dns.message.make_response(query, recursion_available=True, our_payload=UDP_MAX_BYTES)
        response.flags |= dns.flags.AA
        if question.rdclass not in (RdataClass.IN, RdataClass.ANY) or question.rdtype in _ZONE_TRANSFER_TYPES:
            response.flags &= ~dns.flags.AA
            response.set_rcode(dns.rcode.REFUSED)
            return response, ""
        if question.name.canonicalize() == DISCOVERD_ZONE:
            if question.rdtype in (RdataType.SOA, RdataType.ANY):
                response.answer.append(_SOA_RRSET)
            else:
                response.authority.append(_SOA_RRSET)
            return response, ""
        labels = [label.decode("ascii", "replace").lower() for label in question.name.labels[:-2]]
        service, instances = self._resolve_labels(labels)
        if instances is None:
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif instances:
            free_bytes = _size_limit_bytes(query, is_udp=is_udp) - len(question.name.to_wire() or b"") - 12 - 4 - 11
            self._add_instances(response, question.rdtype, instances, free_bytes)
        if not response.answer:
            response.authority.append(_SOA_RRSET)
        return response, service

    def _resolve_labels(self, labels: list[str]) -> tuple[str, Sequence[Instance] | None]:
        """Return the service and the instances that a name refers to. The instances are `None` for NXDOMAIN."""
        match labels:
            case ["_tcp" | "_udp" | "_i"]:
                return "", ()  # Empty non-terminals exist (RFC 8020).
            case [service]:
                # "leader" may be a service. If it is not, it is still an empty non-terminal.
                instances = self._service_instances(service)
                return service, () if instances is None and service == "leader" else instances
            case [service, "_i"]:
                return service, None if self._service_instances(service) is None else ()
            case ["leader", service]:
                if self._catalog.service(service) is None:
                    return service, None
                leader = self._catalog.leader(service)
                return service, (leader,) if leader is not None else ()
            case [service, "_tcp" | "_udp" as protocol] if service.startswith("_"):
                instances = self._service_instances(service[1:])
                if instances is None:
                    return service[1:], None
                return service[1:], [instance for instance in instances if instance.protocol == protocol[1:]]
            case [id, service, "_i"]:
                instance = self._catalog.instance(service, id)
                return service, (instance,) if instance is not None else None
        return "", None

    def _service_instances(self, service: str) -> Sequence[Instance] | None:
        instances = self._catalog.instances(service)
        if not instances and self._catalog.service(service) is None:
            return None
        return instances

    def _add_instances(
        self, response: dns.message.Message, query_type: RdataType, instances: Sequence[Instance], free_bytes: int
    ) -> None:
        name = response.question[0].name
        shuffled_instances = self._random.sample(instances, len(instances))
        for rdtype in _RECORD_TYPES if query_type == RdataType.ANY else (query_type,):
            if rdtype not in _RECORD_TYPES:
                continue
            if rdtype == RdataType.SRV:
                records: list[dns.rdata.Rdata] = [
                    _srv_record(instance) for instance in _fitting_instances(shuffled_instances, free_bytes)
                ]
                is_truncated = len(records) < len(shuffled_instances)
            else:
                records, is_truncated = _address_records(shuffled_instances, rdtype, free_bytes)
            if is_truncated:
                response.flags |= dns.flags.TC
            if records:
                response.answer.append(dns.rrset.from_rdata_list(name, 0, records))
        if query_type == RdataType.SRV and not response.flags & dns.flags.TC:
            self._add_addresses(response, shuffled_instances, free_bytes)

    def _add_addresses(self, response: dns.message.Message, instances: Sequence[Instance], free_bytes: int) -> None:
        """Add the addresses of the SRV targets to the additional section, as many as fit."""
        free_bytes -= sum(_RECORD_BYTES + 6 + _name_bytes(instance) for instance in instances)
        for instance in instances:
            free_bytes -= _RECORD_BYTES + 4
            if free_bytes < 0:
                return
            rrset = dns.rrset.from_rdata_list(
                _instance_name(instance.id, instance.service), 0, [_address_record(instance.host)]
            )
            response.additional.append(rrset)

    def _cache_response(self, key: CacheKey, wire: bytes, question_end_bytes: int, service: str) -> None:
        if len(self._cache) >= CACHE_ENTRIES_MAX:
            self._keys_by_service.clear()
        records, end_bytes = _split_records(wire, question_end_bytes)
        _clear_if_full(self._cache)[key] = _CacheEntry(wire[2:12], records, wire[end_bytes:], bool(wire[2] & 0x02))
        self._keys_by_service.setdefault(service, set()).add(key)

    def _invalidate(self, service: str) -> None:
        for key in self._keys_by_service.pop(service, ()):
            self._cache.pop(key, None)


def is_in_zone(query: dns.message.Message) -> bool:
    """Return whether the query's question is in the `discoverd` zone."""
    return query.question[0].name.is_subdomain(DISCOVERD_ZONE)


def _question_name_end_bytes(raw: bytes) -> int:
    """Return the offset of the end of the question name, without parsing the rest of the query.

    Return 0 unless this is a standard query with one uncompressed question in the zone. No other query is cached.
    """
    if raw[2] & 0xF8 or raw[4:10] != b"\0\1\0\0\0\0":
        return 0
    offset_bytes = last_label_bytes = 12
    try:
        while length_bytes := raw[offset_bytes]:
            if length_bytes > 63:
                return 0
            last_label_bytes, offset_bytes = offset_bytes, offset_bytes + length_bytes + 1
    except IndexError:
        return 0
    end_bytes = offset_bytes + 1
    if (
        raw[last_label_bytes:end_bytes].lower() != _ZONE_WIRE
        or end_bytes - 12 > 255
        or not 4 <= len(raw) - end_bytes <= _TAIL_MAX_BYTES
    ):
        return 0
    return end_bytes


def _split_records(wire: bytes, offset_bytes: int) -> tuple[list[bytes], int]:
    """Split the answer section that starts at `offset_bytes` into records. Also return the offset of its end."""
    records = []
    for _ in range(int.from_bytes(wire[6:8])):
        end_bytes = offset_bytes
        while 0 < wire[end_bytes] < 0xC0:
            end_bytes += wire[end_bytes] + 1
        end_bytes += 2 if wire[end_bytes] else 1
        end_bytes += 10 + int.from_bytes(wire[end_bytes + 8 : end_bytes + 10])
        records.append(wire[offset_bytes:end_bytes])
        offset_bytes = end_bytes
    return records, offset_bytes


def _labels(name: bytes) -> list[str]:
    """Return the labels of a wire-format name, without those of the zone."""
    labels, offset_bytes = [], 0
    while offset_bytes < len(name) - len(_ZONE_WIRE):
        labels.append(name[offset_bytes + 1 : offset_bytes + 1 + name[offset_bytes]].decode("ascii", "replace"))
        offset_bytes += name[offset_bytes] + 1
    return labels


def _clear_if_full(cache: dict[K, T]) -> dict[K, T]:
    """Clear the cache if it is full, so that queries for many different names cannot exhaust memory."""
    if len(cache) >= CACHE_ENTRIES_MAX:
        cache.clear()
    return cache


def _size_limit_bytes(query: dns.message.Message, *, is_udp: bool) -> int:
    if not is_udp:
        return TCP_MAX_BYTES
    return min(max(query.payload, UDP_DEFAULT_BYTES), UDP_MAX_BYTES) if query.edns >= 0 else UDP_DEFAULT_BYTES


@lru_cache(maxsize=16384)
def _address_record(host: str) -> dns.rdata.Rdata:
    if ipaddress.ip_address(host).version == 4:
        return A(RdataClass.IN, RdataType.A, host)  # type: ignore[no-untyped-call]
    return AAAA(RdataClass.IN, RdataType.AAAA, host)  # type: ignore[no-untyped-call]


@lru_cache(maxsize=16384)
def _instance_name(id: str, service: str) -> dns.name.Name:
    return dns.name.Name((id.encode(), service.encode(), b"_i", *DISCOVERD_ZONE.labels))


def _name_bytes(instance: Instance) -> int:
    return len(instance.id) + len(instance.service) + 5 + len(_ZONE_WIRE)


def _srv_record(instance: Instance) -> SRV:
    target = _instance_name(instance.id, instance.service)
    return SRV(RdataClass.IN, RdataType.SRV, 1, 1, instance.port, target)  # type: ignore[no-untyped-call]


def _fitting_instances(instances: Iterable[Instance], free_bytes: int) -> Iterable[Instance]:
    """Yield the instances whose SRV records fit. Each record contains the full target name."""
    for instance in instances:
        free_bytes -= _RECORD_BYTES + 6 + _name_bytes(instance)
        if free_bytes < 0:
            return
        yield instance


def _address_records(
    instances: Iterable[Instance], rdtype: RdataType, free_bytes: int
) -> tuple[list[dns.rdata.Rdata], bool]:
    """Return the distinct addresses of one family that fit, and whether any were left out."""
    is_v6 = rdtype == RdataType.AAAA
    hosts = list(dict.fromkeys(instance.host for instance in instances if (":" in instance.host) == is_v6))
    count_max = max(1, free_bytes // (_RECORD_BYTES + (16 if is_v6 else 4)))
    return [_address_record(host) for host in hosts[:count_max]], len(hosts) > count_max


def _encode_truncated(response: dns.message.Message, limit_bytes: int) -> bytes:
    """Encode a response in at most `limit_bytes`. Drop additional records first, then answers (setting TC)."""
    while True:
        try:
            return response.to_wire(max_size=limit_bytes)
        except dns.exception.TooBig:
            if response.additional:
                del response.additional[len(response.additional) // 2 :]
                continue
            response.flags |= dns.flags.TC
            last_rrset = response.answer[-1]
            remaining_records = list(last_rrset)[: len(last_rrset) // 2]
            response.answer[-1:] = (
                [dns.rrset.from_rdata_list(last_rrset.name, 0, remaining_records)] if remaining_records else []
            )
