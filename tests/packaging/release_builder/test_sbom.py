from __future__ import annotations

import io
import json
import tarfile
from pathlib import Path

import pytest
import zstandard

from release_builder.sbom import bill_of_materials
from rootfs.errors import ImageBuildFailed

STATUS = """\
Package: libstdc++6
Status: install ok installed
Architecture: amd64
Source: gcc-14 (14.2-1)
Version: 1:14.2-1+b1
Description: a library
 Package: continuation

Package: removed
Status: deinstall ok config-files
Architecture: all
Version: 1

"""
PACKAGES = {"var/lib/dpkg/status": STATUS}
OS_RELEASE = {"usr/lib/os-release": 'VERSION_ID="13"\n'}


def write_layer(path: Path, files: dict[str, str]) -> Path:
    with zstandard.open(path, "wb") as stream, tarfile.open(fileobj=stream, mode="w|") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return path


def test_lists_each_installed_package_once_in_a_stable_order(tmp_path: Path) -> None:
    base, stack = write_layer(tmp_path / "a", PACKAGES | OS_RELEASE), write_layer(tmp_path / "b", PACKAGES)
    document = bill_of_materials("1.0.0", {"base": base, "stack": stack})
    assert document == bill_of_materials("1.0.0", {"stack": stack, "base": base})
    _system, debian, *others = json.loads(document)["components"]
    assert debian["purl"] == (
        "pkg:deb/debian/libstdc%2B%2B6@1:14.2-1%2Bb1?arch=amd64&distro=debian-13&upstream=gcc-14%4014.2-1"
    )
    assert debian["evidence"]["occurrences"] == [{"location": "image base"}, {"location": "image stack"}]
    names = {component["purl"].partition("@")[0].removeprefix("pkg:") for component in others}
    assert names >= {"pypi/asyncssh", "pypi/pip", "pypi/patroni", "npm/%40xterm/xterm", "npm/corepack"}
    assert "deb/debian/removed" not in names


@pytest.mark.parametrize("files", [PACKAGES, OS_RELEASE])
def test_incomplete_layers_are_refused(tmp_path: Path, files: dict[str, str]) -> None:
    with pytest.raises(ImageBuildFailed):
        bill_of_materials("1.0.0", {"base": write_layer(tmp_path / "a", files)})
