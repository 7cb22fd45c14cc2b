"""`hostd kit`: set up and check the recovery kit."""

from __future__ import annotations

import getpass
import os
import sys
from pathlib import Path

from controller.state.recovery_kit.keys import RecoveryKey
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
