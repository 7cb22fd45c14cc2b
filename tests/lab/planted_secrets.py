"""Plant secrets in a lab cluster, and search its nodes' state for them."""

from __future__ import annotations

import contextlib
import secrets

from discovery.keyring import KEY_FILE, Keyring
from tests.support.secret_scan import find_secrets, read_files
from vagrant.lab.machine import Machine

STATE_DIR = "var/lib/hostd"
APP_DATA_DIRS = ("downloads", "host", "images", "layers", "retained", "snapshots", "volumes")
KINDS = ("variable", "removed", "cron", "alert", "smtp", "file", "argument")
PLANT_SCRIPT = """
flynn -a hello env set TOKEN="$variable" OLD="$removed"
flynn -a hello env unset OLD
flynn -a hello cron add planted '0 0 29 2 *' -- true "$cron"
flynn alert add hook "https://alerts.example.test/$alert" --no-test
echo "$smtp" | flynn alert add mail smtp://mail.example.test --to a@example.test --user b@example.test --no-test
echo "$file" >planted
hostd run --secret planted=planted --image base -- true "$argument"
openssl req -x509 -newkey rsa:2048 -nodes -days 90 -subj /CN=planted.example.test \
    -addext subjectAltName=DNS:planted.example.test -keyout planted.key -out planted.crt
flynn -a hello route add http planted.example.test
flynn -a hello cert add planted.crt planted.key
"""
DUMP_STORE_COMMAND = (
    *("curl", "-sf", "--unix-socket", "/run/hostd/discovery/discovery.sock", "http://store/v3/kv/range"),
    *("-d", '{"key": "AA==", "range_end": "AA=="}'),
)


def plant_secrets(node: Machine) -> list[str]:
    """Plant one secret of each kind, and check that the scanner finds those in the store through its API."""
    planted = {kind: f"{kind}-{secrets.token_hex(8)}" for kind in KINDS}
    node.run("env", *map("=".join, planted.items()), "sh", "-exc", PLANT_SCRIPT)
    planted["certificate"] = node.run("cat", "planted.key").splitlines()[10]
    stored = [secret for kind, secret in planted.items() if kind not in ("file", "argument")]
    findings = find_secrets({"API": node.run(*DUMP_STORE_COMMAND).encode()}, stored)
    assert len(findings) == len(stored), findings
    for channel in ("hook", "mail"):  # They stay in the store's history.
        node.run("flynn", "alert", "remove", channel)
    return list(planted.values())


def current_key_id(machine: Machine) -> str:
    return Keyring(machine.root / STATE_DIR / KEY_FILE).current_id


def state_files(machine: Machine) -> dict[str, bytes]:
    """Return a new snapshot of the store, and the state directory without images and volumes."""
    machine.run("hostd", "discovery", "snapshot", "save", "--replace", "/root/exported")
    files = read_files(machine.root / "root/exported")
    for path in (machine.root / STATE_DIR).iterdir():
        if path.name not in APP_DATA_DIRS:
            for file in (path, *path.rglob("*")):
                with contextlib.suppress(FileNotFoundError):  # The node is running.
                    if file.is_file() and not file.is_symlink():
                        files[str(file)] = file.read_bytes()
    for expected in ("/hostd.db", "/hostd.db-wal", "/discovery/journal-", "/exported"):
        assert any(expected in name for name in files), expected
    return files
