"""Notifications to systemd."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from hostd.node import systemd


@pytest.mark.parametrize("is_abstract", [False, True])
def test_readiness_is_sent_and_the_socket_is_removed_from_the_environment(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_abstract: bool
) -> None:
    name = f"{tmp_path}/notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket:
        notify_socket.bind("\0" + name if is_abstract else name)
        notify_socket.settimeout(5)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + name if is_abstract else name)
        notifier = systemd.SystemdNotifier()
        assert "NOTIFY_SOCKET" not in os.environ
        notifier.notify(systemd.STATE_READY)
        assert notify_socket.recv(100) == b"READY=1"


def test_unset_or_missing_socket_is_ignored(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    systemd.SystemdNotifier().notify(systemd.STATE_READY)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "none"))
    systemd.SystemdNotifier().notify(systemd.STATE_READY)
