"""`hostd kit`: set up, show and check the recovery kit.

A new key is printed before the cluster starts to use it, and is marked as verified only after it has opened the kit.
After a crash, the kit therefore never has a key that was not shown. Until then, the versions of the old key are kept.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

import click
import msgspec
from msgspec.structs import replace

from controller import tables
from controller.admin import rootcommand
from controller.admin.backup.kit_access import read_recovery_key, require_bucket, wait_for_version
from controller.admin.backup.kit_plan import KitPlan
from controller.admin.backup.repositories import list_repositories
from controller.admin.blobstore import BlobLocation, ca_option, read_bucket_access, region_option
from controller.admin.rootcommand import RootClients, print_line
from controller.cli.output import format_age
from controller.model.errors import WrongRecoveryKey
from controller.model.recovery_kit import KitSettings, KitStatus
from controller.model.resources import format_time
from controller.state.drill import refuse_in_drill
from controller.state.recovery_kit.coverage import KitPart, kit_parts, read_items
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.reader import list_kits
from discovery import clock
from discovery.client import Store
from discovery.kit.cli import CliGroup
from discovery.text import join_first
from discovery.wire.errors import Conflict, NotFound, Unavailable

T = TypeVar("T")
_COVERAGE_POLL_S = 3.0


async def _require_kit(store: Store) -> KitSettings:
    if (settings := await tables.RECOVERY_KIT.get(store)) is None:
        raise NotFound("the cluster has no recovery kit", hint="run `hostd kit setup URL`")
    return settings


def _gaps(parts: Sequence[KitPart]) -> list[KitPart]:
    return [part for part in parts if part.state in ("missing", "failing")]


def _print_parts(parts: Sequence[KitPart]) -> None:
    width = max(len(part.name) for part in parts)
    for part in parts:
        details = [format_age(part.saved_at) if part.saved_at else "", part.advice]
        print_line(f"  {part.name:{width}}  {part.state:8}  {'. '.join(filter(None, details))}".rstrip())


async def _verify_key(store: Store, key: RecoveryKey) -> None:
    """Open a new version with the key, and record that this worked."""

    def verified(settings: KitSettings | None) -> KitSettings:
        if settings is None or settings.key_id != key.settings().key_id:
            raise Conflict("another command has changed the recovery key meanwhile", hint="run `hostd kit`")
        return replace(settings, is_verified=True)

    kit = await wait_for_version(store, key)
    await tables.RECOVERY_KIT.update(store, "", verified)
    print_line(f"The key opens the recovery kit in {kit.access.url}, prefix {kit.access.prefix}.")


async def _confirm_protection(store: Store, key: RecoveryKey, wait_s: float) -> None:
    """Wait for the first backups, and compare the kit's own records with the bucket. Raises `Unavailable`."""
    deadline_s, announced = clock.monotonic_s() + wait_s, ""
    while clock.monotonic_s() < deadline_s:
        gaps = _gaps(await kit_parts(await read_items(store), await require_bucket(store)))
        if not gaps:
            break
        if announced != gaps[0].name:
            announced = gaps[0].name
            print_line(f"Waiting for the {join_first([gap.name for gap in gaps], 1)}")
        await asyncio.sleep(_COVERAGE_POLL_S)
    kit = await wait_for_version(store, key)
    parts = [KitPart("state and keys", "saved", clock.now_s()), *await kit_parts(kit.items, kit.access)]
    _print_parts(parts)
    if gaps := _gaps(parts):
        hint = "keep the key. The backups continue, and `hostd kit` shows their progress"
        raise Unavailable(f"the recovery kit has no current copy of the {gaps[0].name}", hint=hint)
    if defects := KitPlan(kit.items, await list_repositories(kit), target_at=0, is_drill=False).defects:
        hint = "keep the key. Take new backups of these parts, see `hostd doctor`, and run `hostd kit check` again"
        raise Unavailable("\n  ".join(["a restore would find the recovery kit incomplete:", *defects]), hint=hint)
    exception = ", except for what is excluded above" if any(part.state == "excluded" for part in parts) else ""
    options = f"--region {kit.access.region}" + (" --ca FILE" if kit.access.ca_pem else "")
    print_line(f"The cluster is protected{exception}. To restore it on a fresh machine, run:")
    print_line(f"  hostd restore --from {kit.access.url} {options}")


async def _install_new_key(store: Store, previous: KitSettings | None) -> RecoveryKey:
    key = RecoveryKey.generate()
    settings = replace(key.settings(), generation=previous.generation if previous else 1)
    print_line(f"Your recovery key (ID {settings.key_id}):\n\n{key.text}\n")
    print_line("The cluster does not keep it, and cannot show it again.")
    print_line("Store it outside the cluster, together with the bucket's URL and access keys.")
    if previous:
        print_line(f"Also keep the previous key (ID {previous.key_id}) until this command has succeeded.")
    if sys.stdin.isatty() and sys.stdout.isatty():
        click.confirm("Have you stored the key?", abort=True)

    def install(current: KitSettings | None) -> KitSettings:
        if current != previous:
            raise Conflict("another command has changed the recovery kit, so the key above is not in use")
        return settings

    await tables.KIT_RISK_ACCEPTED.delete(store)
    await tables.RECOVERY_KIT.update(store, "", install)
    await _verify_key(store, key)
    return key


async def _show(store: Store, *, as_json: bool) -> int:
    settings, accepted_at = await tables.RECOVERY_KIT.get(store), await tables.KIT_RISK_ACCEPTED.get(store)
    summary, parts = "The cluster has no recovery kit. Create one with `hostd kit setup URL`.", []
    if settings:
        access, status = await require_bucket(store), await tables.KIT_STATUS.get(store) or KitStatus()
        versions = (await list_kits(access)).get(access.prefix, [])
        summary = f"The recovery kit is in {access.url}, prefix {access.prefix}, with the key ID {settings.key_id}."
        state = KitPart("state and keys", "saved", status.written_at, f"Versions kept: {len(versions)}.")
        if status.error:
            state = replace(state, state="failing", advice=f"The last write failed: {status.error}.")
        elif not settings.is_verified or not versions or versions[-1].sequence < status.sequence:
            state = KitPart(state.name, "missing", advice="Run `hostd kit check`.")
        parts = [state, *await kit_parts(await read_items(store), access)]
    is_complete = bool(parts) and not _gaps(parts)
    if as_json:
        report = {"key_id": settings and settings.key_id, "is_complete": is_complete, "parts": parts}
        print_line(msgspec.json.encode(report | {"risk_accepted_at": accepted_at}).decode())
    else:
        print_line(summary)
        if parts:
            _print_parts(parts)
        if accepted_at:
            print_line(f"The risk was accepted at {format_time(accepted_at)}, so the kit's problems are not reported.")
    return 0 if is_complete else 1


def _run(run_dir: Path, action: Callable[[RootClients], Awaitable[T]]) -> T:
    async def run() -> T:
        async with rootcommand.connect(run_dir) as clients:
            return await action(clients)

    return asyncio.run(run())


@click.group(
    "hostd kit",
    cls=CliGroup,
    invoke_without_command=True,
    example="hostd kit",
    epilog="Exits with 1 if the kit is missing or incomplete, and with 69 if the bucket is unreachable.",
)
@rootcommand.run_dir_option
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@click.pass_context
def kit_command(ctx: click.Context, run_dir: Path, as_json: bool) -> None:
    """Show or set up the recovery kit, which keeps the whole cluster in an S3 bucket."""
    ctx.obj = run_dir
    if ctx.invoked_subcommand is None:
        ctx.exit(_run(run_dir, lambda clients: _show(clients.store, as_json=as_json)))


@kit_command.command(
    "setup",
    example="hostd kit setup https://s3.eu-central-1.amazonaws.com/my-bucket --region eu-central-1",
    epilog="Exits with 69 if the bucket is unreachable or a first backup is still missing, and with 75 if the cluster "
    "already has a kit.",
)
@click.argument("url", required=False, help="https://HOST/BUCKET or https://BUCKET.HOST. Default: the current bucket.")
@region_option
@ca_option
@click.option(
    "--wait",
    "wait_s",
    type=click.IntRange(0, 86400),
    default=900,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for the first backups.",
)
@click.pass_obj
def set_up(run_dir: Path, url: str | None, region: str, ca_file: Path | None, wait_s: int) -> None:
    """Keep everything in an S3 bucket, and print the recovery key.

    The bucket's keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or else from a prompt. The recovery key
    is printed only once.
    """
    rootcommand.require_access(run_dir)  # before prompting for the keys
    access = read_bucket_access(url, region, ca_file) if url else None

    async def run(clients: RootClients) -> None:
        store = clients.store
        await refuse_in_drill(store, "write a recovery kit")
        previous = await tables.RECOVERY_KIT.get(store)
        if previous and previous.is_verified:
            raise Conflict(
                f"the cluster already has a recovery kit, with the key ID {previous.key_id}",
                hint="`hostd kit` shows its state, and `hostd kit replace-key` replaces a lost key",
            )
        async with clients.cluster_lock("blobstore"):
            await BlobLocation(clients).use_bucket(access or await require_bucket(store))
        await _confirm_protection(store, await _install_new_key(store, previous), wait_s)

    _run(run_dir, run)


@kit_command.command(
    "check",
    example="hostd kit check",
    epilog="Exits with 64 if the key is wrong, and with 69 if the bucket is unreachable or lacks something.",
)
@click.option("--key-file", type=click.Path(path_type=Path), metavar="FILE", help="A file that has the recovery key.")
@click.pass_obj
def check(run_dir: Path, key_file: Path | None) -> None:
    """Write the kit now, and check that your recovery key opens it.

    The key is read from --key-file, from HOSTD_RECOVERY_KEY, or else from a prompt.
    """
    rootcommand.require_access(run_dir)
    key = read_recovery_key(key_file)

    async def run(clients: RootClients) -> None:
        key_id, needed_id = key.settings().key_id, (await _require_kit(clients.store)).key_id
        if key_id != needed_id:
            raise WrongRecoveryKey(
                f"this key has the ID {key_id}, but the recovery kit needs the key with the ID {needed_id}",
                hint="if that key is lost, run `hostd kit replace-key`",
            )
        await _verify_key(clients.store, key)
        await _confirm_protection(clients.store, key, 0)

    _run(run_dir, run)


@kit_command.command("replace-key", example="hostd kit replace-key")
@click.pass_obj
def replace_key(run_dir: Path) -> None:
    """Print a new recovery key, and delete the versions that the old one opens.

    The old key is not needed. The backups of databases and volumes are kept.
    """

    async def run(clients: RootClients) -> None:
        previous = await _require_kit(clients.store)
        await list_kits(await require_bucket(clients.store))  # An unreachable bucket must change nothing.
        key = await _install_new_key(clients.store, previous)
        await wait_for_version(clients.store, key)
        print_line("The key is replaced. If the old one was exposed, also run `hostd rotate`.")

    _run(run_dir, run)


@kit_command.command("off", example="hostd kit off")
@click.pass_obj
def turn_off(run_dir: Path) -> None:
    """Stop updating the recovery kit.

    Nothing is deleted from the bucket. Blobs and backups still go there until `hostd blobstore disks`.
    """
    had_kit = _run(run_dir, lambda clients: tables.RECOVERY_KIT.delete(clients.store))
    print_line("The recovery kit is no longer updated." if had_kit else "The cluster has no recovery kit.")


@kit_command.command("accept-risk", example="hostd kit accept-risk")
@click.option("--undo", is_flag=True, help="Report the kit's problems again.")
@click.pass_obj
def accept_risk(run_dir: Path, undo: bool) -> None:
    """Stop reporting a missing, old or incomplete kit as a problem.

    This lasts until --undo or the next new recovery key.
    """
    if undo:
        _run(run_dir, lambda clients: tables.KIT_RISK_ACCEPTED.delete(clients.store))
        print_line("The recovery kit's problems are reported again.")
    else:
        _run(run_dir, lambda clients: tables.KIT_RISK_ACCEPTED.put(clients.store, "", clock.now_s()))
        print_line("Accepted: if all servers are lost, their data may be lost too. This is no longer reported.")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(kit_command, argv, interrupt_hint="`hostd kit` shows the state and the ID of the key in use")


if __name__ == "__main__":
    sys.exit(main())
