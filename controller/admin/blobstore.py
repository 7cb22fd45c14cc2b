"""`hostd blobstore`: says where the cluster's blobs are, and moves them to an S3-compatible store or back to the disks.

Blobs are built apps and what was pushed. Each blob store tries the bucket before anything changes. Then they all start
anew with it, and bring there what is on their disks by themselves. On the way back this command carries each blob, and
after an interruption it goes on with those that are left.

Example: hostd blobstore s3 https://s3.eu-central-1.amazonaws.com/my-bucket --region eu-central-1
"""

from __future__ import annotations

import argparse
import asyncio
import getpass
import os
import secrets
import sys
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from controller.admin import rootcommand
from controller.admin.backup.blobs import Blobs
from controller.admin.bootstrap.actions import PREFIX, Inception
from controller.admin.bootstrap.command import BUCKET
from controller.admin.evacuation import evacuate
from controller.admin.rootcommand import Sockets, say
from controller.types import BucketAccess
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd.types import MIB


class Whereabouts:
    """Where the cluster keeps its blobs."""

    def __init__(self, sockets: Sockets) -> None:
        self._sockets = sockets

    async def access(self) -> BucketAccess | None:
        """Return the bucket that is in use, or is being left."""
        kept = await self._sockets.store.get(PREFIX + BUCKET)
        text = msgspec.json.decode(kept.value, type=dict[str, str])["access"] if kept else ""
        return msgspec.json.decode(text, type=BucketAccess) if text else None

    async def describe(self) -> str:
        """Say in a sentence or two where blobs are. Raises `Unavailable`: a blob store or the bucket."""
        access, blobs = await self.access(), await Blobs.open(self._sockets)
        everywhere, there = len(await blobs.list()), await blobs.in_bucket()
        if access is None:
            return f"Blobs are on the nodes' disks: {everywhere}."
        size = f"{len(there)} blobs, {sum(there.values()) / MIB:.1f} MiB"
        if access.is_left:
            return f"Blobs leave {access.url}: {size} are still there. `hostd blobstore disks` goes on with them."
        text = f"Blobs are in {access.url}, folder {access.folder}: {size}."
        left = everywhere - len(there)
        return text + (f" {left} more are on the nodes' disks, and move there by themselves." if left else "")

    async def use(self, new: BucketAccess) -> None:
        """Keep blobs in a bucket from now on.

        Raises:
            Conflict: they are in another one.
            Unavailable: a blob store cannot use it; nothing has changed.
        """
        if now := await self.access():
            if now.url != new.url:
                raise Conflict(f"blobs are in {now.url}", hint="first bring them back: hostd blobstore disks")
            new = msgspec.structs.replace(new, folder=now.folder)
        await (await Blobs.open(self._sockets)).try_bucket(new)
        await self._set(new)

    async def leave(self, *, may_lose: bool) -> None:
        """Bring all blobs back to the disks. Raises `Unavailable`: a blob cannot be read or kept; run it again."""
        if not (access := await self.access()):
            return
        await self._set(msgspec.structs.replace(access, is_left=True))
        blobs = await Blobs.open(self._sockets)
        while not may_lose and (there := await blobs.in_bucket()):
            say(f"Bringing back {len(there)} blobs, {sum(there.values()) / MIB:.1f} MiB")
            for digest in there:
                try:
                    await blobs.bring_back(digest)
                except Unavailable as error:
                    hint = "run it again; --lose-what-is-there gives up what cannot be read"
                    raise Unavailable(f"{digest} is not back: {error.message}", hint=hint) from error
        await self._set(None)

    async def _set(self, access: BucketAccess | None) -> None:
        """Start all blob stores anew with this bucket."""
        text = msgspec.json.encode(access).decode() if access else ""
        await self._sockets.store.put(PREFIX + BUCKET, msgspec.json.encode({"access": text}))
        inception = await Inception.open(self._sockets)
        inception.outputs["controller-key"] = await inception.kept("controller-key")
        await inception.change_environment("blobstore", {"BLOBSTORE_BUCKET": text})


def access_of(given: argparse.Namespace) -> BucketAccess:
    """Return what the command line says; the keys come from the environment or the keyboard. Raises `Invalid`."""
    url = urlsplit(given.url.rstrip("/"))
    if url.scheme not in ("http", "https") or not url.hostname or "/" in url.path[1:] or url.query or "@" in url.netloc:
        raise Invalid(f"{given.url[:200]!r} is no bucket", hint="https://HOST/BUCKET or https://BUCKET.HOST")
    if url.hostname in ("localhost", "127.0.0.1", "::1"):
        raise Invalid("every node has another localhost", hint="an address that all nodes reach")
    try:
        authority = given.ca.read_text() if given.ca else ""
    except OSError as error:
        raise Invalid(f"{given.ca}: {error.strerror}") from error
    try:
        key_id = os.environ.get("AWS_ACCESS_KEY_ID") or input("Access key ID: ").strip()
        secret = os.environ.get("AWS_SECRET_ACCESS_KEY") or getpass.getpass("Secret access key: ").strip()
    except EOFError as error:
        raise Invalid("no access key", hint="type it, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY") from error
    return BucketAccess(
        url=url.geturl(),
        folder=f"hostd-{secrets.token_hex(8)}",
        region=given.region,
        access_key_id=key_id,
        secret_access_key=secret,
        authority=authority,
    )


async def carry_out(given: argparse.Namespace) -> None:
    access = access_of(given) if given.where == "s3" else None
    async with rootcommand.opened(given.run_dir) as sockets:
        if given.where == "evacuate":
            await evacuate(sockets, given.node_id)
            return
        whereabouts = Whereabouts(sockets)
        if access:
            await whereabouts.use(access)
        elif given.where == "disks":
            await whereabouts.leave(may_lose=given.lose_what_is_there)
        say(await whereabouts.describe())


def parser() -> argparse.ArgumentParser:
    made = rootcommand.parser(
        "blobstore",
        "Say where built apps and pushed code are kept, or move them.",
        example="s3 https://s3.eu-central-1.amazonaws.com/my-bucket --region eu-central-1",
        statuses="64 bad input, 69 the S3 store or a node does not answer, 70 a step failed,\n"
        "75 blobs are in another bucket, or only on an unreachable node",
    )
    places = made.add_subparsers(dest="where", metavar="PLACE")
    s3 = places.add_parser(
        "s3",
        help="in a bucket of any S3-compatible store",
        description="Keep them in a bucket. Its keys are asked for, or taken from AWS_ACCESS_KEY_ID and\n"
        "AWS_SECRET_ACCESS_KEY. The same command with the same bucket sets other keys.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    s3.add_argument("url", metavar="URL", help="https://HOST/BUCKET or https://BUCKET.HOST")
    s3.add_argument("--region", default="us-east-1", help="default: us-east-1, which most stores but Amazon's take")
    s3.add_argument("--ca", type=Path, metavar="FILE", help="who signed its certificate, if no public authority did")
    disks = places.add_parser("disks", help="on the nodes' disks, each blob on two; as it is at first")
    disks.add_argument("--lose-what-is-there", action="store_true", help="leave a bucket that is gone for good")
    node = places.add_parser(
        "evacuate", help="copy the blobs that only NODE has to other nodes; `hostd remove` runs it"
    )
    node.add_argument("node_id", metavar="NODE")
    return made


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.status_of("blobstore", lambda: asyncio.run(carry_out(parser().parse_args(argv))))


if __name__ == "__main__":
    sys.exit(main())
