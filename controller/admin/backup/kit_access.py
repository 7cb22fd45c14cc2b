"""Read the operator's recovery key, and open the cluster's own kit with it."""

from __future__ import annotations

import getpass
import os
import sys
from contextlib import suppress
from pathlib import Path

from controller.model.cluster import BucketAccess
from controller.model.errors import WrongRecoveryKey
from controller.state.bucket import read_bucket
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.reader import RecoveryKit, open_kit
from controller.state.recovery_kit.status import wait_until_written
from discovery.client import Store
from discovery.wire.errors import Invalid

KEY_VARIABLE = "HOSTD_RECOVERY_KEY"
_KEY_FILE_BYTES_MAX = 65536


def read_recovery_key(key_file: Path | None) -> RecoveryKey:
    """Read the key from a file, the environment, a prompt or standard input. Raises `Invalid`.

    The file may hold other text too, such as the whole output of `hostd kit setup`.
    """
    try:
        if key_file:
            with key_file.open(errors="replace") as file:
                text = file.read(_KEY_FILE_BYTES_MAX)
        elif not (text := os.environ.get(KEY_VARIABLE, "")):
            text = getpass.getpass("Recovery key: ") if sys.stdin.isatty() else input()
    except EOFError:
        raise Invalid("no recovery key", hint=f"type it, pass --key-file FILE, or set {KEY_VARIABLE}") from None
    except OSError as error:  # The message omits the path, in case the key was passed in its place.
        raise Invalid(f"cannot read the recovery key's file: {error.strerror}") from None
    return RecoveryKey(next((word for word in text.split() if word.upper().startswith("AGE-SECRET-KEY-")), ""))


async def require_bucket(store: Store) -> BucketAccess:
    """Return the cluster's bucket. Raises `Invalid` if it has none."""
    access = await read_bucket(store)
    if access is None or access.is_draining:
        raise Invalid("the cluster has no S3 bucket", hint="run `hostd kit setup URL`")
    return access


async def wait_for_version(store: Store, key: RecoveryKey) -> RecoveryKit:
    """Have the leader write the current state, and read it as a restore would. Raises `Unavailable` on timeout."""
    await wait_until_written(store)
    with suppress(WrongRecoveryKey):  # The leader began this version before the key was replaced.
        return await open_kit(await require_bucket(store), key)
    await wait_until_written(store)
    return await open_kit(await require_bucket(store), key)
