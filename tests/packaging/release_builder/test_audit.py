"""The slow test runs the real tools against a stand-in for their databases."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from release_builder import audit
from release_builder.sbom import ShippedPackage

PACKAGES = [ShippedPackage("pypi", "a", "1"), ShippedPackage("pypi", "b", "2")]


@pytest.mark.parametrize(
    ("database", "text", "has_advisories"),
    [
        ({"jinja2": ["X"], "a": [], "b": []}, "2 of 2 packages audited, 0 with known advisories", False),
        ({"jinja2": ["X"], "a": ["CVE-1"], "b": []}, "a 1: CVE-1", True),
        ({"jinja2": ["X"], "a": []}, "b 2: not audited", False),
        ({"jinja2": [], "a": [], "b": []}, "Python: not audited", False),
    ],
)
def test_unknown_is_not_clean(database: dict[str, list[str]], text: str, has_advisories: bool) -> None:
    report = audit.audit_packages("Python", PACKAGES, audit.PYTHON_CANARY, lambda _: database)
    assert text in report.text
    assert report.has_advisories == has_advisories


class AdvisoryDatabase(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/osv":
            package = json.loads(body)["package"]
            ranges = [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}]}]
            entry = {"id": "PYSEC-1", "summary": "test", "affected": [{"package": package, "ranges": ranges}]}
            self.reply({"vulns": [entry]} if package["name"] == "jinja2" else {})
        else:
            advisory = {"id": 1, "url": "https://advisory.test/1", "severity": "high", "vulnerable_versions": "*"}
            self.reply({"lodash": [advisory], "uplot": [advisory]})

    def do_GET(self) -> None:
        self.send_error(404)

    def reply(self, document: object) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())


@pytest.fixture
def database_url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), AdvisoryDatabase) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.slow
def test_real_tools_report_advisories(database_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = audit._run

    def run_against_stand_in(command: list[str], *args: Any) -> object:
        options = {"pip-audit": ["-sosv", f"--osv-url={database_url}/osv"], "npm": [f"--registry={database_url}"]}
        return run(command + options.get(Path(command[0]).name, []), *args)

    monkeypatch.setattr(audit, "_run", run_against_stand_in)
    report = audit.audit(tmp_path)
    assert report.has_advisories
    findings = [line.split() for line in report.text.splitlines() if line.startswith(" ")]
    assert [(words[0], words[-1]) for words in findings] == [
        ("jinja2", "PYSEC-1"),
        ("uplot", "https://advisory.test/1"),
    ]
