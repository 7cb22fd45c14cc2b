"""Run the expensive parts of sign-in outside the event loop, with bounded concurrency.

webauthn, Authlib and zxcvbn take about 35 MiB, which Python never frees. The modules that import them therefore run in
a child process for each call. Arguments and results pass through pipes as JSON. The child inherits no key.
"""

from __future__ import annotations

import asyncio
import os
import pkgutil
import resource
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar, get_type_hints

import msgspec

from discovery.kit.process import run_process
from discovery.wire.errors import ErrorBody, Internal, ServiceError, Unavailable

T = TypeVar("T")
TIMEOUT_S = 25.0
RESULT_MAX_BYTES = 256 * 1024
DATA_MAX_BYTES = 128 * 1024**2
"""The limit for a child's heap, because Authlib reads a provider's whole response."""
CONCURRENCY_MAX = 2
"""The limit for each kind of work, so that a slow identity provider does not delay passwords and passkeys."""
_PACKAGE = "controller.server.auth.signin"
_EXIT_SERVICE_ERROR = 3


class SigninWorkers:
    def __init__(self) -> None:
        self._slots: dict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(CONCURRENCY_MAX))

    async def in_thread(self, function: Callable[..., T], *arguments: str) -> T:
        """Call a function that releases the GIL. Raises `Unavailable` after `TIMEOUT_S`."""
        async with self._slot("thread"):
            return await asyncio.to_thread(function, *arguments)

    async def in_process(self, function: str, into: type[T], **arguments: object) -> T:
        """Call `MODULE:FUNCTION` of this package. Raises its `ServiceError`, or `Unavailable` after `TIMEOUT_S`."""
        environment = {
            name: value
            for name, value in os.environ.items()
            if name.startswith("PYTHON") or name.lower().endswith("_proxy")
        }
        async with self._slot(function.partition(":")[0]):
            process = await run_process(
                *(sys.executable, "-m", __name__, function),
                timeout_s=TIMEOUT_S,
                stdin=msgspec.json.encode(arguments),
                env=environment,
                cwd=Path(__file__).parents[4],  # `-m` imports from the working directory.
            )
        if process.returncode == _EXIT_SERVICE_ERROR:
            raise ServiceError.from_body(msgspec.json.decode(process.stdout, type=ErrorBody))
        if process.returncode:
            raise Internal(f"{function} exited with status {process.returncode}", hint="see `flynn -a controller log`")
        return msgspec.json.decode(process.stdout, type=into)

    @asynccontextmanager
    async def _slot(self, kind: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(TIMEOUT_S), self._slots[kind]:
                yield
        except TimeoutError:
            raise Unavailable(f"the sign-in check did not finish in {TIMEOUT_S:g} s", hint="try again") from None


def main() -> int:
    """Call the function that the command line names, with the arguments on standard input."""
    function = pkgutil.resolve_name(f"{_PACKAGE}.{sys.argv[1]}")
    types = get_type_hints(function)
    arguments = msgspec.json.decode(sys.stdin.buffer.read())
    try:
        result, status = function(**{name: msgspec.convert(value, types[name]) for name, value in arguments.items()}), 0
    except ServiceError as error:
        result, status = error.to_body(), _EXIT_SERVICE_ERROR
    output = msgspec.json.encode(result)
    if len(output) > RESULT_MAX_BYTES:  # It can quote an identity provider.
        sys.exit(f"the result exceeds {RESULT_MAX_BYTES} bytes")
    sys.stdout.buffer.write(output)
    return status


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_DATA, (DATA_MAX_BYTES, DATA_MAX_BYTES))
    sys.exit(main())
