"""`Http2`: the protocol state machine that `raftkv.rpc.connection.Connection` drives.

`Http2` extends the state machine of the h2 library, and differs from it in five ways:

    open streams    h2 recounts them for every new stream, to limit their number. We leave the limit to `Connection`.
    GOAWAY          h2 stops sending after it receives a GOAWAY. We let the calls in flight finish.
    headers         h2 inspects each header several times. We use the cached codecs in `header_codec`.
    errors          h2 closes the connection after any error. We reset only the affected stream if possible.
    unary calls     h2 creates a state machine for each stream. We start with a cheap placeholder, `LightStream`.
                    It is replaced with an h2 stream only if the call needs more than a plain request and response.

These changes override private methods of h2, so review them before allowing a new minor version of h2. See RFC 9113,
5.4 and 6.8.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, cast

from h2.config import H2Configuration
from h2.connection import AllowedStreamIDs, ConnectionInputs, ConnectionState, H2Connection, _decode_headers
from h2.errors import ErrorCodes
from h2.events import ConnectionTerminated, Event, StreamReset
from h2.exceptions import DenialOfServiceError, FlowControlError, ProtocolError
from h2.settings import SettingCodes, Settings
from h2.stream import H2Stream, StreamClosedBy, StreamInputs
from hpack.exceptions import HPACKError
from hyperframe.frame import (
    ContinuationFrame,
    DataFrame,
    Frame,
    GoAwayFrame,
    HeadersFrame,
    PriorityFrame,
    RstStreamFrame,
)

from raftkv.rpc.call import PREFIX_BYTES, Metadata
from raftkv.rpc.frames import END_HEADERS, END_STREAM, INCREMENT_BYTES, data_header, frame_header
from raftkv.rpc.header_codec import HeaderDecoder, HeaderEncoder, encode_block
from raftkv.rpc.headers import HEADERS_BYTES_MAX, RESPONSE_HEADERS, HeadersTooLong, headers_as_text, is_grpc
from raftkv.rpc.light_stream import LightStream
from raftkv.rpc.limits import Limits

HEADERS_BYTES_DECODED_MAX: Final = 1 << 20
"""If a call's headers exceed this size, the whole connection is closed. If they exceed only `HEADERS_BYTES_MAX`, only
that call fails. Its headers are still decoded, because later calls may need their HPACK table entries."""
CLEANUP_THRESHOLD_MIN: Final = 100
"""Closed streams are removed only when the stream count exceeds this number."""
SERVER_RESETS_KEPT: Final = 200
"""The number of reset streams that a server remembers.

A server needs them only to ignore request trailers that arrive after the reset, and gRPC clients send no trailers.
"""
# The HPACK-encoded headers and trailers of a successful response.
_RESPONSE_HEADERS_BLOCK: Final = encode_block(RESPONSE_HEADERS)
_OK_TRAILERS_BLOCK: Final = encode_block([("grpc-status", "0"), ("grpc-message", "")])
_STREAM_ID_MAX: Final = (1 << 31) - 1
_WINDOW_BYTES_MAX: Final = (1 << 31) - 1
_NORMAL_ENDS: Final = (StreamClosedBy.SEND_END_STREAM, StreamClosedBy.RECV_END_STREAM)


class Http2(H2Connection):
    """The state of one HTTP/2 connection. Received headers are reported as bytes."""

    def __init__(self, limits: Limits, *, is_client: bool) -> None:
        if not is_client:
            self.MAX_CLOSED_STREAMS = SERVER_RESETS_KEPT
        super().__init__(
            H2Configuration(
                client_side=is_client,
                validate_inbound_headers=False,
                normalize_inbound_headers=False,
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
            )
        )
        settings = {
            SettingCodes.INITIAL_WINDOW_SIZE: limits.call_window_bytes,
            SettingCodes.MAX_FRAME_SIZE: limits.frame_bytes,
            SettingCodes.MAX_CONCURRENT_STREAMS: limits.calls_max,
            SettingCodes.MAX_HEADER_LIST_SIZE: HEADERS_BYTES_MAX,
            SettingCodes.ENABLE_PUSH: 0,
        }
        # h2 would apply our settings only when the peer has acknowledged them. Apply them at once, because some clients
        # begin many calls before they read the settings.
        self.local_settings = Settings(client=is_client, initial_values=settings)
        self.max_inbound_frame_size = limits.frame_bytes
        self.encoder: HeaderEncoder = HeaderEncoder()  # type: ignore[assignment]
        self.decoder: HeaderDecoder = HeaderDecoder()
        self.decoder.max_header_list_size = HEADERS_BYTES_DECODED_MAX
        # When there are more streams than this, the closed streams are removed.
        self._cleanup_threshold = CLEANUP_THRESHOLD_MIN
        # This is h2's `streams` dict, with a type that also allows light streams.
        self._streams_of_both_types = cast("dict[int, H2Stream | LightStream]", self.streams)
        self.output: Final = self._data_to_send
        """The outgoing frames that have not been written to the socket yet, both h2's and those that bypass h2."""

    def data_to_send(self) -> bytes:  # type: ignore[override]
        """Remove and return the contents of `output`.

        Unlike the base class, this keeps the same buffer object, because other code holds references to it.
        """
        data = bytes(self.output)
        self.output.clear()
        return data

    def open_light_stream(self, stream_id: int, block: bytes) -> Mapping[str, str] | None:
        """Open a `LightStream` for a request's HEADERS frame, and return the decoded headers. Server only.

        `block` is the frame's header block. The frame's only flag must be END_HEADERS. Return None if the frame does
        not start an ordinary gRPC call. The caller must then pass the frame to `receive_data`.

        Raises:
            ProtocolError: the block cannot be decoded.
        """
        if not (stream_id % 2 and self.highest_inbound_stream_id < stream_id <= _STREAM_ID_MAX):
            return None
        # Decode the header block only if an earlier request has not left the same block in the cache.
        headers = self.decoder.text_headers_by_block.get(block) or self._decode_request(block)
        if headers is not None:
            if self.state_machine.state is not ConnectionState.SERVER_OPEN:
                self.state_machine.process_input(ConnectionInputs.RECV_HEADERS)
            # Despite its name, `_open_streams` removes closed streams.
            self._open_streams(remainder=1)
            self.highest_inbound_stream_id = stream_id
            self._streams_of_both_types[stream_id] = LightStream(self.remote_settings.initial_window_size)
        return headers

    def _decode_request(self, block: bytes) -> Mapping[str, str] | None:
        """Decode a request's header block. Return None if h2 must handle the request."""
        try:
            pairs = list(_decode_headers(self.decoder, block))
        except ProtocolError as error:
            error.error_code = ErrorCodes.COMPRESSION_ERROR
            raise
        try:
            headers = headers_as_text(pairs)
        except HeadersTooLong:
            headers = {}
        # Leave unusual requests to h2: those that are not gRPC, have a content-length, or have a `:status` header.
        if not is_grpc(headers.get("content-type", "")) or "content-length" in headers or ":status" in headers:
            # Decoding the block again would corrupt the HPACK table, so make the decoder return `pairs` when h2 asks.
            self.decoder.predecoded_headers = pairs
            return None
        self.decoder.cache_text_headers(block, headers)
        return headers

    def end_light_request(self, stream_id: int) -> bool:
        """Record END_STREAM on a `LightStream`. Returns False if the frame must go to `receive_data` instead."""
        stream = self._streams_of_both_types.get(stream_id)
        if not isinstance(stream, LightStream) or stream.is_request_complete:
            return False
        stream.is_request_complete = True
        return True

    def grow_window(self, stream_id: int, payload: bytes) -> bool:
        """Apply a WINDOW_UPDATE for the connection or a `LightStream`. Return False if h2 must handle the frame.

        gRPC's C core, which Python clients of etcd use, sends both kinds of update with each call. Handling them in h2
        would double the cost of the call.
        """
        owner = self._streams_of_both_types.get(stream_id) if stream_id else self
        if len(payload) != INCREMENT_BYTES or not isinstance(owner, (LightStream, Http2)):
            return False
        increment = int.from_bytes(payload)
        if not 0 < increment <= _WINDOW_BYTES_MAX - owner.outbound_flow_control_window or increment > _WINDOW_BYTES_MAX:
            return False
        owner.outbound_flow_control_window += increment
        return True

    def close_light_stream(self, stream_id: int, response: bytes) -> bytes:
        """Close a `LightStream`, and return the frames to send: headers, the response, and the status OK.

        Return empty bytes and change nothing if the response must go through h2. That happens in these cases:

        - The stream is not a `LightStream`, or the request is incomplete.
        - The response is the connection's first, so it must include an HPACK table size update.
        - The response exceeds the frame size or a flow-control window.
        """
        stream = self._streams_of_both_types.get(stream_id)
        size = PREFIX_BYTES + len(response)  # with the gRPC prefix
        if (
            not isinstance(stream, LightStream)
            or not stream.is_request_complete
            or self.encoder.pending_table_size_update
            or size > self.max_outbound_frame_size
            or size > self.outbound_flow_control_window
            or size > stream.outbound_flow_control_window
        ):
            return b""
        self.outbound_flow_control_window -= size
        del self.streams[stream_id]
        return b"".join(
            (
                frame_header(len(_RESPONSE_HEADERS_BLOCK), HeadersFrame.type, END_HEADERS, stream_id),
                _RESPONSE_HEADERS_BLOCK,
                data_header(stream_id, size),
                # This is gRPC's message prefix: the compression flag 0, followed by the length.
                len(response).to_bytes(PREFIX_BYTES),
                response,
                frame_header(len(_OK_TRAILERS_BLOCK), HeadersFrame.type, END_HEADERS | END_STREAM, stream_id),
                _OK_TRAILERS_BLOCK,
            )
        )

    def fail_light_stream(self, stream_id: int, block: bytes) -> bytes:
        """Close a `LightStream` with an error, and return the frames to send.

        `block` is a header block that contains the status and fits in one frame. It is the whole response.
        If the stream is not a `LightStream` or its request is incomplete, return empty bytes and change nothing.
        """
        stream = self._streams_of_both_types.get(stream_id)
        if not isinstance(stream, LightStream) or not stream.is_request_complete:
            return b""
        del self.streams[stream_id]
        # The connection's first header block must begin with the encoded HPACK table size update.
        block, self.encoder.pending_table_size_update = self.encoder.pending_table_size_update + block, b""
        return frame_header(len(block), HeadersFrame.type, END_HEADERS | END_STREAM, stream_id) + block

    def _h2_stream(self, stream_id: int) -> H2Stream | None:
        """Return the stream with this id, if any. A `LightStream` is first replaced with a real stream."""
        stream = self._streams_of_both_types.get(stream_id)
        if isinstance(stream, LightStream):
            stream = self.streams[stream_id] = stream.to_h2_stream(self, stream_id)
        return stream

    def _get_stream_by_id(self, stream_id: int | None) -> H2Stream:
        return self._h2_stream(stream_id or 0) or super()._get_stream_by_id(stream_id)

    def _open_streams(self, remainder: int) -> int:
        """Remove closed streams from time to time, and return 0.

        h2 calls this for each new stream, to check the limit on concurrent streams. Returning 0 disables that check,
        because `Connection` enforces the limit. `remainder` selects odd (1) or even (0) stream ids.
        """
        if len(self.streams) > self._cleanup_threshold:
            # Delete the streams that ended normally before h2 sees them. h2 would remember how each stream was closed,
            # which takes megabytes per connection, but it needs that only to ignore frames that were in flight when a
            # stream was reset.
            for stream_id in [key for key, stream in self.streams.items() if stream.closed_by in _NORMAL_ENDS]:
                del self.streams[stream_id]
            # The base class scans all streams and removes the closed ones.
            super()._open_streams(remainder)
            self._cleanup_threshold = 2 * len(self.streams) + CLEANUP_THRESHOLD_MIN
        return 0

    def send_headers(self, stream_id: int, headers: Metadata, *, end_stream: bool = False) -> None:  # type: ignore[override]
        """Queue a header block like the base class does, but without validating the headers."""
        self.state_machine.process_input(ConnectionInputs.SEND_HEADERS)
        stream = self._h2_stream(stream_id)
        if stream is None:
            self._open_streams(remainder=1)  # removes closed streams
            stream = self._begin_new_stream(stream_id, AllowedStreamIDs(self.config.client_side))
        stream.state_machine.process_input(StreamInputs.SEND_HEADERS)
        if end_stream:
            stream.state_machine.process_input(StreamInputs.SEND_END_STREAM)
        block = self.encoder.encode(headers)
        flags = END_STREAM * end_stream
        frame_type = HeadersFrame.type
        frame_bytes_max = self.max_outbound_frame_size
        while len(block) > frame_bytes_max:
            self._data_to_send += frame_header(frame_bytes_max, frame_type, flags, stream_id) + block[:frame_bytes_max]
            flags = 0
            frame_type = ContinuationFrame.type
            block = block[frame_bytes_max:]
        self._data_to_send += frame_header(len(block), frame_type, flags | END_HEADERS, stream_id) + block

    def _terminate_connection(self, error_code: ErrorCodes) -> None:
        """Suppress h2's automatic GOAWAY. `Connection` sends its own."""

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Frame], list[Event]]:
        event = ConnectionTerminated()
        event.error_code = frame.error_code
        event.last_stream_id = frame.last_stream_id
        event.additional_data = frame.additional_data
        return [], [event]

    def _receive_frame(self, frame: Frame) -> list[Event]:
        if type(frame) not in self._frame_dispatch_table:
            # Ignore extension frames that hyperframe can parse but h2 cannot handle, such as PRIORITY_UPDATE.
            return []
        stream_id = frame.stream_id
        # h2 needs a real stream in place of a `LightStream`.
        self._h2_stream(stream_id)
        if isinstance(frame, RstStreamFrame) and stream_id > max(
            self.highest_inbound_stream_id, self.highest_outbound_stream_id
        ):
            raise ProtocolError(f"stream {stream_id} was reset before it was opened")
        try:
            return super()._receive_frame(frame)
        except ProtocolError as error:
            if isinstance(error.__cause__, HPACKError):
                error.error_code = ErrorCodes.COMPRESSION_ERROR
                raise
            stream = self.streams.get(stream_id)
            if (
                stream is None
                or not isinstance(frame, HeadersFrame | DataFrame | PriorityFrame)
                or isinstance(error, FlowControlError | DenialOfServiceError)
            ):
                raise
            if stream.closed:
                if self._stream_is_closed_by_reset(stream_id):
                    # The peer sent the frame before it knew of the reset.
                    return []
                raise
            # Only the content of this frame is invalid, and the HPACK state is intact. Resetting the stream is enough.
            self.reset_stream(stream_id, error.error_code)
            if isinstance(frame, DataFrame):
                self.acknowledge_received_data(frame.flow_controlled_length, stream_id)
            return [StreamReset(stream_id=stream_id, error_code=error.error_code, remote_reset=False)]
