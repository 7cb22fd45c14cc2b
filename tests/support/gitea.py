"""A real Gitea from conda-forge, with one private repository."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import urllib.request  # noqa: TID251
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.support.conda import install_from_conda_forge
from controller.state.domains import sslip_domain
from tests.support.forge import REPOSITORY_NAME, ServedRepository
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine
from vagrant.lab.node import IMAGE_CACHE_DIR

VERSION = "1.25.5"
_NOBODY = 65534  # Gitea refuses to run as root.
_WITH_OWN_HOSTS_FILE = (
    *("unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh"),
    *("setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups"),
)
_SETTINGS = """
[server]
HTTP_ADDR = {host}
HTTP_PORT = {port}
ROOT_URL = http://{host}:{port}/
DISABLE_SSH = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[api]
MAX_RESPONSE_ITEMS = 2
[webhook]
ALLOWED_HOST_LIST = {hook_host}
DELIVER_TIMEOUT = 60
[cron.update_checker]
ENABLED = false
[log]
LEVEL = Warn
"""


@dataclass
class GiteaServer:
    """`clone` is a working copy whose remote `origin` is the repository. `token` has the scope write:repository."""

    origin: str
    clone: ServedRepository
    token: str

    def call(
        self, path: str, body: object = None, *, root: str = f"repos/{REPOSITORY_NAME}", method: str | None = None
    ) -> Any:
        """Call the API as the repository's owner. The default method is POST, or GET if there is no body."""
        headers = {"Authorization": f"token {self.token}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.origin}/api/v1/{root}/{path}", data, headers, method=method)  # noqa: TID251
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:  # noqa: TID251
            return json.load(response)

    def push(self, text: str, branch: str = "main", **files: str) -> str:
        """Push a commit with `text` as its index.html, and return its ID."""
        commit = self.clone.commit({"index.html": text, **files}, branch)
        self.clone.git("push", "--quiet", "origin", branch)
        return commit

    def set_check(self, commit: str, name: str, state: str) -> None:
        self.call(f"statuses/{commit}", {"context": name, "state": state})

    def wait_for_status(self, commit: str, context: str, state: str) -> Any:
        def find() -> Any:
            history = self.call(f"statuses/{commit}")
            return next((item for item in history if (item["context"], item["status"]) == (context, state)), None)

        return wait_until(f"{context} is {state}", find, 180)


def _program() -> Path:
    program = IMAGE_CACHE_DIR.with_name(f"gitea-{VERSION}")
    if not program.exists():
        with tempfile.TemporaryDirectory() as prefix:
            install_from_conda_forge("gitea", VERSION, Path(prefix))
            Path(shutil.copy(Path(prefix, "bin/gitea"), f"{program}.partial")).rename(program)
    return program


@contextmanager
def running_gitea(host: str, node: Machine, clone_dir: Path) -> Iterator[GiteaServer]:
    """Run Gitea at the address `host`. It can resolve the node's name for webhooks, and trusts its CA. Needs root."""
    port, (owner, name) = free_port(), REPOSITORY_NAME.split("/")
    hook_host = f"gitreceive.{sslip_domain(node.address)}"
    with tempfile.TemporaryDirectory(prefix="gitea-") as home:
        Path(home, "app.ini").write_text(_SETTINGS.format(host=host, port=port, hook_host=hook_host))
        Path(home, "hosts").write_text(f"{node.address} {hook_host}\n")
        Path(home, "ca.pem").write_text(node.run("flynn", "cert", "ca"))
        for path in (home, f"{home}/app.ini"):
            os.chown(path, _NOBODY, _NOBODY)
        command = [*_WITH_OWN_HOSTS_FILE, str(_program()), "--work-path", home, "--config", f"{home}/app.ini"]
        env = {"HOME": home, "USER": "nobody", "PATH": os.defpath, "SSL_CERT_FILE": f"{home}/ca.pem"}

        def run(line: str) -> str:
            return subprocess.check_output([*command, *line.split()], text=True, cwd=home, env=env)

        def new_token(label: str, scope: str) -> str:
            return run(f"admin user generate-access-token -u {owner} -t {label} --scopes {scope} --raw").split()[-1]

        run("migrate")
        run(f"admin user create --username {owner} --email a@example.test --random-password")
        setup_token, token = new_token("setup", "all"), new_token("deploy", "write:repository")
        origin = f"http://{host}:{port}"
        server = GiteaServer(origin, ServedRepository(clone_dir, f"{origin}/{REPOSITORY_NAME}.git"), setup_token)
        with subprocess.Popen([*command, "web"], cwd=home, env=env) as process:
            try:
                wait_until("Gitea responds", lambda: server.call("repos", root="user") == [], 120)
                server.call("repos", {"name": name, "private": True, "default_branch": "main"}, root="user")
                server.token = token
                server.clone.git("init", "--quiet", "--initial-branch=main")
                server.clone.git("remote", "add", "origin", server.clone.url.replace("://", f"://{owner}:{token}@"))
                yield server
            finally:
                process.kill()
