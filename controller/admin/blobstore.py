"""`hostd blobstore`: show where blobs are stored, and move them between the nodes' disks and an S3 bucket.

Before switching to a bucket, every blob store instance tests its access to it. The instances are then redeployed, and
upload their local blobs in the background. When switching back to disks, this command copies each blob itself. After an
interruption, it resumes with the blobs that are still in the bucket.
"""

from __future__ import annotations

import asyncio
import getpass
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path

import click
import msgspec

from controller import tables
from controller.admin import rootcommand
from controller.admin.bootstrap.actions import Bootstrapper
from controller.admin.evacuation import evacuate
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, BLOBSTORE_SERVICE, RootClients, print_line
from controller.blobstore.client import BlobClient
from controller.model.cluster import BucketAccess
from controller.state.bucket import FORMER_PREFIX, PREFIX_MOVE_MESSAGE, ensure_blob_key, new_prefix, read_bucket
from controller.state.drill import refuse_in_drill
from discovery.kit.cli import CliGroup, parse_url
from discovery.wire.errors import Conflict, Invalid, NotFound, Unavailable
from discovery.wire.tls.contexts import read_ca_file
from hostd.types.limits import MIB


class BlobLocation:
    """Read and change where the cluster stores its blobs. The caller of a change holds the cluster's lock."""

    def __init__(self, clients: RootClients) -> None:
        self._clients = clients

    async def describe(self) -> str:
        """Describe where the blobs are stored. Raises `Unavailable` if an instance or the bucket is unreachable."""
        access, blobs = await read_bucket(self._clients.store), await self._clients.blobstore()
        blob_count, bucket_sizes_bytes = len(await blobs.locate_all()), await blobs.list_bucket()
        if access is None:
            return f"Blobs are on the nodes' disks: {blob_count} blobs."
        size_text = f"{len(bucket_sizes_bytes)} blobs, {sum(bucket_sizes_bytes.values()) / MIB:.1f} MiB"
        if access.is_draining:
            return (
                f"Blobs are being moved out of {access.url}: {size_text} remain. Resume with `hostd blobstore disks`."
            )
        text = f"Blobs are stored in {access.url}, prefix {access.prefix}: {size_text}."
        disk_blob_count = blob_count - len(bucket_sizes_bytes)
        return text + (
            f" Another {disk_blob_count} on the nodes' disks will be moved automatically." if disk_blob_count else ""
        )

    async def use_bucket(self, new_access: BucketAccess) -> None:
        """Switch to a bucket, or update the settings of the current one.

        Raises:
            Conflict: a different bucket is in use.
            Unavailable: an instance cannot use the bucket. Nothing has changed.
        """
        await refuse_in_drill(self._clients.store, "use a bucket")
        if old_access := await read_bucket(self._clients.store):
            if old_access.url != new_access.url:
                raise Conflict(
                    f"blobs are in {old_access.url}", hint="first move them back with `hostd blobstore disks`"
                )
            new_access = msgspec.structs.replace(new_access, prefix=old_access.prefix)
        await (await self._clients.blobstore()).probe_bucket(new_access)
        await ensure_blob_key(self._clients.store)
        await self.redeploy(new_access)

    async def use_disks(self, *, abandon_bucket: bool) -> None:
        """Move all blobs back to the disks. Raises `Unavailable` if a copy fails. The call is safe to retry."""
        if not (access := await read_bucket(self._clients.store)):
            return
        if await tables.RECOVERY_KIT.get(self._clients.store):
            raise Conflict(f"the recovery kit needs the bucket {access.url}", hint="first run `hostd kit off`")
        if not abandon_bucket and await tables.BLOB_RETENTION.get(self._clients.store) is not None:
            raise Conflict(PREFIX_MOVE_MESSAGE, hint="try again later")
        draining_access = msgspec.structs.replace(access, is_draining=True)
        await self.redeploy(draining_access)
        await self._wait_for_old_instances(draining_access)
        blobs = await self._clients.blobstore()
        while not abandon_bucket and (bucket_sizes_bytes := await blobs.list_bucket()):
            size_mib = sum(bucket_sizes_bytes.values()) / MIB
            print_line(f"Copying {len(bucket_sizes_bytes)} blobs to the nodes' disks, {size_mib:.1f} MiB")
            for digest in bucket_sizes_bytes:
                try:
                    await move_to_disks(blobs, digest)
                except Unavailable as error:
                    hint = "run the command again, or pass --abandon-bucket to discard the remaining blobs"
                    raise Unavailable(f"failed to copy {digest} from the bucket: {error.message}", hint=hint) from error
        await self.redeploy(None)

    async def _wait_for_old_instances(self, access: BucketAccess) -> None:
        """Wait until the instances with another setting have ended. While they stop, they still fill the bucket."""
        app = await (await Bootstrapper.open(self._clients)).app(BLOBSTORE_SERVICE)
        instances = await self._clients.services.instances(BLOBSTORE_SERVICE)
        for node_id in {instance.meta["host_id"] for instance in instances}:
            async with self._clients.node(node_id) as host:
                for job in await host.jobs({"app": app.id}, active_only=True):
                    if job.spec.env.get("BLOBSTORE_BUCKET") != msgspec.json.encode(access).decode():
                        await host.stop(job.spec.id, wait=True)

    async def redeploy(self, access: BucketAccess | None) -> None:
        """Save the bucket setting and redeploy the blob store with it."""
        text = msgspec.json.encode(access).decode() if access else ""

        def change(setting: dict[str, str] | None) -> dict[str, str]:
            if not access or not setting:
                return {"access": text}
            if setting.get(FORMER_PREFIX) == access.prefix:
                raise Conflict("the cluster has just moved to a new prefix", hint="run the command again")
            return setting | {"access": text}

        await tables.BUCKET.update(self._clients.store, "", change)
        bootstrapper = await Bootstrapper.open(self._clients)
        bootstrapper.outputs["controller-key"] = await bootstrapper.stored_output("controller-key")
        await bootstrapper.change_environment("blobstore", {"BLOBSTORE_BUCKET": text})


async def move_to_disks(blobs: BlobClient, digest: str) -> None:
    """Store a blob again, which removes it from a bucket that is being drained. A deleted blob is skipped."""
    with suppress(NotFound):
        async with blobs.stream(digest, await blobs.instance_urls()) as content:
            await blobs.store(digest, content, timeout_s=BLOB_UPLOAD_TIMEOUT_S)


def read_bucket_access(bucket_url: str, region: str, ca_file: Path | None) -> BucketAccess:
    """Validate the bucket's URL, and read its keys from the environment or the terminal. Raises `Invalid`."""
    hint = "use https://HOST/BUCKET or https://BUCKET.HOST"
    url = parse_url(bucket_url.rstrip("/"), hint=hint)
    if url.scheme not in ("http", "https") or not url.hostname or "/" in url.path[1:] or url.query or "@" in url.netloc:
        raise Invalid(f"invalid bucket URL {bucket_url[:200]!r}", hint=hint)
    if url.hostname in ("localhost", "127.0.0.1", "::1"):
        raise Invalid("the bucket cannot be on localhost", hint="use an address that all nodes can reach")
    ca_pem = read_ca_file(ca_file) if ca_file else ""
    try:
        key_id = os.environ.get("AWS_ACCESS_KEY_ID") or input("Access key ID: ").strip()
        secret = os.environ.get("AWS_SECRET_ACCESS_KEY") or getpass.getpass("Secret access key: ").strip()
    except EOFError as error:
        raise Invalid("no access key", hint="type it, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY") from error
    return BucketAccess(
        url=url.geturl(),
        prefix=new_prefix(),
        region=region,
        access_key_id=key_id,
        secret_access_key=secret,
        ca_pem=ca_pem,
    )


async def _report_location(run_dir: Path, change: Callable[[BlobLocation], Awaitable[None]] | None = None) -> None:
    """Apply `change`, if there is one, and print where the blobs are stored."""
    async with rootcommand.connect(run_dir) as clients:
        location = BlobLocation(clients)
        if change:
            async with clients.cluster_lock("blobstore"):
                await change(location)
        print_line(await location.describe())


region_option = click.option(
    "--region", default="us-east-1", show_default=True, help="Most services other than AWS accept the default."
)
ca_option = click.option(
    "--ca",
    "ca_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="CA certificate of the service, if its CA is private.",
)


@click.group(
    "hostd blobstore",
    cls=CliGroup,
    invoke_without_command=True,
    example="hostd blobstore",
    epilog="Exits with 69 if the S3 service or a node is unreachable, and with 75 if the blobs are in another bucket "
    "or only on an unreachable node.",
)
@rootcommand.run_dir_option
@click.pass_context
def blobstore_command(ctx: click.Context, run_dir: Path) -> None:
    """Show or change where slugs and git repositories are stored."""
    ctx.obj = run_dir
    if ctx.invoked_subcommand is None:
        asyncio.run(_report_location(run_dir))


@blobstore_command.command(
    "s3", example="hostd blobstore s3 https://s3.eu-central-1.amazonaws.com/my-bucket --region eu-central-1"
)
@click.argument("url", help="https://HOST/BUCKET or https://BUCKET.HOST")
@region_option
@ca_option
@click.pass_obj
def use_bucket(run_dir: Path, url: str, region: str, ca_file: Path | None) -> None:
    """Store blobs in an S3-compatible bucket.

    The keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or else from a prompt. To replace the keys, run
    the command again with the same bucket.
    """
    rootcommand.require_access(run_dir)  # before prompting for the keys
    access = read_bucket_access(url, region, ca_file)
    asyncio.run(_report_location(run_dir, lambda location: location.use_bucket(access)))
    print_line(
        "Backups of databases and volumes now go to this bucket too. To be able to read them after the loss of the "
        "whole cluster, run `hostd kit setup`, or keep the output of `flynn resource backup-keys` outside it."
    )


@blobstore_command.command("disks", example="hostd blobstore disks")
@click.option(
    "--abandon-bucket", is_flag=True, help="Do not copy blobs back. Blobs that are only in the bucket are lost."
)
@click.pass_obj
def use_disks(run_dir: Path, abandon_bucket: bool) -> None:
    """Store blobs on the nodes' disks, with two copies of each (the default)."""
    asyncio.run(_report_location(run_dir, lambda location: location.use_disks(abandon_bucket=abandon_bucket)))


@blobstore_command.command("evacuate", example="hostd blobstore evacuate node3")
@click.argument("node_id", metavar="NODE")
@click.pass_obj
def evacuate_node(run_dir: Path, node_id: str) -> None:
    """Copy the blobs that only NODE has to other nodes.

    `hostd remove` does this automatically.
    """

    async def run() -> None:
        async with rootcommand.connect(run_dir) as clients:
            await evacuate(clients, node_id)

    asyncio.run(run())


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(blobstore_command, argv)


if __name__ == "__main__":
    sys.exit(main())
