"""The fetch job: upload the latest commit of a remote branch, with its submodules, as a tar archive.

It runs none of the repository's code.

Environment:
    FETCH_URL, FETCH_BRANCH: the repository's HTTP or HTTPS URL, and the branch.
    FETCH_COMMIT: optional. The commit to fetch instead of the latest one.
    FETCH_TOKEN: `TOKEN`, `USER:TOKEN` or empty. It is sent only to the scheme, host and port of `FETCH_URL`.
    FETCH_CONFINES_TOKEN: if it is not empty, submodules are fetched without the token.
    FETCH_LOG_FORMAT: the format for git-log(1) of the result's `commit_log`.
    ARCHIVE_URL, RESULT_URL: one-time blob store URLs.
"""

from __future__ import annotations

import io
import json
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

from buildpack.builder import output, source, transfer
from buildpack.builder.errors import BuildError

_CHECKOUT_SCRIPT = """
set -e
git init --quiet --initial-branch=main
git remote add -- origin "$FETCH_URL"
git fetch --quiet --depth 1 --no-tags origin "${FETCH_COMMIT:-refs/heads/$FETCH_BRANCH}"
git checkout --quiet --detach FETCH_HEAD
git log --max-count=1 --format="${FETCH_LOG_FORMAT:-}" > ../commit.log
[ -z "${FETCH_CONFINES_TOKEN:-}" ] || export FETCH_TOKEN=
[ ! -f .gitmodules ] || git submodule --quiet update --init --recursive --depth 1
tar --create --gzip --exclude=.git --file ../source.tar.gz .
"""
_COMMIT_LOG_CHARS_MAX = 4096
_CREDENTIAL_HELPER = r"""!f() { printf 'username=%s\npassword=%s\n' "$FETCH_USER" "$FETCH_TOKEN"; }; f"""
"""See gitcredentials(7). `printf` is a shell builtin, so the token is on no command line."""


def fetch_branch(job_environment: Mapping[str, str]) -> None:
    """Upload the archive, and then JSON with `commit`, `commit_log` and `has_dockerfile`. Raises `BuildError`."""
    work_dir = Path(tempfile.mkdtemp(prefix="fetch-", dir=job_environment.get("WORK_DIR", "/tmp")))
    checkout, archive = work_dir / "checkout", work_dir / "source.tar.gz"
    checkout.mkdir()
    output.step(f"Fetching {job_environment['FETCH_BRANCH']} of {job_environment['FETCH_URL']}")
    if output.run(["sh", "-c", _CHECKOUT_SCRIPT], cwd=checkout, environment=_git_environment(job_environment)):
        raise BuildError(
            "Failed to fetch the branch",
            "Check the URL and the branch. A private repository needs a valid token, and a private submodule also "
            "`flynn source set --private-submodules`.",
        )
    if source.find_lfs_pointers(checkout):
        raise BuildError("Files in Git LFS cannot be fetched from a remote repository", "Use `flynn deploy` in CI.")
    commit = (checkout / ".git" / "HEAD").read_text().strip()
    output.detail(f"Commit {commit}")
    with archive.open("rb") as file:
        transfer.upload(job_environment["ARCHIVE_URL"], "Failed to upload the source", file, archive.stat().st_size)
    has_dockerfile = any("Dockerfile" in names or "dockerfile" in names for _, _, names in os.walk(checkout))
    commit_log = (work_dir / "commit.log").read_text(errors="replace")[:_COMMIT_LOG_CHARS_MAX]
    body = json.dumps({"commit": commit, "commit_log": commit_log, "has_dockerfile": has_dockerfile}).encode()
    transfer.upload(job_environment["RESULT_URL"], "Failed to upload the result", io.BytesIO(body), len(body))


def _git_environment(job_environment: Mapping[str, str]) -> dict[str, str]:
    url = urlsplit(job_environment["FETCH_URL"])
    origin = f"{url.scheme}://{url.netloc}"
    user, _, token = job_environment["FETCH_TOKEN"].rpartition(":")
    settings = {
        "http.lowSpeedLimit": "1",
        "http.lowSpeedTime": "120",
        f"url.{origin}/.insteadOf": f"git@{url.hostname}:",  # for submodules on the same server
    }
    if token:
        settings[f"credential.{origin}.helper"] = _CREDENTIAL_HELPER
    return {
        **job_environment,
        "FETCH_USER": user or "x-access-token",
        "FETCH_TOKEN": token,
        "GIT_ALLOW_PROTOCOL": "http:https",
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_LFS_SKIP_SMUDGE": "1",
        "GIT_CONFIG_COUNT": str(len(settings)),
        **{f"GIT_CONFIG_KEY_{index}": name for index, name in enumerate(settings)},
        **{f"GIT_CONFIG_VALUE_{index}": value for index, value in enumerate(settings.values())},
    }
