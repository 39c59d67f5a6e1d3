"""`Sender`: interleaves the outgoing messages of all calls on one connection, in round-robin order.

Each call buffers its outgoing bytes in `Call.unsent`. The sender splits them into DATA frames for the socket.

A large message takes a long time on a slow network, and must not block other calls. Each call therefore sends at most
`PART_BYTES` before the next call gets a turn. The socket's write buffer is kept small, because a new message cannot
overtake the data that is already in that buffer.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.rpc.call import PREFIX_BYTES, Call
from raftkv.rpc.frames import data_header
from raftkv.rpc.http2 import Http2

PART_BYTES: Final = 1 << 16
"""The longest part of a message that one call sends in its turn."""
ROUND_BYTES: Final = 1 << 20
"""The bytes to send in one *round*. Between rounds, the event loop runs, so that the connection can also read."""


class Sender:
    """Holds the queue of calls with data to send, and turns that data into frames."""

    def __init__(self, h2: Http2, flush: Callable[[], None], on_sent: Callable[[Call], None]) -> None:
        """
        Args:
            h2: the connection's HTTP/2 state, kept by the h2 library.
            flush: writes the frames to the socket.
            on_sent: called when a previously blocked call has sent all its buffered bytes.
        """
        self.is_paused = True
        """Whether the write buffer of the socket is full, or the connection is not open."""
        self.data_frames_sent = 0
        self._h2 = h2
        self._flush = flush
        self._on_sent = on_sent
        self._frames = h2.output
        # The calls with unsent bytes that are waiting for their turn.
        self.queued_calls: deque[Call] = deque()
        self._is_running = False  # whether `run` is active
        # This flag is true while a call of `_next_round` is scheduled.
        self._is_round_scheduled = False

    def write(self, frame: bytes) -> None:
        """Queue a frame that bypasses h2."""
        self._frames += frame

    def send(self, call: Call) -> None:
        """Send the call's buffered bytes. Bytes that flow control or the socket cannot take now are sent later."""
        if call.is_queued:
            return
        # If no other call is queued and the socket is writable, send the first frame right away. Queue the call if it
        # still has unsent bytes, unless that frame has used up the stream's flow-control window. In that case, `resume`
        # queues the call when the window grows.
        if self.queued_calls or self.is_paused or (self._send_part(call) and call.unsent):
            call.is_queued = True
            self.queued_calls.append(call)
            self.run()

    def send_message(self, stream_id: int, message: bytes) -> bool:
        """Try to queue a small message as one frame, at half the cost of `send`. Return False if nothing was queued."""
        h2 = self._h2
        size = PREFIX_BYTES + len(message)
        stream = h2.streams.get(stream_id)
        if (
            self.queued_calls
            or self.is_paused
            or stream is None
            or stream.closed
            or len(self._frames) + size > PART_BYTES
            or size > h2.max_outbound_frame_size
            or size > h2.outbound_flow_control_window
            or size > stream.outbound_flow_control_window
        ):
            return False
        self.data_frames_sent += 1
        h2.outbound_flow_control_window -= size
        stream.outbound_flow_control_window -= size
        self._frames += data_header(stream_id, size) + len(message).to_bytes(PREFIX_BYTES) + message
        return True

    def send_response(self, stream_id: int, response: bytes) -> bool:
        """Try to queue a small unary response with its headers and trailers. Return False if nothing was queued."""
        if self.queued_calls or self.is_paused or len(response) > PART_BYTES:
            return False
        # A *light stream* is a cheap stand-in for h2's stream object. `close_light_stream` ends such a stream and
        # returns the response's frames. It returns no frames if this shortcut does not apply.
        frames = self._h2.close_light_stream(stream_id, response)
        if not frames:
            return False
        self.data_frames_sent += 1
        self._frames += frames
        if len(self._frames) > PART_BYTES:
            self._flush()
        return True

    def resume(self, call: Call) -> None:
        """Queue a blocked call again, because its stream's flow-control window may have grown."""
        if call.unsent and not call.is_queued:
            call.is_queued = True
            self.queued_calls.append(call)
            self.run()

    def run(self) -> None:
        """Send data from the queued calls until the flow-control windows are exhausted or the socket is full."""
        if self._is_running:
            # `on_sent` has re-entered this method. The loop that is already running will pick up the newly queued call.
            return
        self._is_running = True
        try:
            self._run()
        finally:
            self._is_running = False

    def _run(self) -> None:
        queued_calls = self.queued_calls
        remaining_bytes = ROUND_BYTES
        while queued_calls and not self.is_paused and self._h2.outbound_flow_control_window > 0:
            if remaining_bytes <= 0:
                if not self._is_round_scheduled:
                    self._is_round_scheduled = True
                    asyncio.get_running_loop().call_soon(self._next_round)
                return
            call = queued_calls.popleft()
            unsent_bytes = len(call.unsent)
            if unsent_bytes and self._send_part(call) and call.unsent:
                queued_calls.append(call)
                remaining_bytes -= PART_BYTES
                continue
            call.is_queued = False
            remaining_bytes -= min(unsent_bytes, PART_BYTES)
            if unsent_bytes and not call.unsent:
                self._on_sent(call)

    def _next_round(self) -> None:
        self._is_round_scheduled = False
        self.run()
        self._flush()

    def _send_part(self, call: Call) -> bool:
        """Send at most one DATA frame for the call. Return whether the stream's window allows more data."""
        h2 = self._h2
        stream = h2.streams.get(call.stream_id)
        if stream is None or stream.closed:
            # The connection will remove the call when it handles h2's event for the closed stream.
            return False
        unsent = call.unsent
        size = min(
            len(unsent),
            h2.outbound_flow_control_window,
            stream.outbound_flow_control_window,
            h2.max_outbound_frame_size,
            PART_BYTES,
        )
        if size > 0:
            self.data_frames_sent += 1
            h2.outbound_flow_control_window -= size
            stream.outbound_flow_control_window -= size
            frames = self._frames
            frames += data_header(call.stream_id, size)
            if size == len(unsent):
                frames += unsent
                unsent.clear()
            else:
                frames += unsent[:size]
                del unsent[:size]
            call.refill()
            if len(frames) > PART_BYTES:
                # If the write buffer is full, this flush sets `is_paused`.
                self._flush()
        return stream.outbound_flow_control_window > 0
