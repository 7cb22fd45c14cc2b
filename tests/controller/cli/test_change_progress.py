"""What a command does if the cluster has accepted its change, but refuses the stream of its progress."""

from __future__ import annotations

import pytest

from controller.cli.change import follow_change
from controller.cli.session import Session
from controller.model.errors import TooManyRequests
from discovery.wire.errors import Unauthorized
from tests.controller.cli.scripted import ScriptedController


@pytest.fixture
def controller() -> ScriptedController:
    return ScriptedController()


@pytest.mark.usefixtures("flynn")
def test_rate_limit_is_retried_and_a_refusal_is_not_the_changes_outcome(
    controller: ScriptedController, capsys: pytest.CaptureFixture[str]
) -> None:
    controller.script("GET /changes/abc/events", TooManyRequests("too many streams"), Unauthorized("expired"))
    with pytest.raises(Unauthorized):
        follow_change(Session(), "abc")
    assert "flynn change follow abc" in capsys.readouterr().err
