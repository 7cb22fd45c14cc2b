"""When MariaDB's event scheduler runs."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from controller.appliances.providers.mariadb import _configure_events
from controller.model.resources import ApplianceConfig
from tests.controller.appliances.programs import ScriptedPrograms
from tests.controller.appliances.programs import programs as programs
from tests.controller.state.resources.inventories import local_member


@pytest.mark.parametrize(("is_spare", "state"), [(msgspec.UNSET, "OFF"), (True, "OFF"), (False, "ON")])
async def test_events_run_only_in_a_server_that_is_known_to_be_in_use(
    programs: ScriptedPrograms, tmp_path: Path, is_spare: object, state: str
) -> None:
    member = local_member(tmp_path, is_spare=is_spare)
    member.config = msgspec.json.decode(msgspec.json.encode(member.config), type=ApplianceConfig)
    await _configure_events(member)
    assert programs.find(f"event_scheduler = {state}")
