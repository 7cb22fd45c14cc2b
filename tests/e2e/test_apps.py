"""Deploy the sample apps of the kinds that no other test covers."""

from __future__ import annotations

import pytest

from tests.e2e.apps import read_apps, sample_app
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.campaign, pytest.mark.timeout(900)]


@pytest.mark.usefixtures("registered_key")
@pytest.mark.parametrize("name", [name for name, app in read_apps().items() if app.runs_in_long_tests])
def test_sample_app_serves_after_first_push(sandbox: Sandbox, name: str) -> None:
    with sample_app(sandbox, name) as app:
        assert not app.push()
        wait_until(f"{name} serves", app.serves)
