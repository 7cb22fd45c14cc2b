"""Check a release's Python and npm packages for known advisories, with pip-audit and `npm audit`.

A mirror may serve packages without their advisories, and pip-audit then prints "No known vulnerabilities found". Each
tool is therefore first asked about a canary, a version that is known to be vulnerable. The canary is never installed.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from release_builder.sbom import ShippedPackage, npm_packages, python_packages
from rootfs.build.npm import unpack_node
from rootfs.errors import ImageBuildFailed

PYTHON_CANARY = ShippedPackage("pypi", "jinja2", "2.10")  # CVE-2019-10906
NPM_CANARY = ShippedPackage("npm", "lodash", "4.17.4")  # CVE-2018-3721
_LOCK_FILE = Path(__file__).parents[1] / "audit.lock"
_TIMEOUT_S = 600

AdvisoryLookup = Callable[[Sequence[ShippedPackage]], Mapping[str, list[str]]]
"""Returns the advisories by package name, and omits the packages that it could not check."""


class AuditReport(NamedTuple):
    """The result of an audit. Without advisories, `text` says whether the packages are clean or were not audited."""

    text: str
    has_advisories: bool


class AuditUnavailable(Exception):
    """A tool or its database cannot be used."""


def audit(work_dir: Path) -> AuditReport:
    """Audit the locked packages. The tools are installed under `work_dir`, and removed afterwards."""
    work_dir.mkdir(parents=True, exist_ok=True)
    python = sorted({package for package, _ in python_packages()})
    npm = sorted({package for package, _ in npm_packages()})
    with tempfile.TemporaryDirectory(dir=work_dir.resolve()) as scratch:
        reports = [
            audit_packages("Python", python, PYTHON_CANARY, partial(pip_advisories, Path(scratch))),
            audit_packages("npm", npm, NPM_CANARY, partial(npm_advisories, Path(scratch))),
            AuditReport("Debian: not audited. The bill of materials lists the packages for a scanner.\n", False),
        ]
    return AuditReport("".join(report.text for report in reports), any(report.has_advisories for report in reports))


def audit_packages(
    label: str, packages: Sequence[ShippedPackage], canary: ShippedPackage, look_up: AdvisoryLookup
) -> AuditReport:
    """Report each package of one ecosystem as clean, affected or not audited."""
    try:
        if not look_up([canary]).get(canary.name):
            raise AuditUnavailable(f"no advisory was returned for {canary.name} {canary.version}, which is vulnerable")
        advisories = look_up(packages)
    except (AuditUnavailable, ImageBuildFailed) as error:
        return AuditReport(f"{label}: not audited: {error}\n", False)
    audited_count = sum(package.name in advisories for package in packages)
    affected_count = sum(bool(advisories.get(package.name)) for package in packages)
    text = f"{label}: {audited_count} of {len(packages)} packages audited, {affected_count} with known advisories\n"
    for package in packages:
        for finding in advisories.get(package.name, ["not audited"]):
            text += f"  {package.name} {package.version}: {finding}\n"
    return AuditReport(text, affected_count > 0)


def pip_advisories(directory: Path, packages: Sequence[ShippedPackage]) -> dict[str, list[str]]:
    """Look up advisories with pip-audit, which gets a venv in `directory`. Raises `AuditUnavailable`."""
    program = directory / "venv/bin/pip-audit"
    if not program.exists():
        _run([sys.executable, "-m", "venv", "--without-pip", "venv"], directory)
        options = [
            "--require-hashes",
            "--no-deps",
            "--only-binary=:all:",
            "--no-compile",
            f"--requirement={_LOCK_FILE}",
        ]
        result = _run([sys.executable, "-m", "pip", "--python=venv", "install", *options], directory)
        if result.returncode != 0:
            raise AuditUnavailable(f"cannot install pip-audit (pip exited with status {result.returncode})")
    (directory / "pins.txt").write_text("".join(f"{package.name}=={package.version}\n" for package in packages))
    options = ["--requirement=pins.txt", "--no-deps", "--disable-pip", "--format=json", "--cache-dir=cache"]
    dependencies = _report_field("pip-audit", _run([str(program), *options], directory), "dependencies")
    return {
        entry["name"]: sorted(advisory["id"] for advisory in entry["vulns"])
        for entry in dependencies
        if "skip_reason" not in entry
    }


def npm_advisories(directory: Path, packages: Sequence[ShippedPackage]) -> dict[str, list[str]]:
    """Look up advisories with `npm audit`. Raises `AuditUnavailable` or `ImageBuildFailed`."""
    project_dir = Path(tempfile.mkdtemp(dir=directory))
    environment = dict(os.environ)
    if shutil.which("npm") is None:
        environment["PATH"] = f"{unpack_node(project_dir)}:{os.defpath}"
    project = {"dependencies": {package.name: package.version for package in packages}}
    if len(project["dependencies"]) != len(packages):
        raise AuditUnavailable("the lock file has two versions of one package")
    entries = {f"node_modules/{package.name}": {"version": package.version} for package in packages}
    lock = {"lockfileVersion": 3, "packages": {"": project, **entries}}
    (project_dir / "package.json").write_text(json.dumps(project))
    (project_dir / "package-lock.json").write_text(json.dumps(lock))
    options = ["--json", "--package-lock-only", "--no-update-notifier", "--cache=cache"]
    affected = _report_field("npm audit", _run(["npm", "audit", *options], project_dir, environment), "vulnerabilities")
    advisories = {name: sorted(advisory["url"] for advisory in entry["via"]) for name, entry in affected.items()}
    return {package.name: advisories.get(package.name, []) for package in packages}


def _run(command: list[str], cwd: Path, env: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[bytes]:
    """Run a tool. Its errors go to the terminal and not into the report, because they can name a private mirror."""
    try:
        result = subprocess.run(
            command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise AuditUnavailable(f"{Path(command[0]).name} did not finish in {_TIMEOUT_S} s") from None
    if result.returncode != 0:
        sys.stderr.writelines(result.stderr.decode(errors="replace").splitlines(keepends=True)[-3:])
    return result


def _report_field(tool: str, result: subprocess.CompletedProcess[bytes], name: str) -> Any:
    """Return a field of a tool's JSON report. Both tools exit with status 1 for advisories and for errors alike."""
    try:
        return json.loads(result.stdout)[name]
    except (ValueError, KeyError):
        raise AuditUnavailable(f"{tool} failed to query its advisory database") from None
