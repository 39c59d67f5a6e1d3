"""`Connection`: an asyncio protocol that carries gRPC calls over one HTTP/2 connection, using the h2 library.

h2's header validation is disabled, because it would take half the time of a small call. Code that reads a header must
therefore cope with a missing or invalid value. Also for speed, the most common frames bypass h2: DATA frames without
flags, pings, updates of the connection's window, and the frames of a successful unary call on the server.

A stream error fails only the affected call. After a connection error, we send a GOAWAY with the reason and close the
connection.

Each gRPC call has one HTTP/2 stream and one `Call` object. `Call.unsent` buffers the outgoing bytes that wait for room
in the peer's flow-control window or in the socket. A pending half-close and pending trailers are sent once that buffer
is empty.

A server starts most calls on a *light stream*, which is a cheap stand-in for h2's stream object.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import ssl
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeVar, cast
from urllib.parse import unquote

from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import FlowControlError, ProtocolError, StreamClosedError, StreamIDTooLowError
from h2.settings import SettingCodes
from hpack.exceptions import HPACKError
from hyperframe.exceptions import HyperframeError
from hyperframe.frame import GoAwayFrame

from raftkv.common.host_port import join_host_port
from raftkv.rpc.buffers import Buffers, ConnectionRoom
from raftkv.rpc.call import FREE_HEADER_BYTES, OK, Call, CallStatus, Metadata, internal_error
from raftkv.rpc.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PING,
    PREFACE_BYTES,
    WINDOW_UPDATE,
    FrameReader,
    Window,
    frame_header,
)
from raftkv.rpc.grpc_library import grpc
from raftkv.rpc.header_codec import encode_block
from raftkv.rpc.headers import (
    HTTP_STATUS_TEXT,
    RESPONSE_HEADERS,
    HeadersTooLong,
    code_for_http_status,
    code_for_reset,
    code_name_for,
    headers_as_text,
    is_grpc,
    percent_encoded,
    replace_unprintable,
)
from raftkv.rpc.held_calls import CallBudgets, HeldCalls
from raftkv.rpc.http2 import Http2
from raftkv.rpc.limits import NODE_TO_NODE_LIMITS, Limits
from raftkv.rpc.pings import Pings
from raftkv.rpc.plain_call import PlainCall
from raftkv.rpc.sending import Sender
from raftkv.rpc.tls import TLS_HANDSHAKE_BYTE, common_name_of, tls_error_text
from raftkv.rpc.trailers import EXECUTED_TRAILER

_AnyCall = TypeVar("_AnyCall", bound=Call)

LOG: Final = logging.getLogger("raftkv")

WRITE_BUFFER_BYTES: Final = 1 << 16
"""The transport's high-water mark. Above it, outgoing messages stay buffered in their `Call` objects."""
BLOCKED_RESPONSES_MAX: Final = 64
"""With `Limits.stops_reading_when_blocked`, reading stops when more than this many responses wait for the socket."""
PAUSE_READING_ABOVE_BYTES: Final = 1 << 20
"""With `Limits.stops_reading_when_blocked`, reading also stops when the transport's write buffer exceeds this size."""
UNREAD_BYTES_MAX: Final = 16 << 20
"""Drop the connection when the write buffer exceeds this size, because the peer is not reading. The buffer can grow
beyond the high-water mark because ping acknowledgements and statuses are always written immediately."""
CLOSE_TIMEOUT_S: Final = 1.0
"""After a connection error, how long the peer has to read our GOAWAY before we abort the connection."""
UPLOAD_LINGER_S: Final = 1.0
"""How long the server discards the rest of a `PlainCall`'s request after it has already sent the whole response.

After that time, the server resets the stream. It cannot do so at once, because curl drops a response that arrives
together with the reset.
"""
BULK_FRAME_BYTES: Final = 16_000
"""A DATA frame of at least this size counts as bulk data (see `Connection.carries_bulk`).

The value is just below HTTP/2's default frame size, because proxies cut large messages into frames of that size.
"""
GOAWAY_TEXT_BYTES_MAX: Final = 500
INITIAL_WINDOW_BYTES: Final = 65_535  # fixed by HTTP/2

STREAM_ID_MAX: Final = (1 << 31) - 100_000
"""Above this stream id, new calls should use a new connection, because HTTP/2 stream ids run out at 2^31."""
_STREAM_CLOSED_ERRORS: Final = (StreamClosedError, StreamIDTooLowError)
_PING_PAYLOAD: Final = b"raftkv??"  # any eight bytes


@dataclass(slots=True)
class Traffic:
    """Byte counters for a connection. Several connections may share one instance."""

    sent: int = 0
    received: int = 0


class Connection(asyncio.Protocol):
    """One end of a connection, client or server. Use it only on the event loop."""

    def __init__(
        self,
        limits: Limits = NODE_TO_NODE_LIMITS,
        *,
        on_call: Callable[[Call], None] | None = None,
        on_lost: Callable[[Connection], None] = lambda _: None,
    ) -> None:
        """Create the protocol object. asyncio attaches the transport later.

        Args:
            limits: size limits and keepalive settings. The default is for connections between the nodes of a cluster.
            on_call: called with each incoming call on a server. Pass None to create a client connection.
            on_lost: called when the connection is closed.
        """
        self.message_bytes_max = limits.message_bytes_max
        self.socket_read_count = 0
        self.buffers: Buffers | None = None
        self.room = ConnectionRoom()
        self.response_cost = 1
        self.peer_address = ""  # the peer's `host:port`
        # The common name in the peer's verified certificate, if there is such a certificate.
        self.common_name = ""

        self.before_read: Callable[[], None] | None = None
        """Runs before each chunk of received data is handled."""
        self.after_read: Callable[[], None] | None = None
        """Runs after each chunk of frames is handled, before the replies are written to the socket."""
        self.on_plain_call: Callable[[PlainCall], None] | None = None
        """Called with each request that is not gRPC. If this is None, such requests get the HTTP status 415."""
        self.carries_bulk = False
        """Whether this connection receives bulk data, behind which the responses to urgent calls would have to wait.

        The flag is set when a call that is not urgent receives a large frame.
        """
        self.traffic = Traffic()
        self.on_round_trip: Callable[[float], None] | None = None
        """Called with the round-trip time of each ping, in seconds."""
        self._pinged_at = 0.0
        self._pong: asyncio.Future[bool] | None = None
        self._data_bytes_at_pong = 0
        self.authority = "raftkv"
        """The `:authority` header of outgoing calls."""
        self.scheme = "http"
        """The `:scheme` header of outgoing calls."""
        self.handshake_ended = asyncio.Event()
        """Set when the peer's settings have arrived, or the connection is closed."""
        self._limits = limits
        # `on_call` is None if this end is the client.
        self._on_call = on_call
        self._on_lost = on_lost
        self.failure_reason = ""
        """Why the connection failed or was dropped; empty after a clean shutdown."""
        self.closed_to_new_calls = asyncio.Event()
        """Set when this end can no longer start new calls. Calls in flight may continue."""
        self.closed = asyncio.Event()
        """Set when the connection is closed, which ends all calls."""
        # `Http2` is a subclass of h2's `H2Connection`.
        self._h2 = Http2(limits, is_client=on_call is None)
        # The sender interleaves the outgoing messages of the calls.
        self._sender = Sender(self._h2, self.flush, self._on_sent)
        # The calls in flight, by stream id.
        self._calls: dict[int, Call] = {}
        # The peer's limit on concurrent calls.
        self._peer_calls_max = 1 << 31
        # After the peer's GOAWAY, new calls fail with this status.
        self._goaway_status: CallStatus | None = None
        # Only a server receives the connection preface.
        preface_bytes = PREFACE_BYTES if on_call is not None else 0
        self._reader = FrameReader(self._calls, limits.frame_bytes, preface_bytes)
        # The reader offers frames to `_handle_without_h2` before it passes them to h2.
        self._reader.fast_path = self._handle_without_h2
        self._window = Window(stream_id=0, size=limits.window_bytes)  # the connection-level receive window
        # The total size of the DATA frames that all calls have received.
        self._data_bytes = 0
        # The bytes that all calls have received and not yet returned to the receive window.
        self._unacked_bytes = 0
        # The number of finished calls whose messages and trailers are not fully sent yet.
        self._blocked_response_count = 0
        # This flag is false while reading from the socket is paused.
        self._is_reading = True
        # The stream id of the latest incoming call that was accepted.
        self._last_stream_id = 0
        # If this flag is true, the connection refuses new calls and closes once all calls have finished.
        self._going_away = False
        # This flag is true once this end has closed its side of the TCP connection.
        self._eof_sent = False
        # The reason why the connection was closed, or None while it is open.
        self._close_status: CallStatus | None = None
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._is_flush_pending = False
        self._pings = Pings(limits, self._ping, self._drop)  # keepalive
        self._abort_timer: asyncio.TimerHandle | None = None  # this timer enforces `CLOSE_TIMEOUT_S`

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        limits = self._limits
        # The cast is needed because uvloop's transport is not a subclass of `asyncio.Transport`.
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        if hasattr(transport, "max_size"):
            # By default, asyncio allocates a 256 KiB buffer for each read. For 128 KiB or more, malloc makes system
            # calls, which cost three times as much as reading a small message. So stay below 128 KiB.
            transport.max_size = 120 << 10
        self.peer_address = address_text(transport.get_extra_info("peername"))
        self.common_name = common_name_of(transport)
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(limits.window_bytes - INITIAL_WINDOW_BYTES)
        self._sender.is_paused = False
        self.flush()
        self._pings.start()

    def data_received(self, data: bytes) -> None:
        if self.before_read is not None:
            self.before_read()
        # Received data shows that the peer is alive, which postpones the next keepalive ping.
        self._pings.peer_was_active = True
        self.socket_read_count += 1
        self.traffic.received += len(data)
        self._receive(self._reader.read(data), data)

    def _receive(self, parts: Iterable[tuple[Call | None, bytes]], data: bytes) -> None:
        """Handle `data`, which a `FrameReader` has split into `parts`.

        Each part is either (call, the payload of a DATA frame) or (None, raw frames for h2).
        """
        # Mark a flush as pending, which disables `_request_flush`. All replies to these frames then share one write.
        # If a flush was already pending, leave the write to that flush.
        should_flush, self._is_flush_pending = not self._is_flush_pending, True
        try:
            for call, part in parts:
                if self._close_status is not None:
                    return
                if call is not None:
                    self._on_call_data(call, part, len(part))
                else:
                    for event in self._h2.receive_data(part):
                        if self._close_status is None:
                            self._on_event(event)
        except ProtocolError as error:
            self._is_flush_pending = False
            # An HTTP/2 client's first bytes are the connection preface, which starts with "PRI". Any other start means
            # that the client uses another protocol. The `reason` messages below refer to the peer as "it".
            if self.socket_read_count == 1 and self._on_call is not None and not data.startswith(b"PRI"):
                is_tls = data.startswith(TLS_HANDSHAKE_BYTE)
                reason = "it speaks TLS, but this port does not" if is_tls else "it does not speak HTTP/2"
            elif isinstance(error.__cause__, HPACKError):
                # Omit hpack's error message from the reason, which is logged. The message may quote the rest of the
                # header block, including an authentication token.
                reason = f"its headers cannot be decoded: {type(error.__cause__).__name__}"
            else:
                reason = f"the peer violated the HTTP/2 protocol: {error}"
            # Since version 6.2, hyperframe validates SETTINGS frames itself. h2 drops the error code when it wraps
            # hyperframe's exception, so take the code from the original exception.
            source = error.__cause__ if isinstance(error.__cause__, HyperframeError) else error
            self._close_with_error(ErrorCodes(getattr(source, "error_code", error.error_code)), reason)
            return
        finally:
            if self.after_read is not None:
                self.after_read()
        if should_flush:
            self.flush()

    def pause_writing(self) -> None:
        self._sender.is_paused = True

    def resume_writing(self) -> None:
        # The peer is reading, so it is alive.
        self._pings.peer_was_active = True
        self._sender.is_paused = False
        self._sender.run()
        self.flush()
        self._pause_or_resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and self._calls and self._close_status is None:
            self.failure_reason = self.failure_reason or str(exc)
        self._end_all_calls(
            tls_error_text(exc) if isinstance(exc, ssl.SSLError) else str(exc or "the connection was closed")
        )
        self._transport = None
        if self._abort_timer is not None:
            self._abort_timer.cancel()
        self._on_lost(self)

    # Used by the channel or server that owns the connection.

    @property
    def is_paused(self) -> bool:
        """Whether sending is paused because the write buffer is full or the connection is not open."""
        return self._sender.is_paused

    @property
    def received_data_bytes(self) -> int:
        """How many bytes of messages have arrived, complete or not. Pings and other control frames do not count."""
        return self._data_bytes + self._reader.partial_data_bytes

    @property
    def wanted_bytes(self) -> int:
        """The number of bytes that this client has received, not counting data for calls that it had already ended.

        Such data is subtracted only once its DATA frame is complete.
        """
        return self.traffic.received - self._reader.orphaned_bytes

    @property
    def ssl_object(self) -> ssl.SSLObject | None:
        """The TLS session; None if the connection is in plaintext or closed."""
        return None if self._transport is None else self._transport.get_extra_info("ssl_object")

    @property
    def has_free_stream(self) -> bool:
        """Whether the peer's limit on concurrent calls allows another call."""
        return len(self._calls) < self._peer_calls_max

    @property
    def peer_calls_max(self) -> int:
        """The peer's limit on concurrent calls."""
        return self._peer_calls_max

    def limit_new_calls(self, budgets: CallBudgets) -> None:
        """Limit how many incoming calls start per event-loop iteration. The frames of excess calls are held back.

        `budgets` holds the limits, and is shared by all connections of a server.
        """
        held_frame_reader = FrameReader(self._calls, self._limits.frame_bytes, preface_bytes=0)
        held_frame_reader.fast_path = self._handle_without_h2
        self._reader.held_calls = HeldCalls(
            budgets, lambda frames: self._receive(held_frame_reader.split(frames), frames)
        )

    async def wait_for_settings(self) -> None:
        """Wait for the peer's initial SETTINGS frame.

        Raises:
            ConnectionError: the connection was closed.
        """
        await self.handshake_ended.wait()
        if self._close_status is not None:
            raise ConnectionError(self._close_status.reason)

    def open(self, path: str, metadata: Metadata) -> Call:
        """Start a call to the method at `path`. If no call can be started, return a call that has already failed."""
        refusal = self._close_status or self._goaway_status
        if refusal is None and not self.has_free_stream:
            refusal = _unprocessed_status(f"the peer accepts only {self._peer_calls_max} calls at a time")
        if refusal is not None:
            call = Call(self, stream_id=0, headers={}, window_bytes=0)
            call.final_status = refusal
            return call
        stream_id = self._h2.get_next_available_stream_id()
        if stream_id > STREAM_ID_MAX:
            self.closed_to_new_calls.set()
        headers = [
            (":method", "POST"),
            (":scheme", self.scheme),
            (":path", path),
            (":authority", self.authority),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
            *metadata,
        ]
        call = self._calls[stream_id] = Call(self, stream_id, dict(headers), self._limits.call_window_bytes)
        # DATA frames must go through h2 until the response headers have arrived, so that h2 rejects any data that
        # precedes the headers.
        call.bypasses_h2 = False
        self._h2.send_headers(stream_id, headers)
        self._request_flush()
        return call

    def check_alive(self) -> None:
        """Send the next keepalive ping now. The connection is dropped if the peer does not answer in time."""
        self._pings.check_now()

    def try_ping(self) -> asyncio.Future[bool] | None:
        """Send a ping and return a future for its acknowledgement, or return None if no ping should be sent now.

        No ping is sent if the connection is closed, or if no DATA has arrived since this method's last ping was
        acknowledged. A gRPC server limits the rate of pings, and tolerates only two violations until it sends data
        again.
        """
        if self._data_bytes == self._data_bytes_at_pong or self._close_status is not None:
            return None
        self._pong = self._loop.create_future()
        self._ping()
        return self._pong

    def go_away(self) -> None:
        """Send a GOAWAY and refuse new calls. Close the connection once the calls in flight have finished."""
        if not self._going_away and self._transport is not None:
            self._going_away = True
            self._send_goaway(ErrorCodes.NO_ERROR, debug_data=b"")
            self._close_if_no_calls()

    def abort(self, reason: str) -> None:
        """Drop the connection at once."""
        self._end_all_calls(reason)
        if self._transport is not None:
            self._transport.abort()

    # Used by `Call`.

    # The methods below suppress closed-stream errors, because h2's state can be ahead of ours. h2 processes a whole
    # chunk of frames before it returns any events. While we handle the first event, h2 may already have closed the
    # stream because of a later frame in the chunk.

    def send_pending(self, call: Call) -> None:
        """Send as many of the call's buffered bytes as the peer's window and the socket allow."""
        if call.unsent:
            self._sender.send(call)
            if call.unsent or call.counted_unsent:
                call.count_unsent()
        if call.is_half_close_pending:
            self._half_close(call)
        self._request_flush()

    def send_message(self, call: Call, message: bytes) -> bool:
        """Try to send a message without buffering it in the call. Return False if nothing was sent."""
        if call.unsent or call.counted_unsent or call.is_half_close_pending:
            return False
        if not self._sender.send_message(call.stream_id, message):
            return False
        if call.is_urgent:
            self.flush()
        else:
            self._request_flush()
        return True

    def send_response(self, call: Call, response: bytes) -> bool:
        """Try to send a unary response and the status OK in one step. Return False if nothing was sent."""
        if not self._sender.send_response(call.stream_id, response):
            return False
        call.has_response_headers = True
        self._end_call(call, OK)
        self._request_flush()
        return True

    def _half_close(self, call: Call) -> None:
        if call.is_half_close_pending and not call.unsent:
            call.is_half_close_pending = False
            with contextlib.suppress(*_STREAM_CLOSED_ERRORS):
                self._h2.end_stream(call.stream_id)

    def flush(self) -> None:
        """Write all queued frames to the socket."""
        self._is_flush_pending = False
        if not self._h2.output and not self._sender.is_paused:
            # There is nothing to write, which is the case after most reads.
            return
        data = self._h2.data_to_send()
        transport = self._transport
        if transport is None or self._eof_sent or transport.is_closing():
            return
        if data:
            self.traffic.sent += len(data)
            transport.write(data)
        if self._sender.is_paused:
            if transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
                self._drop("the peer is not reading from the connection")
            else:
                self._pause_or_resume_reading()

    def send_headers(self, call: Call, headers: Metadata = RESPONSE_HEADERS) -> None:
        """Send the response headers."""
        with contextlib.suppress(*_STREAM_CLOSED_ERRORS):
            self._h2.send_headers(call.stream_id, headers)
        self._request_flush()

    def send_status(self, call: Call, status: CallStatus) -> None:
        """Finish the call with `status`, which is sent after any buffered messages."""
        self.finish(call, status, _status_trailers(status))

    def finish(self, call: Call, status: CallStatus, trailers: Metadata) -> None:
        """End the response with `trailers`, after any buffered bytes. The trailers are empty only for a `PlainCall`."""
        if call.unsent:
            call.pending_trailers = trailers
            self._blocked_response_count += 1
            self._mark_ended(call, status)
        else:
            self._send_trailers(call, trailers)
            self._end_call(call, status)
        self._request_flush()

    def send_rejection(self, call: Call, status: CallStatus) -> None:
        """Finish a call on which nothing has been sent yet.

        This is cheaper than `send_status` if many calls share one `status` object, because its encoding is cached.
        """
        if frames := self._h2.fail_light_stream(call.stream_id, _trailers_only_block(status)):
            self._sender.write(frames)
            self._end_call(call, status)
            self._request_flush()
        else:
            # The call is not on a `LightStream`, or its request is incomplete.
            self.send_status(call, status)

    def _send_trailers(self, call: Call, trailers: Metadata) -> None:
        if isinstance(call, PlainCall):
            with contextlib.suppress(*_STREAM_CLOSED_ERRORS):
                self._h2.end_stream(call.stream_id)
            if not call.remote_closed:
                self._loop.call_later(UPLOAD_LINGER_S, self._stop_upload, call.stream_id)
            return
        initial_headers = () if call.has_response_headers else RESPONSE_HEADERS
        self._end_stream(call.stream_id, [*initial_headers, *trailers], call.remote_closed)

    def _stop_upload(self, stream_id: int) -> None:
        if self._close_status is None:
            self._reset_stream(stream_id, ErrorCodes.NO_ERROR)
            self._request_flush()

    def _end_stream(self, stream_id: int, headers: Metadata, remote_closed: bool) -> None:
        with contextlib.suppress(*_STREAM_CLOSED_ERRORS):
            self._h2.send_headers(stream_id, headers, end_stream=True)
            if not remote_closed:
                # Tell the client to stop sending.
                self._h2.reset_stream(stream_id, ErrorCodes.NO_ERROR)

    def acknowledge(self, call: Call) -> None:
        """Return the call's unacknowledged bytes to the flow-control windows, so that the peer may send more."""
        # Bytes that arrived through h2 must also be acknowledged through h2. For the bytes that bypassed h2, `release`
        # returns a WINDOW_UPDATE frame, or empty bytes if no update is due.
        bypassed_size = call.unacked_bytes - call.h2_unacked_bytes
        h2_size = call.h2_unacked_bytes
        self._unacked_bytes -= call.unacked_bytes
        call.unacked_bytes = call.h2_unacked_bytes = 0
        if h2_size:
            self._h2.acknowledge_received_data(h2_size, call.stream_id)
        update = self._window.release(bypassed_size)
        if call.final_status is None:
            update += call.window.release(bypassed_size)
        if update:
            self._sender.write(update)
        if h2_size or update:
            self._request_flush()

    def reset(self, call: Call) -> None:
        """Cancel the call locally and send RST_STREAM to the peer."""
        self._reset_call(call, ErrorCodes.CANCEL, CallStatus("CANCELLED", "the call was cancelled locally"))

    def evict(self, call: Call) -> None:
        """Reset the stream of a call whose client does not read its responses.

        Sending a status instead would not work, because the status would have to wait behind the unread responses.
        """
        status = CallStatus(grpc.StatusCode.UNAVAILABLE, "the client is not reading the responses")
        # Use INTERNAL_ERROR, because etcd's clients resume a watch after a reset with this code.
        self._reset_call(call, ErrorCodes.INTERNAL_ERROR, status)

    def _reset_call(self, call: Call, code: ErrorCodes, status: CallStatus) -> None:
        self._reset_stream(call.stream_id, code)
        self._end_call(call, status)
        self._request_flush()

    def _reset_stream(self, stream_id: int, code: ErrorCodes) -> None:
        stream = self._h2.streams.get(stream_id)
        if stream is not None and not stream.closed:
            self._h2.reset_stream(stream_id, code)

    def _request_flush(self) -> None:
        """Flush now, or in the next event-loop iteration if the connection batches writes."""
        if self._is_flush_pending:
            return
        if self._limits.batches_writes:
            self._is_flush_pending = True
            self._loop.call_soon(self.flush)
        else:
            self.flush()

    def _on_sent(self, call: Call) -> None:
        """Finish or wake a blocked call after its buffer has drained."""
        if call.pending_trailers is not None:
            assert call.final_status is not None, "a call with pending trailers must have a final status"
            self._send_trailers(call, call.pending_trailers)
            self._end_call(call, call.final_status)
            return
        if call.counted_unsent:
            call.count_unsent(has_moved=True)
        self._half_close(call)
        call.wake()
        if call.on_unblocked is not None:
            call.on_unblocked()

    def _ping(self) -> None:
        # Use `perf_counter`, because uvloop's clock counts only whole milliseconds.
        self._pinged_at = time.perf_counter()
        self._h2.ping(_PING_PAYLOAD)
        self.flush()

    def _pause_or_resume_reading(self) -> None:
        """Pause reading while too many responses are blocked by a full socket, and resume when the socket drains."""
        transport = self._transport
        if not self._limits.stops_reading_when_blocked or transport is None or transport.is_closing():
            return
        is_full = self._sender.is_paused and (
            self._blocked_response_count > BLOCKED_RESPONSES_MAX
            or transport.get_write_buffer_size() > PAUSE_READING_ABOVE_BYTES
        )
        if is_full and self._is_reading:
            self._is_reading = False
            transport.pause_reading()
        elif not is_full and not self._is_reading:
            self._is_reading = True
            transport.resume_reading()

    # Incoming frames and h2 events.

    def _handle_without_h2(self, frame_type: int, flags: int, stream_id: int, payload: bytes) -> bool:
        """Handle a PING, a WINDOW_UPDATE, or a request's HEADERS or final DATA frame without h2, for speed.

        Return False if the frame was not handled and must go to h2.
        """
        if self._close_status is not None:
            return False
        if frame_type == HEADERS:
            if flags != END_HEADERS or self._on_call is None or self._refuses_calls():
                return False
            headers = self._h2.open_light_stream(stream_id, payload)
            if headers is None:
                return False
            self._last_stream_id = stream_id
            self._on_call(self._register_call(stream_id, headers, Call))
        elif frame_type == DATA:
            if flags != END_STREAM or not self._h2.end_light_request(stream_id):
                return False
            call = self._calls[stream_id]
            call.remote_closed = True
            self._on_call_data(call, payload, len(payload))
            call.wake()
        elif frame_type == WINDOW_UPDATE:
            # Leave the frame to h2 if calls are queued for sending, because they may need the larger window. No data
            # can be waiting for the window of a `LightStream`, on which nothing has been sent yet.
            return not self._sender.queued_calls and self._h2.grow_window(stream_id, payload)
        elif stream_id or len(payload) != len(_PING_PAYLOAD):
            return False  # a malformed ping
        elif flags & ACK:
            if self._pong is not None and not self._pong.done():
                self._data_bytes_at_pong = self._data_bytes
                self._pong.set_result(True)
            if self.on_round_trip is not None:
                self.on_round_trip(time.perf_counter() - self._pinged_at)
        else:
            self._sender.write(frame_header(len(payload), PING, ACK, stream_id) + payload)
            self._count_ping()
        return True

    def _count_ping(self) -> None:
        # Frequent pings are allowed while we send data, because the peer may use them to estimate the bandwidth.
        if self._pings.is_flood(self._sender.data_frames_sent):
            self._close_with_error(ErrorCodes.ENHANCE_YOUR_CALM, "the peer sent too many pings", b"too_many_pings")

    def _refuses_calls(self) -> bool:
        return self._going_away or len(self._calls) >= self._limits.calls_max

    def _on_event(self, event: events.Event) -> None:
        if isinstance(event, events.DataReceived):
            self._on_data(event)
        elif isinstance(event, events.WindowUpdated):
            if not event.stream_id:
                # The connection's window has grown, so any call may be able to send.
                self._sender.run()
            elif (call := self._calls.get(event.stream_id)) is not None:
                self._sender.resume(call)
            self._request_flush()
        elif isinstance(event, events.RequestReceived):
            self._on_request(event)
        elif isinstance(event, events.StreamEnded):
            self._on_stream_ended(event.stream_id)
        elif isinstance(event, events.StreamReset):
            self._on_reset(event)
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            self._on_response(event)
        elif isinstance(event, events.RemoteSettingsChanged):
            self._peer_calls_max = self._h2.remote_settings.max_concurrent_streams
            self.handshake_ended.set()
            if SettingCodes.INITIAL_WINDOW_SIZE in event.changed_settings:
                for call in list(self._calls.values()):
                    self._sender.resume(call)
            self._request_flush()
        elif isinstance(event, events.PingReceived):
            self._count_ping()
        elif isinstance(event, events.PingAckReceived):
            self._handle_without_h2(PING, ACK, 0, _PING_PAYLOAD)
        elif isinstance(event, events.ConnectionTerminated):
            self._on_goaway(event)

    def _on_data(self, event: events.DataReceived) -> None:
        call = self._calls.get(event.stream_id)
        if call is None:
            self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            return
        call.h2_unacked_bytes += event.flow_controlled_length
        self._on_call_data(call, event.data, event.flow_controlled_length)

    def _on_call_data(self, call: Call, data: bytes, window_bytes: int) -> None:
        """Pass received data to its call. `window_bytes` is the size that counts for flow control, with any padding."""
        self._data_bytes += window_bytes
        self._unacked_bytes += window_bytes
        if window_bytes >= BULK_FRAME_BYTES and not call.is_urgent:
            self.carries_bulk = True
        if self._unacked_bytes > self._limits.window_bytes:
            raise FlowControlError("received data exceeds the connection's flow-control window")
        if call.final_status is not None:
            # The call has finished, but its last responses are still being sent.
            call.unacked_bytes += window_bytes
            self.acknowledge(call)
            return
        if call.unacked_bytes + window_bytes > self._limits.call_window_bytes:
            call.unacked_bytes += window_bytes
            text = "received data exceeds the call's flow-control window"
            self._reset_call(call, ErrorCodes.FLOW_CONTROL_ERROR, CallStatus(grpc.StatusCode.INTERNAL, text))
            return
        try:
            call.on_data(data, window_bytes)
        except CallStatus as status:
            self._fail_call(call, status)
        except Exception as error:
            LOG.exception("raftkv: a call with %s failed", self.peer_address)
            self._fail_call(call, internal_error(error))

    def _fail_call(self, call: Call, status: CallStatus) -> None:
        """Fail a call because one of its incoming messages could not be handled."""
        if self._on_call is not None:
            call.close(status)
        else:
            self._reset_call(call, ErrorCodes.CANCEL, status)

    def _on_request(self, event: events.RequestReceived) -> None:
        stream_id = event.stream_id
        if self._on_call is None:
            raise ProtocolError("a server cannot start a call")
        if self._refuses_calls():
            # REFUSED_STREAM tells the client that it may retry the call elsewhere.
            self._reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
            return
        self._last_stream_id = stream_id
        try:
            headers = headers_as_text(event.headers)
        except HeadersTooLong as error:
            call = self._register_call(stream_id, {}, Call)
            call.close(CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, str(error)))
            return
        if is_grpc(headers.get("content-type", "")):
            self._on_call(self._register_call(stream_id, headers, Call))
        elif self.on_plain_call is not None:
            self.on_plain_call(self._register_call(stream_id, headers, PlainCall))
        else:
            self._end_stream(stream_id, [(":status", "415")], remote_closed=event.stream_ended is not None)

    def _register_call(self, stream_id: int, headers: Mapping[str, str], kind: type[_AnyCall]) -> _AnyCall:
        call = kind(self, stream_id, headers, self._limits.call_window_bytes)
        self._calls[stream_id] = call
        if (size := sum(map(len, headers.values())) + sum(map(len, headers))) > FREE_HEADER_BYTES:
            call.extra_header_bytes = size - FREE_HEADER_BYTES
            call.count_incoming()
        return call

    def _on_response(self, event: events.ResponseReceived | events.TrailersReceived) -> None:
        call = self._calls.get(event.stream_id)
        # A server ignores received trailers, because gRPC does not use request trailers.
        if call is None or self._on_call is not None:
            return
        try:
            headers = headers_as_text(event.headers)
        except HeadersTooLong as error:
            self._reset_call(call, ErrorCodes.CANCEL, CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, str(error)))
            return
        http_status = headers.get(":status", "")
        content_type = headers.get("content-type", "")
        if "grpc-status" in headers:
            code = code_name_for(headers["grpc-status"])
            status = CallStatus(code, unquote(headers.get("grpc-message", "")), tuple(headers.items()))
        elif isinstance(event, events.TrailersReceived):
            # The trailers lack a status, so `_on_stream_ended` will fail the call.
            return
        elif http_status != "200":
            status = CallStatus(code_for_http_status(http_status), HTTP_STATUS_TEXT + http_status)
        elif not is_grpc(content_type):
            status = CallStatus(grpc.StatusCode.UNKNOWN, f"not a gRPC response: content-type {content_type!r}")
        else:
            call.has_response_headers = True
            # With a content-length header, h2 must see the DATA frames to check their total length.
            call.bypasses_h2 = "content-length" not in headers
            call.wake()
            return
        call.remote_closed = True
        # `_reset_call` sends RST_STREAM only if the stream is still open.
        self._reset_call(call, ErrorCodes.NO_ERROR, status)

    def _on_stream_ended(self, stream_id: int) -> None:
        call = self._calls.get(stream_id)
        if call is not None:
            call.remote_closed = True
            if self._on_call is None:
                text = "the peer ended the call without a status"
                self._reset_call(call, ErrorCodes.NO_ERROR, CallStatus(grpc.StatusCode.INTERNAL, text))
            call.wake()

    def _on_reset(self, event: events.StreamReset) -> None:
        call = self._calls.get(event.stream_id)
        if call is None:
            return
        if not event.remote_reset:
            status = CallStatus(grpc.StatusCode.INTERNAL, "the peer violated the HTTP/2 protocol in this call")
        else:
            # RFC 9113 (8.7) lets a client repeat any request after REFUSED_STREAM. But HAProxy sends that code when it
            # loses the server, even if it has passed the request on. So no reset proves that a call was not executed.
            code = grpc.StatusCode.CANCELLED if self._on_call is not None else code_for_reset(event.error_code)
            status = CallStatus(code, "the call was reset by the peer")
        self._end_call(call, status)

    def _on_goaway(self, event: events.ConnectionTerminated) -> None:
        """Handle the peer's GOAWAY.

        The peer has not processed the calls whose stream id is above `last_stream_id`. Fail those calls as retryable.
        """
        debug_data = (event.additional_data or b"")[:GOAWAY_TEXT_BYTES_MAX]
        # Replace unprintable characters, because the peer's text may be printed on a terminal.
        debug_text = replace_unprintable(debug_data.decode("utf-8", "backslashreplace"))
        if self._on_call is not None:
            # This end is the server, so there are no outgoing calls to fail.
            if event.error_code:
                self.failure_reason = f"the peer reported HTTP/2 error {event.error_code}" + (
                    f": {debug_text}" if debug_text else ""
                )
            return
        self._goaway_status = _unprocessed_status(
            "the peer is closing the connection" + (f": {debug_text}" if debug_text else "")
        )
        self._going_away = True
        self.closed_to_new_calls.set()
        for call in list(self._calls.values()):
            if call.stream_id > (event.last_stream_id or 0):
                self._end_call(call, self._goaway_status)
        self._close_if_no_calls()

    # Closing calls and the connection.

    def _end_call(self, call: Call, status: CallStatus) -> None:
        """Remove a call whose stream is closed. If the call has no final status yet, it gets `status`."""
        if self._calls.pop(call.stream_id, None) is not None:
            call.drop_buffers()
            if call.pending_trailers is not None:
                call.pending_trailers = None
                self._blocked_response_count -= 1
            if call.final_status is None:
                self._mark_ended(call, status)
            if self._going_away:
                self._close_if_no_calls()

    def _mark_ended(self, call: Call, status: CallStatus) -> None:
        """Set the call's final status, wake its waiting tasks and run its `on_end` callback."""
        call.final_status = status
        if call.unacked_bytes and self._close_status is None:
            self.acknowledge(call)
        call.wake()
        if call.on_end is not None:
            call.on_end()

    def _close_if_no_calls(self) -> None:
        if not self._calls and self._transport is not None and not self._eof_sent:
            self.flush()
            self._eof_sent = True
            # Only shut down our sending side, and let the peer close the connection. If we closed the socket while it
            # had unread data, the kernel would send a TCP reset. The peer could then lose our last frames.
            if not self._transport.can_write_eof():
                # TLS transports do not support half-close.
                self._close_transport()
                return
            try:
                self._transport.write_eof()
            except OSError, RuntimeError:
                # The peer has already closed, but asyncio has not reported it yet.
                self._transport.abort()

    def _close_with_error(self, code: ErrorCodes, reason: str, debug_data: bytes = b"") -> None:
        """Close the connection after a protocol error. The GOAWAY carries `debug_data` if given, else `reason`."""
        if self._close_status is None:
            self.failure_reason = reason
            self._send_goaway(code, debug_data or reason.encode())
            self._end_all_calls(reason)
            if self._transport is not None:
                self._close_transport()
                self._abort_timer = self._loop.call_later(CLOSE_TIMEOUT_S, self._transport.abort)

    def _close_transport(self) -> None:
        # Do not close the transport twice, because asyncio's TLS transport cannot be aborted after a second `close`.
        if self._transport is not None and not self._transport.is_closing():
            self._transport.close()

    def _send_goaway(self, code: ErrorCodes, debug_data: bytes) -> None:
        # Send the queued frames first, because some peers stop reading at a GOAWAY.
        self.flush()
        # Bypass h2, which would refuse to send any more frames after a GOAWAY.
        frame = GoAwayFrame(0, last_stream_id=self._last_stream_id, error_code=code, additional_data=debug_data)
        self._sender.write(frame.serialize())
        self.flush()

    def _drop(self, reason: str) -> None:
        """Abort the connection because the peer has stopped responding or reading."""
        self.failure_reason = self.failure_reason or reason
        self.abort(reason)

    def _end_all_calls(self, reason: str) -> None:
        self._sender.is_paused = True
        self._pings.stop()
        if self._reader.held_calls is not None:
            self._reader.held_calls.close()
        self._close_status = self._close_status or CallStatus("UNAVAILABLE", reason)
        self.handshake_ended.set()
        self.closed_to_new_calls.set()
        self.closed.set()
        for call in list(self._calls.values()):
            self._end_call(call, self._close_status)


def _status_trailers(status: CallStatus) -> Metadata:
    return [
        ("grpc-status", str(status.code.value[0])),
        ("grpc-message", percent_encoded(status.reason)),
        *[(name, replace_unprintable(value)) for name, value in status.trailers],
    ]


@functools.lru_cache(maxsize=8)
def _trailers_only_block(status: CallStatus) -> bytes:
    """Return the header block of a response that consists of a status alone. gRPC calls this "Trailers-Only"."""
    return encode_block([*RESPONSE_HEADERS, *_status_trailers(status)])


def _unprocessed_status(reason: str) -> CallStatus:
    """Return the status for a call that the peer never processed. Its trailer says that a retry is safe."""
    return CallStatus(grpc.StatusCode.UNAVAILABLE, reason, ((EXECUTED_TRAILER, "no"),))


def address_text(address: object) -> str:
    """Format a socket address as `host:port`."""
    if isinstance(address, tuple) and len(address) >= 2:
        return join_host_port(address[0], address[1])
    return str(address)
