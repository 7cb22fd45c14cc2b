"""A push builds the image that Docker builds, or names the difference and a way around it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from buildpack.builder.packs.docker.differences import Difference
from tests.dockerfiles.case import DockerfileCase, load_cases
from tests.dockerfiles.comparison import BuildComparison, differences, open_comparison
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1500)]
CASES = [
    pytest.param(case, id=name, marks=[] if case.in_gate or case.difference else [pytest.mark.campaign])
    for name, case in load_cases().items()
]


@pytest.fixture(scope="module")
def comparison(sandbox: Sandbox, registry: LabRegistry) -> Iterator[BuildComparison]:
    sandbox.run("flynn", "key-add")
    with open_comparison(sandbox, registry) as opened:
        yield opened


def assert_same_as_docker(comparison: BuildComparison, case: DockerfileCase) -> None:
    docker, hostd = comparison.build(case)
    assert (docker.properties is None) == case.fails, docker.log
    assert differences(docker, hostd) == [], hostd.log
    assert not any(difference.behavior in hostd.log for difference in Difference), "there is no difference to name"


@pytest.mark.parametrize("case", CASES)
def test_push_builds_the_image_of_docker_or_names_the_difference(
    comparison: BuildComparison, case: DockerfileCase
) -> None:
    if case.difference is None:
        for version in case.versions():
            assert_same_as_docker(comparison, version)
        return
    docker, hostd = comparison.build(case)
    assert docker.properties is not None, docker.log
    assert differences(docker, hostd), "the difference is gone, so the guide must no longer list it"
    difference = Difference[case.difference.name]
    assert difference.behavior in hostd.log
    assert difference.way_around in hostd.log

    assert_same_as_docker(comparison, case.changed(case.difference.way_around))
    assert comparison.request_page() == "tiny\n"
