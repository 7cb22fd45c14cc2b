"""`flynn key list|add|remove` (and `key-add`): the SSH public keys that may push and clone."""

from __future__ import annotations

import re
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from urllib.parse import quote

from controller.cli import output
from controller.cli.command import argument, command
from controller.cli.session import Session
from controller.types import App, NewSshKey, SshKey
from discovery.wire.errors import Invalid, NotFound

FILE_BYTES_MAX = 64 * 1024
_PUBLIC = re.compile(r"(?:ssh-|ecdsa-|sk-)[a-z0-9@.-]+ +AAAA[A-Za-z0-9+/=]+(?: .*)?")


@command("key list", "flynn key list", has_json=True)
def show(session: Session, arguments: Namespace) -> None:
    """List the SSH keys that may push."""
    keys = session.request("GET", "/keys", list[SshKey])
    if arguments.is_json:
        output.print_json(keys)
        return
    has_limits = any(key.apps for key in keys)
    names = {app.id: app.name for app in session.request("GET", "/apps", list[App])} if has_limits else {}
    output.table(
        ("FINGERPRINT", "COMMENT", "APPS", "ADDED"),
        [
            (
                key.fingerprint,
                key.comment,
                ", ".join(names.get(id, "(deleted)") for id in key.apps) or "all",
                output.age(key.created_at),
            )
            for key in keys
        ],
    )


@command(
    "key add",
    "flynn key add --app example colleague.pub",
    argument(
        "file",
        metavar="FILE",
        nargs="?",
        help="public key file, `-` for stdin (default: ~/.ssh/id_*.pub, else the agent's)",
    ),
    argument(
        "-a",
        "--app",
        dest="apps",
        metavar="APP",
        action="append",
        default=[],
        help="an app that the key may push to and clone; may be given again (default: all apps)",
    ),
)
def add(session: Session, arguments: Namespace) -> None:
    """Let an SSH public key push and clone.

    Only the public key is read and sent. None is made: `ssh-keygen -t ed25519` does that.
    With --app the key can use these apps alone; without, all of them.
    """
    text = read_public_key(arguments.file)
    key = session.request("POST", "/keys", SshKey, NewSshKey(public_key=text, apps=tuple(arguments.apps)))
    print(f"Key {key.fingerprint} added" + (f" for {', '.join(arguments.apps)}" if arguments.apps else ""))


def read_public_key(file: str | None) -> str:
    """Return the public key that is meant, one line; never a private one. Raises `NotFound` or `Invalid`."""
    if file is None:
        return _default_key()
    if file == "-":
        return parse_public_key(sys.stdin.read(FILE_BYTES_MAX), "stdin")
    path = Path(file).expanduser()
    try:
        with path.open("rb") as stream:
            text = stream.read(FILE_BYTES_MAX).decode("utf-8", "replace")
    except OSError as error:
        raise NotFound(
            f"{path}: {error.strerror}", hint="give the file of a public key, such as ~/.ssh/id_ed25519.pub"
        ) from error
    return parse_public_key(text, str(path))


def parse_public_key(text: str, where: str) -> str:
    """Return the first public key line of `text`. Raises `Invalid`."""
    if "PRIVATE KEY" in text:
        raise Invalid(f"{where} is a private key", hint=f"give the public one: {where}.pub")
    for line in text.splitlines():
        if _PUBLIC.fullmatch(line.strip()):
            return line.strip()
    raise Invalid(f"{where} holds no SSH public key", hint="a line such as `ssh-ed25519 AAAA… you@host`")


def _default_key() -> str:
    folder = Path.home() / ".ssh"
    if files := sorted(folder.glob("id_*.pub"), key=lambda path: (path.name != "id_ed25519.pub", path.name)):
        return read_public_key(str(files[0]))
    try:
        done = subprocess.run(["ssh-add", "-L"], capture_output=True, text=True, timeout=5, check=False)
    except (OSError, subprocess.TimeoutExpired):
        done = None
    if done is not None and done.returncode == 0 and done.stdout.strip():
        return parse_public_key(done.stdout, "ssh-agent")
    raise NotFound(
        f"no SSH public key: no {folder}/id_*.pub and none in ssh-agent", hint="make one: ssh-keygen -t ed25519"
    )


@command(
    "key remove",
    "flynn key remove 15:2d:8e:5a:32:ba:88:74:f1:ad:9d:19:ea:10:1e:45",
    argument("fingerprint", metavar="FINGERPRINT", help="MD5 (15:2d:…) or SHA256:… fingerprint, or the comment"),
)
def remove(session: Session, arguments: Namespace) -> None:
    """Take a key's right to push away."""
    wanted = arguments.fingerprint.removeprefix("MD5:")
    keys = session.request("GET", "/keys", list[SshKey])
    found = [key for key in keys if wanted in (key.fingerprint, key.sha256, key.comment)]
    if len(found) != 1:
        problem = f"{len(found)} keys match {wanted!r}" if found else f"no key {wanted!r}"
        raise NotFound(problem, hint="`flynn key list` shows the fingerprints")
    session.request("DELETE", f"/keys/{quote(found[0].fingerprint, safe='')}")
    print(f"Key {found[0].fingerprint} removed")
