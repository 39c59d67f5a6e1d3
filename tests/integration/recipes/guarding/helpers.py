"""Marks that restrict a test to some kinds of cluster, and a wait for an expected answer."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from tests.support.kinds import ETCD_USER
from tests.support.waiting import eventually

StartWorker = Callable[[str], Awaitable[asyncio.subprocess.Process]]
only_raftkv = pytest.mark.parametrize("raftkv_or_etcd", ["raftkv"], indirect=True)
three_nodes = pytest.mark.parametrize("raftkv_or_etcd", ["raftkv", ETCD_USER], indirect=True)


async def becomes(ask: Callable[[], Awaitable[object]], expected: object) -> None:
    """Call `ask` until it returns `expected`."""

    async def is_expected() -> bool:
        return await ask() == expected

    await eventually(is_expected, f"the answer {expected!r}")
