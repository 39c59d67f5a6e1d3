"""DATA frames that bypass the h2 library are neither lost nor reordered, and no flow-control window stays exhausted.

`FrameReader(calls, frame_bytes_max, preface_bytes)` splits incoming bytes. It yields (call, payload) for a DATA frame
without flags on an open call that has no content-length header, and (None, bytes) for all that h2 must handle.

`client_of` starts a real server on loopback, with windows of 64 KiB for the connection and for each call, and connects
a plain h2 client. `client.until` reads until a condition holds, and fails after 10 s or when the connection closes.
`client.of` returns the events of one kind. The method ECHO sends each message back, REFUSE fails without reading, and
IDLE never reads. `message(n)` is a gRPC message of n zero bytes with its 5-byte prefix.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from h2.events import DataReceived, PingAckReceived, StreamEnded, StreamReset, TrailersReceived
from h2.exceptions import DenialOfServiceError, FrameTooLargeError
from h2.settings import SettingCodes
from hyperframe.frame import ContinuationFrame, DataFrame, Frame, HeadersFrame, PingFrame, SettingsFrame
from hypothesis import given
from hypothesis import strategies as st

from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.frames import HEADER_BLOCK_BYTES_MAX, PREFACE_BYTES, FrameReader, Window
from tests.unit.rpc.raw_client import ECHO, IDLE, REFUSE, client_of, head, message


class FakeConnection:
    """A fake connection for a `Call`, which sends nothing."""

    is_paused = False
    message_bytes_max = 1 << 20

    def send_pending(self, call: Call) -> None: ...
    def send_headers(self, call: Call) -> None: ...
    def send_status(self, call: Call, ended: CallStatus) -> None: ...
    def acknowledge(self, call: Call) -> None: ...
    def reset(self, call: Call) -> None: ...


# --- reading ----------------------------------------------------------------------------------------------------------


def data_frames() -> st.SearchStrategy[Frame]:
    def make(number: int, data: bytes, flags: set[str]) -> Frame:
        return DataFrame(number, data, pad_length=3 if "PADDED" in flags else 0, flags=flags)

    flags = st.sampled_from([set[str](), set[str](), {"END_STREAM"}, {"PADDED"}])
    return st.builds(make, st.sampled_from([1, 3, 5, 7, 9]), st.binary(max_size=40), flags)


def other_frames() -> st.SearchStrategy[Frame]:
    pings = st.builds(lambda body: PingFrame(0, body), st.binary(min_size=8, max_size=8))
    flags = st.sampled_from([{"END_HEADERS"}, {"END_HEADERS"}, set[str]()])
    return pings | st.builds(lambda data, flags: HeadersFrame(1, data, flags=flags), st.binary(max_size=30), flags)


@given(st.lists(data_frames() | other_frames(), max_size=12), st.just([]) | st.lists(st.integers(1, 60)), st.booleans())
def test_each_byte_goes_to_its_call_or_to_h2_in_order_however_it_is_cut(
    frames: list[Frame], cuts: list[int], is_server: bool
) -> None:
    """Random frames arrive in chunks of the sizes `cuts`. Only plain DATA frames of streams 1 and 3 bypass h2.

    Stream 5 has a content-length, stream 7 is closed by the peer, and stream 9 is unknown. In `got` and `expected`, the
    number 0 stands for h2.
    """
    calls = {number: Call(FakeConnection(), number, {}, 1 << 16) for number in (1, 3)}
    calls[5] = Call(FakeConnection(), 5, {"content-length": "1"}, 1 << 16)
    calls[7] = Call(FakeConnection(), 7, {}, 1 << 16)
    calls[7].remote_closed = True
    preface = b"p" * PREFACE_BYTES if is_server else b""
    reader = FrameReader(calls, 1 << 14, len(preface))
    sent = preface + b"".join(frame.serialize() for frame in frames)
    got: list[tuple[int, bytes]] = []
    place = 0
    # Without cuts, one frame arrives at a time.
    if not cuts:
        cuts = [len(preface), *(len(frame.serialize()) for frame in frames)]
    for cut in [*cuts, len(sent)]:
        for call, part in reader.read(sent[place : place + cut]):
            got.append((call.stream_id if call is not None else 0, part))
        place += cut
    expected: list[tuple[int, bytes]] = [(0, preface)] if preface else []
    # A frame in the middle of a header block is an error, which h2 must get to see.
    in_headers = False
    for frame in frames:
        if isinstance(frame, HeadersFrame):
            in_headers = "END_HEADERS" not in frame.flags
        if isinstance(frame, DataFrame) and not frame.flags and frame.stream_id in (1, 3) and not in_headers:
            expected.append((frame.stream_id, frame.data))
        else:
            expected.append((0, frame.serialize()))
    assert _joined(got) == _joined(expected)


def _joined(parts: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
    """Join consecutive parts for h2."""
    joined: list[tuple[int, bytes]] = []
    for number, part in parts:
        if not number and joined and not joined[-1][0]:
            joined[-1] = (0, joined[-1][1] + part)
        else:
            joined.append((number, part))
    return joined


def test_a_frame_that_is_too_long_is_refused_by_its_length() -> None:
    """The start of a 101-byte frame already exceeds the limit of 100. The frame before it is still delivered."""
    reader = FrameReader({1: Call(FakeConnection(), 1, {}, 1 << 16)}, 100, 0)
    ping = PingFrame(0, b"12345678").serialize()
    frames = reader.split(ping + DataFrame(1, b"x" * 101).serialize()[:20])
    assert next(frames) == (None, ping)
    with pytest.raises(FrameTooLargeError):
        next(frames)


@pytest.mark.parametrize("parts", [1, 2, 8])
def test_a_long_block_of_headers_is_refused_before_it_is_decoded(parts: int) -> None:
    """Blocks of the maximum size pass. A longer one is refused before it is complete, in any number of frames."""

    def block(size: int) -> bytes:
        frames = [HeadersFrame(1, bytes(size // parts + size % parts))]
        frames += [ContinuationFrame(1, bytes(size // parts)) for _ in range(parts - 1)]
        frames[-1].flags.add("END_HEADERS")
        return b"".join(frame.serialize() for frame in frames)

    reader = FrameReader({}, 1 << 20, 0)
    longest = block(HEADER_BLOCK_BYTES_MAX)
    assert list(reader.split(2 * longest)) == [(None, 2 * longest)]
    with pytest.raises(DenialOfServiceError, match="longer than 131072 bytes"):
        next(reader.split(block(HEADER_BLOCK_BYTES_MAX + 1)[:-1]))


def test_settings_frames_are_limited_by_the_windows_that_they_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """A SETTINGS frame costs about 100 tokens, and one more for each open call.

    The bucket holds 300,000 tokens, and gains 1,000,000 per second.
    """
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr("raftkv.rpc.frames.time", clock)
    frame = SettingsFrame(settings={SettingCodes.INITIAL_WINDOW_SIZE: 70_000}).serialize()
    reader = FrameReader(dict.fromkeys(range(65_536), Call(FakeConnection(), 1, {}, 1 << 16)), 1 << 14, 0)
    # With 65,536 calls, ten frames per second pass. That is as often as gRPC adjusts its window.
    for tenths in range(100):
        now = tenths / 10
        assert list(reader.split(frame)) == [(None, frame)]
    # Five more frames at once exceed the bucket.
    with pytest.raises(DenialOfServiceError):
        next(reader.split(5 * frame))
    # Without open calls, even 1,000 frames at once pass.
    assert list(FrameReader({}, 1 << 14, 0).split(1000 * frame)) == [(None, 1000 * frame)]


@given(st.integers(8, 1 << 20), st.lists(st.integers(0, 1 << 18)))
def test_room_is_given_back_to_the_byte(size: int, taken: list[int]) -> None:
    """A `Window` of stream 5 acknowledges no more than was released, and withholds less than a quarter of its size."""
    window = Window(5, size)
    given_back = 0
    for each in taken:
        frame = window.release(each)
        if frame:
            parsed, length = Frame.parse_frame_header(memoryview(frame[:9]))
            parsed.parse_body(memoryview(frame[9:]))
            # A WINDOW_UPDATE frame has a header of 9 bytes and a payload of 4.
            assert parsed.stream_id == 5
            assert length == 4
            assert len(frame) == 13
            given_back += parsed.window_increment  # type: ignore[attr-defined]
    assert 0 <= sum(taken) - given_back < size // 4


# --- on a connection --------------------------------------------------------------------------------------------------


async def test_frames_of_every_kind_share_the_room_and_never_run_out_of_it() -> None:
    """A mix of padded and plain DATA frames, seven windows in all, is echoed completely.

    h2 acknowledges the padded frames, and raftkv the plain ones. Together they must never leave the window exhausted.
    """
    async with client_of() as client:
        number = client.h2.get_next_available_stream_id()
        client.h2.send_headers(number, head(ECHO))
        await client.send()
        size = 3000
        sent = 0
        for turn in range(150):
            data = message(size)
            padding = 100 if turn % 3 == 0 else None
            # Wait until the window has room for the message and any padding.
            needed = len(data) + 300
            await client.until(lambda needed=needed: client.h2.local_flow_control_window(number) >= needed)
            client.h2.send_data(number, data, pad_length=padding)
            sent += len(data)
            await client.send()
        client.h2.end_stream(number)
        await client.send()
        await client.until(lambda: client.of(StreamEnded))
        assert sum(len(event.data) for event in client.of(DataReceived)) == sent  # type: ignore[attr-defined]
        (trailers,) = client.of(TrailersReceived)
        assert ("grpc-status", "0") in trailers.headers  # type: ignore[attr-defined]


@pytest.mark.slow
@pytest.mark.parametrize("padding", [None, 10])
async def test_the_room_of_calls_that_ended_unread_is_given_back(padding: int | None) -> None:
    """Thirty refused calls leave 6 kB unread each. The wait for room would fail if the 64 KiB window lost them."""
    async with client_of() as client:
        for _ in range(30):
            number = client.h2.get_next_available_stream_id()
            client.h2.send_headers(number, head(REFUSE))
            await client.send()
            await client.until(lambda n=number: client.h2.local_flow_control_window(n) >= 6100)
            client.h2.send_data(number, message(6000), pad_length=padding)
            await client.send()
            await client.until(lambda n=number: n in {event.stream_id for event in client.of(StreamEnded)})  # type: ignore[attr-defined]


async def test_who_sends_more_than_there_is_room_for_is_dropped() -> None:
    """Six unread messages of 10 kB fit into the window of 64 KiB. The seventh ends the connection."""
    async with client_of() as client:
        number = client.h2.get_next_available_stream_id()
        client.h2.send_headers(number, head(IDLE))
        await client.send()
        raw = DataFrame(number, message(10_000)).serialize()
        for _ in range(6):
            await client.send(raw)
        client.h2.ping(b"12345678")
        await client.send()
        # The answer to the ping shows that the connection has survived the six messages.
        await client.until(lambda: client.of(PingAckReceived))
        await client.send(raw)
        # `until` raises one of these when the connection closes, but TimeoutError if it stays open.
        with pytest.raises((AssertionError, ConnectionError)):
            await client.until(lambda: False)


@pytest.mark.parametrize(("announced", "is_right"), [(8, True), (9, False)])
async def test_h2_counts_where_a_length_was_announced(announced: int, is_right: bool) -> None:
    """A request of 8 bytes is served if its content-length says 8, and is reset if that says 9."""
    async with client_of() as client:
        number = client.h2.get_next_available_stream_id()
        client.h2.send_headers(number, head(ECHO, ("content-length", str(announced))))
        await client.send(DataFrame(number, message(3)).serialize())
        await client.send(DataFrame(number, b"", flags=["END_STREAM"]).serialize())
        if is_right:
            await client.until(lambda: client.of(TrailersReceived))
        else:
            await client.until(lambda: client.of(StreamReset))


async def test_a_stream_whose_end_is_an_event_yet_to_come_is_sent_nothing() -> None:
    """A window update and a reset of one stream arrive together. The server survives, and serves the next call.

    h2 processes all frames of a read before it returns the first event. So when the server learns that it may send
    more, h2 has already closed the stream.
    """
    async with client_of() as client:
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1000})
        number = client.h2.get_next_available_stream_id()
        client.h2.send_headers(number, head(ECHO))
        client.h2.send_data(number, message(10_000))
        await client.send()
        received = 0
        # The client acknowledges nothing, so the rest of the 10,000-byte echo waits in the server.
        while received < 1000:
            received += len(await client.reader.read(1 << 16))
        client.h2.increment_flow_control_window(1000, number)
        client.h2.reset_stream(number)
        other = client.h2.get_next_available_stream_id()
        client.h2.send_headers(other, head(ECHO))
        client.h2.send_data(other, message(3), end_stream=True)
        await client.send()
        found = b""
        while b"grpc-status" not in found and message(3) not in found:
            data = await asyncio.wait_for(client.reader.read(1 << 16), 10)
            assert data, "the connection was dropped"
            found += data
