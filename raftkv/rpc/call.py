"""`Call`: one gRPC call, with its messages in both directions and its final status.

A received message is either passed straight to a callback (`Call.set_message_handler`) or queued for `Call.read`.
`Call.send` writes as much as the peer's flow-control window and the socket allow. The remainder is buffered and written
later. A call with buffered bytes is `blocked`.

To *acknowledge* received bytes means to enlarge the HTTP/2 receive window by that amount, so that the peer may send
more.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Final, Protocol

from raftkv.common.host_port import split_host_port
from raftkv.rpc.buffers import Buffers, ConnectionRoom, Payload, Pieces
from raftkv.rpc.frames import Window
from raftkv.rpc.grpc_library import grpc
from raftkv.rpc.trailers import EXECUTED_TRAILER, RETRY_AFTER_TRAILER

Metadata = Sequence[tuple[str, str]]
"""Names and values of headers or trailers."""

# The length of gRPC's message prefix, which consists of a one-byte compression flag and a four-byte length.
PREFIX_BYTES: Final = 5
# The whole prefix is read as one number. That number is the message length, plus 2^32 if the compression flag is set.
_COMPRESSED_MIN: Final = 1 << 32
_BYTE_ORDER: Final = "big"
CALL_BYTES: Final = 8 << 10
"""The approximate memory of a call and its task.

This amount counts toward the server's memory limits while the call is waiting for its client.
"""
FREE_STREAM_BYTES: Final = 32 << 10
"""The number of unsent bytes per streaming call that do not count toward the server's memory limit.

This allowance ensures that a slow watcher is never ended. Its total is bounded, because the number of streams is
limited.
"""
PROGRESS_BYTES: Final = 64 << 10
"""A call counts as making progress each time that its client has taken this many bytes of a response.

A client that only reads a few bytes now and then therefore still counts as stalled, and its call can be evicted.
"""
FREE_HEADER_BYTES: Final = 4 << 10


class CallStatus(Exception):
    """The final status of a call. A handler can raise it to finish the call with that status.

    Attributes:
        code_name: the name of `code`. Code that runs for successful calls uses the name, to avoid importing `grpc`.
        reason: gRPC's status message; empty if the call succeeded.
        trailers: the metadata sent with the status.
    """

    def __init__(self, code: grpc.StatusCode | str, reason: str = "", trailers: Metadata = ()) -> None:
        if isinstance(code, str):
            self.code_name = code
        else:
            self.code_name = code.name
            self.code = code
        super().__init__(f"{self.code_name}: {reason}")
        self.reason = reason
        self.trailers = trailers

    @cached_property
    def code(self) -> grpc.StatusCode:
        """gRPC's status code."""
        return grpc.StatusCode[self.code_name]


OK: Final = CallStatus("OK")


def internal_error(error: Exception) -> CallStatus:
    """Return the status for an unexpected error. It omits the error's text, which could end up in the peer's log."""
    return CallStatus(
        grpc.StatusCode.UNKNOWN, f"raftkv: internal error {type(error).__name__}; see this node's log for details"
    )


class CallTransport(Protocol):
    """The interface through which a call uses its HTTP/2 connection."""

    message_bytes_max: int
    """The size of the longest message that a call accepts."""
    peer_address: str
    """The `host:port` of the other side."""
    common_name: str
    """The common name in the peer's verified certificate, or "" if there is no such certificate."""
    buffers: Buffers | None
    """Counts the memory that the calls of a server hold. None if this connection's memory is not counted."""
    room: ConnectionRoom
    response_cost: int
    """The bytes of memory that the server needs for each byte of a response that it sends."""

    @property
    def received_data_bytes(self) -> int: ...
    # `send_pending` sends as much of `call.unsent` as possible.
    def send_pending(self, call: Call) -> None: ...
    def send_message(self, call: Call, message: bytes) -> bool: ...
    def send_response(self, call: Call, response: bytes) -> bool: ...
    def flush(self) -> None: ...
    def send_headers(self, call: Call) -> None: ...
    def send_status(self, call: Call, status: CallStatus) -> None: ...
    def acknowledge(self, call: Call) -> None: ...
    def reset(self, call: Call) -> None: ...
    def go_away(self) -> None: ...
    # `evict` drops the call's unsent bytes and ends the call.
    def evict(self, call: Call) -> None: ...


class Call:
    """One call, on the client's or the server's side. Use it only on the event loop."""

    __slots__ = (
        "_backlog",
        "_backlog_bytes",
        "_connection",
        "_inbox",
        "_on_message",
        "_receive_buffer",
        "_state_changed",
        "awaits_request",
        "bypasses_h2",
        "counted_incoming",
        "counted_unsent",
        "extra_header_bytes",
        "final_status",
        "h2_unacked_bytes",
        "has_response_headers",
        "headers",
        "is_half_close_pending",
        "is_queued",
        "is_stream",
        "is_urgent",
        "on_end",
        "on_unblocked",
        "pending_trailers",
        "queued_bytes",
        "remote_closed",
        "stream_id",
        "unacked_bytes",
        "unsent",
        "window",
    )

    def __init__(
        self, connection: CallTransport, stream_id: int, headers: Mapping[str, str], window_bytes: int
    ) -> None:
        """Create the call for the HTTP/2 stream `stream_id`, whose receive window has the size `window_bytes`."""
        self.headers = headers
        """The request's headers: metadata and `:path`."""
        self.on_unblocked: Callable[[], None] | None = None
        """Runs when the call is no longer blocked."""
        self.on_end: Callable[[], object] | None = None
        """Runs when the call ends, unless it ends through `close`, `respond` or `cancel`."""
        self.final_status: CallStatus | None = None
        """The status with which the call has ended, or None while the call is in flight."""
        self.stream_id: Final = stream_id
        self.has_response_headers = False
        """Whether the response headers were sent (server) or received (client)."""
        self.remote_closed = False
        """Whether the peer has closed its side of the stream and will send no more messages."""

        self.is_urgent = False
        """Whether small messages are written at once, even if the connection batches its writes."""
        self.is_stream = False
        """Server only: whether the call can have many responses."""
        self.awaits_request = False
        """Server only: whether the handler of a call with a single request is still waiting for that request."""
        self.queued_bytes = 0
        """Server only: the total size of the responses that wait in the handler's queue while the call is blocked."""

        # The fields in this group are for the connection's bookkeeping.
        # The bytes that this call has added to the server's `Buffers.incoming` and `Buffers.outgoing`.
        self.counted_incoming = self.counted_unsent = 0
        # The number of bytes by which the request's headers exceed `FREE_HEADER_BYTES`.
        self.extra_header_bytes = 0
        self.unsent = bytearray()
        """Outgoing bytes that wait for room in the peer's flow-control window or the socket."""
        self.is_half_close_pending = False
        """Whether to send END_STREAM once `unsent` is empty."""
        self.pending_trailers: Metadata | None = None
        """Server only: the trailers with the final status, to be sent once `unsent` is empty."""
        self.is_queued = False
        """Whether the call is in the connection's round-robin queue of calls with data to send."""
        self.bypasses_h2 = "content-length" not in headers
        """Whether received DATA frames may skip h2, the HTTP/2 library, for speed. If there is a content-length header,
        h2 must see the frames to check their total length."""
        self.unacked_bytes = 0
        """The number of received bytes that are not acknowledged yet."""
        self.h2_unacked_bytes = 0
        """The part of `unacked_bytes` that went through h2, and must therefore be acknowledged through h2."""
        self.window: Final = Window(stream_id, window_bytes)
        """The receive window. It produces the WINDOW_UPDATE frames for the bytes that have bypassed h2."""

        self._connection = connection
        # The outgoing data that has not been copied into `unsent` yet. A large message that is kept in parts (`Pieces`)
        # waits here, and so do the messages behind it.
        self._backlog: deque[bytes | memoryview] | None = None
        self._backlog_bytes = 0
        self._inbox: deque[bytes] = deque()
        # None means that messages go to `_inbox`. Storing `self._enqueue` here instead would create a reference cycle
        # that keeps finished calls alive.
        self._on_message: Callable[[bytes], None] | None = None
        # The beginning of a message that is still arriving.
        self._receive_buffer = bytearray()
        # The first task that waits for a change of the call's state creates this event.
        self._state_changed: asyncio.Event | None = None

    # Sending.

    def send(self, *messages: Payload) -> None:
        """Send messages in one write; if the call has ended, drop them."""
        if self.final_status is None:
            if len(messages) == 1 and type(only := messages[0]) is bytes and self._connection.send_message(self, only):
                return
            unsent = self.unsent
            for message in messages:
                prefix = len(message).to_bytes(PREFIX_BYTES, _BYTE_ORDER)
                if self._backlog is None and not isinstance(message, Pieces):
                    unsent += prefix
                    unsent += message
                else:
                    self._backlog = self._backlog or deque()
                    self._backlog += (prefix, *(message.parts if isinstance(message, Pieces) else (message,)))
                    self._backlog_bytes += PREFIX_BYTES + len(message)
            if self._backlog is not None:
                self.refill()
            self._connection.send_pending(self)

    def refill(self, size: int = 1 << 16) -> None:
        """Move data from `_backlog` into `unsent`, until `unsent` has `size` bytes or the backlog is empty.

        Call this after taking bytes from `unsent`.
        """
        if self._backlog is not None and len(self.unsent) < size:
            backlog = self._backlog
            units_left = self._backlog_bytes // PROGRESS_BYTES
            while backlog and (missing := size - len(self.unsent)) > 0:
                # Many calls may share this part of a message, so use a memoryview to avoid copying all of it.
                piece = memoryview(backlog.popleft())
                if len(piece) > missing:
                    backlog.appendleft(piece[missing:])
                self.unsent += piece[:missing]
                self._backlog_bytes -= min(missing, len(piece))
            self._backlog = backlog or None
            self.count_unsent(has_moved=self._backlog_bytes // PROGRESS_BYTES != units_left)

    def drop_buffers(self) -> None:
        """Discard the unsent and the partly received data of a call that has ended, and stop counting its memory."""
        # Replace the buffers, because `bytearray.clear` would keep the first few bytes of a buffer's memory allocated.
        # The freed memory would then be slightly too small for the next response of the same size.
        self.unsent = bytearray()
        self._receive_buffer = bytearray()
        self._backlog = None
        self._backlog_bytes = 0
        self.queued_bytes = 0
        if self.counted_unsent:
            self.count_unsent()
        if self.counted_incoming:
            self.count_incoming(has_ended=True)

    def count_unsent(self, *, has_moved: bool = False) -> None:
        """Update the number of bytes that this call counts toward the server's memory limit for responses."""
        connection = self._connection
        if connection.buffers is not None:
            size = (len(self.unsent) + self._backlog_bytes) * connection.response_cost + self.queued_bytes
            size = size and max(0, size + (-FREE_STREAM_BYTES if self.is_stream else CALL_BYTES))
            if not self.is_stream:
                connection.room.add(size - self.counted_unsent)
            self.counted_unsent = size
            connection.buffers.outgoing.hold(self, size, partial(connection.evict, self), has_moved=has_moved)

    def count_incoming(self, *, has_ended: bool = False) -> None:
        """Update the number of bytes that this call counts toward the server's memory limit for requests."""
        buffers = self._connection.buffers
        if buffers is not None:
            size = len(self._receive_buffer) + self.extra_header_bytes + self.awaits_request * CALL_BYTES
            if self._inbox:
                size += max(len(self._inbox[0]), self.unacked_bytes)
            self.counted_incoming = 0 if has_ended or self.final_status is not None else size
            buffers.incoming.hold(self, self.counted_incoming, self._end_slow_request)

    def _end_slow_request(self) -> None:
        on_end = self.on_end
        text = "raftkv: this node holds too many unfinished requests, and this one has waited longest"
        if self.awaits_request:
            trailers = ((EXECUTED_TRAILER, "no"), (RETRY_AFTER_TRAILER, "1000"))
            self.close(CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, text, trailers))
        else:
            self.close(CallStatus(grpc.StatusCode.UNAVAILABLE, text))
        self._inbox.clear()
        self._receive_buffer = bytearray()
        if on_end is not None:
            on_end()

    @property
    def room(self) -> ConnectionRoom:
        """The connection's `ConnectionRoom`, which holds back large responses while many bytes are unsent."""
        return self._connection.room

    @property
    def response_cost(self) -> int:
        """The bytes of memory that the server needs for each byte of a response that it sends. For gRPC, this is 1."""
        return self._connection.response_cost

    def send_last(self, message: bytes) -> None:
        """Send the last message and half-close the call. Client only."""
        self.is_half_close_pending = True
        self.send(message)

    def flush(self) -> None:
        """Write queued frames to the socket now, even if the connection normally batches its writes."""
        self._connection.flush()

    @property
    def blocked(self) -> bool:
        """Whether outgoing bytes are buffered because the peer's window or the socket is full."""
        return bool(self.unsent)

    async def drain(self) -> None:
        """Wait until the call is not blocked.

        Raises:
            CallStatus: the call has ended.
        """
        while self.unsent:
            await self._wait()
            if self.final_status is not None:
                raise self.final_status

    @property
    def received_data_bytes(self) -> int:
        """How many bytes of messages, complete or not, have arrived for all calls on this call's connection."""
        return self._connection.received_data_bytes

    @property
    def peer_address(self) -> str:
        """The `host:port` of the other side."""
        return self._connection.peer_address

    @property
    def peer_host(self) -> str:
        """The IP address of the other side."""
        return split_host_port(self._connection.peer_address, keep_brackets=True)[0]

    @property
    def common_name(self) -> str:
        """The common name in the peer's verified certificate, or "" if there is no such certificate."""
        return self._connection.common_name

    def go_away(self) -> None:
        """Stop accepting new calls on this call's connection, and close the connection once its calls have finished."""
        self._connection.go_away()

    def send_response_headers(self) -> None:
        """Send the response headers if they have not been sent yet. A server must call this before `send`."""
        if not self.has_response_headers and self.final_status is None:
            self.has_response_headers = True
            self._connection.send_headers(self)

    def close(self, status: CallStatus) -> None:
        """Send the final status after any buffered messages. Server only; does nothing if the call has ended."""
        if self.final_status is None:
            self.on_end = None
            self._connection.send_status(self, status)

    def respond(self, response: Payload) -> None:
        """Send a unary response and the status OK. Server only; does nothing if the call has ended."""
        self.on_end = None
        # `send_response` is a fast path that sends headers, message and status together. If it cannot, it sends nothing
        # and returns False.
        if self.final_status is None and (
            isinstance(response, Pieces) or not self._connection.send_response(self, response)
        ):
            self.send_response_headers()
            self.send(response)
            self.close(OK)

    def half_close(self) -> None:
        """Send END_STREAM after any buffered messages. Client only."""
        if self.final_status is None:
            self.is_half_close_pending = True
            self._connection.send_pending(self)

    def cancel(self) -> None:
        """Cancel the call with RST_STREAM. Does nothing if the call has already ended."""
        if self.final_status is None:
            self.on_end = None
            self._connection.reset(self)

    # Receiving.

    @property
    def is_receiving(self) -> bool:
        """Whether a message has begun to arrive, and is not complete yet."""
        return bool(self._receive_buffer)

    @property
    def partial_bytes(self) -> int:
        """The number of bytes that have arrived of a message that is still incomplete."""
        return len(self._receive_buffer)

    async def read(self) -> bytes | None:
        """Wait for the next message and return it. Return None at the end of the stream.

        Raises:
            CallStatus: the call has failed.
        """
        while not self._inbox:
            if self.remote_closed and (self.final_status is None or self.final_status.code_name == "OK"):
                return None
            await self._wait_unless_ended()
        message = self._inbox.popleft()
        self._acknowledge()
        return message

    async def read_only_request(self) -> bytes | None:
        """Wait for the single request of a call on the server, and return it as `read` does.

        During the wait, the call counts toward the server's memory limit for requests.
        """
        if self._inbox:
            return await self.read()
        self.awaits_request = True
        self.count_incoming()
        try:
            return await self.read()
        finally:
            self.awaits_request = False
            self.count_incoming()

    async def read_until_declined(self, try_handle: Callable[[bytes], bool]) -> bytes | None:
        """Pass each message to the callback `try_handle` as it arrives, until the callback returns False.

        Return the message that the callback declined, or None at the end of the stream. The callback must not raise.

        Raises:
            CallStatus: the call has failed.
        """
        while self._inbox and try_handle(self._inbox[0]):
            self._inbox.popleft()
        self._acknowledge()

        def on_message(message: bytes) -> None:
            # A new message must not overtake the messages that are already queued.
            if self._inbox or not try_handle(message):
                self._enqueue(message)

        self._on_message = on_message
        try:
            return await self.read()
        finally:
            self._on_message = None

    def set_message_handler(self, on_message: Callable[[bytes], None]) -> None:
        """Pass each message to `on_message` as it arrives, instead of queueing it for `read`.

        Messages that are already queued are passed immediately. If the callback raises, the call fails.
        """
        self._on_message = on_message
        while self._inbox:
            on_message(self._inbox.popleft())
        self._acknowledge()

    async def wait_for_response_headers(self) -> None:
        """Wait for the response headers or for the end of the call."""
        while not self.has_response_headers and self.final_status is None:
            await self._wait()

    async def wait_end(self) -> CallStatus:
        """Wait for the end of the call."""
        while self.final_status is None:
            await self._wait()
        return self.final_status

    async def _wait_unless_ended(self) -> None:
        if self.final_status is not None:
            raise self.final_status
        await self._wait()

    async def _wait(self) -> None:
        if self._state_changed is None:
            self._state_changed = asyncio.Event()
        self._state_changed.clear()
        await self._state_changed.wait()

    # Called by the connection.

    def wake(self) -> None:
        """Wake the waiting tasks, because the state of the call has changed."""
        if self._state_changed is not None:
            self._state_changed.set()

    def on_data(self, data: bytes, window_bytes: int) -> None:
        """Handle the payload of a DATA frame. `window_bytes` is its flow-controlled size, which includes padding.

        Raises:
            CallStatus: the message is compressed or too large.
            Exception: any exception from the message callback.
        """
        self.unacked_bytes += window_bytes
        size = len(data)
        if (
            not self._receive_buffer
            and size >= PREFIX_BYTES
            and int.from_bytes(data[:PREFIX_BYTES], _BYTE_ORDER) == size - PREFIX_BYTES
        ):
            if size - PREFIX_BYTES > self._connection.message_bytes_max:
                raise self._too_large(size - PREFIX_BYTES)
            # The frame contains exactly one message, which is the usual case.
            (self._on_message or self._enqueue)(data[PREFIX_BYTES:])
        else:
            self._receive_buffer += data
            self._deliver_complete_messages()
        self._acknowledge()
        if self._receive_buffer or self.counted_incoming or self.unacked_bytes > FREE_HEADER_BYTES:
            self.count_incoming()

    def _deliver_complete_messages(self) -> None:
        buffer = self._receive_buffer
        offset = 0
        while len(buffer) - offset >= PREFIX_BYTES:
            length = int.from_bytes(buffer[offset : offset + PREFIX_BYTES], _BYTE_ORDER)
            if length >= _COMPRESSED_MIN:
                raise CallStatus(
                    grpc.StatusCode.INTERNAL,
                    "raftkv: received a compressed message, but the call specified no encoding",
                )
            if length > self._connection.message_bytes_max:
                raise self._too_large(length)
            if len(buffer) - offset < PREFIX_BYTES + length:
                break
            (self._on_message or self._enqueue)(bytes(buffer[offset + PREFIX_BYTES : offset + PREFIX_BYTES + length]))
            offset += PREFIX_BYTES + length
        del buffer[:offset]

    def _too_large(self, size: int) -> CallStatus:
        text = f"grpc: received message larger than max ({size} vs. {self._connection.message_bytes_max})"
        return CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, text)

    def _enqueue(self, message: bytes) -> None:
        self._inbox.append(message)
        self.wake()

    def _acknowledge(self) -> None:
        """Acknowledge the received bytes, unless there are still unread messages in the inbox."""
        if self.unacked_bytes and not self._inbox:
            self._connection.acknowledge(self)
            if self.counted_incoming:
                self.count_incoming()
