"""The order in which watch streams may write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raftkv.server.services import watch as service
from raftkv.server.watch.buffers import STREAMS_AT_ONCE, StreamBuffer, StreamWaker


class Rounds:
    """A fake event loop that runs one round at a time."""

    def __init__(self) -> None:
        self.calls: list[Callable[[], None]] = []

    def call_soon(self, call: Callable[[], None]) -> None:
        self.calls.append(call)

    def run(self) -> None:
        calls, self.calls = self.calls, []
        for call in calls:
            call()


def test_some_wake_in_each_round_in_the_order_in_which_they_asked() -> None:
    rounds = Rounds()
    wakes = StreamWaker(rounds.call_soon)
    sleepers = [asyncio.Event() for _ in range(2 * STREAMS_AT_ONCE + 1)]
    for sleeper in sleepers * 2:  # a second request changes nothing
        wakes.wake(sleeper)
    for round_ in (1, 2, 3):
        rounds.run()
        assert [each.is_set() for each in sleepers] == [n < round_ * STREAMS_AT_ONCE for n in range(len(sleepers))]
    assert not rounds.calls


def test_an_event_that_is_set_is_not_queued() -> None:
    rounds = Rounds()
    awake = asyncio.Event()
    awake.set()
    StreamWaker(rounds.call_soon).wake(awake)
    assert not rounds.calls


class Hub:
    """The part of a hub that a buffer needs."""

    revision = 1
    buffered_bytes = 0

    def on_sink_drained(self, sink: object) -> None: ...


class Writer:
    """A client that reads everything at once."""

    def __init__(self) -> None:
        self.written: list[int] = []

    async def write(self, *responses: bytes) -> None:
        self.written.append(sum(map(len, responses)))


async def test_a_stream_that_has_much_to_send_lets_others_have_their_turn() -> None:
    loop = asyncio.get_running_loop()
    rounds = Rounds()
    hub: Any = Hub()
    buffer = StreamBuffer(hub, StreamWaker(rounds.call_soon), lambda revision: b"", bytes_max=1 << 30)
    for _ in range(10):
        buffer.respond(1, watch_id=1, cancel_reason="x" * 30_000)
    writer: Any = Writer()
    task = loop.create_task(
        service._write_responses(writer, buffer, writer, None)
    )  # without rates, the caller is not used
    written = []
    for _ in range(6):
        for _ in range(5):
            await asyncio.sleep(0)
        written.append(sum(writer.written))
        rounds.run()
    bound = service.YIELD_AFTER_BYTES + 31_000
    assert all(0 <= b - a <= bound for a, b in zip([0, *written], written, strict=False))
    assert written[0] < written[1] < 300_000 < written[-1]
    task.cancel()
