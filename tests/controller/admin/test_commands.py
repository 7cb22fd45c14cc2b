"""Error messages and exit statuses of the administrative commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from controller.admin import blobstore
from controller.admin.backup import save


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["https://[bad/b"], "invalid URL"),
        (["https://x.test:abc/b"], "invalid URL"),
        (["https://x.test/b", "--ca", "/bin/ls"], "not a PEM certificate"),
        (["https://x.test/b", "--ca", "/dev/null"], "not a PEM certificate"),
        (["https://x.test/b", "--ca", "/nonexistent"], "cannot read"),
    ],
)
def test_malformed_bucket_url_or_ca_exits_64(args: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert blobstore.main(["s3", *args]) == 64
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("path", ["/nonexistent/backup", "/dev/null/backup"])
def test_unwritable_backup_file_exits_74(path: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert save.main(["--run-dir", str(tmp_path), path]) == 74
    assert f"hint: check that {Path(path).parent} is a writable directory" in capsys.readouterr().err
