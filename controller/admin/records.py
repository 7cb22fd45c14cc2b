"""`hostd discovery get`, `put` and `delete`: inspect and repair single records, without a running controller."""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

import click
import msgspec

from controller import tables
from controller.admin import rootcommand
from controller.admin.rootcommand import print_line
from controller.state.record_check import printable
from controller.state.store import new_id
from discovery.client import VALUE_MAX_BYTES, Store
from discovery.errors import RecordUnreadable
from discovery.kit.cli import CliGroup, WholeNumber
from discovery.kit.table import Owner
from discovery.types import KeyValue
from discovery.wire.errors import Conflict, Invalid, NotFound

_revision_option = click.option(
    "--revision",
    type=WholeNumber(1),
    metavar="N",
    help="Fail unless the key is still at the revision that `get` showed.",
)


def _state(item: KeyValue) -> str:
    if tables.CATALOG.table_of(item.key) is None:
        return "unknown"
    return "unreadable" if tables.CATALOG.error_of(item) else "ok"


def checked_value(key: str, value: bytes) -> bytes:
    """Return a value without the white space that an editor adds. Raises `Invalid` if it does not fit its key."""
    hint = "nothing was changed; correct it, or pass --force to store it anyway"
    table = tables.CATALOG.table_of(key)
    if table is None:
        raise Invalid(f"this version of the platform stores no key like {key}", hint=hint)
    name = key.removeprefix(table.prefix)
    if table.record_type is str:
        value = value.removesuffix(b"\n")
    try:
        record = table.decode(name, value)
    except RecordUnreadable as error:
        raise Invalid(f"with this value, {error.message}", hint=hint) from None
    owner_field = "id" if table is tables.APPS else "app_id"
    if table.owner is Owner.APP and getattr(record, owner_field, table.owner_id(name)) != table.owner_id(name):
        raise Invalid(f"the value's `{owner_field}` differs from the app ID in {key}", hint=hint)
    return msgspec.json.format(value, indent=-1) if table.is_json else value


def _check_key(key: str) -> None:
    if not key:
        raise Invalid("the key is empty", hint="use the key that `hostd doctor` reports")


async def _require(store: Store, key: str) -> KeyValue:
    _check_key(key)
    item = await store.get(key)
    if item is None:
        raise NotFound(f"the key {key} does not exist", hint="`hostd discovery get --prefix /` lists all keys")
    return item


async def _announce_change(store: Store, key: str) -> None:
    """Make the controllers reload the users, teams and tokens, which they cache until their version changes."""
    if tables.CATALOG.table_of(key) in (tables.USERS, tables.TEAMS, tables.TOKENS):
        await tables.AUTH_VERSION.put(store, "", new_id())


async def _list(run_dir: Path, prefix: str) -> None:
    async with rootcommand.connect(run_dir) as clients:
        print_line(f"{'STATE':<10} {'REVISION':>9} {'BYTES':>7}  KEY")
        async for page in clients.store.pages(prefix):
            for item in page.items:
                print_line(f"{_state(item):<10} {item.mod_revision:>9} {len(item.value):>7}  {printable(item.key)}")


async def _get(run_dir: Path, key: str) -> None:
    async with rootcommand.connect(run_dir) as clients:
        item = await _require(clients.store, key)
    error = tables.CATALOG.error_of(item)
    click.echo(f"revision {item.mod_revision}" + (f"; {printable(error.message)}" if error else ""), err=True)
    if sys.stdout.isatty():
        print_line(printable(item.value.decode(errors="backslashreplace")))
    else:
        sys.stdout.buffer.write(item.value)


async def _put(run_dir: Path, key: str, value: bytes, revision: int | None, *, is_forced: bool) -> None:
    async with rootcommand.connect(run_dir) as clients:
        item = await clients.store.get(key)
        if item and not tables.CATALOG.error_of(item) and revision is None and not is_forced:
            raise Conflict(
                f"the record {key} is readable, and may have changed since you read it",
                hint=f"pass --revision with the number that `hostd discovery get {shlex.quote(key)}` showed",
            )
        stored_revision, lease = (item.mod_revision, item.lease) if item else (0, 0)
        new_revision = await clients.store.replace(key, value, mod_revision=revision or stored_revision, lease=lease)
        await _announce_change(clients.store, key)
    print_line(f"Stored {key} at revision {new_revision}.")


async def _delete(run_dir: Path, key: str, revision: int | None, *, is_forced: bool) -> None:
    async with rootcommand.connect(run_dir) as clients:
        item, table = await _require(clients.store, key), tables.CATALOG.table_of(key)
        if not is_forced and not (table and table.is_derived and tables.CATALOG.error_of(item)):
            raise Conflict(
                f"without {key}, the platform may stop or delete what the record describes",
                hint="repair it with `hostd discovery put`, or save it with `hostd discovery get` and pass --force",
            )
        await clients.store.remove(key, mod_revision=revision or item.mod_revision)
        await _announce_change(clients.store, key)
    print_line(f"Deleted {key}.")


@click.group("hostd discovery", cls=CliGroup)
@rootcommand.run_dir_option
@click.pass_context
def records_command(ctx: click.Context, run_dir: Path) -> None:
    """Inspect and repair the records in the store."""
    ctx.obj = run_dir


@records_command.command("get", example="hostd discovery get --prefix /controller/desired/apps/")
@click.argument("key")
@click.option("--prefix", "is_prefix", is_flag=True, help="List the keys that start with KEY, without their values.")
@click.pass_obj
def get_record(run_dir: Path, key: str, is_prefix: bool) -> None:
    """Print a stored value, or list keys.

    The value may contain secrets. Its revision is printed to stderr. A terminal gets control characters escaped.
    """
    asyncio.run(_list(run_dir, key) if is_prefix else _get(run_dir, key))


@records_command.command("put", example="hostd discovery put /router/settings --file record.json")
@click.argument("key")
@click.option(
    "--file",
    type=click.Path(allow_dash=True, readable=False),
    default="-",
    metavar="FILE",
    help="Read the value from FILE, not stdin.",
)
@_revision_option
@click.option("--force", "is_forced", is_flag=True, help="Store the exact bytes, even if they are invalid.")
@click.pass_obj
def put_record(run_dir: Path, key: str, file: str, revision: int | None, is_forced: bool) -> None:
    """Store a value, to repair a record.

    The value must have the record's type. Replacing a readable record needs --revision. A key keeps its lease.
    """
    _check_key(key)
    rootcommand.require_access(run_dir)  # before waiting for input
    try:
        with click.open_file(file, "rb") as stream:
            value = stream.read(VALUE_MAX_BYTES + 1)
    except OSError as error:  # The name is not repeated, because it may be a secret value that was passed by mistake.
        raise Invalid(f"cannot read --file: {error.strerror}", hint="name a file, or send the value to stdin") from None
    if len(value) > VALUE_MAX_BYTES:
        raise Invalid(f"the value for {key} is too large", hint=f"the limit is {VALUE_MAX_BYTES} bytes")
    asyncio.run(_put(run_dir, key, value if is_forced else checked_value(key, value), revision, is_forced=is_forced))


@records_command.command("delete", example="hostd discovery delete /controller/monitor/nodes")
@click.argument("key")
@_revision_option
@click.option("--force", "is_forced", is_flag=True, help="Delete a record that is readable or cannot be recomputed.")
@click.pass_obj
def delete_record(run_dir: Path, key: str, revision: int | None, is_forced: bool) -> None:
    """Delete one key from the store."""
    asyncio.run(_delete(run_dir, key, revision, is_forced=is_forced))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(records_command, argv)


if __name__ == "__main__":
    sys.exit(main())
