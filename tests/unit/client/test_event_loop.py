"""The event loop of the blocking clients, and the hand-over of calls to it."""

from __future__ import annotations

import asyncio
import random
import selectors
import socket
import sys
from collections.abc import Callable

import pytest

from raftkv.client.blocking import event_loop
from raftkv.client.blocking.loop_thread import LoopThread


def order_of_callbacks(new_loop: Callable[[], asyncio.AbstractEventLoop], seed: int) -> list[int]:
    """Run callbacks that schedule and cancel others at random."""
    rng, order, handles = random.Random(seed), [], []

    def callback(number: int) -> None:
        order.append(number)
        for _ in range(rng.randrange(4) if len(handles) < 300 else 0):
            handles.append(loop.call_soon(callback, len(handles)))
        rng.choice(handles).cancel()

    async def main() -> None:
        handles.extend([loop.call_soon(callback, number) for number in range(5)])
        for _ in range(400):
            await asyncio.sleep(0)
            order.append(-1)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        loop = runner.get_loop()
        runner.run(main())
    return order


def test_callbacks_run_in_the_order_of_asyncio() -> None:
    for seed in range(10):
        assert order_of_callbacks(event_loop.new_event_loop, seed) == order_of_callbacks(asyncio.new_event_loop, seed)


def test_a_chain_of_callbacks_needs_few_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    polls: list[float | None] = []

    async def main() -> None:
        for _ in range(20):
            await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=event_loop.new_event_loop) as runner:
        selector = runner.get_loop()._selector
        monkeypatch.setattr(selector, "select", lambda timeout: polls.append(timeout) or [])
        runner.run(main())
        assert len(polls) == 1


def test_a_busy_task_holds_up_neither_sockets_nor_timers_nor_threads() -> None:
    async def main() -> None:
        loop, (ours, theirs) = asyncio.get_running_loop(), socket.socketpair()
        with ours, theirs:
            ours.setblocking(False)
            loop.call_later(0.001, theirs.send, b"x")
            waiting = asyncio.gather(loop.sock_recv(ours, 1), asyncio.to_thread(int))
            while not waiting.done():  # noqa: ASYNC110
                await asyncio.sleep(0)
            assert waiting.result() == [b"x", 0]

    with asyncio.Runner(loop_factory=event_loop.new_event_loop) as runner:
        runner.run(main())


def test_another_kind_of_loop_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    class Chosen(asyncio.SelectorEventLoop):
        pass

    monkeypatch.setattr(asyncio, "new_event_loop", Chosen)
    with asyncio.Runner(loop_factory=event_loop.new_event_loop) as runner:
        assert type(runner.get_loop()) is Chosen


def test_the_settings_of_the_programs_loop_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    selector = selectors.SelectSelector()
    chosen = asyncio.SelectorEventLoop(selector)
    chosen.set_exception_handler(print)
    monkeypatch.setattr(asyncio, "new_event_loop", lambda: chosen)
    with asyncio.Runner(loop_factory=event_loop.new_event_loop) as runner:
        assert (runner.get_loop()._selector, runner.get_loop().get_exception_handler()) == (selector, print)
        assert runner.run(asyncio.to_thread(int)) == 0


def test_a_call_that_exits_leaves_the_loop_running() -> None:
    async def leave() -> None:
        sys.exit(3)

    with pytest.raises(SystemExit):
        LoopThread().run(leave())
    assert LoopThread().run(asyncio.sleep(0, "alive")) == "alive"
