"""A git server for HTTP (git-http-backend(1)), and webhook requests in the formats of the forges."""

from __future__ import annotations

import base64
import hmac
import json
import os
import subprocess
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

FORGES = ("github", "gitlab", "forgejo")
REPOSITORY_NAME = "team/shop"
TOKEN = "token-of-the-repository"


@dataclass(frozen=True)
class ServedRepository:
    """A repository that needs `TOKEN`."""

    directory: Path
    url: str
    authorized_paths: list[str] = field(default_factory=list)
    """The paths of the requests that have had the token."""

    def git(self, *arguments: str) -> str:
        command = ["git", "-c", "user.name=t", "-c", "user.email=t@example.test", *arguments]
        environment = {"PATH": os.environ["PATH"]}
        return subprocess.check_output(command, cwd=self.directory, env=environment, text=True).strip()

    def commit(self, files: Mapping[str, str], branch: str = "main") -> str:
        """Add a commit on top of the last one, point `branch` at it, and return its ID."""
        self.git("checkout", "--quiet", "-B", branch)
        for name, text in files.items():
            (self.directory / name).write_text(text)
        self.git("add", "--all")
        self.git("commit", "--quiet", "--message", "Change")
        return self.git("rev-parse", "HEAD")


@contextmanager
def serve_repository(root: Path, host: str = "127.0.0.1") -> Iterator[ServedRepository]:
    """Serve a new repository below `root`. The path `/moved/PORT/...` redirects to another server."""

    class GitHandler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            path, _, query = self.path.partition("?")
            if path.startswith("/moved/"):
                response = f"302 Found\r\nLocation: http://{host}:{self.path.removeprefix('/moved/')}\r\n\r\n".encode()
            elif not base64.b64decode(self.headers.get("Authorization", "")[6:]).endswith(f":{TOKEN}".encode()):
                response = b'401 Unauthorized\r\nWWW-Authenticate: Basic realm="git"\r\n\r\n'
            else:
                repository.authorized_paths.append(path)
                environment = {
                    "PATH": os.environ["PATH"],
                    "GIT_PROJECT_ROOT": str(root),
                    "GIT_HTTP_EXPORT_ALL": "1",
                    "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
                    "CONTENT_TYPE": self.headers.get("Content-Type", ""),
                    "REQUEST_METHOD": self.command,
                    "PATH_INFO": path,
                    "QUERY_STRING": query,
                }
                response = b"200 OK\r\n" + subprocess.check_output(["git", "http-backend"], input=body, env=environment)
            self.wfile.write(b"HTTP/1.0 " + response)

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer((host, 0), GitHandler) as server:
        name = f"{REPOSITORY_NAME}.git"
        repository = ServedRepository(root / name, f"http://{host}:{server.server_port}/{name}")
        repository.directory.mkdir(parents=True)
        repository.git("init", "--quiet", "--initial-branch=main")
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield repository
        finally:
            server.shutdown()


@dataclass(frozen=True)
class ForgeRequest:
    forge: str
    event: str
    body: bytes

    def headers(self, secret: str) -> dict[str, str]:
        if self.forge == "gitlab":
            return {"x-gitlab-event": self.event, "x-gitlab-token": secret}
        signature = hmac.new(secret.encode(), self.body, "sha256").hexdigest()
        return {"x-github-event": self.event, "x-hub-signature-256": f"sha256={signature}"}


def _request(forge: str, event: str, payload: dict[str, Any]) -> ForgeRequest:
    url = "https://never-fetched.example.test/team/shop.git"
    if forge == "gitlab":
        payload["project"] = {"id": 1, "path_with_namespace": REPOSITORY_NAME, "git_http_url": url}
        payload["repository"] = {"name": "shop", "url": url}
    else:
        payload["repository"] = {"id": 1, "full_name": REPOSITORY_NAME, "clone_url": url}
    return ForgeRequest(forge, event, json.dumps(payload).encode())


def push_event(forge: str = "github", commit: str = "a" * 40, ref: str = "refs/heads/main") -> ForgeRequest:
    payload = {"ref": ref, "before": "0" * 40, "after": commit, "commits": [{"id": commit}]}
    gitlab_event = "Tag Push Hook" if ref.startswith("refs/tags/") else "Push Hook"
    return _request(forge, gitlab_event if forge == "gitlab" else "push", payload)


def pull_event(
    forge: str, action: str, minute: int = 0, *, branch: str = "fix", number: int = 7, is_fork: bool = False
) -> ForgeRequest:
    """Return an event for a pull request. `action` has GitHub's spelling."""
    if forge == "gitlab":
        attributes = {
            "iid": number,
            "action": {"opened": "open", "reopened": "reopen", "closed": "merge"}.get(action, "update"),
            "updated_at": f"2026-01-02 10:{minute:02}:00 UTC",
            "source_branch": branch,
            "source_project_id": 2 if is_fork else 1,
            "target_project_id": 1,
            **({"oldrev": "b" * 40} if action == "synchronize" else {}),
        }
        return _request(forge, "Merge Request Hook", {"object_kind": "merge_request", "object_attributes": attributes})
    base = {"id": 1, "full_name": REPOSITORY_NAME}
    pull = {
        "number": number,
        "updated_at": f"2026-01-02T10:{minute:02}:00" + ("Z" if forge == "github" else "+00:00"),
        "head": {"ref": branch, "repo": {"id": 2, "full_name": "other/shop"} if is_fork else base},
        "base": {"ref": "main", "repo": base},
    }
    action = "synchronized" if (forge, action) == ("forgejo", "synchronize") else action
    return _request(forge, "pull_request", {"action": action, "number": number, "pull_request": pull})
