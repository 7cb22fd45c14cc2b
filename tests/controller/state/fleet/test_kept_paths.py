"""The links from a job's paths into a volume."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from controller.server.job_files import receive_args
from controller.state.fleet import kept_paths
from discovery.wire.errors import Invalid
from hostd.types.jobs import JobSpec
from hostd.types.volumes import VolumeMount


def test_paths_start_with_the_images_content_and_then_keep_the_volumes(tmp_path: Path) -> None:
    app, paths = tmp_path / "my app", ("committed.db", "new.db", "uploads/")
    mount = VolumeMount(name="files", path=f"{tmp_path}/volume", kept_paths=tuple(f"{app}/{path}" for path in paths))
    args = ("sh", "-c", "for name in committed.db new.db uploads/a; do echo run >>$name; cat $name; done", "--")
    spec = kept_paths.with_links(JobSpec(id="a", layers=(), args=args, volumes=(mount,)))
    assert (kept_paths.own_args(spec.args), bool(spec.volumes[0].kept_paths)) == (args, False)
    for count in (1, 2):
        subprocess.run(["rm", "-rf", app], check=True)
        app.mkdir()
        (app / "committed.db").write_text("image\n")
        assert subprocess.check_output(spec.args, cwd=app, text=True).split() == ["image", *["run"] * 3 * count]


@pytest.mark.parametrize("is_complete", [True, False])
def test_copy_sets_aside_older_files_and_their_journals_once_it_is_complete(tmp_path: Path, is_complete: bool) -> None:
    for name, text in {"job/app/a.db": "new" * 9000, "volume/app/a.db": "old", "volume/app/a.db-wal": "old"}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    archive = subprocess.check_output(["tar", "-cf", "-", "./app/a.db"], cwd=tmp_path / "job")
    command = receive_args(f"{tmp_path}/volume", ["/app/a.db"])
    subprocess.run(command, input=archive if is_complete else archive[:9000], check=is_complete)
    current = {file.name: file.read_text()[:3] for file in tmp_path.glob("volume/app/*")}
    assert current == ({"a.db": "new"} if is_complete else {"a.db": "old", "a.db-wal": "old"})
    assert len(list(tmp_path.glob("volume/.replaced-*/app/*"))) == 2 * is_complete


@pytest.mark.parametrize("path", ["a.db", "/", "/app", "/app/../etc", "//a", "/etc/a", "/mnt", "/mnt/files/a", "/a/b"])
def test_path_that_would_remove_other_files_is_refused(path: str) -> None:
    kept_paths.check([VolumeMount(name="files", path="/mnt/files", kept_paths=("/a/", "/app/a.db"))])
    with pytest.raises(Invalid, match="cannot keep"):
        kept_paths.check([VolumeMount(name="files", path="/mnt/files", kept_paths=("/a/", path))])
