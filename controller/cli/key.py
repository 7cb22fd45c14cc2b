"""`flynn key`: manage the SSH public keys that may push and clone."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import click

from controller.cli import completion, output
from controller.cli.options import json_option, with_cluster
from controller.cli.programs import require_program
from controller.cli.session import APP_OPTION, Session
from controller.model.endpoints.apps import LIST_APPS
from controller.model.endpoints.ssh_keys import ADD_KEY, LIST_KEYS, REMOVE_KEY
from controller.model.endpoints.tokens import GET_CALLER
from controller.model.endpoints.users import LIST_USERS
from controller.model.ssh_keys import NewSshKey
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, NotFound

KEY_FILE_MAX_BYTES = 64 * 1024
_PUBLIC_KEY_PATTERN = re.compile(r"(?:ssh-|ecdsa-|sk-)[a-z0-9@.-]+ +AAAA[A-Za-z0-9+/=]+(?: .*)?")

group = CliGroup("key", help="Manage the SSH keys that may push and clone.", default_command="list")


@group.command("list", example="flynn key list")
@json_option
@with_cluster
def list_keys(session: Session, is_json: bool) -> None:
    """List the SSH keys."""
    keys = session.send(LIST_KEYS())
    if is_json:
        output.print_json(keys)
        return
    has_restricted_keys = any(key.apps for key in keys)
    names = {app.id: app.name for app in session.send(LIST_APPS())} if has_restricted_keys else {}
    rows = []
    for key in keys:
        apps = ", ".join(names.get(app_id, "(deleted)") for app_id in key.apps)
        apps = apps or ("by role" if key.user_id else "all")
        rows.append((key.sha256, key.comment, apps, output.format_age(key.created_at)))
    header = ("FINGERPRINT", "COMMENT", "APPS", "ADDED")
    if not any(key.user_id for key in keys):
        output.print_table(header, rows)
        return
    users = _user_names(session)
    owners = [users.get(key.user_id, "(removed)") if key.user_id else "(none)" for key in keys]
    output.print_table((*header, "USER"), [(*row, owner) for row, owner in zip(rows, owners, strict=True)])


def _user_names(session: Session) -> dict[str, str]:
    caller = session.send(GET_CALLER())
    users = session.send(LIST_USERS()) if "user_read" in caller.permissions else []
    return {caller.principal.user_id: caller.principal.name} | {user.id: user.name for user in users}


@group.command("add", example="flynn key add --app example colleague.pub")
@click.argument(
    "file",
    required=False,
    type=click.Path(readable=False),
    help="Public key file, or - for stdin. Default: ~/.ssh/id_*.pub, then the first key in ssh-agent.",
)
@click.option(
    "-a",
    "--app",
    "apps",
    metavar="APP",
    multiple=True,
    shell_complete=completion.apps,
    help="Restrict the key to this app. Repeatable. Default: all apps.",
)
@with_cluster
def add(session: Session, file: str | None, apps: tuple[str, ...]) -> None:
    """Allow an SSH public key to push and clone.

    Only the public key is read and sent. To create a key, run `ssh-keygen -t ed25519`. After `flynn login`, the key
    belongs to you and follows your roles.
    """
    if app := click.get_current_context().meta.get(APP_OPTION):  # `flynn -a APP key add` also restricts the key.
        apps = (app, *apps)
    key = session.send(ADD_KEY(body=NewSshKey(public_key=read_public_key(file), apps=apps)))
    print(f"Key {key.sha256} added" + (f" for {', '.join(apps)}" if apps else ""))


def read_public_key(file: str | None) -> str:
    """Read a public key from `file`, stdin (`-`) or the default locations (`None`). Raises `NotFound` or `Invalid`."""
    if file is None:
        return _default_key()
    if file == "-":
        return parse_public_key(sys.stdin.read(KEY_FILE_MAX_BYTES), "stdin")
    path = Path(os.path.expanduser(file))  # noqa: PTH111 - `Path.expanduser` raises for an unknown user.
    try:
        with path.open("rb") as stream:
            text = stream.read(KEY_FILE_MAX_BYTES).decode("utf-8", "replace")
    except OSError as error:
        raise NotFound(
            f"cannot read {path}: {error.strerror}", hint="pass a public key file, such as ~/.ssh/id_ed25519.pub"
        ) from error
    return parse_public_key(text, str(path))


def parse_public_key(text: str, source: str) -> str:
    """Return the first public key line of `text`. Raises `Invalid` if there is none, or for a private key."""
    if "PRIVATE KEY" in text:
        raise Invalid(f"{source} is a private key", hint=f"pass the public key instead: {source}.pub")
    for line in text.splitlines():
        if _PUBLIC_KEY_PATTERN.fullmatch(line.strip()):
            return line.strip()
    raise Invalid(f"{source} contains no SSH public key", hint="expected a line such as `ssh-ed25519 AAAA... you@host`")


def _default_key() -> str:
    directory = Path.home() / ".ssh"
    if files := sorted(directory.glob("id_*.pub"), key=lambda path: (path.name != "id_ed25519.pub", path.name)):
        return read_public_key(str(files[0]))
    try:
        command = [require_program("ssh-add"), "-L"]
        result = subprocess.run(
            command, capture_output=True, encoding="utf-8", errors="replace", timeout=5, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        result = None
    if result is not None and result.returncode == 0 and result.stdout.strip():
        return parse_public_key(result.stdout, "ssh-agent")
    raise NotFound(
        f"no SSH public key found in {directory}/id_*.pub or ssh-agent", hint="create one with `ssh-keygen -t ed25519`"
    )


@group.command("remove", example="flynn key remove SHA256:UNhY4JhezH9gQYqvDMWrWH9CwlcKiECVqejMrND2VFw")
@click.argument("fingerprint", help="The key's SHA256 or MD5 fingerprint, or its comment.")
@with_cluster
def remove(session: Session, fingerprint: str) -> None:
    """Revoke a key's access."""
    query = fingerprint.removeprefix("MD5:")
    keys = session.send(LIST_KEYS())
    matches = [key for key in keys if query in (key.fingerprint, key.sha256, key.comment)]
    if len(matches) != 1:
        problem = f"{len(matches)} keys match {query!r}" if matches else f"no key matches {query!r}"
        raise NotFound(problem, hint="`flynn key list` shows the fingerprints")
    session.send(REMOVE_KEY(matches[0].fingerprint))
    print(f"Key {matches[0].sha256} removed")
