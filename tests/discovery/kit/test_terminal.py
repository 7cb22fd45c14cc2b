"""Tests of the attach client against a real server that runs real programs, with pseudo-terminals and pipes."""

from __future__ import annotations

import asyncio
import fcntl
import os
import pty
import select
import signal
import ssl
import struct
import subprocess
import sys
import termios
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from discovery.kit.terminal import parse_detach_keys, window_size
from discovery.wire.attach import frames
from discovery.wire.errors import Conflict, Invalid, NotFound
from discovery.wire.http import server as http_server
from discovery.wire.http.sync_client import certificate_pin
from discovery.wire.tls.certificates import create_self_signed
from tests.support.sockets import drop_incoming_packets
from tests.support.waiting import wait_until

CLIENT_SCRIPT = """
import sys
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.errors import ServiceError
from discovery.kit.terminal import attach
try:
    tls_options = {"pin": sys.argv[4], "connect_to": "127.0.0.1"} if len(sys.argv) > 4 else {}
    client = SyncHttpClient(sys.argv[1], key="sesame", timeout_s=5, **tls_options)
    sys.exit(attach(client, sys.argv[2], has_tty=sys.argv[3] == "tty", stdin=None if sys.argv[3] == "watch" else 0))
except ServiceError as error:
    print(f"{type(error).__name__}: {error.message}", file=sys.stderr)
    sys.exit(error.exit_code)
"""
SHORT_TIMEOUTS_SCRIPT = """
from discovery.wire import keepalive
from discovery.wire.http import sync_client
keepalive.DEAD_PEER_TIMEOUT_S = 1
sync_client.limit_retransmission = lambda sock: keepalive.limit_retransmission(sock, 1)
"""
TIMEOUT_S = 20.0
UVICORN_CLOSE_TIMEOUT_S = 10.0


class AttachTestServer:
    """Serves attach requests by running programs, and records the client's frames and headers."""

    def __init__(self) -> None:
        self.frames: list[frames.Frame] = []
        self.headers: Mapping[str, str] = {}
        self.processes: list[asyncio.subprocess.Process] = []

    def kill_programs(self) -> None:
        """Kill the programs that still run. The thread that reads their terminal would keep pytest from exiting."""
        for process in self.processes:
            if process.returncode is None:
                with suppress(FileNotFoundError, ProcessLookupError):
                    os.killpg(_process_group(process.pid), signal.SIGKILL)

    async def run(self, ctx: http_server.RequestContext) -> Any:
        """Run the `sh` query parameter with `sh -c` and relay attach frames. Use a pty if `tty` is set, else pipes."""
        self.headers = ctx.raw.headers
        has_tty = ctx.query_flag("tty")
        async with http_server.open_websocket(ctx) as websocket:
            if has_tty:
                master_fd, slave_fd = pty.openpty()
                stdin = stdout = stderr = slave_fd
            else:
                stdin = stdout = stderr = subprocess.PIPE
            process = await asyncio.create_subprocess_exec(
                "setsid", "-w", *(["-c"] if has_tty else []), "sh", "-c", ctx.query["sh"],
                stdin=stdin, stdout=stdout, stderr=stderr,
            )  # fmt: skip
            self.processes.append(process)
            async with asyncio.TaskGroup() as group:
                if has_tty:
                    os.close(slave_fd)
                    pumps = [group.create_task(self._pump_pty(master_fd, websocket))]
                else:
                    master_fd = -1
                    assert process.stdout is not None
                    assert process.stderr is not None
                    pumps = [
                        group.create_task(self._pump(process.stdout, frames.STDOUT, websocket)),
                        group.create_task(self._pump(process.stderr, frames.STDERR, websocket)),
                    ]
                reader_task = group.create_task(self._read(websocket, process, master_fd))
                await asyncio.wait(pumps)
                status = await process.wait()
                status = 128 - status if status < 0 else status
                reader_task.cancel()
                await websocket.send_bytes(frames.encode(frames.ExitFrame(status)))
        return http_server.RESPONSE_SENT

    async def _pump(self, reader: asyncio.StreamReader, stream: int, websocket: Any) -> None:
        while data := await reader.read(32768):
            await websocket.send_bytes(frames.encode(frames.DataFrame(stream, data)))

    async def _pump_pty(self, master_fd: int, websocket: Any) -> None:
        while True:
            try:
                data = await asyncio.to_thread(os.read, master_fd, 4096)
            except OSError:
                return
            await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDOUT, data)))

    async def _read(self, websocket: Any, process: asyncio.subprocess.Process, master_fd: int) -> None:
        async for frame in http_server.iter_frames(websocket):
            self.frames.append(frame)
            match frame:
                case frames.DataFrame(_, payload) if master_fd >= 0:
                    os.write(master_fd, payload)
                case frames.DataFrame(_, payload):
                    assert process.stdin is not None
                    if payload:
                        process.stdin.write(payload)
                        await process.stdin.drain()
                    else:
                        process.stdin.close()
                case frames.ResizeFrame(rows, columns) if master_fd >= 0:
                    fcntl.ioctl(master_fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
                case frames.SignalFrame(number):
                    os.killpg(_process_group(process.pid), number)

    async def refuse(self, ctx: http_server.RequestContext) -> Any:
        raise NotFound("no such job", hint="flynn ps")

    async def fail(self, ctx: http_server.RequestContext) -> Any:
        async with http_server.open_websocket(ctx):
            raise Conflict("the job has exited")

    async def hang_up(self, ctx: http_server.RequestContext) -> Any:
        async with http_server.open_websocket(ctx) as websocket:
            await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDOUT, b"half")))
        return http_server.RESPONSE_SENT

    async def exit_immediately(self, ctx: http_server.RequestContext) -> Any:
        async with http_server.open_websocket(ctx) as websocket:
            for _ in range(ctx.query_int("frames", 1)):
                await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDOUT, b"x" * 65536)))
            await websocket.send_bytes(frames.encode(frames.ExitFrame(7)))
        return http_server.RESPONSE_SENT

    async def lose_power(self, ctx: http_server.RequestContext) -> Any:
        async with http_server.open_websocket(ctx) as websocket:
            await websocket.receive()
            drop_incoming_packets(ctx.transport.get_extra_info("socket"))
            async for _ in http_server.iter_messages(websocket):
                pass
        return http_server.RESPONSE_SENT


def _process_group(pid: int) -> int:
    """Return the program's process group. `setsid -w` either executed the program or forked it."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return int(children[0]) if children and os.getpgid(int(children[0])) == int(children[0]) else pid


@contextmanager
def serving(
    listen: Callable[[http_server.Application], AbstractAsyncContextManager[Any]],
) -> Iterator[AttachTestServer]:
    """Run a server in its own thread."""
    attach_server = AttachTestServer()
    ready, stop = threading.Event(), asyncio.Event()
    loop = asyncio.new_event_loop()

    async def main() -> None:
        handlers = {
            "run": attach_server.run,
            "refuse": attach_server.refuse,
            "fail": attach_server.fail,
            "hang": attach_server.hang_up,
            "instant": attach_server.exit_immediately,
            "dead": attach_server.lose_power,
        }
        endpoints = [
            http_server.Endpoint(method="GET", path=f"/{name}", handler=handler, summary=name, kind="websocket")
            for name, handler in handlers.items()
        ]
        async with listen(http_server.application("test", "1", endpoints)):
            ready.set()
            await stop.wait()
            attach_server.kill_programs()

    thread = threading.Thread(target=loop.run_until_complete, args=(main(),))
    thread.start()
    try:
        assert ready.wait(TIMEOUT_S)
        yield attach_server
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(TIMEOUT_S)
        loop.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[tuple[AttachTestServer, str]]:
    """Run a server on a Unix socket, and yield it with its address."""
    path = tmp_path / "s.sock"
    with serving(lambda app: http_server.listen_unix(app, path)) as attach_server:
        yield attach_server, f"unix://{path}"


def self_signed_context(directory: Path) -> tuple[ssl.SSLContext, str]:
    """Create a self-signed certificate, and return a server context and the certificate's pin."""
    pair = create_self_signed("controller.example.test")
    (directory / "c.pem").write_bytes(pair.certificate_pem)
    (directory / "k.pem").write_bytes(pair.key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "c.pem", directory / "k.pem")
    return context, certificate_pin(ssl.PEM_cert_to_DER_cert(pair.certificate_pem.decode()))


@pytest.fixture
def tls_server(tmp_path: Path) -> Iterator[tuple[str, str]]:
    """Run a TLS server, and yield its pin and a URL whose host is not in DNS."""
    context, pin = self_signed_context(tmp_path)
    bound_ports: list[int] = []

    @asynccontextmanager
    async def listen(app: http_server.Application) -> AsyncIterator[None]:
        async with http_server.listen_tcp(app, "127.0.0.1", 0, context=lambda: context) as bound_port:
            bound_ports.append(bound_port)
            yield

    with serving(listen):
        yield f"https://controller.example.test:{bound_ports[0]}", pin


def client_command(address: str, path: str, mode: str = "pipe", *, prelude: str = "") -> list[str]:
    return [sys.executable, "-c", prelude + CLIENT_SCRIPT, address, path, mode]


def run_path(script: str, **query: str) -> str:
    return "/run?" + urlencode({"sh": script, **query})


def run_piped(address: str, script: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        client_command(address, run_path(script)), input=stdin, capture_output=True, timeout=TIMEOUT_S, check=False
    )


class ClientTerminal:
    """Runs the client on a pseudo-terminal and simulates the user."""

    def __init__(self, command: list[str], rows: int = 31, columns: int = 101) -> None:
        self.output = b""
        self.pid, self.master_fd = pty.fork()
        if self.pid == 0:
            os.execv(command[0], command)
        self.resize(rows, columns)

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self.master_fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def type(self, text: bytes) -> None:
        os.write(self.master_fd, text)

    def read_until(self, expected: bytes) -> bytes:
        """Read until `expected` appears, and return all output since the previous call."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while expected not in self.output:
            assert time.monotonic() < deadline_s, (expected, self.output)
            if select.select([self.master_fd], [], [], 0.1)[0]:
                try:
                    self.output += os.read(self.master_fd, 65536)
                except OSError:
                    assert expected in self.output, (expected, self.output)
        output, self.output = self.output, b""
        return output

    def mode(self) -> list[Any]:
        return termios.tcgetattr(self.master_fd)

    def wait(self) -> int:
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                return os.waitstatus_to_exitcode(status)
            assert time.monotonic() < deadline_s, self.output
            if select.select([self.master_fd], [], [], 0.05)[0]:
                try:
                    self.output += os.read(self.master_fd, 65536)
                except OSError:
                    time.sleep(0.01)

    def close(self) -> None:
        os.close(self.master_fd)
        try:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
        except (ProcessLookupError, ChildProcessError):
            pass


@pytest.fixture
def start_terminal() -> Iterator[Callable[[list[str]], ClientTerminal]]:
    with ExitStack() as stack:

        def start(command: list[str]) -> ClientTerminal:
            terminal = ClientTerminal(command)
            stack.callback(terminal.close)
            return terminal

        yield start


def test_exit_status_and_both_streams_arrive(server: tuple[AttachTestServer, str]) -> None:
    result = run_piped(server[1], "echo out; echo err >&2; exit 42")
    assert (result.returncode, result.stdout, result.stderr) == (42, b"out\n", b"err\n")
    assert server[0].headers["Authorization"].startswith("Basic ")


def test_stdin_and_its_eof_are_forwarded(server: tuple[AttachTestServer, str]) -> None:
    payload = os.urandom(3_000_000)
    result = run_piped(server[1], "cat", payload)
    assert result.returncode == 0
    assert result.stdout == payload


def test_attach_relays_data_over_tls_with_a_pin_and_an_explicit_address(tls_server: tuple[str, str]) -> None:
    address, pin = tls_server
    payload = os.urandom(3_000_000)
    command = [*client_command(address, run_path("cat; exit 4")), pin]
    result = subprocess.run(command, input=payload, capture_output=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, result.stderr) == (4, b"")
    assert result.stdout == payload


def test_job_that_does_not_read_its_stdin_causes_no_dead_peer_timeout(tls_server: tuple[str, str]) -> None:
    address, pin = tls_server
    command = [*client_command(address, run_path("sleep 4; wc -c"), prelude=SHORT_TIMEOUTS_SCRIPT), pin]
    result = subprocess.run(command, input=bytes(20_000_000), capture_output=True, timeout=3 * TIMEOUT_S, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, b"20000000\n", b"")


@pytest.mark.needs_root
def test_dead_server_is_detected_during_an_upload(tls_server: tuple[str, str]) -> None:
    address, pin = tls_server
    command = [*client_command(address, "/dead", prelude=SHORT_TIMEOUTS_SCRIPT), pin]
    result = subprocess.run(command, input=bytes(20_000_000), capture_output=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, b"connection lost" in result.stderr) == (69, True)


def test_slow_client_receives_all_output_of_a_job_that_left_its_stdin_unread(tls_server: tuple[str, str]) -> None:
    address, pin = tls_server
    command = [*client_command(address, "/instant?frames=16"), pin]
    with (
        Path("/dev/zero").open("rb") as stdin,
        subprocess.Popen(command, stdin=stdin, stdout=subprocess.PIPE) as process,
    ):
        assert process.stdout is not None
        assert select.select([process.stdout], [], [], TIMEOUT_S)[0]
        time.sleep(UVICORN_CLOSE_TIMEOUT_S + 1)
        output, _ = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, len(output)) == (7, 16 * 65536)


def test_time_blocked_on_stdout_does_not_count_toward_the_read_timeout(server: tuple[AttachTestServer, str]) -> None:
    prelude = "from discovery.kit import terminal; terminal.READ_TIMEOUT_S = 1.5; terminal.CONSECUTIVE_READS_MAX = 1"
    command = client_command(server[1], "/instant?frames=16", "watch", prelude=prelude)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert select.select([process.stdout], [], [], TIMEOUT_S)[0]
        time.sleep(2.5)
        output, _ = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, len(output)) == (7, 16 * 65536)


def test_wrong_pin_is_rejected(tls_server: tuple[str, str]) -> None:
    command = [*client_command(tls_server[0], run_path("echo no")), "Hey8twCAAZtTJBc8QO7zyOhh+EOMRU6MHdAv5Sb32og="]
    result = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, result.stdout) == (77, b"")


def test_job_killed_by_a_signal_exits_with_128_plus_its_number(server: tuple[AttachTestServer, str]) -> None:
    assert run_piped(server[1], "kill -9 $$").returncode in (137, 265 & 0xFF)


def test_error_before_the_upgrade_keeps_its_class(server: tuple[AttachTestServer, str]) -> None:
    result = subprocess.run(client_command(server[1], "/refuse"), capture_output=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, result.stderr) == (NotFound.exit_code, b"NotFound: no such job\n")


def test_error_frame_keeps_its_class(server: tuple[AttachTestServer, str]) -> None:
    result = subprocess.run(client_command(server[1], "/fail"), capture_output=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, result.stderr) == (Conflict.exit_code, b"Conflict: the job has exited\n")


def test_connection_closed_without_an_exit_status_is_reported_as_unavailable(
    server: tuple[AttachTestServer, str],
) -> None:
    result = subprocess.run(client_command(server[1], "/hang"), capture_output=True, timeout=TIMEOUT_S, check=False)
    assert result.returncode == 69
    assert result.stdout == b"half"


def test_missing_server_is_reported_as_unavailable(tmp_path: Path) -> None:
    result = subprocess.run(
        client_command(f"unix://{tmp_path}/no", "/x"), capture_output=True, timeout=TIMEOUT_S, check=False
    )
    assert result.returncode == 69


def test_output_that_arrives_with_the_handshake_is_not_lost(server: tuple[AttachTestServer, str]) -> None:
    for _ in range(5):
        result = subprocess.run(
            client_command(server[1], "/instant"), capture_output=True, timeout=TIMEOUT_S, check=False
        )
        assert (result.returncode, len(result.stdout)) == (7, 65536)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
def test_signals_are_forwarded(server: tuple[AttachTestServer, str], number: signal.Signals) -> None:
    script = f"trap 'echo got; exit 9' {number.value}; echo ready; while :; do sleep 0.05; done"
    process = subprocess.Popen(
        client_command(server[1], run_path(script)), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(number)
        assert process.stdout.readline() == b"got\n"
        assert process.wait(TIMEOUT_S) == 9


def test_three_interrupts_exit_even_if_the_job_ignores_them(server: tuple[AttachTestServer, str]) -> None:
    script = "trap '' INT; echo ready; while :; do sleep 0.05; done"
    process = subprocess.Popen(
        client_command(server[1], run_path(script)), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        for count in range(1, 4):
            process.send_signal(signal.SIGINT)
            if count < 3:
                wait_until("the signal is received", lambda: server[0].frames.count(frames.SignalFrame(2)) >= count)  # noqa: B023
        assert process.wait(TIMEOUT_S) == 130


def test_closed_stdout_sends_sighup_to_the_job(server: tuple[AttachTestServer, str]) -> None:
    process = subprocess.Popen(
        client_command(server[1], run_path("exec yes")), stdout=subprocess.PIPE, stdin=subprocess.DEVNULL
    )
    with process:
        assert process.stdout is not None
        process.stdout.read(10)
        process.stdout.close()
        assert process.wait(TIMEOUT_S) == 128 + signal.SIGHUP


def test_output_only_attach_leaves_stdin_open(server: tuple[AttachTestServer, str]) -> None:
    script = "echo ready; read line; echo closed; exit 3"
    process = subprocess.Popen(
        client_command(server[1], run_path(script), "watch"), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        assert frames.DataFrame(frames.STDIN, b"") not in server[0].frames
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) in (15, 143)


def test_terminal_forwards_input_and_restores_its_mode(
    server: tuple[AttachTestServer, str], start_terminal: Callable[[list[str]], ClientTerminal]
) -> None:
    script = "stty size; trap 'echo interrupted' INT; read line; echo line=$line; exit 5"
    terminal = start_terminal(client_command(server[1], run_path(script, tty="1"), "tty"))
    before = terminal.mode()
    wait_until(
        "the window size is received", lambda: any(isinstance(frame, frames.ResizeFrame) for frame in server[0].frames)
    )
    terminal.type(b"hello\r")
    terminal.read_until(b"line=hello")
    assert terminal.wait() == 5
    assert terminal.mode() == before


def test_control_c_reaches_the_job_as_input(
    server: tuple[AttachTestServer, str], start_terminal: Callable[[list[str]], ClientTerminal]
) -> None:
    script = "trap 'echo interrupted; exit 6' INT; echo ready; while :; do sleep 0.05; done"
    terminal = start_terminal(client_command(server[1], run_path(script, tty="1"), "tty"))
    terminal.read_until(b"ready\r\n")
    terminal.type(b"\x03")
    terminal.read_until(b"interrupted")
    assert terminal.wait() == 6
    assert not any(isinstance(frame, frames.SignalFrame) for frame in server[0].frames)


def test_control_c_stops_a_job_that_floods_the_terminal(
    server: tuple[AttachTestServer, str], start_terminal: Callable[[list[str]], ClientTerminal]
) -> None:
    terminal = start_terminal(
        client_command(server[1], run_path("trap 'echo; echo stopped; exit 8' INT; yes; :", tty="1"), "tty")
    )
    terminal.read_until(b"y\r\ny")
    terminal.type(b"\x03")
    assert terminal.wait() == 8


def test_resize_reaches_the_job(
    server: tuple[AttachTestServer, str], start_terminal: Callable[[list[str]], ClientTerminal]
) -> None:
    script = "trap 'stty size' WINCH; echo ready; while :; do read line && exit 0; done"
    terminal = start_terminal(client_command(server[1], run_path(script, tty="1"), "tty"))
    terminal.read_until(b"ready\r\n")
    terminal.resize(40, 120)
    terminal.read_until(b"40 120")
    assert frames.ResizeFrame(40, 120) in server[0].frames
    terminal.type(b"x\r")
    assert terminal.wait() == 0


def test_lost_connection_restores_the_terminal_mode(
    server: tuple[AttachTestServer, str], start_terminal: Callable[[list[str]], ClientTerminal]
) -> None:
    terminal = start_terminal(client_command(server[1], "/hang", "tty"))
    before = terminal.mode()
    assert terminal.wait() == 69
    assert terminal.mode() == before


def test_closed_terminal_sends_sighup_to_the_job(
    server: tuple[AttachTestServer, str], start_terminal: Callable[[list[str]], ClientTerminal]
) -> None:
    terminal = start_terminal(
        client_command(server[1], run_path("echo ready; while :; do sleep 0.05; done", tty="1"), "tty")
    )
    terminal.read_until(b"ready\r\n")
    os.kill(terminal.pid, signal.SIGHUP)
    assert terminal.wait() == 129
    assert frames.SignalFrame(signal.SIGHUP) in server[0].frames


def test_detach_keys_are_control_or_single_ascii_characters() -> None:
    assert [parse_detach_keys(text) for text in ("", "ctrl-p,q,ctrl-]")] == [b"", b"\x10q\x1d"]
    for text in ("ab", "é", "ctrl-1", "ctrl-pq", "a,"):
        with pytest.raises(Invalid):
            parse_detach_keys(text)


def test_unknown_window_size_is_24_by_80() -> None:
    with ExitStack() as stack:
        descriptors = pty.openpty()
        for descriptor in descriptors:
            stack.callback(os.close, descriptor)
        assert window_size(descriptors[1]) == window_size(-1) == (24, 80)
