"""The builder, the differential test and the guide know the same differences from Docker."""

from __future__ import annotations

from buildpack.builder.packs.docker.differences import Difference
from tests.dockerfiles import guide
from tests.dockerfiles.case import load_cases
from vagrant.lab.sandbox import ROOT


def test_every_named_difference_has_a_case() -> None:
    tested_names = {case.difference.name for case in load_cases().values() if case.difference}
    assert tested_names == {difference.name for difference in Difference}


def test_guide_is_generated_from_the_cases() -> None:
    assert (ROOT / "docs/reference/docker-differences.md").read_text() == guide.render()
