"""What `hostd down` takes for a daemon that is still starting."""

import os
import subprocess

from hostd.cli.background import _daemon_in


def test_a_daemon_is_seen_in_the_middle_of_execve_but_not_as_a_zombie() -> None:
    script = 'exec sh -c "$0" "$0" hostd.cli daemon'
    with subprocess.Popen(["sh", "-c", script, script, "hostd.cli", "daemon"], start_new_session=True) as process:
        try:
            assert all(_daemon_in(process.pid) for _ in range(300))
        finally:
            process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert not _daemon_in(process.pid)
