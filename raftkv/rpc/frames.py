"""Splits received bytes into HTTP/2 frames, so that the most common frames can bypass the h2 library.

    bytes ──► FrameReader ──► yields (call, data)    DATA frames without flags; `data` is the payload
                         ├──► invokes `fast_path`    HEADERS, PING, WINDOW_UPDATE, and DATA frames with flags
                         └──► yields (None, bytes)   all remaining frames, in their original order, for h2

A *call* is one gRPC call, which occupies one HTTP/2 stream.

A *plain* DATA frame is one without flags. h2 makes about forty function calls per DATA frame. For a client that sends
one put at a time, that overhead was a quarter of the Raft leader's work. A plain DATA frame needs only
flow-control accounting, which the `Window` class provides.

h2 still gets every frame that the `fast_path` callback declines. It also gets padded DATA frames, and the DATA frames
of three kinds of streams: unknown streams, closed streams, and streams with a content-length header.

h2 processes all frames of one socket read without yielding to the event loop. This module therefore enforces the limits
on expensive frames (long header blocks and frequent SETTINGS) before h2 gets the frames.

See RFC 9113, 4.1, 6.1, 6.9 and 10.5.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from struct import Struct
from typing import TYPE_CHECKING, Final

from h2.exceptions import DenialOfServiceError, FrameTooLargeError

from raftkv.rpc.headers import HEADERS_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.rpc.call import Call
    from raftkv.rpc.held_calls import HeldCalls

PREFACE_BYTES: Final = 24
"""The length of the connection preface, which a client sends before its first frame."""
HEADER_BLOCK_BYTES_MAX: Final = 2 * HEADERS_BYTES_MAX
"""If an encoded header block is longer than this, the connection is closed without decoding the block."""
SETTINGS_WORK_MAX: Final = 300_000
SETTINGS_WORK_PER_S: Final = 1_000_000
"""The refill rate of the token bucket that limits SETTINGS frames. `SETTINGS_WORK_MAX` is the bucket's capacity.

A frame costs one extra token for each open call, because the frame may change the flow-control window of every call.
"""
_SETTINGS_WORK_MIN: Final = 100

# Frame types.
DATA: Final = 0
HEADERS: Final = 1
_SETTINGS: Final = 4
_PUSH_PROMISE: Final = 5
PING: Final = 6
WINDOW_UPDATE: Final = 8
_CONTINUATION: Final = 9
_HEADER_BLOCK_TYPES: Final = (HEADERS, _PUSH_PROMISE, _CONTINUATION)
_FAST_PATH_TYPES: Final = (HEADERS, WINDOW_UPDATE, PING)
END_STREAM: Final = 1
"""The flag with which a sender closes its side of a stream."""
END_HEADERS: Final = 4
"""The flag of the last frame of a block of headers."""
ACK: Final = 1
"""The flag that marks a PING frame as a response."""
# A frame header has these fields: the upper 16 bits of the length, its lower 8 bits, the frame type, the flags and the
# stream id.
_HEADER: Final = Struct(">HBBBL")
_HEADER_BYTES: Final = _HEADER.size
# A WINDOW_UPDATE frame consists of a frame header and the increment of the window.
_WINDOW_UPDATE_FRAME: Final = Struct(">HBBBLL")
INCREMENT_BYTES: Final = 4
"""The length of a WINDOW_UPDATE frame without its header."""


def frame_header(size: int, kind: int, flags: int, stream_id: int) -> bytes:
    """Return the header for a frame of type `kind` with a payload of `size` bytes."""
    return _HEADER.pack(size >> 8, size & 0xFF, kind, flags, stream_id)


def data_header(stream_id: int, size: int) -> bytes:
    """Return the header for a DATA frame with a payload of `size` bytes."""
    return _HEADER.pack(size >> 8, size & 0xFF, DATA, 0, stream_id)


class FrameReader:
    """Splits the incoming bytes of one connection into frames."""

    def __init__(self, calls: Mapping[int, Call], frame_bytes_max: int, preface_bytes: int) -> None:
        """Create a reader that starts at the first byte of a connection.

        Args:
            calls: the calls in flight, by stream id. The connection keeps this mapping up to date.
            frame_bytes_max: the longest frame that this side accepts, without its header.
            preface_bytes: the length of the connection preface that precedes the first frame.
        """
        self.held_calls: HeldCalls | None = None
        """An optional buffer that holds new calls while the server is too busy to start them. Its `frames` maps the
        stream id of each held call to the bytes of that call's frames."""
        self.fast_path: Callable[[int, int, int, bytes], bool] | None = None
        """An optional fast path for HEADERS, PING, WINDOW_UPDATE, and DATA frames with flags. It is called with (type,
        flags, stream id, payload), and returns True if it has handled the frame. Otherwise the frame goes to h2."""
        self.orphaned_bytes = 0
        """The total size of the complete DATA frames without flags that arrived for calls which this side had ended."""
        # The highest stream id that a HEADERS frame has carried. It is tracked only if `held_calls` is set.
        self._newest_stream_id = 0
        self._calls = calls
        self._frame_bytes_max = frame_bytes_max
        self._preface_bytes_left = preface_bytes
        # The beginning of a frame that is still arriving.
        self._partial_frame = bytearray()
        # This flag is true while a header block is unfinished. Every frame then goes to h2, which rejects all frame
        # types except CONTINUATION.
        self._in_headers = False
        # The number of bytes of the unfinished header block that have arrived so far.
        self._header_block_bytes = 0
        # A token bucket limits the rate of SETTINGS frames. This is how many tokens the bucket was short of being full
        # just after the latest SETTINGS frame.
        self._settings_work = 0.0
        self._settings_at = 0.0
        # Parsing resumes when `_partial_frame` reaches this length.
        self._needed_bytes = _HEADER_BYTES

    @property
    def partial_data_bytes(self) -> int:
        """How much of the payload of an incomplete DATA frame has arrived."""
        size = len(self._partial_frame) - _HEADER_BYTES
        if size <= 0:
            return 0
        _, _, frame_type, _, _ = _HEADER.unpack_from(self._partial_frame)
        return size if frame_type == DATA else 0

    def read(self, data: bytes) -> Iterable[tuple[Call | None, bytes]]:
        """Split `data` into frames, with the same result as `split`.

        This is twice as fast if `data` is exactly one DATA frame without flags, which is usual for a streaming call.
        """
        size = len(data) - _HEADER_BYTES
        is_between_frames = not (self._partial_frame or self._in_headers or self._preface_bytes_left)
        if is_between_frames and 0 < size <= self._frame_bytes_max:
            size_high, size_low, frame_type, flags, stream_id = _HEADER.unpack_from(data)
            if frame_type == DATA and not flags and size_high << 8 | size_low == size:
                # A call that is held back in `held_calls` is not in `_calls` yet, so its frames go to `split`.
                call = self._calls.get(stream_id)
                if call is not None and call.bypasses_h2 and not call.remote_closed:
                    return ((call, data[_HEADER_BYTES:]),)
        return self.split(data)

    def split(self, data: bytes) -> Iterator[tuple[Call | None, bytes]]:
        """Yield (call, payload) for each complete DATA frame without flags, and (None, frames) for the frames for h2.

        The caller must handle each item before requesting the next, because an item may start or finish a call.

        Raises:
            FrameTooLargeError: a frame is longer than this side accepts.
            DenialOfServiceError: a block of headers is too long, or SETTINGS frames come too often.
        """
        if self._partial_frame:
            self._partial_frame += data
            if len(self._partial_frame) < self._needed_bytes:
                return
            data = bytes(self._partial_frame)
            self._partial_frame.clear()
        # `data[h2_start:offset]` holds the frames for h2 that have not been yielded yet.
        h2_start = offset = 0
        end = len(data)
        held_calls = self.held_calls
        if self._preface_bytes_left:
            offset = min(self._preface_bytes_left, end)
            self._preface_bytes_left -= offset
        while True:
            if end - offset < _HEADER_BYTES:
                self._needed_bytes = _HEADER_BYTES
                break
            size_high, size_low, frame_type, flags, stream_id = _HEADER.unpack_from(data, offset)
            size = size_high << 8 | size_low
            frame_end = offset + _HEADER_BYTES + size
            if size > self._frame_bytes_max:
                if h2_start < offset:
                    yield None, data[h2_start:offset]
                raise FrameTooLargeError(f"a frame is {size} bytes long; the limit is {self._frame_bytes_max}")
            if self._header_block_bytes + size > HEADER_BLOCK_BYTES_MAX and frame_type in _HEADER_BLOCK_TYPES:
                raise DenialOfServiceError(f"a block of headers is longer than {HEADER_BLOCK_BYTES_MAX} bytes")
            if frame_end > end:
                self._needed_bytes = _HEADER_BYTES + size
                break
            if held_calls is not None and (frame_type == HEADERS or held_calls.frames) and not self._in_headers:
                is_new_call = frame_type == HEADERS and flags & END_HEADERS and stream_id > self._newest_stream_id
                if frame_type == HEADERS:
                    self._newest_stream_id = max(stream_id, self._newest_stream_id)
                # Hold a new call if the server is busy. Also hold that call's later frames.
                if held_calls.must_wait() if is_new_call else frame_type != HEADERS and stream_id in held_calls.frames:
                    # If too much is buffered, `hold` returns the frames of the oldest calls, which must start now.
                    if frames := data[h2_start:offset] + held_calls.hold(stream_id, data[offset:frame_end]):
                        yield None, frames
                    h2_start = offset = frame_end
                    continue
                # HPACK must decode header blocks in order, so release all held calls before this frame.
                if frame_type == HEADERS and held_calls.frames:
                    yield None, data[h2_start:offset] + held_calls.release(len(held_calls.frames))
                    h2_start = offset
            if (
                (flags if frame_type == DATA else frame_type in _FAST_PATH_TYPES)
                and self.fast_path
                and not self._in_headers
            ):
                if h2_start < offset:
                    yield None, data[h2_start:offset]
                    h2_start = offset
                if self.fast_path(frame_type, flags, stream_id, data[offset + _HEADER_BYTES : frame_end]):
                    h2_start = offset = frame_end
                    continue
            if frame_type != DATA:
                if frame_type in _HEADER_BLOCK_TYPES:
                    self._in_headers = not flags & END_HEADERS
                    self._header_block_bytes = self._header_block_bytes + size if self._in_headers else 0
                elif frame_type == _SETTINGS:
                    self._charge_settings(size)
            elif not flags and not self._in_headers:
                if h2_start < offset:
                    yield None, data[h2_start:offset]
                    h2_start = offset
                call = self._calls.get(stream_id)
                # `bypasses_h2` is False if the stream has a content-length header.
                if call is not None and call.bypasses_h2 and not call.remote_closed:
                    yield call, data[offset + _HEADER_BYTES : frame_end]
                    h2_start = frame_end
                elif call is None:
                    self.orphaned_bytes += frame_end - offset
            offset = frame_end
        if h2_start < offset:
            yield None, data[h2_start:offset]
        if offset < end:
            self._partial_frame += data[offset:]

    def _charge_settings(self, size: int) -> None:
        now = time.monotonic()
        in_use = max(0.0, self._settings_work - max(0.0, now - self._settings_at) * SETTINGS_WORK_PER_S)
        self._settings_work = in_use + _SETTINGS_WORK_MIN + size + len(self._calls)
        self._settings_at = now
        if self._settings_work > SETTINGS_WORK_MAX:
            raise DenialOfServiceError("too many SETTINGS frames")


class Window:
    """The receiving flow-control window of a call or of a connection (stream 0), for frames that bypass h2."""

    __slots__ = ("_released_bytes", "_stream_id", "_update_threshold")

    def __init__(self, stream_id: int, size: int) -> None:
        self._stream_id = stream_id
        # The number of bytes that the next WINDOW_UPDATE will acknowledge.
        self._released_bytes = 0
        # This class leaves at most a quarter of the window unacknowledged. For the frames that h2 handles, h2 leaves at
        # most half of the window unacknowledged. So the peer can always use at least a quarter, and never stalls.
        self._update_threshold = size // 4

    def release(self, size: int) -> bytes:
        """Acknowledge `size` bytes. Return a WINDOW_UPDATE frame if the threshold is reached, else empty bytes."""
        self._released_bytes += size
        if self._released_bytes < self._update_threshold:
            return b""
        increment, self._released_bytes = self._released_bytes, 0
        return _WINDOW_UPDATE_FRAME.pack(0, INCREMENT_BYTES, WINDOW_UPDATE, 0, self._stream_id, increment)
