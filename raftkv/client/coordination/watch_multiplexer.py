"""Puts many different watches on one gRPC stream, because a node allows far fewer streams than watches.

A watch normally has a gRPC stream of its own, which gives it its own flow control and progress reports. Once a client
has `OWN_STREAMS_MAX` lasting calls at a raftkv node, each further watch gets a *lane* of a *trunk* instead. A trunk is
a gRPC stream with up to `LANES_MAX` watches. etcd has no limit on streams, so it gets no trunks.

A lane yields the responses that a stream of its own would, with two differences:

- A trunk never stops reading, so that a slow reader delays no other watch. A lane whose unread responses exceed
  `LANE_BYTES_MAX` *overflows*: its watch is cancelled on the node, and the lane ends after those responses. Its owner
  then resumes the watch, as after any other end.
- A progress request concerns the whole trunk, and the node ignores it while any of the watches is catching up. The
  trunk therefore repeats the request until it is answered, and passes the answer to the lanes that have asked.

Invariant: a lane receives the responses for its watch in order and without a gap, up to the point where it ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import deque
from collections.abc import Hashable
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv._pb.watch_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from raftkv.client.calls.attempt import Attempt
from raftkv.client.connections.endpoint import REQUIRE_LEADER, Endpoint
from raftkv.client.coordination.silence import SilenceTimer
from raftkv.client.coordination.watch_probes import ANSWER_WATCH_ID, WatchProbes
from raftkv.client.methods import WATCH
from raftkv.common.cancelling import being_cancelled
from raftkv.rpc.grpc_library import grpc

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

    WatchCall = grpc.aio.StreamStreamCall[WatchRequest, WatchResponse]

OWN_STREAMS_MAX: Final = 1000
# A watch that starts more than this many revisions in the past would fill its trunk with history, and so delay the
# other lanes. Such watches keep getting streams of their own up to twice `OWN_STREAMS_MAX`.
REPLAY_REVISIONS_MIN: Final = 32
LANES_MAX: Final = 250
# A lane holds about as much as the buffers of a stream do. An overflow is fatal to a watch if its history is compacted.
LANE_BYTES_MAX: Final = 2 * 1024 * 1024
# The approximate memory that a parsed response needs in addition to its encoded size.
RESPONSE_OVERHEAD_BYTES: Final = 512
PROGRESS_RETRY_S: Final = 0.5


async def send_first_request(call: WatchCall, request: WatchRequest) -> None:
    """Send the first request of a gRPC stream. This must happen before anything reads from `call`."""
    write_task = asyncio.ensure_future(call.write(request))

    def cancel(_: object) -> None:
        write_task.cancel()

    # In grpc.aio, a write waits forever if the call ends before its metadata was sent.
    call.add_done_callback(cancel)
    try:
        await write_task
    except asyncio.CancelledError:
        if being_cancelled() or call.cancelled():
            raise
        # Reading from the ended call raises its error.
        await call.read()


class Multiplexer:
    """The trunks of one `Pool`."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        # The trunks that have a free lane, by their connection and auth token. Each inner dict is an ordered set.
        self._with_room: Final[dict[Hashable, dict[_Trunk, None]]] = {}
        self.ending: Final = asyncio.Lock()
        """A trunk holds this lock while it ends its lanes, so that the watches of only one trunk wake up at a time."""

    def open_lane(
        self, attempt: Attempt, carrier: Endpoint, request: WatchCreateRequest, probes: WatchProbes
    ) -> Lane | None:
        """Create the watch on a trunk and return its lane, or return None if it should have a stream of its own."""
        view = self._pool.view
        replays = 0 < request.start_revision < view.highest_revision - REPLAY_REVISIONS_MIN
        if attempt.endpoint.lasting_call_count < OWN_STREAMS_MAX * (2 if replays else 1) or not view.is_raftkv:
            return None
        # A watch that starts in the future would keep the node from answering the progress requests of its trunk.
        if request.start_revision > view.highest_revision + 1:
            return None
        route = (carrier, carrier.connection, attempt.metadata)
        trunks = self._with_room.get(route)
        trunk = next(iter(trunks)) if trunks else _Trunk(self._pool, self, route, attempt, carrier)
        return trunk.add(request, probes)

    def set_has_room(self, trunk: _Trunk, has_room: bool) -> None:
        """Record whether `trunk` takes further watches."""
        trunks = self._with_room.setdefault(trunk.route, {})
        if has_room:
            trunks[trunk] = None
        else:
            trunks.pop(trunk, None)
        if not trunks:
            del self._with_room[trunk.route]


class Lane:
    """One watch on a trunk. It has one reader, which must call `cancel` in the end.

    Attributes:
        probes: the state of the watch's liveness probes. The trunk does the probing for all its lanes.
        unread_bytes: the approximate memory of the unread responses.
        was_given_up: whether the client has ended the lane although no failure was seen, because the lane overflowed or
            the trunk was silent for too long.
    """

    __slots__ = (
        "_arrival",
        "_error",
        "_has_ended",
        "_trunk",
        "_unread",
        "probes",
        "unread_bytes",
        "was_given_up",
        "watch_id",
    )

    def __init__(self, trunk: _Trunk, watch_id: int, probes: WatchProbes) -> None:
        self.watch_id: Final = watch_id
        self.probes: Final = probes
        self.unread_bytes = 0
        self.was_given_up = False
        self._trunk: Final = trunk
        self._unread: Final[deque[tuple[WatchResponse, int]]] = deque()
        self._arrival: asyncio.Future[None] | None = None
        self._has_ended = False
        self._error: grpc.aio.AioRpcError | None = None

    async def read(self) -> WatchResponse | None:
        """Return the next response. After the last one, return None, or raise the error with which the trunk failed."""
        while not self._unread:
            if self._error is not None:
                raise self._error.with_traceback(None)
            if self._has_ended:
                return None
            self._arrival = asyncio.get_running_loop().create_future()
            await self._arrival
        response, size = self._unread.popleft()
        self.unread_bytes -= size
        return response

    def request_progress(self) -> None:
        """Ask for a progress report, which arrives among the responses."""
        if not self._has_ended:
            self._trunk.request_progress(self)

    def cancel(self) -> None:
        """Cancel the watch on the node. The responses that have already arrived can still be read."""
        self._trunk.remove(self)
        self.end(None)

    def put(self, response: WatchResponse) -> None:
        """Add a response for the reader, or end the lane if it overflows."""
        if self.unread_bytes >= LANE_BYTES_MAX:
            self.was_given_up = True
            self.cancel()
            return
        size = response.ByteSize() + RESPONSE_OVERHEAD_BYTES
        self._unread.append((response, size))
        self.unread_bytes += size
        self._wake_reader()

    def end(self, error: grpc.aio.AioRpcError | None) -> None:
        """Tell the reader that no further responses will come."""
        self._has_ended = True
        self._error = error
        self._wake_reader()

    def _wake_reader(self) -> None:
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)


class _Trunk:
    """One gRPC stream with many watches. It ends when the stream fails, or with its last lane."""

    def __init__(
        self, pool: Pool, multiplexer: Multiplexer, route: Hashable, attempt: Attempt, carrier: Endpoint
    ) -> None:
        self.route: Final = route
        self._has_ended = False
        self._multiplexer: Final = multiplexer
        self._endpoint: Final = attempt.endpoint
        self._call: Final[WatchCall] = self._endpoint.open_stream(WATCH, REQUIRE_LEADER + attempt.metadata, carrier)
        self._requests: Final[asyncio.Queue[WatchRequest]] = asyncio.Queue()
        self._lanes: Final[dict[int, Lane]] = {}
        self._watch_ids: Final = itertools.count(1)
        # The ids of the watches whose creation is unanswered. A refusal names no id, but the answers come in order.
        self._creating: Final[deque[int]] = deque()
        # The ids of the watches that wait for the answer to the latest progress request, and of those that have asked
        # since. The latter need another request, because that answer may be older than their question.
        self._asked: set[int] = set()
        self._asking_next: set[int] = set()
        # The timer that repeats the latest progress request, or None if that request has been answered.
        self._progress_retry: asyncio.TimerHandle | None = None
        self._silence_timeout_s = WatchProbes().timeout_s(may_lag=True)
        self._silence: Final = SilenceTimer(pool, self._endpoint, self._call, self._silence_timeout_s, self._probe)
        self._stop: Final = pool.tasks.spawn(self._run, "watch trunk", on_end=partial(self._end_lanes, None))

    def add(self, request: WatchCreateRequest, probes: WatchProbes) -> Lane:
        """Create a watch, and return its lane."""
        lane = Lane(self, next(self._watch_ids), probes)
        self._lanes[lane.watch_id] = lane
        self._creating.append(lane.watch_id)
        message = WatchRequest(create_request=request)
        message.create_request.watch_id = lane.watch_id
        self._requests.put_nowait(message)
        # The timeout of a watch grows each time that it expires, so that a long search of the history can finish.
        self._silence_timeout_s = max(self._silence_timeout_s, probes.timeout_s(may_lag=True))
        self._multiplexer.set_has_room(self, len(self._lanes) < LANES_MAX)
        return lane

    def remove(self, lane: Lane) -> None:
        """Cancel the watch of `lane`, unless it has ended already."""
        if self._lanes.pop(lane.watch_id, None) is None or self._has_ended:
            return
        if self._lanes:
            self._requests.put_nowait(WatchRequest(cancel_request=WatchCancelRequest(watch_id=lane.watch_id)))
            self._multiplexer.set_has_room(self, True)
        else:
            self._close()
            self._stop()

    def request_progress(self, lane: Lane) -> None:
        """Get a progress report for `lane`."""
        self._asking_next.add(lane.watch_id)
        self._probe()

    def _probe(self) -> bool:
        """Send a progress request unless one is unanswered. Return True, because a response is then expected."""
        if self._progress_retry is None and not self._has_ended:
            self._send_progress_request()
        return True

    def _send_progress_request(self) -> None:
        self._asked |= self._asking_next
        self._asking_next = set()
        # Repeated requests must not pile up while the node reads nothing.
        if self._progress_retry is None or self._requests.empty():
            self._requests.put_nowait(WatchRequest(progress_request=WatchProgressRequest()))
        self._progress_retry = asyncio.get_running_loop().call_later(PROGRESS_RETRY_S, self._send_progress_request)

    def _on_progress(self, answer: WatchResponse) -> None:
        if self._progress_retry is not None:
            self._progress_retry.cancel()
            self._progress_retry = None
        asked, self._asked = self._asked, set()
        for watch_id in sorted(asked):
            if (lane := self._lanes.get(watch_id)) is not None:
                lane.put(answer)
        if self._asking_next:
            self._probe()

    async def _run(self) -> None:
        failure: grpc.aio.AioRpcError | None = None
        try:
            await send_first_request(self._call, await self._requests.get())
            writer = asyncio.create_task(self._write(), name="raftkv watch trunk")
            try:
                await self._read()
            finally:
                writer.cancel()
        except grpc.aio.AioRpcError as error:
            failure = error
        except asyncio.InvalidStateError:
            # The call ended before the first write.
            pass
        except asyncio.CancelledError:
            # If only the gRPC call was cancelled, the pool has left the node, or the stream was silent for too long.
            if being_cancelled():
                raise
        finally:
            self._close()
        async with self._multiplexer.ending:
            self._end_lanes(failure)
            await asyncio.sleep(0)

    async def _write(self) -> None:
        # Ignore a failed write, because the reader also notices that the call has ended.
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while True:
                await self._call.write(await self._requests.get())

    async def _read(self) -> None:
        while isinstance(response := await self._call.read(), WatchResponse):
            self._silence.on_response(self._silence_timeout_s)
            watch_id = self._creating.popleft() if response.created else response.watch_id
            if watch_id == ANSWER_WATCH_ID:
                self._on_progress(response)
            elif (lane := self._lanes.get(watch_id)) is not None:
                lane.put(response)
                # Responses that have already arrived are read without waiting. Let the lane's reader run, or else the
                # lane would overflow although its reader is fast.
                if lane.unread_bytes > LANE_BYTES_MAX // 4:
                    await asyncio.sleep(0)

    def _close(self) -> None:
        self._has_ended = True
        self._multiplexer.set_has_room(self, False)
        self._silence.stop()
        if self._progress_retry is not None:
            self._progress_retry.cancel()
        self._endpoint.close_stream(self._call)

    def _end_lanes(self, error: grpc.aio.AioRpcError | None) -> None:
        self._close()
        for lane in self._lanes.values():
            if self._silence.has_expired:
                lane.was_given_up = True
                lane.probes.on_timeout(self._endpoint.clock())
            lane.end(error)
        self._lanes.clear()
