"""Writes the buffered responses of watch streams from event-loop callbacks.

Waking a task would cost more than writing a small response. A stream therefore has a task only while it must wait,
because its client is slow or has exceeded its rate.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from raftkv.rpc.buffers import Payload
from raftkv.server.services.streams import Stream
from raftkv.server.watch.buffers import StreamBuffer

WRITE_BATCH_BYTES = 4096
"""Small responses are batched into writes of about this size. One change produces a response per matching watch."""
TURN_BYTES = 64 * 1024
"""After writing this many bytes, a stream lets other streams write."""
ITERATION_BYTES = 128 * 1024
STREAM_COST_BYTES = 4096
"""The fixed cost, in bytes, of letting one stream write. It is charged in addition to the bytes written.

Once the total cost in an event-loop iteration reaches `ITERATION_BYTES`, `WriterQueue` lets no further stream write in
that iteration. That much work takes about half a millisecond.
"""


class WriterQueue:
    """Lets the watch streams of a node take turns at writing, with only a few turns per event-loop iteration.

    A change that a thousand clients watch produces a thousand messages. If they were all sent in one iteration, the
    next put would have to wait for all of them.
    """

    def __init__(self, call_soon: Callable[[Callable[[], object]], object]) -> None:
        self.call_soon = call_soon
        self._writers: deque[WatchWriter] = deque()
        self._is_scheduled = False

    def add(self, writer: WatchWriter) -> None:
        self._writers.append(writer)
        if not self._is_scheduled:
            self._is_scheduled = True
            self.call_soon(self._run)

    def _run(self) -> None:
        writers = self._writers
        bytes_left = ITERATION_BYTES
        # Serve only the writers that are queued now. A writer that queues itself again waits for the next event-loop
        # iteration.
        for _ in range(len(writers)):
            writer = writers.popleft()
            writer.is_queued = False
            if (bytes_left := bytes_left - STREAM_COST_BYTES - writer.take_turn()) <= 0:
                break
        if writers:
            self.call_soon(self._run)
        else:
            self._is_scheduled = False


class WatchWriter:
    """Moves the responses of one stream from its buffer to its connection, until `close` is called."""

    def __init__(
        self,
        stream: Stream,
        buffer: StreamBuffer,
        queue: WriterQueue,
        start_task: Callable[[Coroutine[Any, Any, None]], object],
        charge: Callable[[int], float] | None,
    ) -> None:
        """
        Args:
            start_task: starts a task whose failure ends the stream.
            charge: counts written bytes against the client's rate, and returns how long the stream must pause.
        """
        self._stream = stream
        self._buffer = buffer
        self._queue = queue
        self._start_task = start_task
        self._charge = charge
        self.is_queued = False
        # True if `_hurry` has scheduled a write that skips the `WriterQueue`.
        self._is_hurried = False
        self._is_paused = self._is_closed = False
        buffer.on_events = self._ask_for_turn
        buffer.on_reply = self._hurry

    def close(self) -> None:
        """Write nothing more, and start no more tasks."""
        self._is_closed = True
        # Clearing the callbacks breaks the reference cycle between this writer and its buffer.
        self._buffer.on_events = self._buffer.on_reply = lambda: None

    def _ask_for_turn(self) -> None:
        if not (self.is_queued or self._is_paused):
            self.is_queued = True
            self._queue.add(self)

    def _hurry(self) -> None:
        """Schedule a write that skips the `WriterQueue`.

        The response to a client's request then does not wait for the events of all other streams.
        """
        if not (self._is_hurried or self._is_paused):
            self._is_hurried = True
            self._queue.call_soon(self._take_hurried_turn)

    def _take_hurried_turn(self) -> None:
        self._is_hurried = False
        self.take_turn()

    def take_turn(self) -> int:
        """Write up to about `TURN_BYTES` of buffered responses, and return the cost of that work in bytes.

        For a stream of the HTTP gateway, which converts the responses to JSON, the cost is a multiple of the bytes
        written.
        """
        if self._is_paused or self._is_closed:
            return 0
        buffer = self._buffer
        written = 0
        try:
            while buffer.responses:
                if written >= TURN_BYTES:
                    self._ask_for_turn()
                    break
                batch: list[Payload] = []
                size = 0
                while size < WRITE_BATCH_BYTES and buffer.responses:
                    for fragment in buffer.pop():
                        batch.append(fragment)
                        size += len(fragment)
                written += size
                is_blocked = self._stream.write_nowait(*batch)
                pause_s = self._charge(size) if self._charge else 0.0
                if is_blocked or pause_s:
                    self._pause(self._resume_after(pause_s))
                    break
        except Exception as error:  # noqa: BLE001
            # The error ends this stream, and must not hold up the other streams.
            self._pause(_raise(error))
        return written * buffer.response_cost

    def _pause(self, wait: Coroutine[Any, Any, None]) -> None:
        self._is_paused = True
        self._start_task(wait)

    async def _resume_after(self, pause_s: float) -> None:
        if pause_s:
            await asyncio.sleep(pause_s)
        await self._stream.drain()
        self._is_paused = False
        if self._buffer.responses:
            self._ask_for_turn()


async def _raise(error: Exception) -> None:
    raise error
