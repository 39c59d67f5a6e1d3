"""One call: messages in both directions, and the status it ends with.

An arriving message goes to a callback at once (`Call.hand_to`) or waits for `Call.read`. `Call.send` writes as much as
the peer's flow-control window and the socket have room for. The rest is written as soon as there is room again; until
then the call is `blocked`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import grpc

from raftkv.rpc.frames import Window

Metadata = Sequence[tuple[str, str]]
"""Names and values of headers or trailers."""

PREFIX_BYTES: Final = 5  # before each message: one byte says whether it is compressed, four are its length
_COMPRESSED_MIN: Final = 1 << 32  # a message is compressed if its prefix, read as one number, is at least this
_BYTE_ORDER: Final = "big"


class CallStatus(Exception):
    """The status a call has ended with. A handler raises it to end its call.

    Attributes:
        reason: gRPC's status message; empty if the call succeeded.
        trailers: the metadata sent with the status.
    """

    def __init__(self, code: grpc.StatusCode, reason: str = "", trailers: Metadata = ()) -> None:
        super().__init__(f"{code.name}: {reason}")
        self.code = code
        self.reason = reason
        self.trailers = trailers


def internal_error(fault: Exception) -> CallStatus:
    """The status after an unexpected error. The peer may log the status, so it has only the type of the error."""
    return CallStatus(
        grpc.StatusCode.UNKNOWN, f"raftkv: internal error {type(fault).__name__}; this node's log has more"
    )


class Carrier(Protocol):
    """The part of a `Connection` that its calls use."""

    message_bytes_max: int  # the longest message that a call accepts
    arrivals: int  # how many times data has arrived
    peer_name: str  # `host:port` of the other side
    common_name: str  # of the other side's verified certificate; empty without one

    def send_pending(self, call: Call) -> None: ...
    def flush(self) -> None: ...
    def send_headers(self, call: Call) -> None: ...
    def send_status(self, call: Call, ended: CallStatus) -> None: ...
    def acknowledge(self, call: Call) -> None: ...
    def reset(self, call: Call) -> None: ...


class Call:
    """One call, on the client's or the server's side. Use it only on the event loop."""

    __slots__ = (
        "_changed",
        "_connection",
        "_inbox",
        "_on_message",
        "_partial",
        "answered",
        "bypasses_h2",
        "ended",
        "h2_unacked_bytes",
        "half_close_due",
        "has_turn",
        "headers",
        "on_end",
        "on_unblocked",
        "remote_closed",
        "stream_id",
        "trailers_due",
        "unacked_bytes",
        "unsent",
        "window",
    )

    def __init__(self, connection: Carrier, stream_id: int, headers: Mapping[str, str], window_bytes: int) -> None:
        self.headers = headers
        """The request's headers: metadata and `:path`."""
        self.on_unblocked: Callable[[], None] | None = None
        """Called when the call is no longer blocked."""
        self.on_end: Callable[[], None] | None = None
        """Called when the call has ended, unless this side ended it."""
        self.ended: CallStatus | None = None
        """The status, once the call has ended."""
        self.stream_id: Final = stream_id
        self.answered = False
        """Whether the response headers were sent (server) or received (client)."""
        self.remote_closed = False
        """Whether the peer has ended its side of the stream, so that no more messages come."""

        # Used by the connection only.
        self.unsent = bytearray()
        """Bytes that wait for the peer's flow-control window or for the socket."""
        self.half_close_due = False
        """Whether END_STREAM follows the unsent bytes."""
        self.trailers_due: Metadata | None = None
        """Server: the status, as trailers that follow the unsent bytes."""
        self.has_turn = False
        """Whether the call waits for its turn to send; see `raftkv.rpc.sending`."""
        self.bypasses_h2 = "content-length" not in headers
        """Whether DATA frames may bypass h2. If the headers have a content-length, h2 must see the frames to check that
        length."""
        self.unacked_bytes = 0
        """Bytes received but not yet acknowledged, so the peer's window is smaller by this much."""
        self.h2_unacked_bytes = 0
        """The part of `unacked_bytes` that has passed h2. h2 must acknowledge this part; `window` does the rest."""
        self.window: Final = Window(stream_id, window_bytes)
        """Acknowledges the bytes that have bypassed h2."""

        self._connection = connection
        self._inbox: deque[bytes] = deque()
        self._on_message: Callable[[bytes], None] = self._enqueue
        self._partial = bytearray()  # the beginning of a message that is still arriving
        self._changed: asyncio.Event | None = None  # created by the first waiter

    # Sending.

    def send(self, *messages: bytes) -> None:
        """Send messages in one write; if the call has ended, drop them."""
        if self.ended is None:
            unsent = self.unsent
            for message in messages:
                unsent += len(message).to_bytes(PREFIX_BYTES, _BYTE_ORDER)
                unsent += message
            self._connection.send_pending(self)

    def send_last(self, message: bytes) -> None:
        """Client: send a message, after which no more follow."""
        self.half_close_due = True
        self.send(message)

    def flush(self) -> None:
        """Write sent messages to the socket now, although the connection would wait for more to write."""
        self._connection.flush()

    @property
    def blocked(self) -> bool:
        """Whether sent bytes wait for the peer's window or for the socket."""
        return bool(self.unsent)

    async def drain(self) -> None:
        """Wait until the call is not blocked.

        Raises:
            CallStatus: the call has ended.
        """
        while self.unsent:
            await self._wait()
            if self.ended is not None:
                raise self.ended

    @property
    def arrivals(self) -> int:
        """How many times the connection has received data. This also rises while a long message is arriving."""
        return self._connection.arrivals

    @property
    def peer_host(self) -> str:
        """The IP address of the other side."""
        return self._connection.peer_name.rpartition(":")[0]

    @property
    def common_name(self) -> str:
        """The common name in the other side's certificate; empty unless it has presented one that was verified."""
        return self._connection.common_name

    def accept(self) -> None:
        """Server: send the response headers, unless they were sent. Call this before the first `send`."""
        if not self.answered and self.ended is None:
            self.answered = True
            self._connection.send_headers(self)

    def close(self, ended: CallStatus) -> None:
        """Server: end the call with a status, which follows the messages sent so far, unless the call has ended."""
        if self.ended is None:
            self.on_end = None
            self._connection.send_status(self, ended)

    def half_close(self) -> None:
        """Client: send no more messages. END_STREAM follows the messages sent so far."""
        if self.ended is None:
            self.half_close_due = True
            self._connection.send_pending(self)

    def cancel(self) -> None:
        """End the call with RST_STREAM, unless it has ended."""
        if self.ended is None:
            self.on_end = None
            self._connection.reset(self)

    # Receiving.

    async def read(self) -> bytes | None:
        """Wait for the next message; None if the peer sends no more.

        Raises:
            CallStatus: the call has failed.
        """
        while not self._inbox:
            if self.remote_closed and (self.ended is None or self.ended.code is grpc.StatusCode.OK):
                return None
            await self._wait_unless_ended()
        message = self._inbox.popleft()
        self._acknowledge()
        return message

    async def feed(self, take: Callable[[bytes], bool]) -> bytes | None:
        """Pass each message to `take` as soon as it arrives, until `take` refuses one. Returns that message, or None if
        the peer sends no more.

        `take` returns whether it has handled the message, and must not raise.

        Raises:
            CallStatus: the call has failed.
        """
        while self._inbox and take(self._inbox[0]):
            self._inbox.popleft()
        self._acknowledge()

        def on_message(message: bytes) -> None:
            if self._inbox or not take(message):  # messages keep their order
                self._enqueue(message)

        self._on_message = on_message
        try:
            return await self.read()
        finally:
            self._on_message = self._enqueue

    def hand_to(self, on_message: Callable[[bytes], None]) -> None:
        """Pass each message to `on_message` as soon as it arrives, instead of to `read`. An exception ends the call.

        Messages that have already arrived are passed now.
        """
        self._on_message = on_message
        while self._inbox:
            on_message(self._inbox.popleft())
        self._acknowledge()

    async def wait_accepted(self) -> None:
        """Wait for the response headers or for the end of the call."""
        while not self.answered and self.ended is None:
            await self._wait()

    async def wait_end(self) -> CallStatus:
        """Wait for the end of the call."""
        while self.ended is None:
            await self._wait()
        return self.ended

    async def _wait_unless_ended(self) -> None:
        if self.ended is not None:
            raise self.ended
        await self._wait()

    async def _wait(self) -> None:
        if self._changed is None:
            self._changed = asyncio.Event()
        self._changed.clear()
        await self._changed.wait()

    # Called by the connection.

    def wake(self) -> None:
        """Wake the waiting tasks, because the state of the call has changed."""
        if self._changed is not None:
            self._changed.set()

    def received(self, data: bytes, window_bytes: int) -> None:
        """Handle the data of a DATA frame that used `window_bytes` of the flow-control window, which includes padding.

        Raises:
            CallStatus: the message is compressed or too large.
            Exception: the callback for messages has raised it.
        """
        self.unacked_bytes += window_bytes
        size = len(data)
        if (
            not self._partial
            and size >= PREFIX_BYTES
            and int.from_bytes(data[:PREFIX_BYTES], _BYTE_ORDER) == size - PREFIX_BYTES
        ):
            if size - PREFIX_BYTES > self._connection.message_bytes_max:
                raise self._too_large(size - PREFIX_BYTES)
            self._on_message(data[PREFIX_BYTES:])  # exactly one message, the usual case
        else:
            self._partial += data
            self._take_messages()
        self._acknowledge()

    def _take_messages(self) -> None:
        partial = self._partial
        offset = 0
        while len(partial) - offset >= PREFIX_BYTES:
            length = int.from_bytes(partial[offset : offset + PREFIX_BYTES], _BYTE_ORDER)
            if length >= _COMPRESSED_MIN:
                raise CallStatus(
                    grpc.StatusCode.INTERNAL, "raftkv: a message is compressed, and the call did not say how"
                )
            if length > self._connection.message_bytes_max:
                raise self._too_large(length)
            if len(partial) - offset < PREFIX_BYTES + length:
                break
            self._on_message(bytes(partial[offset + PREFIX_BYTES : offset + PREFIX_BYTES + length]))
            offset += PREFIX_BYTES + length
        del partial[:offset]

    def _too_large(self, size: int) -> CallStatus:
        text = f"grpc: received message larger than max ({size} vs. {self._connection.message_bytes_max})"
        return CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, text)

    def _enqueue(self, message: bytes) -> None:
        self._inbox.append(message)
        self.wake()

    def _acknowledge(self) -> None:
        """Acknowledge all received bytes, so that the peer may send more, unless messages still wait to be read."""
        if self.unacked_bytes and not self._inbox:
            self._connection.acknowledge(self)
