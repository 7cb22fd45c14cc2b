"""The foreground command of `flynn local`."""

from __future__ import annotations

import signal
import subprocess
import sys

from vagrant.lab.sandbox import ROOT

SIGNAL_IN_THREAD = """
import signal, sys, threading
from controller.cli.tunnel.child import run_child

threading.Timer(0.5, signal.raise_signal, [signal.SIGTERM]).start()
sys.exit(run_child(["sleep", "10"], {}))
"""


def test_signal_that_another_thread_receives_is_forwarded() -> None:
    result = subprocess.run([sys.executable, "-c", SIGNAL_IN_THREAD], cwd=ROOT, timeout=60)
    assert result.returncode == 128 + signal.SIGTERM
