"""Copy the keys of a running Redis into a scratch Valkey, with the ordinary commands of each type.

Valkey 8 reads neither the RDB files nor the DUMP payloads of Redis 7.4 and later. Each key is read atomically, but the
keys are not read at the same instant.

Source: Redis 8 documentation, "Redis serialization protocol specification" (RESP2) and the commands' pages.
"""

from __future__ import annotations

import collections
import contextlib
import socket
import ssl
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, parse_qs, unquote

from controller.appliances.providers.commands import COMMAND_TIMEOUT_S
from controller.appliances.providers.snapshots import split_url
from controller.appliances.providers.valkey_cli import parse_info
from discovery import clock
from discovery.wire.errors import Invalid

RespCommand = Sequence[bytes | str | int]
_DATABASE_COUNT = 16
_BATCH_KEYS = 500
_EXAMPLE_KEYS_MAX = 3
_PROGRESS_INTERVAL_S = 10
_READ_COMMANDS: dict[bytes, tuple[str, ...]] = {
    b"string": ("GET",),
    b"list": ("LRANGE", "0", "-1"),
    b"set": ("SMEMBERS",),
    b"hash": ("HGETALL",),
    b"zset": ("ZRANGE", "0", "-1", "WITHSCORES"),
}
_WRITE_COMMANDS = {b"list": "RPUSH", b"set": "SADD", b"hash": "HSET", b"zset": "ZADD"}
_NO_EXPIRY, _NO_KEY = -1, -2
"""Replies of PTTL."""


class _CommandRefused(Exception):
    """A server's error reply."""


class _RespClient:
    """A blocking connection. Its methods raise `OSError`, `ValueError` for a malformed reply, and `_CommandRefused`."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._replies = connection.makefile("rb")

    def close(self) -> None:
        self._replies.close()
        self._connection.close()

    def call(self, *command: bytes | str | int) -> Any:
        self.send([command])
        return self.receive()

    def call_all(self, commands: Sequence[RespCommand]) -> list[Any]:
        self.send(commands)
        return [self.receive() for _ in commands]

    def send(self, commands: Sequence[RespCommand]) -> None:
        request = bytearray()
        for command in commands:
            request += b"*%d\r\n" % len(command)
            for word in command:
                data = word if isinstance(word, bytes) else str(word).encode()
                request += b"$%d\r\n%b\r\n" % (len(data), data)
        self._connection.sendall(request)

    def receive(self) -> Any:
        """Return the next reply as bytes, a number, `None` or a list of these."""
        line = self._replies.readline(2**16)
        kind, text = line[:1], line[1:-2]
        if kind == b"+":
            return text
        if kind == b"-":
            raise _CommandRefused(text.decode(errors="replace")[:200])
        if kind == b":":
            return int(text)
        if kind not in (b"$", b"*"):
            raise ValueError("its reply is not in the Redis protocol" if line else "it closed the connection")
        if (length := int(text)) < 0:
            return None
        if kind == b"*":
            return [self.receive() for _ in range(length)]
        data = self._replies.read(length)
        if self._replies.read(2) != b"\r\n":
            raise ValueError("its reply is incomplete")
        return data


def parse_source(url: str) -> SplitResult:
    """Parse the URL of a source. Raises `Invalid` without quoting it."""
    return split_url(url, ("redis", "rediss"), "use redis://:PASSWORD@HOST:PORT")


def copy_keys(source_url: SplitResult, scratch_socket: Path) -> None:
    """Copy all databases and functions. Blocks. Raises `Invalid`, which lists all that Valkey cannot hold."""
    try:
        with (
            contextlib.closing(_connect(source_url)) as source,
            socket.socket(socket.AF_UNIX) as connection,
        ):
            _log_in(source, source_url)
            connection.connect(str(scratch_socket))
            with contextlib.closing(_RespClient(connection)) as scratch:
                _KeyCopy(source, scratch).run()
    except (OSError, ValueError, _CommandRefused) as error:
        if isinstance(error, _CommandRefused) and str(error).startswith("OOM "):
            hint = "raise the memory limit with `flynn resource resize`"
            raise Invalid("the source has more data than the server can hold", hint=hint) from None
        hint = "check the URL, and that the cluster can reach that address"
        if isinstance(error, ssl.SSLCertVerificationError):
            hint = "to accept a self-signed certificate, as Heroku's is, add ?ssl_cert_reqs=none to the URL"
        raise Invalid(f"cannot copy the source: {error}", hint=hint) from None


def _connect(url: SplitResult) -> _RespClient:
    connection = socket.create_connection((url.hostname, url.port or 6379), timeout=COMMAND_TIMEOUT_S)
    if url.scheme == "rediss":
        context = ssl.create_default_context()
        if parse_qs(url.query).get("ssl_cert_reqs") == ["none"]:  # The parameter is redis-py's.
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = context.wrap_socket(connection, server_hostname=url.hostname)
    return _RespClient(connection)


def _log_in(source: _RespClient, url: SplitResult) -> None:
    if url.password:
        try:
            source.call("AUTH", *(unquote(part) for part in (url.username, url.password) if part))
        except _CommandRefused:  # The reply can quote the arguments.
            raise Invalid("the source refused the user name or password", hint="check the URL") from None


class _KeyCopy:
    """One pass over the source."""

    def __init__(self, source: _RespClient, scratch: _RespClient) -> None:
        self._source, self._scratch = source, scratch
        self._counts: collections.Counter[str] = collections.Counter()
        self._examples: dict[str, list[bytes]] = collections.defaultdict(list)
        """This and `_counts` are by the description of something that Valkey lacks."""

    def run(self) -> None:
        info = parse_info(self._source.call("INFO").decode(errors="replace"))
        if info.get("cluster_enabled") == "1":
            raise Invalid("the source is a Redis Cluster", hint="copy its keys to a single server first")
        print("The source gives no snapshot that Valkey can read. Copying its keys one by one.", file=sys.stderr)
        key_count, reported_s = 0, clock.monotonic_s()
        for database in (int(name[2:]) for name in info if name.startswith("db") and name[2:].isdecimal()):
            if database >= _DATABASE_COUNT:
                self._note(f"databases above {_DATABASE_COUNT - 1}", b"%d" % database)
                continue
            statistics = dict(field.partition("=")[::2] for field in info[f"db{database}"].split(","))
            has_field_expiry = statistics.get("subexpiry", statistics.get("keys_with_volatile_items", "0")) != "0"
            for keys in self._batches(database):
                self._copy_batch(keys, has_field_expiry=has_field_expiry)
                key_count += len(keys)
                if clock.monotonic_s() - reported_s >= _PROGRESS_INTERVAL_S:
                    print(f"Read {key_count} keys", file=sys.stderr)
                    reported_s = clock.monotonic_s()
        self._copy_functions()
        for index in self._optional("FT._LIST"):
            self._note("search indexes", index)
        for description, count in self._counts.items():
            examples = ", ".join(repr(name[:100])[1:] for name in self._examples[description])
            print(f"  {description}: {count}, such as {examples}", file=sys.stderr)
        if self._counts:
            raise Invalid("Valkey 8 cannot hold the data listed above", hint="convert or delete it in the source")
        print(f"Read {key_count} keys. Writes to the source during the copy may be missing.", file=sys.stderr)

    def _note(self, description: str, name: bytes) -> None:
        self._counts[description] += 1
        if len(self._examples[description]) < _EXAMPLE_KEYS_MAX:
            self._examples[description].append(name)

    def _optional(self, *command: str) -> Any:
        """Return a list from a command that not every server has."""
        try:
            return self._source.call(*command)
        except _CommandRefused as error:
            if not str(error).startswith("ERR unknown command"):
                print(f"skipping {command[0]}, which the source refused: {error}", file=sys.stderr)
            return []

    def _batches(self, database: int) -> Iterator[list[bytes]]:
        if database:  # Some hosted servers have only database 0, and no SELECT.
            self._source.call("SELECT", database)
        self._scratch.call("SELECT", database)
        cursor = b""
        while cursor != b"0":
            cursor, keys = self._source.call("SCAN", cursor or 0, "COUNT", _BATCH_KEYS)
            yield keys

    def _copy_batch(self, keys: list[bytes], *, has_field_expiry: bool) -> None:
        kinds: dict[bytes, bytes] = {}
        reads: list[RespCommand] = []
        for key, kind in dict(zip(keys, self._source.call_all([("TYPE", key) for key in keys]), strict=True)).items():
            if kind in _READ_COMMANDS or kind == b"stream":
                kinds[key] = kind
                reads += [_read_command(kind, key), ("PTTL", key)]
            elif kind != b"none":
                self._note(f"keys of the type {kind.decode(errors='replace')}", key)
        self._source.send(reads)
        fields_by_key, pending_count = {}, 0
        for key, kind in kinds.items():
            value, ttl_ms = self._source.receive(), self._source.receive()
            if ttl_ms == _NO_KEY or value in (None, []):  # It has just expired or was deleted.
                continue
            if kind == b"hash" and has_field_expiry:
                fields_by_key[key] = value[::2]
            if kind == b"stream" and _as_dict(value).get(b"pids-tracked"):
                self._note("streams with idempotent producers", key)
            # SCAN can return a key twice.
            writes: list[RespCommand] = [("DEL", key), *_write_commands(kind, key, value)]
            if ttl_ms != _NO_EXPIRY:
                writes.append(("PEXPIRE", key, ttl_ms))
            self._scratch.send(writes)
            pending_count += len(writes)
        for _ in range(pending_count):
            self._scratch.receive()
        for key, fields in fields_by_key.items():
            if max(self._source.call("HPTTL", key, "FIELDS", len(fields), *fields), default=_NO_KEY) >= 0:
                self._note("hashes whose fields expire", key)

    def _copy_functions(self) -> None:
        for library in map(_as_dict, self._optional("FUNCTION", "LIST", "WITHCODE")):
            try:
                self._scratch.call("FUNCTION", "LOAD", library[b"library_code"])
            except _CommandRefused as error:
                self._note(f"function libraries that fail with {error}", library[b"library_name"])


def _as_dict(pairs: list[Any]) -> dict[bytes, Any]:
    return dict(zip(pairs[::2], pairs[1::2], strict=True))


def _read_command(kind: bytes, key: bytes) -> RespCommand:
    if kind == b"stream":
        return ("XINFO", "STREAM", key, "FULL", "COUNT", 0)
    name, *arguments = _READ_COMMANDS[kind]
    return (name, key, *arguments)


def _write_commands(kind: bytes, key: bytes, value: Any) -> Iterator[RespCommand]:
    """Yield the commands that create a key from the reply to its `_read_command`."""
    if kind == b"string":
        yield ("SET", key, value)
    elif kind == b"stream":
        yield from _stream_commands(key, _as_dict(value))
    else:
        elements = value[::-1] if kind == b"zset" else value  # ZADD takes each score before its member.
        for start in range(0, len(elements), 1000):
            yield (_WRITE_COMMANDS[kind], key, *elements[start : start + 1000])


def _stream_commands(key: bytes, stream: dict[bytes, Any]) -> Iterator[RespCommand]:
    entries, groups = dict(stream[b"entries"]), [_as_dict(group) for group in stream[b"groups"]]
    # An entry can be pending although it was deleted. XCLAIM needs it to exist.
    deleted_ids = {pending[0] for group in groups for pending in group[b"pending"]} - entries.keys()
    yield ("XGROUP", "CREATE", key, "", 0, "MKSTREAM")  # This also creates a stream without entries.
    yield ("XGROUP", "DESTROY", key, "")
    for entry_id in sorted([*entries, *deleted_ids], key=lambda text: [int(part) for part in text.split(b"-")]):
        yield ("XADD", key, entry_id, *entries.get(entry_id, ("", "")))
    for group in groups:
        name, read_count = group[b"name"], group.get(b"entries-read")
        position = (group[b"last-delivered-id"], "ENTRIESREAD", -1 if read_count is None else read_count)
        yield ("XGROUP", "CREATE", key, name, *position)
        for consumer in group[b"consumers"]:
            yield ("XGROUP", "CREATECONSUMER", key, name, _as_dict(consumer)[b"name"])
        for entry_id, consumer, delivered_ms, delivery_count, *_ in group[b"pending"]:
            delivery = ("TIME", delivered_ms, "RETRYCOUNT", delivery_count)
            yield ("XCLAIM", key, name, consumer, 0, entry_id, *delivery, "FORCE", "JUSTID")
    for entry_id in deleted_ids:
        yield ("XDEL", key, entry_id)
    added_count, deleted_id = stream.get(b"entries-added", len(entries)), stream.get(b"max-deleted-entry-id", "0-0")
    yield ("XSETID", key, stream[b"last-generated-id"], "ENTRIESADDED", added_count, "MAXDELETEDID", deleted_id)
