"""A continuous visitor to an app in a sandbox."""

from __future__ import annotations

import subprocess
import threading

from vagrant.lab.sandbox import Sandbox


class HttpLoad:
    """Requests a page about 100 times per second while the context is open, and counts the responses."""

    def __init__(self, sandbox: Sandbox, domain: str, *, is_https: bool = False) -> None:
        self.codes: dict[str, int] = {}
        self.bodies: set[str] = set()
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self._sandbox, self._domain, self._is_https = sandbox, domain, is_https
        self._threads = [threading.Thread(target=self._run) for _ in range(4)]

    def _run(self) -> None:
        connection = "HTTPSConnection(sys.argv[1], context=tls" if self._is_https else "HTTPConnection(sys.argv[1]"
        script = (
            "import http.client, ssl, sys, time\n"
            "tls = ssl._create_unverified_context()\n"
            "while True:\n"
            "    started_s = time.monotonic()\n"
            "    try:\n"
            f"        c = http.client.{connection}, timeout=20)\n"
            "        c.request('GET', '/', headers={'Host': sys.argv[2]})\n"
            "        r = c.getresponse(); body = ' '.join(r.read().decode().split(' on ')[0].split())\n"
            "        print(r.status, body, flush=True); c.close()\n"
            "    except Exception as error:\n"
            "        print('error', repr(error), flush=True)\n"
            "    time.sleep(max(0, 0.04 - (time.monotonic() - started_s)))\n"
        )
        process = self._sandbox.start(
            "/usr/bin/python3", "-c", script, self._sandbox.host_ip, self._domain, stdout=subprocess.PIPE
        )
        with process:
            assert process.stdout is not None
            for line in process.stdout:
                code, _, body = line.strip().partition(" ")
                outcome = code if code.isdigit() else line.strip()
                with self._lock:
                    self.codes[outcome] = self.codes.get(outcome, 0) + 1
                self.bodies.add(body)
                if self._stop.is_set():
                    break
            process.kill()

    def __enter__(self) -> HttpLoad:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(30)
