"""An app that a lab test writes, pushes and repairs with the printed commands."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ProcessResult


class PushedApp:
    """A new app and its repository."""

    def __init__(self, node: Machine, name: str, files: dict[str, str]) -> None:
        self._node, self._directory, self._host = node, f"/root/{name}", ""
        for path, text in files.items():
            node.run("install", "-Dm644", "/dev/stdin", f"{self._directory}/{path}", stdin=text)
        self.shell(f"git init -q -b main && git add . && git commit -q -m Hello && flynn create {name}")

    def shell(self, command: str, status: int = 0) -> ProcessResult:
        result = self._node.try_run("env", "EMAIL=me@lab.test", "sh", "-c", command, cwd=self._directory)
        assert result.status == status, result.text
        if url := re.search(r"(?: at | {7})(http://[\w.-]+)(?:;| \(on a node)", result.text):
            self._host = urlsplit(url[1]).netloc
        return result

    def fix(self, failure: ProcessResult, status: int = 0) -> ProcessResult:
        return self.shell(re.findall(r"To fix it, run: (.*)", failure.text)[-1], status)

    def curl(self, path: str = "") -> list[str]:
        return ["curl", "-fsS", "--retry", "3", "-H", f"Host: {self._host}", f"http://127.0.0.1/{path}"]

    def page(self, path: str = "") -> str:
        return self._node.run(*self.curl(path))
