from __future__ import annotations

import base64
import io
import json
import subprocess
from pathlib import Path

import pytest

from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi

PUBLIC_KEY_BASE64 = base64.b64encode(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + bytes(range(32))).decode()
PUBLIC_KEY = f"ssh-ed25519 {PUBLIC_KEY_BASE64} me@home"
OTHER_PUBLIC_KEY = f"ssh-ed25519 {PUBLIC_KEY_BASE64[:-4]}AAAA me@home"


def fingerprint(controller: FakeControllerApi) -> str:
    return controller.keys[-1].sha256


def test_add_uses_the_default_key(flynn: FlynnRunner, controller: FakeControllerApi, home: Path) -> None:
    (home / ".ssh").mkdir()
    (home / ".ssh/id_ecdsa.pub").write_text("ecdsa-sha2-nistp256 AAAAE2Vj other\n")
    (home / ".ssh/id_ed25519.pub").write_text(PUBLIC_KEY + "\n")
    assert flynn.ok("key-add") == f"Key {fingerprint(controller)} added\n"
    assert controller.keys[0].comment == "me@home"


def test_fingerprint_matches_ssh_keygen(flynn: FlynnRunner, home: Path) -> None:
    (home / ".ssh").mkdir()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(home / ".ssh/id_ed25519")], check=True)
    keygen_output = subprocess.run(
        ["ssh-keygen", "-l", "-f", str(home / ".ssh/id_ed25519.pub")],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert flynn.ok("key", "add").split()[1] in keygen_output


def test_add_reads_a_file_or_stdin(
    flynn: FlynnRunner, controller: FakeControllerApi, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "k.pub").write_text(f"# a comment\n{PUBLIC_KEY}\n")
    flynn.ok("key", "add", "k.pub")
    controller.keys.clear()
    monkeypatch.setattr("sys.stdin", io.StringIO(PUBLIC_KEY))
    flynn.ok("key", "add", "-")
    assert controller.keys[0].public_key == f"ssh-ed25519 {PUBLIC_KEY_BASE64}"


def test_missing_key_suggests_ssh_keygen(flynn: FlynnRunner) -> None:
    result = flynn("key-add")
    assert result.code == 66
    assert "ssh-keygen" in result.err


def test_a_private_key_is_never_sent(flynn: FlynnRunner, controller: FakeControllerApi, home: Path) -> None:
    (home / "id").write_text("-----BEGIN OPENSSH PRIVATE KEY-----\nabc\n")
    result = flynn("key", "add", "id")
    assert result.code == 64
    assert "id.pub" in result.err
    assert controller.requests == []


def test_file_without_a_public_key_is_rejected(flynn: FlynnRunner, home: Path) -> None:
    (home / "x").write_text("hello\n")
    assert flynn("key", "add", "x").code == 64
    assert flynn("key", "add", "missing").code == 66
    assert flynn("key", "add", "~nosuchuser/key.pub").code == 66
    assert flynn("key", "add", str(home)).code == 66


def test_duplicate_key_is_rejected(flynn: FlynnRunner, home: Path) -> None:
    (home / "k.pub").write_text(PUBLIC_KEY)
    flynn.ok("key", "add", "k.pub")
    assert flynn("key", "add", "k.pub").code == 73


def test_key_can_be_restricted_to_apps(flynn: FlynnRunner, controller: FakeControllerApi, home: Path) -> None:
    (home / "k.pub").write_text(PUBLIC_KEY)
    ids = tuple(controller.add_app(name).id for name in ("one", "two", "three"))
    assert flynn.ok("key", "add", "k.pub", "--app", "one", "-a", "two").endswith(" added for one, two\n")
    assert controller.keys[0].apps == ids[:2]
    assert flynn.ok("key").splitlines()[1].split()[2:] == ["one,", "two"]
    del controller.apps[ids[0]]
    assert flynn.ok("key").splitlines()[1].split()[2:] == ["(deleted),", "two"]
    (home / "other.pub").write_text(OTHER_PUBLIC_KEY)
    flynn.ok("key", "add", "other.pub")
    assert [line.split()[2:] for line in flynn.ok("key").splitlines()[1:]] == [["(deleted),", "two"], ["all"]]
    controller.keys.clear()
    flynn.ok("-a", "three", "key", "add", "k.pub")
    assert controller.keys[0].apps == ids[2:]
    assert flynn("key", "add", "k.pub", "--app", "nosuch").code == 66


def test_key_is_listed_and_can_be_removed_by_fingerprint_or_comment(
    flynn: FlynnRunner, controller: FakeControllerApi, home: Path
) -> None:
    (home / "k.pub").write_text(PUBLIC_KEY)
    for name in ("fingerprint", "sha256", "comment"):
        flynn.ok("key", "add", "k.pub")
        lines = flynn.ok("key").splitlines()
        assert lines[1].split() == [fingerprint(controller), "me@home", "all"]
        assert json.loads(flynn.ok("key", "list", "--json"))[0]["comment"] == "me@home"
        flynn.ok("key", "remove", getattr(controller.keys[0], name))
        assert controller.keys == []
    assert flynn("key", "remove", "no:such").code == 66


def test_key_is_removed_only_by_an_unambiguous_reference(
    flynn: FlynnRunner, controller: FakeControllerApi, home: Path
) -> None:
    for public_key in (PUBLIC_KEY, OTHER_PUBLIC_KEY):
        (home / "k.pub").write_text(public_key)
        flynn.ok("key", "add", "k.pub")
    first, second = controller.keys
    assert "2 keys match" in flynn("key", "remove", "me@home").err
    assert flynn.ok("key", "remove", f"MD5:{second.fingerprint}") == f"Key {second.sha256} removed\n"
    assert controller.keys == [first]
