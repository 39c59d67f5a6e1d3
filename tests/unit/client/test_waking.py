"""How another thread wakes the loop of the blocking clients."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import sys
from unittest.mock import Mock

import pytest

from raftkv.client.blocking import waking


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has eventfd")
@pytest.mark.parametrize("case", ["usual", "refused", "forked"])
def test_the_loop_wakes_once(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if case == "refused":
        monkeypatch.setattr(os, "eventfd", Mock(side_effect=OSError(errno.ENOSYS, "refused")))
    with contextlib.closing(asyncio.SelectorEventLoop()) as loop:
        waking.use_eventfd(loop)
        if case == "forked":
            waking.undo_in_child(loop)
        loop.call_soon_threadsafe(loop.stop)
        ((ready, _),) = loop._selector.select(0)
        assert (ready.fd != loop._ssock.fileno()) == (case == "usual")
        loop.run_forever()
        assert not loop._selector.select(0)
