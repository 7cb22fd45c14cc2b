"""The backup store, with asyncssh as the client."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import shutil
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import asyncssh
import pytest
from msgspec.structs import replace

from controller.appliances.providers import backup_store
from controller.model.errors import EngineFailed
from controller.model.resources import Login
from discovery.client import Store
from hostd.types.limits import MIB
from tests.controller.appliances.providers.backup_store_support import (
    DATABASE_ONE,
    DATABASE_TWO,
    RunningBackupStore,
    write,
)
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.support.waiting import async_wait_until


async def test_store_starts_although_a_repository_cannot_be_created(tmp_path: Path, raw_store: Store) -> None:
    server = RunningBackupStore(tmp_path, raw_store)
    (tmp_path / DATABASE_TWO.name).symlink_to("missing")  # mkdir fails, as on a full volume
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(server.provider.serve(server.member))
        await async_wait_until("the store listens", lambda: server.member.role == "primary")
        async with server.sftp() as sftp:
            await write(sftp, "file")
        task.cancel()


async def test_port_is_released_if_the_store_stops_before_it_serves(
    tmp_path: Path, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    listeners: asyncio.Queue[socket.socket] = asyncio.Queue()

    async def prepare_forever(*, sock: socket.socket, **_options: object) -> None:
        listeners.put_nowait(sock)
        await asyncio.Event().wait()

    monkeypatch.setattr(asyncssh, "listen", prepare_forever)
    server = RunningBackupStore(tmp_path, raw_store)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(server.provider.serve(server.member))
        listener = await listeners.get()
        task.cancel()
    with listener:
        assert listener.fileno() == -1, "the socket is still open"


async def test_event_loop_forgets_the_socket_if_the_store_stops_as_it_starts_to_accept(
    tmp_path: Path, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop would never poll the next socket that gets the descriptor of a closed one that is still registered."""
    loop = asyncio.get_running_loop()
    create_server = loop.create_server
    listener_fds = []

    async def stop_and_create_server(*arguments: Any, sock: socket.socket, **options: Any) -> asyncio.Server:
        listener_fds.append(sock.fileno())
        task.cancel()  # This takes effect when `create_server` first waits, after it has registered the socket.
        await create_server(*arguments, sock=sock, **options)
        raise AssertionError("the store was not stopped while it created its server")

    monkeypatch.setattr(loop, "create_server", stop_and_create_server)
    server = RunningBackupStore(tmp_path, raw_store)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(server.provider.serve(server.member))
    assert not loop.remove_reader(listener_fds[0]), "the closed socket is still registered"


async def test_client_is_confined_to_its_directory(server: RunningBackupStore) -> None:
    secret = server.directory / "two" / "secret"
    secret.write_text("secret")
    async with server.sftp() as sftp:
        for path in ("../two/secret", "/../two/secret", "//../two/secret", str(secret), f"/{secret}"):
            with pytest.raises(asyncssh.SFTPNoSuchFile):
                await sftp.open(path)
        await write(sftp, "/../file")
        await sftp.rename("file", "../../renamed")
        for link in (sftp.symlink, sftp.link):
            with pytest.raises(asyncssh.SFTPOpUnsupported):
                await link("renamed", "link")
        await sftp.chmod("/", 0)
    assert sorted(os.listdir(server.directory)) == [".complete", "one", "two"]
    assert os.listdir(server.directory / "one") == ["renamed"]
    assert (server.directory / "one").stat().st_mode & 0o777 == 0o700


async def test_only_sftp_is_offered(server: RunningBackupStore) -> None:
    async with server.connect() as connection:
        for request in (
            lambda: connection.run("id"),
            connection.create_process,
            lambda: connection.open_connection("127.0.0.1", server.port),
            lambda: connection.open_unix_connection("/run/socket"),
            lambda: connection.forward_remote_port("", 0, "127.0.0.1", 1),
        ):
            with pytest.raises((asyncssh.ChannelOpenError, asyncssh.ChannelListenError)):
                await request()


async def test_key_authenticates_only_for_its_own_repository(server: RunningBackupStore) -> None:
    for username in ("two", "..", "unknown"):
        with pytest.raises(asyncssh.PermissionDenied):
            await server.connect(Login(username, DATABASE_ONE.logins[0].password))
    with pytest.raises(EngineFailed):
        await server.apply(replace(DATABASE_ONE, name="..", state="deleted"))


async def test_disabled_repository_keeps_data_and_deleted_one_does_not(server: RunningBackupStore) -> None:
    async with server.connect() as connection, server.connect(DATABASE_TWO.logins[0]) as other:
        await write(await connection.start_sftp_client(), "file")
        await server.apply(replace(DATABASE_ONE, state="disabled"))
        await asyncio.wait_for(connection.wait_closed(), 10)
        await write(await other.start_sftp_client(), "file")
    with pytest.raises(asyncssh.PermissionDenied):
        await server.connect()
    await server.apply(DATABASE_ONE)
    async with server.sftp() as sftp:
        assert await sftp.exists("file")
    for _ in range(2):
        await server.apply(replace(DATABASE_ONE, state="deleted"))
    assert sorted(os.listdir(server.directory)) == [".complete", "two"]


async def test_changes_are_synced_before_the_reply(server: RunningBackupStore, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(Path(f"/proc/self/fd/{fd}").readlink().name))
    async with server.sftp() as sftp:
        await sftp.mkdir("dir")
        assert synced == ["one"]
        await write(sftp, "dir/file")
        assert synced[1:] == ["file", "dir"]
        await sftp.rename("dir/file", "file")
        assert sorted(synced[3:]) == ["dir", "one"]


async def test_short_write_is_an_error(server: RunningBackupStore) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    limit_bytes = 2**30  # above the size of any log file that pytest writes meanwhile
    async with server.sftp() as sftp, sftp.open("file", "wb") as file:
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit_bytes, limits[1]))
        try:
            with pytest.raises(asyncssh.SFTPFailure, match="File too large"):
                await file.write(b"data", limit_bytes - 2)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        await sftp.remove("file")


async def test_nearly_full_store_refuses_data_only_from_a_repository_above_its_share(
    server: RunningBackupStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = shutil.disk_usage(server.directory)
    monkeypatch.setattr(backup_store, "SHARED_FRACTION", 1.0)
    async with server.sftp() as sftp, server.connect(DATABASE_TWO.logins[0]) as other:
        await sftp.mkdir("/data")
        for path in ("/data/large", "/data/second"):
            await write(sftp, path, os.urandom(MIB))
        monkeypatch.setattr(backup_store, "SHARED_FRACTION", 3 * MIB / (volume.used + volume.free))
        for path in ("/data/new", "/pgbackrest/archive/main/17-1/segment", "/locks/../data/new"):
            with pytest.raises(asyncssh.SFTPFailure, match="exceeds its share"):
                await write(sftp, path)
        await write(await other.start_sftp_client(), "file")
        for path in ("/locks/id", "/index/id", "/pgbackrest/backup/main/backup.info.copy"):
            await sftp.makedirs(path.rpartition("/")[0])
            await write(sftp, path)
        async with sftp.open("/data/large", "rb") as file:
            assert await file.read(1)
        await sftp.remove("/data/large")
        await write(sftp, "/data/new")


async def test_idle_connections_cannot_lock_clients_out(
    server: RunningBackupStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_store, "UNAUTHENTICATED_CONNS_MAX", 2)
    idle = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(2)]
    async with server.sftp() as sftp:
        await write(sftp, "file")
    await asyncio.wait_for(idle[0][0].read(), 10)
    for _, writer in idle:
        writer.close()


async def test_files_are_private_and_replaced_atomically_but_never_resized(server: RunningBackupStore) -> None:
    async with server.sftp() as sftp:
        await sftp.mkdir("dir", asyncssh.SFTPAttrs(permissions=0))
        await write(sftp, "old")
        async with sftp.open("new", "w+b", asyncssh.SFTPAttrs(permissions=0o777)) as file:
            await file.write(b"abcdef")
            await file.write(b"X", 3)
            await file.chmod(0)
            data: bytes = await file.read(3, 2)
            assert data == b"cXe"
            with pytest.raises(asyncssh.SFTPOpUnsupported):
                await file.truncate(0)
        await sftp.posix_rename("new", "old")
        with pytest.raises(asyncssh.SFTPOpUnsupported):
            await sftp.truncate("old", 0)
    directory = server.directory / "one"
    assert {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()} == {"dir": 0o700, "old": 0o600}
    assert (directory / "old").read_bytes() == b"abcXef"


async def test_share_applies_from_four_fifths_and_counts_only_active_repositories(
    server: RunningBackupStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = SimpleNamespace(used=1_599_999, free=400_001)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: volume)
    async with server.sftp() as sftp:
        await write(sftp, "large", os.urandom(MIB))
        await write(sftp, "file")
        volume.used, volume.free = 1_600_000, 400_000
        with pytest.raises(asyncssh.SFTPFailure, match="no space left on device"):
            await write(sftp, "file")
        await server.apply(replace(DATABASE_TWO, state="disabled"))
        await write(sftp, "file")


async def test_new_repository_and_removals_are_synced_and_pending_logins_close_no_session(
    server: RunningBackupStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: set[Path] = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(Path(f"/proc/self/fd/{fd}").readlink()))
    monkeypatch.setattr(backup_store, "UNAUTHENTICATED_CONNS_MAX", 1)
    (server.directory / "one/file").touch()
    async with server.sftp() as sftp:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        with contextlib.closing(writer):
            await reader.readline()
            await server.apply(replace(DATABASE_TWO, name="three"))
            await sftp.remove("file")
            assert len(server.provider.connections) == 2
    assert synced == {server.directory, server.directory / "one"}
    await async_wait_until("closed connections are dropped", lambda: not server.provider.connections)
