"""Fixtures for the tests of the launch steps."""

import pytest

from hostd.runtime.spawner import native
from tests.support.c_programs import SANITIZED_COMMAND


@pytest.fixture(params=["release", "sanitized"])
def zygote_build(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test with the zygote as it is installed, and again under ASan and UBSan."""
    if request.param == "sanitized":
        monkeypatch.setitem(native.COMPILE_COMMANDS, "zygote", SANITIZED_COMMAND)
