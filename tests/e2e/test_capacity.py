"""One node holds 9,000 idle WebSockets and 3,000 sleeping apps, while it serves requests, deploys and wakes apps.

The sleeping apps are stored as they are after a deployment, with their ports, instead of being pushed one by one.
`WAKE_COUNT=3000` wakes all of them instead of a sample. The machine needs 6 GiB and a limit of 20,000 open files.
"""

from __future__ import annotations

import asyncio
import os
import random
import resource
import shutil
import socket
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from importlib import import_module
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from websockets.asyncio.client import ClientConnection, connect

from controller.model.apps import App
from controller.state.fleet.ports import PortReservations
from controller.tables import PORT_RESERVATIONS
from discovery.client import Store
from hostd.types.jobs import JobSpec
from hostd.types.network import Port
from netns.sockets import socket_in
from router.capacity import connections_max
from router.tables import SLEEP_STATES
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app
from vagrant.lab.copies import request_status, store_stopped_copies
from vagrant.lab.sandbox import ROOT, Sandbox

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]

WEBSOCKET_COUNT, APP_COUNT = 9000, 3000
WAKE_COUNT = int(os.environ.get("WAKE_COUNT", "60"))
BATCH_SIZE = 20
CONCURRENT_WAKES = 5
TIMEOUT_S = 300.0
FIRST_CLIENT_ADDRESS = IPv4Address("127.1.0.1")


def report(text: str) -> None:
    print(f"capacity: {time.strftime('%T')} {text}", flush=True)


def push(sandbox: Sandbox, repository: Path, text: str) -> None:
    (repository / "version.txt").write_text(text)
    commit(sandbox, repository, text)
    sandbox.run("git", "push", "flynn", "main", cwd=repository)


def create_echo_app(sandbox: Sandbox) -> Path:
    """Create the app with copies of its libraries, so that the build needs no network. It sends no pings."""
    repository = new_app(sandbox, "echo", ROOT / "tests/lab/stream", "main")
    for name in ("click", "h11", "uvicorn", "wsproto"):
        shutil.copytree(import_module(name).__path__[0], repository / name, ignore=shutil.ignore_patterns("*.pyc"))
    procfile = repository / "Procfile"
    procfile.write_text(procfile.read_text().strip() + " --ws-ping-interval 3600 --log-level warning\n")
    return repository


async def store_sleeping_apps(store: Store) -> list[App]:
    apps = await store_stopped_copies(store, "site", APP_COUNT, sleep_after_s=5)
    reservations = PortReservations(store)
    for app in apps:
        spec = JobSpec(id="job", layers=(), args=(), ports=(Port(),), labels={"app": app.id, "type": "web"})
        await reservations.assign(spec, 1)
    return apps


async def wait_until_asleep(store: Store, apps: Sequence[App]) -> None:
    """The controller wakes an app if it sees the sleep state before the route. That app then falls asleep again."""
    async with asyncio.timeout(TIMEOUT_S):
        while {app.id for app in apps} - (await SLEEP_STATES.list(store)).readable.keys():
            await asyncio.sleep(5)


def client_socket(sandbox: Sandbox, number: int) -> socket.socket:
    with Path(f"/run/netns/{sandbox.name}").open() as namespace:
        sock = socket_in(namespace.fileno(), socket.AF_INET)
    sock.setblocking(False)
    sock.bind((str(FIRST_CLIENT_ADDRESS + number), 0))
    return sock


@asynccontextmanager
async def open_websockets(sandbox: Sandbox) -> AsyncIterator[list[ClientConnection]]:
    """Connect over TLS, each client from an address of its own."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    websockets: list[ClientConnection] = []

    async def open_one(sock: socket.socket) -> None:
        await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", 443))
        websockets.append(
            await connect(
                "wss://echo.flynn.test/",
                sock=sock,
                ssl=context,
                ping_interval=None,
                compression=None,
                open_timeout=TIMEOUT_S,
            )
        )

    try:
        for start in range(0, WEBSOCKET_COUNT, BATCH_SIZE):
            # Do nothing slow between connecting and sending, because the router allows a client 5 s for that.
            sockets = [client_socket(sandbox, start + offset) for offset in range(BATCH_SIZE)]
            await asyncio.gather(*map(open_one, sockets))
        yield websockets
    finally:
        report(f"closing {len(websockets)} WebSockets")
        for websocket in websockets:
            websocket.transport.abort()
        await asyncio.gather(*(websocket.wait_closed() for websocket in websockets))


@asynccontextmanager
async def serving_requests(sandbox: Sandbox) -> AsyncIterator[None]:
    """Request both running apps throughout the block. Every request must succeed."""
    statuses, is_done = Counter[str](), asyncio.Event()

    async def keep_requesting(name: str) -> None:
        while not is_done.is_set():
            statuses[await request_status(sandbox.host_ip, App(id=name, name=name))] += 1
            await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as group:
        for name in ("site", "echo"):
            group.create_task(keep_requesting(name))
        yield
        is_done.set()
    report(f"responses: {dict(statuses)}")
    assert statuses.keys() == {"200"}


async def wake(sandbox: Sandbox, apps: Sequence[App]) -> None:
    for start in range(0, len(apps), CONCURRENT_WAKES):
        batch = apps[start : start + CONCURRENT_WAKES]
        assert set(await asyncio.gather(*(request_status(sandbox.host_ip, app) for app in batch))) == {"200"}
    report(f"woke {len(apps)} apps")


async def wait_for_released_ports(store: Store) -> None:
    async with asyncio.timeout(2 * TIMEOUT_S):
        while len((await PORT_RESERVATIONS.list(store)).readable) > APP_COUNT // 2:
            await asyncio.sleep(10)
    report("sleeping apps have released their ports")


async def check_echoes(websockets: Sequence[ClientConnection]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        for number, websocket in enumerate(websockets):
            await websocket.send(str(number))
        assert [int(await websocket.recv()) for websocket in websockets] == list(range(WEBSOCKET_COUNT))
    report("every WebSocket has echoed")


def check_doctor(sandbox: Sandbox) -> None:
    """The warning is due only on a machine whose memory or descriptors allow few more connections."""
    is_due = 0.8 * connections_max() <= WEBSOCKET_COUNT
    wait_until(
        "the warning is current",
        lambda: ("client connections" in sandbox.try_run("hostd", "doctor").out) == is_due,
        TIMEOUT_S,
    )
    assert "keeps failing" not in sandbox.try_run("hostd", "doctor").out
    sandbox.run("hostd", "stats")


async def exercise(sandbox: Sandbox, site: Path, echo: Path) -> None:
    async with AsyncExitStack() as stack:
        address = f"unix://{sandbox.run_dir}/discovery/discovery.sock"
        store = await stack.enter_async_context(Store(address, timeout_s=TIMEOUT_S))
        report("both apps are deployed")
        apps = await store_sleeping_apps(store)
        await wait_until_asleep(store, apps)
        report(f"{len(apps)} apps are asleep")
        last_host = f"{apps[-1].name}.flynn.test"
        await asyncio.to_thread(
            wait_until, "the last app is routed", lambda: sandbox.http_status(last_host) == 200, TIMEOUT_S
        )
        websockets = await stack.enter_async_context(open_websockets(sandbox))
        await stack.enter_async_context(serving_requests(sandbox))
        report(f"{len(websockets)} WebSockets are open")
        sample = random.Random(0).sample(apps, WAKE_COUNT)
        await wake(sandbox, sample[::2])
        await asyncio.to_thread(push, sandbox, site, "second")
        assert (await asyncio.to_thread(sandbox.curl, "site.flynn.test", "/version.txt")).out == "second"
        await wait_for_released_ports(store)
        await wake(sandbox, sample[1::2])
        await check_echoes(websockets)
        await asyncio.to_thread(check_doctor, sandbox)
        await asyncio.to_thread(push, sandbox, echo, "second")  # This drains the job that has the WebSockets.


@pytest.mark.usefixtures("registered_key")
def test_node_with_9000_websockets_and_3000_sleeping_apps_serves_deploys_and_wakes(sandbox: Sandbox) -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    site, echo = new_app(sandbox, "site", ROOT / "examples/static", "main"), create_echo_app(sandbox)
    for repository in (site, echo):
        push(sandbox, repository, "first")
    try:
        asyncio.run(exercise(sandbox, site, echo))
    finally:
        for app in ("router", "controller", "echo"):
            sandbox.try_run("flynn", "-a", app, "log", "-n", "30")
