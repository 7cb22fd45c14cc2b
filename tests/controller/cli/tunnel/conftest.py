"""Run `flynn` as a process, which reaches a real controller through HAProxy with a pinned certificate."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from pathlib import Path
from ssl import PEM_cert_to_DER_cert
from typing import Any
from urllib.parse import urlsplit

import pytest

from controller.daemon import ControllerDaemon
from discovery.wire.http.sync_client import certificate_pin
from discovery.wire.tls.certificates import create_self_signed
from tests.controller.conftest import KEY
from tests.support.ports import free_port

ROOT = Path(__file__).parents[4]
NODE_ADDRESSES = ["127.0.0.2", "127.0.0.3"]
ROUTER_IDLE_TIMEOUT_S = 35
ROUTER_CONFIG = f"""
global
    maxconn 300
    nbthread 1
listen controller
    mode http
    timeout connect 60s
    timeout client 60s
    timeout server 60s
    timeout tunnel {ROUTER_IDLE_TIMEOUT_S}s
    bind fd@0 ssl crt router.pem
    server controller "127.0.0.1:$CONTROLLER_PORT"
"""


class TunnelProcess:
    def __init__(self, process: Process, url: str) -> None:
        self.process, self.url, self.port = process, url, urlsplit(url).port

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def wait_for_notice(self, text: str) -> None:
        assert self.process.stderr
        async with asyncio.timeout(60):
            await self.process.stderr.readuntil(text.encode())


class TunnelLaptop:
    """Starts commands. `key` is the credential of the next one."""

    def __init__(self, home: Path) -> None:
        self.key = KEY
        self.routers: list[Process] = []
        self.processes: list[Process] = []
        self._home, self._port = home, free_port()
        self._pair = create_self_signed("controller", ["controller.test"])

    async def start_routers(self, controller_port: int) -> None:
        (self._home / "router.pem").write_bytes(self._pair.pem)
        (self._home / "router.cfg").write_text(ROUTER_CONFIG)
        for address in NODE_ADDRESSES:
            with socket.create_server((address, self._port)) as listener:
                env = {"CONTROLLER_PORT": str(controller_port)}
                command = ("/usr/sbin/haproxy", "-db", "-f", "router.cfg")
                # HAProxy refuses a descriptor whose number exceeds what `maxconn` needs.
                self.routers.append(await asyncio.create_subprocess_exec(*command, env=env, stdin=listener.fileno()))

    async def start(self, *args: str, **options: Any) -> Process:
        pin = certificate_pin(PEM_cert_to_DER_cert(self._pair.certificate_pem.decode()))
        (self._home / ".flynnrc").touch(0o600)
        (self._home / ".flynnrc").write_text(
            f'default = "a"\n[[cluster]]\nname = "a"\nurl = "https://controller.test:{self._port}"\npin = "{pin}"\n'
            f'key = "{self.key}"\ngit_address = "git.test:2222"\naddress = "127.0.0.2"\naddresses = {NODE_ADDRESSES}\n'
        )
        command, env = (sys.executable, "-m", "controller.cli.main", *args), os.environ | {"PYTHONPATH": str(ROOT)}
        self.processes.append(
            await asyncio.create_subprocess_exec(
                *command, env=env, stdout=PIPE, stderr=PIPE, start_new_session=True, **options
            )
        )
        return self.processes[-1]

    async def run(self, *args: str, status: int = 0) -> tuple[str, str]:
        process = await self.start(*args)
        out, err = await process.communicate()
        assert process.returncode == status, err
        return out.decode(), err.decode()

    async def tunnel(self, *args: str) -> TunnelProcess:
        process = await self.start("tunnel", *args)
        assert process.stdout
        url = (await process.stdout.readline()).decode().strip()
        assert url, await process.communicate()
        return TunnelProcess(process, url)


@pytest.fixture
async def laptop(controller: ControllerDaemon, home: Path) -> AsyncIterator[TunnelLaptop]:
    laptop = TunnelLaptop(home)
    await laptop.start_routers(controller.port)
    yield laptop
    errors = []
    for process in (*laptop.processes, *laptop.routers):
        if process.returncode is None:
            process.terminate()
        errors.append((await process.communicate())[1] or b"")
    assert not [text for text in errors if b"Traceback" in text]
