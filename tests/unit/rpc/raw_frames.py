"""HTTP/2 as bytes, including frames that must end a connection."""

from __future__ import annotations

from h2.errors import ErrorCodes
from hyperframe.frame import (
    ContinuationFrame,
    DataFrame,
    HeadersFrame,
    PingFrame,
    PushPromiseFrame,
    RstStreamFrame,
    WindowUpdateFrame,
)

from raftkv.rpc.limits import Limits

LIMITS = Limits(frame_bytes=1 << 14, calls_max=1000, keepalive_s=600, batches_writes=True)
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
RESPONSE = ((":status", "200"), ("content-type", "application/grpc"))


def raw(kind: int, flags: int, number: int, body: bytes) -> bytes:
    """Return the bytes of a frame of type `kind` on the stream `number`, without checking that it is valid."""
    return len(body).to_bytes(3, "big") + bytes([kind, flags]) + number.to_bytes(4, "big") + body


# Each row has frames that must end a connection, and the error code of its GOAWAY. Stream 1 has been opened before.
ERRORS: list[tuple[bytes, ErrorCodes]] = [
    # A PING must have 8 bytes.
    (raw(6, 0, 0, b"1234567"), ErrorCodes.FRAME_SIZE_ERROR),
    # DATA must not be on stream 0.
    (raw(0, 0, 0, b"x"), ErrorCodes.PROTOCOL_ERROR),
    # The next three frames are on a stream that was never opened.
    (DataFrame(9999, b"x").serialize(), ErrorCodes.PROTOCOL_ERROR),
    (RstStreamFrame(9999).serialize(), ErrorCodes.PROTOCOL_ERROR),
    (WindowUpdateFrame(9999, window_increment=1).serialize(), ErrorCodes.PROTOCOL_ERROR),
    # The connection's window would exceed 2^31 - 1.
    (WindowUpdateFrame(0, window_increment=(1 << 31) - 1).serialize(), ErrorCodes.FLOW_CONTROL_ERROR),
    # No header block is being continued.
    (ContinuationFrame(1, b"", flags=["END_HEADERS"]).serialize(), ErrorCodes.PROTOCOL_ERROR),
    # A client's streams have odd numbers, and a server opens none.
    (HeadersFrame(2, b"\x88", flags=["END_HEADERS"]).serialize(), ErrorCodes.PROTOCOL_ERROR),
    # Another frame interrupts a header block.
    (HeadersFrame(1, b"\x88").serialize() + PingFrame(0, b"12345678").serialize(), ErrorCodes.PROTOCOL_ERROR),
    # The header block is not valid HPACK.
    (HeadersFrame(1, b"\xff\xff\xff\xff", flags=["END_HEADERS"]).serialize(), ErrorCodes.COMPRESSION_ERROR),
    # Server push is not allowed.
    (PushPromiseFrame(1, 2, b"\x88", flags=["END_HEADERS"]).serialize(), ErrorCodes.PROTOCOL_ERROR),
    # These SETTINGS frames set an initial window of 2^31, and a maximum frame size of 1.
    (raw(4, 0, 0, b"\0\4\x80\0\0\0"), ErrorCodes.FLOW_CONTROL_ERROR),
    (raw(4, 0, 0, b"\0\5\0\0\0\1"), ErrorCodes.PROTOCOL_ERROR),
    (DataFrame(1, bytes(LIMITS.frame_bytes + 1)).serialize(), ErrorCodes.FRAME_SIZE_ERROR),
]
