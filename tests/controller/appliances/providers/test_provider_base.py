"""The helpers that all database providers share."""

from __future__ import annotations

import asyncio

import pytest

from controller.appliances.providers.base import pipe_between
from controller.model.errors import EngineFailed


async def test_failure_at_one_end_of_a_pipe_is_raised_unwrapped() -> None:
    async def dump(fd: int) -> None:
        raise EngineFailed("pg_dump exited with status 1")

    async def load(fd: int) -> None:
        await asyncio.Event().wait()

    with pytest.raises(EngineFailed, match="pg_dump exited"):
        await pipe_between(dump, load)
