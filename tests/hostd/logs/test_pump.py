"""Output reaches the log and subscribers, and input reaches stdin, complete and in order."""

from __future__ import annotations

import asyncio
import os
import pty
from pathlib import Path

import pytest

from hostd.errors import JobNotRunning
from hostd.logs import pump
from hostd.logs.pump import InputPump, OutputPump
from hostd.logs.reader import LogReader, raw_chunks
from hostd.logs.writer import JobLog
from hostd.runtime.spawner.messages import SpawnedProcess
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until

TIMEOUT_S = 10.0 * TIMEOUT_MULTIPLIER


def logged_lines(log: JobLog) -> list[tuple[int, str]]:
    reader = LogReader(log.directory, "j", {})
    lines = [(line.stream, line.text) for line in reader.iterate()]
    reader.close()
    return lines


async def test_output_goes_to_the_log_and_ends_with_the_pipes(tmp_path: Path) -> None:
    (out_read, out_write), (err_read, err_write) = os.pipe(), os.pipe()
    log = JobLog(tmp_path / "j")
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read, stderr_fd=err_read), log)
    os.write(out_write, b"one\ntwo")
    os.write(err_write, b"oops\n")
    os.close(out_write)
    os.close(err_write)
    async with asyncio.timeout(TIMEOUT_S):
        await output.finished.wait()
    assert sorted(logged_lines(log)) == [(1, "one"), (1, "two"), (2, "oops")]
    log.end()


async def test_line_that_is_redrawn_with_carriage_returns_becomes_visible(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pump, "PROGRESS_LINE_DELAY_S", 0.01)
    (out_read, out_write), (err_read, err_write) = os.pipe(), os.pipe()
    log = JobLog(tmp_path / "j")
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read, stderr_fd=err_read), log)
    os.write(out_write, b"one\r\nunfini")
    await async_wait_until("the first line is logged", lambda: logged_lines(log))
    os.write(err_write, b"\r10%")
    await async_wait_until("the progress is visible", lambda: (2, "\r10%") in logged_lines(log))
    os.write(out_write, b"shed\n")
    os.close(out_write)
    os.close(err_write)
    await asyncio.wait_for(output.finished.wait(), TIMEOUT_S)
    assert logged_lines(log) == [(1, "one"), (2, "\r10%"), (1, "unfinished")]
    assert b"".join(data for stream, data in raw_chunks(log.directory, log.position) if stream == 2) == b"\r10%"
    log.end()


async def test_silent_job_creates_no_log_files(tmp_path: Path) -> None:
    out_read, out_write = os.pipe()
    log = JobLog(tmp_path / "j")
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read), log)
    os.close(out_write)
    async with asyncio.timeout(TIMEOUT_S):
        await output.finished.wait()
    log.end()
    assert not (tmp_path / "j").exists()


async def test_final_output_without_a_newline_is_read_from_a_closed_pipe(tmp_path: Path) -> None:
    out_read, out_write = os.pipe()
    os.write(out_write, b"x")
    os.close(out_write)
    log = JobLog(tmp_path / "j")
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read), log)
    async with asyncio.timeout(TIMEOUT_S):
        await output.finished.wait()
    assert logged_lines(log) == [(1, "x")]
    log.end()


async def test_slow_subscriber_applies_backpressure_and_loses_nothing(tmp_path: Path) -> None:
    out_read, out_write = os.pipe()
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read), None)
    block, block_count = b"x" * 65536, 200

    def print_all() -> None:
        for _ in range(block_count):
            os.write(out_write, block)
        os.close(out_write)

    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        with output.subscribe() as subscriber:
            group.create_task(asyncio.to_thread(print_all))
            for _ in range(50):  # Do not read. The queue must stay bounded.
                await asyncio.sleep(0.002)
            assert subscriber.queued_bytes < 6 * 1024 * 1024
            received_bytes = 0
            async for _, data in subscriber:
                received_bytes += len(data)
    assert received_bytes == block_count * len(block)


async def test_unsubscribing_unblocks_the_job(tmp_path: Path) -> None:
    out_read, out_write = os.pipe()
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read), None)

    def print_all() -> None:
        for _ in range(200):
            os.write(out_write, b"x" * 65536)
        os.close(out_write)

    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        with output.subscribe():
            group.create_task(asyncio.to_thread(print_all))
            await asyncio.sleep(0.05)
        await output.finished.wait()


async def test_ended_job_is_fully_logged_despite_a_stalled_subscriber(tmp_path: Path) -> None:
    out_read, out_write = os.pipe()
    log = JobLog(tmp_path / "j")
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read), log)
    with output.subscribe() as subscriber:
        subscriber.queued_bytes = 2**30  # a client that has stopped reading
        os.write(out_write, b"one\n")
        await async_wait_until("the first line is logged", lambda: logged_lines(log))
        os.write(out_write, b"two\n")
        os.close(out_write)
        assert not output.finished.is_set()
        output.finish()
        async with asyncio.timeout(TIMEOUT_S):
            await output.finished.wait()
    assert logged_lines(log) == [(1, "one"), (1, "two")]
    log.end()


async def test_close_leaves_unread_output_in_the_pipe() -> None:
    out_read, out_write = os.pipe()
    spawner_fd = os.dup(out_read)  # as the spawner does
    output = OutputPump(SpawnedProcess(1, stdout_fd=out_read), None)
    output.close()
    os.write(out_write, b"later")
    assert os.read(spawner_fd, 10) == b"later"
    for fd in (out_write, spawner_fd):
        os.close(fd)


async def test_stdin_is_written_completely_to_a_slow_reader() -> None:
    in_read, in_write = os.pipe()
    stdin = InputPump(SpawnedProcess(1, stdin_fd=in_write))
    data = os.urandom(300_000)

    def read_all() -> bytes:
        received = b""
        while chunk := os.read(in_read, 4096):
            received += chunk
        return received

    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        read_task = group.create_task(asyncio.to_thread(read_all))
        await stdin.write(data)
        assert await stdin.end() is True
    assert read_task.result() == data
    with pytest.raises(JobNotRunning):
        await stdin.write(b"more")
    os.close(in_read)


async def test_input_is_discarded_after_the_job_closes_stdin() -> None:
    in_read, in_write = os.pipe()
    stdin = InputPump(SpawnedProcess(1, stdin_fd=in_write))
    os.close(in_read)
    async with asyncio.timeout(TIMEOUT_S):
        await stdin.write(b"discarded")
    stdin.close()


async def test_terminal_carries_input_and_output_and_can_be_resized() -> None:
    master_fd, slave_fd = pty.openpty()
    fds = SpawnedProcess(1, pty_fd=master_fd)
    output, stdin = OutputPump(fds, None), InputPump(fds)
    stdin.resize(30, 100)
    assert os.get_terminal_size(slave_fd) == (100, 30)
    async with asyncio.timeout(TIMEOUT_S):
        with output.subscribe() as subscriber:
            await stdin.write(b"hi\n")
            assert os.read(slave_fd, 10) == b"hi\n"
            os.write(slave_fd, b"out\n")
            os.close(slave_fd)
            received = b"".join([data async for _, data in subscriber])
        await output.finished.wait()
    assert received == b"hi\r\nout\r\n"
    stdin.close()


@pytest.mark.parametrize("has_tty", [False, True])
async def test_pumps_name_their_descriptors_and_end_subscribers_on_close(has_tty: bool) -> None:
    pairs = {"pty": pty.openpty()} if has_tty else {"stdout": os.pipe(), "stderr": os.pipe(), "stdin": os.pipe()[::-1]}
    fds = {name: fd for name, (fd, _) in pairs.items()}
    process = SpawnedProcess(1, **{f"{name}_fd": fd for name, fd in fds.items()})
    output, stdin = OutputPump(process, None), InputPump(process)
    assert output.fds() | stdin.fds() == process.stream_fds() == fds
    assert [await stdin.end(), await stdin.end(), stdin.is_open] == [not has_tty, False, has_tty]
    async with asyncio.timeout(TIMEOUT_S):
        with output.subscribe() as early:
            output.close()
            assert [item async for item in early] == []
        with output.subscribe() as late:
            assert [item async for item in late] == []
    stdin.close()
    assert output.fds() | stdin.fds() == {}
    for _, job_fd in pairs.values():
        os.close(job_fd)


@pytest.mark.usefixtures("stand_in")  # for virtual time
async def test_slowest_of_several_subscribers_pauses_the_output() -> None:
    read_fd, write_fd = os.pipe()
    output = OutputPump(SpawnedProcess(1, stdout_fd=read_fd), None)
    with output.subscribe() as fast:
        with output.subscribe() as slow:
            slow.put(1, bytes(8 * 2**20))
            for data in (b"a", b"b"):
                os.write(write_fd, data)
                output.resume()
                await asyncio.sleep(1)
            assert fast.queued_bytes == 1
        os.close(write_fd)
        assert [item async for item in fast] == [(1, b"a"), (1, b"b"), (1, b"")]
