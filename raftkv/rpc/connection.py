"""One HTTP/2 connection and the calls on it: an asyncio protocol around h2's state machine.

Here, h2 does not check whether headers are well-formed, because that would take half the time of a small call. So code
that reads a header must expect that the header is missing or invalid.

An error in one call ends only that call. After an error that concerns the whole connection, the peer gets a GOAWAY that
says what was wrong, and the connection is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, cast
from urllib.parse import unquote

import grpc
from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import FlowControlError, ProtocolError, StreamClosedError, StreamIDTooLowError
from h2.settings import SettingCodes
from hyperframe.frame import GoAwayFrame

from raftkv.rpc.call import Call, CallStatus, Metadata, internal_error
from raftkv.rpc.frames import PREFACE_BYTES, FrameReader, Window
from raftkv.rpc.headers import (
    HeadersTooLong,
    headers_of,
    in_one_line,
    is_grpc,
    percent_encoded,
    status_of_http,
    status_of_reset,
)
from raftkv.rpc.held_calls import CallBudgets, HeldCalls
from raftkv.rpc.http2 import Http2
from raftkv.rpc.limits import BETWEEN_NODES, Limits
from raftkv.rpc.pings import Pings
from raftkv.rpc.resolving import addresses_of
from raftkv.rpc.sending import Sender
from raftkv.rpc.tls import HANDSHAKE_BYTE, common_name_of, failure_text
from raftkv.rpc.trailers import EXECUTED_TRAILER

LOG: Final = logging.getLogger("raftkv")

WRITE_BUFFER_BYTES: Final = 1 << 16
"""With more than this in the transport's write buffer, messages wait in their calls."""
ANSWERS_WAITING_MAX: Final = 64
"""With more answers than this waiting for the socket, no further requests are read
(`Limits.stops_reading_when_blocked`)."""
CONTROL_BYTES_MAX: Final = 1 << 20
"""With more than this in the write buffer, no further requests are read either."""
UNREAD_BYTES_MAX: Final = 16 << 20
"""With more than this in the write buffer, the connection is dropped, because the peer does not read. The buffer can
grow this far because only messages wait in their calls; ping answers and statuses are written at once."""
CLOSING_S: Final = 1.0
"""How long the peer has to read why the connection is closed."""
INITIAL_WINDOW_BYTES: Final = 65_535  # fixed by HTTP/2

STREAM_ID_MAX: Final = (1 << 31) - 100_000
"""From this stream id on, calls should begin on a new connection: HTTP/2 has no ids above 2^31."""
_CLOSED: Final = (StreamClosedError, StreamIDTooLowError)  # h2's errors for a stream that is closed
_CODES: Final = {str(code.value[0]): code for code in grpc.StatusCode}
_RESPONSE_HEADERS: Final = ((":status", "200"), ("content-type", "application/grpc"))


@dataclass(slots=True)
class Traffic:
    """How many bytes have passed one connection, or several that share this object."""

    sent: int = 0
    received: int = 0


class Connection(asyncio.Protocol):
    """One end of a connection, client or server. Use it only on the event loop."""

    def __init__(
        self,
        limits: Limits = BETWEEN_NODES,
        *,
        on_call: Callable[[Call], None] | None = None,
        on_lost: Callable[[Connection], None] = lambda _: None,
    ) -> None:
        """Create the protocol object of a connection that is not made yet.

        Args:
            on_call: called with each call that the peer begins. If it is None, this end is the client.
            on_lost: called when the connection is closed.
        """
        # `Carrier` says what these four are.
        self.message_bytes_max = limits.message_bytes_max
        self.arrivals = 0
        self.peer_name = ""
        self.common_name = ""

        self.traffic = Traffic()
        self.on_round_trip: Callable[[float], None] | None = None
        """Called with the seconds that the answer to a ping has taken."""
        self._pinged_at = 0.0
        self.authority = "raftkv"
        """The `:authority` header of calls that begin here."""
        self.scheme = "http"
        """The `:scheme` header of calls that begin here."""
        self.settled = asyncio.Event()
        """Set when the peer's settings have arrived, or the connection is closed."""
        self._limits = limits
        self._on_call = on_call
        self._on_lost = on_lost
        self.fault = ""
        """Why the connection broke or was dropped; empty if it was closed in order."""
        self.retired = asyncio.Event()
        """Set when no further calls can begin here. The calls under way may go on."""
        self._h2 = Http2(limits, is_client=on_call is None)
        self._sender = Sender(self._h2, self.flush, self._on_sent)
        self._calls: dict[int, Call] = {}
        self._calls_max = 1 << 31  # how many calls the peer accepts at a time
        self._refusal: CallStatus | None = None  # the status of new calls after the peer has sent a GOAWAY
        self._reader = FrameReader(self._calls, limits.frame_bytes, PREFACE_BYTES if on_call is not None else 0)
        self._window = Window(0, limits.window_bytes)
        self._unacked_bytes = 0  # bytes received in all calls and not yet acknowledged
        self._answers_waiting = 0  # calls that have `trailers_due`
        self._is_reading = True  # whether the transport reads from the socket
        self._last_stream_id = 0  # the stream of the last call that the peer began
        self._going_away = False  # whether new calls are refused, and the end of the last one closes the connection
        self._eof_sent = False  # whether this end has closed its side of the TCP connection
        self._lost: CallStatus | None = None  # why the connection was closed; None while it is open
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._flush_due = False
        self._pings = Pings(limits, self._ping, self._drop)
        self._closing: asyncio.TimerHandle | None = None  # drops the connection `CLOSING_S` after a GOAWAY

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        limits = self._limits
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transport is no subclass
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        if hasattr(transport, "max_size"):
            # asyncio's own loop allocates 256 KiB for each read. From 128 KiB on, malloc makes system calls for that,
            # which cost three times as much as reading a small message.
            transport.max_size = 120 << 10
        self.peer_name = address_text(transport.get_extra_info("peername"))
        self.common_name = common_name_of(transport)
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(limits.window_bytes - INITIAL_WINDOW_BYTES)
        self._sender.is_paused = False
        self.flush()
        self._pings.start()

    def data_received(self, data: bytes) -> None:
        self._pings.heard = True
        self.arrivals += 1
        self.traffic.received += len(data)
        self._receive(self._reader.split(data), data)

    def _receive(self, parts: Iterable[tuple[Call | None, bytes]], data: bytes) -> None:
        # `_request_flush` writes nothing while a flush is due. So all that is sent while this method runs leaves in one
        # write.
        flushes_at_once, self._flush_due = not self._flush_due, True
        try:
            for call, part in parts:
                if self._lost is not None:
                    return
                if call is not None:
                    self._on_call_data(call, part, len(part))
                else:
                    for event in self._h2.receive_data(part):
                        if self._lost is None:
                            self._on_event(event)
        except ProtocolError as fault:
            self._flush_due = False
            if self.arrivals == 1 and self._on_call is not None and not data.startswith(b"PRI"):
                is_tls = data.startswith(HANDSHAKE_BYTE)
                reason = "it speaks TLS, and this port does not" if is_tls else "it does not speak HTTP/2"
            else:
                reason = f"the other side broke the rules of HTTP/2: {fault}"
            self._close_because(fault.error_code, reason)
            return
        if flushes_at_once:
            self.flush()

    def pause_writing(self) -> None:
        self._sender.is_paused = True

    def resume_writing(self) -> None:
        self._pings.heard = True  # the peer reads
        self._sender.is_paused = False
        self._sender.run()
        self.flush()
        self._read_or_wait()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and self._calls and self._lost is None:
            self.fault = self.fault or str(exc)
        self._end_all_calls(
            failure_text(exc) if isinstance(exc, ssl.SSLError) else str(exc or "the connection was closed")
        )
        self._transport = None
        if self._closing is not None:
            self._closing.cancel()
        self._on_lost(self)

    # For the owner of the connection.

    @property
    def is_paused(self) -> bool:
        """Whether the socket takes no more, or the connection is not open."""
        return self._sender.is_paused

    @property
    def has_room(self) -> bool:
        """Whether the peer accepts another call now."""
        return len(self._calls) < self._calls_max

    def limit_new_calls(self, budgets: CallBudgets) -> None:
        """Begin the peer's calls only as `budgets` allow."""
        self._reader.held = HeldCalls(budgets, lambda frames: self._receive([(None, frames)], frames))

    async def wait_settled(self) -> None:
        """Wait for the peer's first answer, its settings.

        Raises:
            ConnectionError: the connection was closed.
        """
        await self.settled.wait()
        if self._lost is not None:
            raise ConnectionError(self._lost.reason)

    def open(self, path: str, metadata: Metadata) -> Call:
        """Begin a call of the method `path`. If the peer accepts no call now, the returned call has already ended."""
        refusal = self._lost or self._refusal
        if refusal is None and not self.has_room:
            refusal = _not_begun(f"the other side accepts only {self._calls_max} calls at a time")
        if refusal is not None:
            call = Call(self, 0, {}, 0)
            call.ended = refusal
            return call
        stream_id = self._h2.get_next_available_stream_id()
        if stream_id > STREAM_ID_MAX:
            self.retired.set()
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
        self._h2.send_headers(stream_id, headers)
        self._request_flush()
        return call

    def go_away(self) -> None:
        """Refuse new calls from the peer. Calls under way go on, and the connection is closed after the last one."""
        if not self._going_away and self._transport is not None:
            self._going_away = True
            self._send_goaway(ErrorCodes.NO_ERROR, b"")
            self._close_when_done()

    def abort(self, reason: str) -> None:
        """Drop the connection at once."""
        self._end_all_calls(reason)
        if self._transport is not None:
            self._transport.abort()

    # For calls.

    # h2 processes all frames that it gets in one call before it returns the first event. So it may already have closed
    # a stream whose end we have not been told about. This is why errors for closed streams are suppressed below.

    def send_pending(self, call: Call) -> None:
        """Send the unsent bytes of the call, as far as the peer's window and the socket have room."""
        if call.unsent:
            self._sender.send(call)
        if call.half_close_due:
            self._half_close(call)
        self._request_flush()

    def _half_close(self, call: Call) -> None:
        if call.half_close_due and not call.unsent:
            call.half_close_due = False
            with contextlib.suppress(*_CLOSED):
                self._h2.end_stream(call.stream_id)

    def flush(self) -> None:
        """Write everything sent so far to the socket."""
        self._flush_due = False
        data = self._sender.take()
        transport = self._transport
        if transport is None or self._eof_sent or transport.is_closing():
            return
        if data:
            self.traffic.sent += len(data)
            transport.write(data)
        if self._sender.is_paused:
            if transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
                self._drop("the other side does not read what it is sent")
            else:
                self._read_or_wait()

    def send_headers(self, call: Call) -> None:
        """Send the response headers."""
        with contextlib.suppress(*_CLOSED):
            self._h2.send_headers(call.stream_id, _RESPONSE_HEADERS)
        self._request_flush()

    def send_status(self, call: Call, ended: CallStatus) -> None:
        """End the call with a status. If messages are unsent, the status follows them."""
        trailers = [
            ("grpc-status", str(ended.code.value[0])),
            ("grpc-message", percent_encoded(ended.reason)),
            *[(name, in_one_line(value)) for name, value in ended.trailers],
        ]
        if call.unsent:
            call.trailers_due = trailers
            self._answers_waiting += 1
            self._note_end(call, ended)
        else:
            self._send_trailers(call, trailers)
            self._end_call(call, ended)
        self._request_flush()

    def _send_trailers(self, call: Call, trailers: Metadata) -> None:
        head = () if call.answered else _RESPONSE_HEADERS
        self._end_stream(call.stream_id, [*head, *trailers], call.remote_closed)

    def _end_stream(self, stream_id: int, headers: Metadata, remote_closed: bool) -> None:
        with contextlib.suppress(*_CLOSED):
            self._h2.send_headers(stream_id, headers, end_stream=True)
            if not remote_closed:
                self._h2.reset_stream(stream_id, ErrorCodes.NO_ERROR)  # the client need not send the rest

    def acknowledge(self, call: Call) -> None:
        """Let the peer send as many more bytes as the call has received since the last acknowledgement."""
        size, h2_size = call.unacked_bytes - call.h2_unacked_bytes, call.h2_unacked_bytes
        self._unacked_bytes -= call.unacked_bytes
        call.unacked_bytes = call.h2_unacked_bytes = 0
        if h2_size:
            self._h2.acknowledge_received_data(h2_size, call.stream_id)
        update = self._window.release(size)
        if call.ended is None:
            update += call.window.release(size)
        if update:
            self._sender.write(update)
        if h2_size or update:
            self._request_flush()

    def reset(self, call: Call) -> None:
        """Cancel the call, here and at the peer."""
        self._break_off(call, ErrorCodes.CANCEL, CallStatus(grpc.StatusCode.CANCELLED, "it was broken off here"))

    def _break_off(self, call: Call, code: ErrorCodes, ended: CallStatus) -> None:
        self._reset_stream(call.stream_id, code)
        self._end_call(call, ended)
        self._request_flush()

    def _reset_stream(self, stream_id: int, code: ErrorCodes) -> None:
        stream = self._h2.streams.get(stream_id)
        if stream is not None and not stream.closed:
            self._h2.reset_stream(stream_id, code)

    def _request_flush(self) -> None:
        """Flush now or, if the connection batches writes, at the next round of the event loop."""
        if self._flush_due:
            return
        if self._limits.batches_writes:
            self._flush_due = True
            self._loop.call_soon(self.flush)
        else:
            self.flush()

    def _on_sent(self, call: Call) -> None:
        """A call that had to wait for room has sent all its messages."""
        if call.trailers_due is not None:
            assert call.ended is not None, "the status is known"
            self._send_trailers(call, call.trailers_due)
            self._end_call(call, call.ended)
            return
        self._half_close(call)
        call.wake()
        if call.on_unblocked is not None:
            call.on_unblocked()

    def _ping(self) -> None:
        self._pinged_at = time.monotonic()
        self._h2.ping(b"raftkv??")
        self.flush()

    def _read_or_wait(self) -> None:
        """Stop reading requests while too many answers wait for the socket, and go on when it has room."""
        transport = self._transport
        if not self._limits.stops_reading_when_blocked or transport is None or transport.is_closing():
            return
        is_full = self._sender.is_paused and (
            self._answers_waiting > ANSWERS_WAITING_MAX or transport.get_write_buffer_size() > CONTROL_BYTES_MAX
        )
        if is_full and self._is_reading:
            self._is_reading = False
            transport.pause_reading()
        elif not is_full and not self._is_reading:
            self._is_reading = True
            transport.resume_reading()

    # What arrives.

    def _on_event(self, event: events.Event) -> None:
        if isinstance(event, events.DataReceived):
            self._on_data(event)
        elif isinstance(event, events.WindowUpdated):
            if not event.stream_id:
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
            self._calls_max = self._h2.remote_settings.max_concurrent_streams
            self.settled.set()
            if SettingCodes.INITIAL_WINDOW_SIZE in event.changed_settings:
                for call in list(self._calls.values()):
                    self._sender.resume(call)
            self._request_flush()
        elif isinstance(event, events.PingReceived):
            if self._pings.is_flood(self._sender.parts_sent):
                self._close_because(ErrorCodes.ENHANCE_YOUR_CALM, "the other side pings too often", b"too_many_pings")
        elif isinstance(event, events.PingAckReceived):
            if self.on_round_trip is not None:
                self.on_round_trip(time.monotonic() - self._pinged_at)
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
        self._unacked_bytes += window_bytes
        if self._unacked_bytes > self._limits.window_bytes:
            raise FlowControlError("more was sent than there is room for")
        if call.ended is not None:  # its last answers are still being sent
            call.unacked_bytes += window_bytes
            self.acknowledge(call)
            return
        if call.unacked_bytes + window_bytes > self._limits.call_window_bytes:
            call.unacked_bytes += window_bytes
            text = "more was sent than the call has room for"
            self._break_off(call, ErrorCodes.FLOW_CONTROL_ERROR, CallStatus(grpc.StatusCode.INTERNAL, text))
            return
        try:
            call.received(data, window_bytes)
        except CallStatus as ended:
            self._end_failed(call, ended)
        except Exception as fault:
            LOG.exception("raftkv: a call with %s failed", self.peer_name)
            self._end_failed(call, internal_error(fault))

    def _end_failed(self, call: Call, ended: CallStatus) -> None:
        """End a call whose messages cannot be accepted."""
        if self._on_call is not None:
            call.close(ended)
        else:
            self._break_off(call, ErrorCodes.CANCEL, ended)

    def _on_request(self, event: events.RequestReceived) -> None:
        stream_id = event.stream_id
        if self._on_call is None:
            raise ProtocolError("a server cannot begin a call")
        if self._going_away or len(self._calls) >= self._limits.calls_max:
            self._reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)  # the client may retry elsewhere
            return
        self._last_stream_id = stream_id
        try:
            headers = headers_of(event.headers)
        except HeadersTooLong as fault:
            self._begin(stream_id, {}).close(CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, str(fault)))
            return
        if not is_grpc(headers.get("content-type", "")):
            self._end_stream(stream_id, [(":status", "415")], event.stream_ended is not None)
            return
        self._on_call(self._begin(stream_id, headers))

    def _begin(self, stream_id: int, headers: Mapping[str, str]) -> Call:
        call = self._calls[stream_id] = Call(self, stream_id, headers, self._limits.call_window_bytes)
        return call

    def _on_response(self, event: events.ResponseReceived | events.TrailersReceived) -> None:
        call = self._calls.get(event.stream_id)
        if call is None or self._on_call is not None:  # trailers of a request say nothing in gRPC
            return
        try:
            headers = headers_of(event.headers)
        except HeadersTooLong as fault:
            self._break_off(call, ErrorCodes.CANCEL, CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, str(fault)))
            return
        status = headers.get(":status", "")
        content_type = headers.get("content-type", "")
        if "grpc-status" in headers:
            code = _CODES.get(headers["grpc-status"], grpc.StatusCode.UNKNOWN)
            ended = CallStatus(code, unquote(headers.get("grpc-message", "")), tuple(headers.items()))
        elif isinstance(event, events.TrailersReceived):
            return  # without a status; `_on_stream_ended` follows
        elif status != "200":
            ended = CallStatus(status_of_http(status), f"HTTP status {status}")
        elif not is_grpc(content_type):
            ended = CallStatus(grpc.StatusCode.UNKNOWN, f"this is no answer of gRPC: content-type {content_type!r}")
        else:
            call.answered = True
            call.bypasses_h2 = "content-length" not in headers
            call.wake()
            return
        call.remote_closed = True
        self._break_off(call, ErrorCodes.NO_ERROR, ended)  # resets the stream only if one side has not ended it

    def _on_stream_ended(self, stream_id: int) -> None:
        call = self._calls.get(stream_id)
        if call is not None:
            call.remote_closed = True
            if self._on_call is None:
                text = "the other side ended the call without a status"
                self._break_off(call, ErrorCodes.NO_ERROR, CallStatus(grpc.StatusCode.INTERNAL, text))
            call.wake()

    def _on_reset(self, event: events.StreamReset) -> None:
        call = self._calls.get(event.stream_id)
        if call is None:
            return
        if not event.remote_reset:
            ended = CallStatus(grpc.StatusCode.INTERNAL, "the other side broke the rules of HTTP/2 in this call")
        elif self._on_call is None and event.error_code == ErrorCodes.REFUSED_STREAM:
            ended = _not_begun("the other side accepts no more calls at the moment")
        else:
            code = grpc.StatusCode.CANCELLED if self._on_call is not None else status_of_reset(event.error_code)
            ended = CallStatus(code, "it was broken off by the other side")
        self._end_call(call, ended)

    def _on_goaway(self, event: events.ConnectionTerminated) -> None:
        """The peer accepts no further calls. Only those after the last one that it names have not begun there."""
        why = (event.additional_data or b"").decode("utf-8", "backslashreplace")
        if self._on_call is not None:  # a server begins no calls, so nothing ends
            if event.error_code:
                self.fault = f"the other side reports error {event.error_code} of HTTP/2" + (f": {why}" if why else "")
            return
        self._refusal = _not_begun("the other side closes the connection" + (f": {why}" if why else ""))
        self._going_away = True
        self.retired.set()
        for call in list(self._calls.values()):
            if call.stream_id > (event.last_stream_id or 0):
                self._end_call(call, self._refusal)
        self._close_when_done()

    # How calls and the connection end.

    def _end_call(self, call: Call, ended: CallStatus) -> None:
        """Forget a call whose stream is closed. If the call has not ended yet, it ends with this status."""
        if self._calls.pop(call.stream_id, None) is not None:
            call.unsent.clear()
            if call.trailers_due is not None:
                call.trailers_due = None
                self._answers_waiting -= 1
            if call.ended is None:
                self._note_end(call, ended)
            if self._going_away:
                self._close_when_done()

    def _note_end(self, call: Call, ended: CallStatus) -> None:
        """Note that the call has ended, and tell its user."""
        call.ended = ended
        if call.unacked_bytes and self._lost is None:
            self.acknowledge(call)
        call.wake()
        if call.on_end is not None:
            call.on_end()

    def _close_when_done(self) -> None:
        if not self._calls and self._transport is not None and not self._eof_sent:
            self.flush()
            self._eof_sent = True
            # Only close our side, so that the peer closes the connection. If we closed it with unread data in the
            # socket, the kernel would send a reset, and the peer would lose what we sent last.
            if not self._transport.can_write_eof():  # TLS cannot close one side
                self._transport.close()
                return
            try:
                self._transport.write_eof()
            except (OSError, RuntimeError):  # the peer has closed already; asyncio has not told us yet
                self._transport.abort()

    def _close_because(self, code: ErrorCodes, reason: str, debug_data: bytes = b"") -> None:
        """Close the connection after an error of the peer. The GOAWAY tells it the reason, or has `debug_data`."""
        if self._lost is None:
            self.fault = reason
            self._send_goaway(code, debug_data or reason.encode())
            self._end_all_calls(reason)
            if self._transport is not None:
                self._transport.close()
                self._closing = self._loop.call_later(CLOSING_S, self._transport.abort)

    def _send_goaway(self, code: ErrorCodes, why: bytes) -> None:
        self.flush()  # a peer that closes the connection at a GOAWAY ignores what comes after it
        # The frame does not pass h2, because h2 would refuse to send anything after it.
        frame = GoAwayFrame(0, last_stream_id=self._last_stream_id, error_code=code, additional_data=why)
        self._sender.write(frame.serialize())
        self.flush()

    def _drop(self, reason: str) -> None:
        """Drop the connection because the peer does not answer or does not read."""
        self.fault = self.fault or reason
        self.abort(reason)

    def _end_all_calls(self, reason: str) -> None:
        self._sender.is_paused = True
        self._pings.stop()
        if self._reader.held is not None:
            self._reader.held.close()
        self._lost = self._lost or CallStatus(grpc.StatusCode.UNAVAILABLE, reason)
        self.settled.set()
        self.retired.set()
        for call in list(self._calls.values()):
            self._end_call(call, self._lost)


def _not_begun(reason: str) -> CallStatus:
    """The status of a call that the peer has not begun to process, so that it may be retried."""
    return CallStatus(grpc.StatusCode.UNAVAILABLE, reason, ((EXECUTED_TRAILER, "no"),))


def address_text(address: object) -> str:
    """A socket address as `host:port`."""
    if isinstance(address, tuple) and len(address) >= 2:
        host, port = address[:2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return str(address)


Dial = Callable[[str, float], Awaitable[Connection]]
"""Connects to `host:port` within some seconds: `dial`, or a function that does the same with TLS."""


async def dial(
    address: str, timeout_s: float, limits: Limits = BETWEEN_NODES, tls: ssl.SSLContext | None = None
) -> Connection:
    """Connect to a node.

    Args:
        address: `host:port`.
        limits: how much the node may send to this side.
        tls: None for plain text.
    Raises:
        OSError: the node cannot be reached. TimeoutError, which is an OSError: not within `timeout_s`.
    """
    host, _, port = address.rpartition(":")
    loop = asyncio.get_running_loop()
    end = loop.time() + timeout_s
    server_name = host.strip("[]") if tls else None
    timeout_text = f"the name was not found within {timeout_s:g} s"
    try:
        async with asyncio.timeout(timeout_s):
            hosts = await addresses_of(host)
            timeout_text = f"timed out after {timeout_s:g} s"
            while True:
                # Each IP address gets a share of the time, so that one that does not answer leaves time for the others.
                share_s = (end - loop.time()) / len(hosts)
                ip = hosts.pop(0)
                try:
                    async with asyncio.timeout(share_s):
                        _, connection = await loop.create_connection(
                            lambda: Connection(limits), ip, int(port), ssl=tls, server_hostname=server_name
                        )
                except OSError as fault:  # also a timeout
                    if not hosts or isinstance(fault, ssl.SSLError):
                        raise
                else:
                    connection.authority = address
                    connection.scheme = "https" if tls else "http"
                    return connection
    except TimeoutError as fault:
        if fault.errno:  # raised by the kernel, not by our timeout
            raise
        raise TimeoutError(timeout_text) from None
