"""Ordinary DATA frames, which are handled without h2, and the flow control for them.

    bytes ──► FrameReader ──► (call, data)    an ordinary DATA frame of a call under way
                         └──► (None, bytes)   whole frames of any other kind, for h2, in the order in which they came

h2 calls some forty functions for each DATA frame. When a leader served one write at a time, these calls were a quarter
of its work. But h2 learns only one thing from an ordinary DATA frame: how much of the flow-control window it uses. For
received frames, `Window` counts that instead of h2; for sent frames, `Connection` updates the count in h2. h2 still
gets every special DATA frame: the last one of a stream, a padded one, and one whose stream is unknown, is closed, or
has announced its length.

See RFC 9113, 4.1, 6.1 and 6.9.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from struct import Struct
from typing import TYPE_CHECKING, Final

from h2.exceptions import FrameTooLargeError

if TYPE_CHECKING:
    from raftkv.rpc.call import Call
    from raftkv.rpc.held_calls import HeldCalls

PREFACE_BYTES: Final = 24  # a client sends these before its first frame

_DATA: Final = 0
_HEADERS: Final = 1
_PUSH_PROMISE: Final = 5
_WINDOW_UPDATE: Final = 8
_CONTINUATION: Final = 9
END_STREAM: Final = 1
"""The flag of a side's last frame in a stream, unless CONTINUATION frames follow."""
END_HEADERS: Final = 4
"""The flag of the last frame of a block of headers."""
_HEADER: Final = Struct(">HBBBL")  # length (24 bits: the upper 16, the lower 8), frame type, flags, stream id
_HEADER_BYTES: Final = _HEADER.size
_WINDOW_UPDATE_FRAME: Final = Struct(">HBBBLL")  # a header, and the increment of the window
_INCREMENT_BYTES: Final = 4  # the length of a WINDOW_UPDATE frame without its header


def frame_header(size: int, kind: int, flags: int, stream_id: int) -> bytes:
    """The header of a frame of any kind with `size` bytes."""
    return _HEADER.pack(size >> 8, size & 0xFF, kind, flags, stream_id)


def data_header(stream_id: int, size: int) -> bytes:
    """The header of a DATA frame with `size` bytes."""
    return _HEADER.pack(size >> 8, size & 0xFF, _DATA, 0, stream_id)


class FrameReader:
    """Splits what arrives on one connection into frames."""

    def __init__(self, calls: Mapping[int, Call], frame_bytes_max: int, before_frames: int) -> None:
        """Begin at the first byte of a connection.

        Args:
            calls: the connection's calls under way, by stream id. The connection changes this mapping as calls begin
                and end.
            frame_bytes_max: the longest frame that this side accepts, without its header.
            before_frames: how many bytes come before the first frame.
        """
        self.held: HeldCalls | None = None
        """Takes the frames of new calls that have to wait; None if none ever has to."""
        self._newest_stream_id = 0
        self._calls = calls
        self._frame_bytes_max = frame_bytes_max
        self._before_frames = before_frames
        self._rest = bytearray()  # the beginning of a frame that is still arriving
        self._in_headers = False  # whether CONTINUATION frames must follow; h2 reports any others
        self._wanted = _HEADER_BYTES  # how long `_rest` must be before it is worth looking at

    def split(self, data: bytes) -> Iterator[tuple[Call | None, bytes]]:
        """Yield the frames that are complete now that `data` has arrived, as the module's diagram shows.

        Handle each result before you take the next one, because it may begin or end a call.

        Raises:
            FrameTooLargeError: a frame is longer than this side accepts.
        """
        if self._rest:
            self._rest += data
            if len(self._rest) < self._wanted:
                return
            data = bytes(self._rest)
            self._rest.clear()
        begin = offset = 0  # data[begin:offset] are frames for h2 that were not yielded yet
        end, held = len(data), self.held
        if self._before_frames:
            offset = min(self._before_frames, end)
            self._before_frames -= offset
        while True:
            if end - offset < _HEADER_BYTES:
                self._wanted = _HEADER_BYTES
                break
            high, low, kind, flags, stream_id = _HEADER.unpack_from(data, offset)
            size = high << 8 | low
            stop = offset + _HEADER_BYTES + size
            if size > self._frame_bytes_max:
                if begin < offset:
                    yield None, data[begin:offset]
                raise FrameTooLargeError(f"a frame has {size} bytes, and {self._frame_bytes_max} are the most")
            if stop > end:
                self._wanted = _HEADER_BYTES + size
                break
            if held is not None and (kind == _HEADERS or held.frames) and not self._in_headers:
                is_new = kind == _HEADERS and flags & END_HEADERS and stream_id > self._newest_stream_id
                if kind == _HEADERS:
                    self._newest_stream_id = max(stream_id, self._newest_stream_id)
                if held.must_wait() if is_new else kind != _HEADERS and stream_id in held.frames:
                    if frames := data[begin:offset] + held.hold(stream_id, data[offset:stop]):
                        yield None, frames
                    begin = offset = stop
                    continue
                if kind == _HEADERS and held.frames:
                    yield None, data[begin:offset] + held.release(len(held.frames))
                    begin = offset
            if kind != _DATA:
                if kind in (_HEADERS, _PUSH_PROMISE, _CONTINUATION):
                    self._in_headers = not flags & END_HEADERS
            elif not flags and not self._in_headers:
                if begin < offset:
                    yield None, data[begin:offset]
                    begin = offset
                call = self._calls.get(stream_id)
                if call is not None and call.bypasses_h2 and not call.remote_closed:
                    yield call, data[offset + _HEADER_BYTES : stop]
                    begin = stop
            offset = stop
        if begin < offset:
            yield None, data[begin:offset]
        if offset < end:
            self._rest += data[offset:]


class Window:
    """The receiving flow-control window of a call or of a connection (stream 0), for frames that bypass h2."""

    __slots__ = ("_released", "_released_max", "_stream_id")

    def __init__(self, stream_id: int, size: int) -> None:
        self._stream_id = stream_id
        self._released = 0  # bytes that the next WINDOW_UPDATE acknowledges
        # A WINDOW_UPDATE is due at a quarter of the window. h2 sends its own for the bytes that passed h2, when these
        # are half of the window. So at most three quarters of the window wait for an update, and the peer can always
        # send more.
        self._released_max = size // 4

    def release(self, size: int) -> bytes:
        """Acknowledge `size` bytes. Returns a WINDOW_UPDATE frame if one is due, else nothing."""
        self._released += size
        if self._released < self._released_max:
            return b""
        released, self._released = self._released, 0
        return _WINDOW_UPDATE_FRAME.pack(0, _INCREMENT_BYTES, _WINDOW_UPDATE, 0, self._stream_id, released)
