"""The owners and mount options of secret files."""

from __future__ import annotations

import os

import pytest

from hostd.runtime.storage import secret_files
from hostd.types.jobs import SecretFile
from netns.syscalls import MS_NOEXEC, closing


@pytest.mark.needs_root
@pytest.mark.parametrize(("mode", "is_executable"), [(0o440, False), (0o450, True)])
def test_secrets_have_shifted_owners_and_are_executable_only_on_request(mode: int, is_executable: bool) -> None:
    secrets = [SecretFile(path="/run/secrets-key", mode=mode, uid=1, gid=2), SecretFile(path="a/b")]
    with closing(secret_files.create_tmpfs(secrets, 1000)) as fd:
        file, directory = secret_files.binds(secrets, f"/proc/self/fd/{fd}")
        infos = map(os.stat, (file.source, f"{directory.source}/a"))
        assert [(info.st_uid, info.st_gid, info.st_mode & 0o777) for info in infos] == [
            (1001, 1002, mode),
            (1000, 1000, 0o755),
        ]
        flags = os.statvfs(fd).f_flag & (os.ST_NOEXEC | os.ST_NOSUID | os.ST_NODEV)
    assert flags == os.ST_NOSUID | os.ST_NODEV | (0 if is_executable else os.ST_NOEXEC)
    assert file.flags == directory.flags == (0 if is_executable else MS_NOEXEC)
    assert [(bind.target, bind.is_file, bind.is_read_only) for bind in secret_files.binds(secrets[:1], "/m")] == [
        ("/run/secrets-key", True, True)
    ]
