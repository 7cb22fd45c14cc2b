"""Report the daemon's state to systemd, for a unit with `Type=notify`.

`NOTIFY_SOCKET` is removed from the environment, so that child processes and jobs do not inherit it.

Source: sd_notify(3).
"""

from __future__ import annotations

import logging
import os
import socket

STATE_READY, STATE_STOPPING = "READY=1", "STOPPING=1"
_log = logging.getLogger(__name__)


class SystemdNotifier:
    """A client of systemd's notification socket. It does nothing if there is no such socket."""

    def __init__(self) -> None:
        address = os.environ.pop("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address

    def notify(self, state: str) -> None:
        """Send a state such as `STATE_READY`. Failures are logged."""
        if not self._address:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            try:
                sock.sendto(state.encode(), self._address)
            except OSError as error:
                _log.warning("cannot send %s to systemd: %s", state, error.strerror)
