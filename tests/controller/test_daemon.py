"""The controller's settings."""

from __future__ import annotations

import socket

import pytest

from controller.daemon import ControllerSettings, read_settings
from discovery.wire.errors import Invalid
from tests.controller.conftest import DASHBOARD_KEY, KEY, PUSH_KEY

ENVIRONMENT = {"CONTROLLER_KEY": KEY, "DISCOVERD": "unix:///d", "PORT": "80"}


def test_each_variable_sets_its_own_setting() -> None:
    optional = {
        "PUSH_KEY": PUSH_KEY,
        "DASHBOARD_KEY": DASHBOARD_KEY,
        "CLUSTER_DOMAIN": "c.test",
        "GIT_ADDRESS": "g:22",
        "BIND_ADDRESS": "::1",
        "CONTROLLER_ID": "id",
        "APP_VOLUME_MIB": "1024",
        "HOSTD_NODES": "/n",
    }
    assert read_settings(ENVIRONMENT | optional) == ControllerSettings(
        keys=(KEY,),
        push_keys=(PUSH_KEY,),
        dashboard_keys=(DASHBOARD_KEY,),
        discoverd="unix:///d",
        port=80,
        domain="c.test",
        git_address="g:22",
        bind_address="::1",
        controller_id="id",
        volume_bytes=2**30,
        host_sockets_dir="/n",
    )
    assert read_settings(ENVIRONMENT).controller_id == socket.gethostname()


@pytest.mark.parametrize(
    ("name", "value"),
    [("DISCOVERD", ""), ("PORT", "http"), *(("APP_VOLUME_MIB", size) for size in ("1G", "0", "9" * 15))],
)
def test_invalid_variable_is_named(name: str, value: str) -> None:
    with pytest.raises(Invalid, match=name):
        read_settings(ENVIRONMENT | {name: value})
