"""Calls between simulated processes. As over TCP, messages arrive in order, and are lost only if the call breaks."""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from grpc import StatusCode

from raftkv.rpc.buffers import ConnectionRoom
from raftkv.rpc.call import OK, CallStatus
from tests.soak.services.loop import Loop, Scheduler, running

served_call: contextvars.ContextVar[Call | None] = contextvars.ContextVar("served_call", default=None)


class Network:
    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.delay_s = scheduler.random.choice((0.001, 0.005, 0.02))
        self.servers: dict[str, tuple[Loop, Mapping[str, Any]]] = {}  # by name: the loop, and the handlers by path
        self.calls: dict[Call, None] = {}  # the ends that are open
        self._cut_until: dict[tuple[str, str], float] = {}

    def is_cut(self, source: str, target: str) -> bool:
        return self._cut_until.get((source, target), 0) > self.scheduler.now

    def cut(self, source: str, target: str, seconds: float) -> None:
        """Hold back what `source` sends to `target`. The calls between them may time out meanwhile."""
        random, now = self.scheduler.random, self.scheduler.now
        self._cut_until[source, target] = max(self._cut_until.get((source, target), 0), now + seconds)
        for call in self.calls:
            if (call.loop.name, call.other.loop.name) == (source, target) and random.random() < 0.6:
                self.scheduler.at(now + random.uniform(0, seconds), call.sever)

    def arrival(self, source: str, target: str) -> float:
        share = self.scheduler.random.random()
        delay_s = self.delay_s * (share * 30 if share > 0.99 else share)
        return max(self.scheduler.now, self._cut_until.get((source, target), 0)) + delay_s

    def open(self, target: str, path: str, headers: Any, window: float = float("inf"), request: Any = None) -> Call:
        """Start a call. The server's end is blocked while more than `window` of its messages are unread."""
        loop, handlers = self.servers[target]
        near, far = Call(self, running()), Call(self, loop)
        near.other, far.other = far, near
        far.headers, far.window, far.request = dict(headers), window, request
        if loop.is_dead:
            near.sever()
        near.transmit(lambda: loop.spawn(_serve(handlers[path], far)))
        return near


async def _serve(handler: Any, call: Call) -> None:
    served_call.set(call)
    try:
        await handler(call)
    except CallStatus as status:
        call.close(status)
    call.close(OK)


class Connection:
    """What a node gets when it dials a peer."""

    def __init__(self, network: Network, target: str) -> None:
        self._network, self._target = network, target

    def open(self, path: str, metadata: Any) -> Call:
        self._call = self._network.open(self._target, path, metadata)
        return self._call

    def abort(self, reason: str) -> None:
        self._call.cancel()


class Call:
    """One end of a call, with the methods of `raftkv.rpc.call.Call` that the services use."""

    other: Call
    request: Any = None
    window = float("inf")
    peer_host = peer_address = "127.0.0.1:1"
    common_name = ""
    response_cost = 1
    socket_read_count = unsent = 0
    on_end: Callable[[], object] | None = None
    final_status: CallStatus | None = None

    def __init__(self, network: Network, loop: Loop) -> None:
        self.loop = loop
        self.headers: dict[str, str] = {}
        self._network = network
        self._inbox: deque[Any] = deque()
        self._on_message: Callable[[Any], None] | None = None
        self._changed = asyncio.Event()
        self._arrives_at = 0.0
        self._unread = 0
        self._has_headers = self._has_sent_headers = False
        network.calls[self] = None

    def transmit(self, on_arrival: Callable[..., object], *args: Any) -> None:
        if self.final_status is None and not self.loop.is_dead:
            network, other = self._network, self.other
            self._arrives_at = max(self._arrives_at, network.arrival(self.loop.name, other.loop.name))
            network.scheduler.at(self._arrives_at, other.loop.post, other._arrive, on_arrival, args)

    def _arrive(self, on_arrival: Callable[..., object], args: tuple[Any, ...]) -> None:
        if self.final_status is None:
            on_arrival(*args)

    def sever(self) -> None:
        """Break the connection. Each end notices in its own time, and gets nothing more after that."""
        scheduler, status = self._network.scheduler, CallStatus(StatusCode.UNAVAILABLE, "connection lost")
        for end in (self, self.other):
            scheduler.at(scheduler.now + scheduler.random.random() ** 4 * 0.2, end.loop.post, end._end, status)
            self._network.calls.pop(end, None)

    def _end(self, status: CallStatus) -> None:
        if self.final_status is None:
            self.final_status = status
            self._network.calls.pop(self, None)
            self._changed.set()
            if self.on_end is not None:
                self.on_end()

    def close(self, status: CallStatus) -> None:
        self.transmit(self.other._end, status)
        self.on_end = None
        self._end(status)

    def cancel(self) -> None:
        status = CallStatus(StatusCode.CANCELLED)
        self.transmit(self.other._end, status)
        self._end(status)

    def send(self, *messages: Any) -> None:
        self._unread += len(messages)
        self.transmit(self.other._receive, messages)

    def respond(self, message: Any) -> None:
        self.send(message)
        self.close(OK)

    def send_response_headers(self) -> None:
        if not self._has_sent_headers:
            self._has_sent_headers = True
            self.transmit(self.other._receive, ())

    def set_message_handler(self, handler: Callable[[Any], None]) -> None:
        self._on_message = handler

    def _receive(self, messages: tuple[Any, ...]) -> None:
        self._has_headers = True
        if self._on_message is None:
            self._inbox += messages
            self._changed.set()
        else:
            for message in messages:
                self._on_message(message)

    def _on_read(self) -> None:
        self._unread -= 1
        self._changed.set()

    async def _wait(self, condition: Callable[[], object]) -> None:
        while self.final_status is None and not condition():
            self._changed.clear()
            await self._changed.wait()

    async def read(self) -> Any:
        await self._wait(lambda: self._inbox)
        if self._inbox:
            if self.other.window != Call.window:
                self.transmit(self.other._on_read)
            return self._inbox.popleft()
        if self.final_status is OK:
            return None
        raise CallStatus(self.final_status.code, self.final_status.reason, self.final_status.trailers)

    read_only_request = read

    async def read_until_declined(self, try_handle: Callable[[bytes], bool]) -> Any:
        while (message := await self.read()) is not None and try_handle(message):
            pass
        return message

    async def wait_for_response_headers(self) -> None:
        await self._wait(lambda: self._has_headers)

    async def wait_end(self) -> CallStatus | None:
        await self._wait(lambda: False)
        return self.final_status

    async def drain(self) -> None:
        await self._wait(lambda: not self.blocked)

    @property
    def blocked(self) -> bool:
        return self._unread > self.window

    @property
    def room(self) -> ConnectionRoom:
        return ConnectionRoom()

    def flush(self) -> None:
        pass

    count_unsent = flush
