"""Error messages and exit statuses of the administrative commands."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from controller.admin import blobstore, rootcommand, rotate
from controller.admin.backup import save
from controller.admin.evacuation import evacuate
from discovery.wire.errors import Conflict, NotFound
from hostd.cli.main import main as hostd_main
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from tests.support.memory_store import MemoryDiscovery


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["https://[bad/b"], "invalid URL"),
        (["https://x.test:abc/b"], "invalid URL"),
        (["https://x.test/b", "--ca", "/bin/ls"], "not a PEM certificate"),
        (["https://x.test/b", "--ca", "/dev/null"], "not a PEM certificate"),
        (["https://x.test/b", "--ca", "/nonexistent"], "cannot read"),
    ],
)
def test_malformed_bucket_url_or_ca_exits_64(
    args: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert blobstore.main(["--run-dir", str(tmp_path), "s3", *args]) == 64
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("path", ["/nonexistent/backup", "/dev/null/backup"])
def test_unwritable_backup_file_exits_74(path: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert save.main(["--run-dir", str(tmp_path), path]) == 74
    assert f"hint: check that {Path(path).parent} is a writable directory" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("main", "args"),
    [(save.main, ["/nonexistent/backup"]), (rotate.main, []), (blobstore.main, []), (hostd_main, ["drain", "a"])],
)
def test_inaccessible_socket_exits_77(
    main: Callable[[list[str]], int],
    args: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    socket_path = tmp_path / "discovery/discovery.sock"
    socket_path.parent.mkdir()
    socket_path.touch()
    monkeypatch.setattr(os, "access", lambda path, _: path != socket_path)  # file modes do not restrict root
    assert main(["--run-dir", str(tmp_path), *args]) == 77
    assert "try again with sudo" in capsys.readouterr().err


async def test_evacuate_requires_a_member_and_another_node(discovery: MemoryDiscovery) -> None:
    async with rootcommand.connect(discovery.directory) as clients:
        await NodeRecords(clients.store).add(Node(id="a", address="192.0.2.1"))
        with pytest.raises(NotFound, match=r"node 'nosuch\\x1b' not found"):
            await evacuate(clients, "nosuch\x1b")
        with pytest.raises(Conflict, match="a is the only node"):
            await evacuate(clients, "a")
        await NodeRecords(clients.store).add(Node(id="b", address="192.0.2.2"))
        await evacuate(clients, "b")
