"""HTTP/2 frames and headers, for a server's connection and a client's.

The first part selects the side. Each other part is a frame without its length, or raw bytes (x). Nothing is raised or
logged, and every call ends with its connection. With its fast paths, and with each frame cut into pieces, a connection
does what it does with plain h2 and hpack and whole frames.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import zip_longest
from random import Random
from typing import Any

import grpc
import hpack
from h2.errors import ErrorCodes

from raftkv.rpc.budget import IterationBudget
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import LOG, Connection
from raftkv.rpc.frames import ACK, DATA, END_HEADERS, END_STREAM, HEADERS, PING, frame_header
from raftkv.rpc.held_calls import CallBudgets
from raftkv.rpc.limits import Limits
from tests.unit.rpc.raw_client import ECHO, Wire, head, message
from tests.unit.rpc.raw_frames import ERRORS, PREFACE, RESPONSE

INSTRUMENTED = ("raftkv.rpc", "h2.connection", "h2.stream", "h2.frame_buffer", "hpack.hpack")
_LIMITS = Limits(frame_bytes=1 << 14, message_bytes_max=1000, calls_max=4, keepalive_s=3600)
_PRIORITY, _RESET, _SETTINGS, _GOAWAY, _WINDOW_UPDATE, _CONTINUATION = 2, 3, 4, 7, 8, 9
_PADDED = 8
_CLIENT, _HOLDS_CALLS, _SMALL_WINDOW = 1, 2, 4  # bits of the first byte


def _frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return bytes([kind, flags, stream]) + body


def seeds(chance: Random) -> Iterator[list[bytes]]:
    extras = ([], [("grpc-timeout", "5m")], [("content-length", "8")], [("content-type", "text/plain")])
    others = [
        _frame(PING, 0, 0, bytes(8)),
        _frame(PING, ACK, 0, bytes(8)),
        _frame(_RESET, 0, 3, (7).to_bytes(4)),
        _frame(_PRIORITY, 0, 1, bytes(5)),
        _frame(_SETTINGS, 0, 0, b"\0\4\0\0\0\6"),
        _frame(_SETTINGS, ACK, 0),
        _frame(_WINDOW_UPDATE, 0, 1, (9).to_bytes(4)),
        _frame(_GOAWAY, 0, 0, (1).to_bytes(4) + (2).to_bytes(4) + b"why"),
        *[b"x" + sent for sent, _ in ERRORS if len(sent) < 100],
    ]
    for side in (0, _CLIENT, _HOLDS_CALLS, _SMALL_WINDOW):
        for other in others:
            encoder, parts = hpack.Encoder(), [bytes([side, chance.randrange(256)])]
            for stream in (1, 3, 5):
                first = [*(RESPONSE if side == _CLIENT else head(ECHO)), *chance.choice((*extras, [], []))]
                block = encoder.encode(first, huffman=chance.random() < 0.3)
                split = [_frame(HEADERS, 0, stream, block[:2]), _frame(_CONTINUATION, END_HEADERS, stream, block[2:])]
                parts += split if chance.random() < 0.2 else [_frame(HEADERS, END_HEADERS, stream, block)]
                data = message(chance.choice((1, 2, 3, 3)))
                parts += [_frame(DATA, 0, stream, data[:3]), *[other] * (stream == 3)]
                padded = _frame(DATA, _PADDED, stream, b"\1" + data[3:] + b"\0")
                parts.append(chance.choice((padded, _frame(DATA, END_STREAM * (side != _CLIENT), stream, data[3:]))))
                if side == _CLIENT:
                    trailers = encoder.encode([("grpc-status", chance.choice("05")), ("grpc-message", "a%20b")], False)
                    parts.append(_frame(HEADERS, END_HEADERS | END_STREAM, stream, trailers))
            yield parts


class _End:
    """A connection, and what its application and its peer see of it."""

    def __init__(self, is_client: bool, *, is_plain: bool = False, mode: int = 0) -> None:
        self.wire, self.is_client, self.is_plain = Wire(), is_client, is_plain
        self.calls: dict[Call, list[bytes]] = {}
        limits = replace(_LIMITS, call_window_bytes=8) if mode & _SMALL_WINDOW else _LIMITS
        self.connection = connection = Connection(limits, on_call=None if is_client else self._take)
        if is_plain:
            connection._reader.fast_path, connection._h2.decoder = None, hpack.Decoder(1 << 20)
        if mode & _HOLDS_CALLS and not is_client:
            budgets = CallBudgets()
            budgets.shared = budgets.reserve = IterationBudget(1)
            connection.limit_new_calls(budgets)
        connection.connection_made(self.wire)
        self.wire.written.clear()
        self.receive(PREFACE * (not is_client) + frame_header(0, _SETTINGS, 0, 0))
        for _ in range(3 * is_client):
            self._take(connection.open(ECHO, ()))

    def _take(self, call: Call) -> None:
        def on_message(request: bytes) -> None:
            self.calls[call].append(request)
            if self.is_client:
                call.send(request)
            elif len(request) == 1:
                call.close(CallStatus(grpc.StatusCode.NOT_FOUND))
            elif len(request) == 2:
                call.send(request)
            else:
                call.respond(request)

        self.calls[call] = []
        call.set_message_handler(on_message)

    def receive(self, data: bytes, piece_bytes: int = 1 << 20) -> None:
        for call in self.calls if self.is_plain else ():
            call.bypasses_h2 = False
        for at in range(0, len(data), piece_bytes):
            if not self.wire.closed:
                self.connection.data_received(data[at : at + piece_bytes])

    def finish(self) -> list[Any]:
        seen: list[Any] = [self.wire.closed]
        written = bytes(self.wire.written)
        while written:
            end = 9 + int.from_bytes(written[:3])
            assert end <= len(written), "a frame is incomplete"
            if written[3] == _GOAWAY:
                # Which of the two h2 reports for a frame on a closed stream depends on when it drops the stream.
                code = int.from_bytes(written[13:17])
                seen.append((written[3:13], ErrorCodes.PROTOCOL_ERROR if code == ErrorCodes.STREAM_CLOSED else code))
            elif written[3] != _WINDOW_UPDATE:  # the two paths acknowledge at different thresholds
                seen.append(written[3:end])
            written = written[end:]
        self.connection.connection_lost(None)
        for call, messages in self.calls.items():
            assert call.final_status is not None, "a call has outlived its connection"
            seen.append((call.stream_id, dict(call.headers), messages, call.final_status.code))
        return seen


async def _check(mode: int, piece_bytes: int, parts: list[bytes]) -> None:
    frames = [
        part[1:] if part[:1] == b"x" else frame_header(len(part) - 3, *part[:3]) + part[3:]
        for part in parts
        if len(part) >= 3
    ]
    is_client = bool(mode & _CLIENT)
    # h2 handles all frames of a read before it reports any, so frames that arrive together may have another outcome.
    together = _End(is_client, mode=mode)
    together.receive(b"".join(frames), 8 * piece_bytes)
    held = together.connection._reader.held_calls
    while held is not None and held.frames:
        await asyncio.sleep(0)
        if held._task.done() and not held._task.cancelled():
            held._task.result()
    together.finish()
    await asyncio.sleep(0)
    if not any(part[:1] == b"x" for part in parts):
        fast, plain = _End(is_client), _End(is_client, is_plain=True)
        for frame in frames:
            fast.receive(frame, piece_bytes)
            plain.receive(frame)
        for seen, expected in zip_longest(fast.finish(), plain.finish()):
            assert seen == expected, f"{seen} with the fast paths, but {expected} without"


def _fail(record: logging.LogRecord) -> bool:
    raise AssertionError(f"logged: {record.getMessage()}")


def check(parts: list[bytes]) -> None:
    if not parts:
        return
    errors: list[dict[str, Any]] = []
    LOG.addFilter(_fail)
    try:
        with closing(asyncio.new_event_loop()) as loop:
            loop.set_exception_handler(lambda _, context: errors.append(context))
            loop.run_until_complete(_check(parts[0][0], 1 + parts[0][-1], parts[1:]))
    finally:
        LOG.removeFilter(_fail)
    assert not errors, errors
