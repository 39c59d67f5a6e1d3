"""raftkv's `shield` replaces `asyncio.shield`, which from Python 3.14 on logs errors that other code has handled."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import raftkv
from raftkv.common.shield import shield


async def test_work_outlives_a_cancelled_caller_and_its_handled_error_is_not_logged() -> None:
    """Two callers wait for one future. One is cancelled, and the other still gets the future's exception."""
    loop = asyncio.get_running_loop()
    logged = []
    loop.set_exception_handler(lambda _, context: logged.append(context))
    work = loop.create_future()
    cancelled = asyncio.ensure_future(shield(work))
    patient = asyncio.ensure_future(shield(work))
    await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.wait((cancelled,))
    await asyncio.sleep(0)
    work.set_exception(TimeoutError())
    with pytest.raises(TimeoutError):
        await patient
    assert cancelled.cancelled()
    assert logged == []


def test_no_module_uses_the_shield_of_asyncio() -> None:
    sources = Path(raftkv.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if "asyncio.shield(" in path.read_text(encoding="utf-8")] == []
