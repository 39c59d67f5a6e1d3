"""The real watch hub, state machine and stream buffers, with a fake event loop and fake threads.

Nothing runs until a test asks for it, so each test chooses the order of writes, callbacks and reads.
"""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from typing import Any

from raftkv._pb.common_pb2 import Event
from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, TxnRequest
from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.common.unreadable import Unreadable
from raftkv.server.watch.buffers import StreamBuffer
from raftkv.server.watch.history import (
    HistoryChunk,
)
from raftkv.server.watch.hub import Watcher, WatchHub
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.layout.keys import key_interval
from raftkv.state.machine import StateMachine
from raftkv.state.reading.mvcc import Reader
from raftkv.state.store import MemoryStore

KINDS: dict[type, CommandKind] = {
    PutRequest: CommandKind.PUT,
    DeleteRangeRequest: CommandKind.DELETE_RANGE,
    TxnRequest: CommandKind.TXN,
    CompactionRequest: CommandKind.COMPACT,
}


class Steps:
    """A fake event loop. It runs callbacks only on request, and its clock jumps to the next one that is due."""

    def __init__(self) -> None:
        self.now = 0.0
        self.due: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self.later: list[tuple[float, Callable[..., object], tuple[Any, ...]]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, delay: float, callback: Callable[..., object], /, *args: Any) -> object:
        self.later.append((self.now + delay, callback, args))
        return None

    def call_soon(self, callback: Callable[..., object], /, *args: Any) -> object:
        self.due.append((callback, args))
        return None

    call_soon_threadsafe = call_soon

    def run(self, seconds: float) -> None:
        """Let time pass, and run the callbacks that are due."""
        end = self.now + seconds
        while self.due or any(at <= end for at, _, _ in self.later):
            self.step()
        self.now = end

    def step(self) -> bool:
        """Run one callback, and advance the clock to it if necessary. Return False if there is none."""
        if not self.due and not self.later:
            return False
        if not self.due:
            first = min(self.later, key=lambda each: each[0])
            self.later.remove(first)
            self.now, *what = first
            self.due.append((what[0], what[1]))
        callback, args = self.due.pop(0)
        callback(*args)
        return True


class SteppedHub:
    """A real hub on a real state machine in memory, whose loop (`steps`) and threads (`jobs`) run only on request.

    A watch that is at most `loop_revisions_max` revisions behind is served on the loop, and any other by a job.
    `faults` holds the hub's fatal errors, and `watched` its reports of whether it has any watch.
    """

    def __init__(self, loop_revisions_max: int = 4) -> None:
        self.machine = StateMachine(MemoryStore())
        self.steps = Steps()
        self.jobs: list[tuple[concurrent.futures.Future[HistoryChunk], Callable[[Reader], HistoryChunk], Reader]] = []
        self.faults: list[BaseException] = []
        self.watched: list[bool] = []
        self.hub = WatchHub(
            lambda: self.machine,
            self.steps,
            self.in_thread,
            self.faults.append,
            loop_revisions_max,
            self.watched.append,
        )

    def in_thread(self, read: Callable[[Reader], HistoryChunk]) -> concurrent.futures.Future[HistoryChunk]:
        job: concurrent.futures.Future[HistoryChunk] = concurrent.futures.Future()
        self.jobs.append((job, read, self.machine.reader(self.machine.store.view())))
        return job

    def apply(self, *requests: Any) -> None:
        """Apply the requests as one log entry, and let the hub deliver their changes."""
        commands = tuple(Command(1, KINDS[type(each)], each.SerializeToString()) for each in requests)
        self.machine.apply(self.machine.applied_index + 1, 1, [Group(1, 1, commands)])
        self.hub.deliver_changes()

    def put(self, key: bytes, value: bytes = b"v") -> None:
        self.apply(PutRequest(key=key, value=value))

    def run_job(self) -> None:
        """Run the oldest read that the hub has handed to a thread, if there is one."""
        if self.jobs:
            job, read, reader = self.jobs.pop(0)
            try:
                job.set_result(read(reader))
            except Unreadable as error:
                job.set_exception(error)

    def install(self) -> None:
        """Install a snapshot of the node itself: the same state in a new state machine."""
        assert isinstance(self.machine.store, MemoryStore)
        self.machine = StateMachine(self.machine.store.copy())
        self.hub.deliver_changes()

    def settle(self) -> None:
        """Run callbacks and jobs until none is left."""
        while self.steps.step() or self.jobs:
            self.run_job()
        assert self.faults == []


class CheckingStream:
    """A client's stream, whose real buffer is full at `bytes_max`. Its watches get the IDs 0, 1, 2 and so on.

    `events` holds what each watch has read, and `compacted` the compact revision of each cancelled watch.
    """

    def __init__(self, node: SteppedHub, bytes_max: int = 1 << 20) -> None:
        self.node = node
        self.buffer = StreamBuffer(
            node.hub,
            node.steps.call_soon,
            lambda rev: WatchResponse(header={"revision": rev}).SerializeToString(),
            bytes_max,
        )
        self.events: dict[int, list[Event]] = {}
        self.compacted: dict[int, int] = {}
        self.watches: dict[int, Watcher] = {}
        self.responses: list[WatchResponse] = []

    def watch(self, key: bytes, range_end: bytes = b"", *, fragment: bool = False, **options: Any) -> Watcher:
        watch_id = len(self.watches)
        watch = self.node.hub.add(self.buffer, *key_interval(key, range_end), **options)
        self.buffer.ids[watch] = (watch_id, fragment)
        self.watches[watch_id] = watch
        self.events[watch_id] = []
        return watch

    def read(self, responses_max: int = 1 << 30) -> None:
        """Take responses from the buffer, join their fragments, and check the order of their events."""
        for _ in range(responses_max):
            parts = [WatchResponse.FromString(raw) for raw in map(bytes, self.buffer.pop())]
            if not parts:
                return
            for number, part in enumerate(parts):
                assert part.fragment == (number + 1 < len(parts))
            response = parts[0]
            for part in parts[1:]:
                response.events.extend(part.events)
            self.responses.append(response)
            if response.canceled:
                self.compacted[response.watch_id] = response.compact_revision
                continue
            seen = self.events[response.watch_id]
            assert response.watch_id not in self.compacted, "after the end"
            assert all(event.kv.mod_revision <= response.header.revision for event in response.events)
            # A revision is never split (W4): the next response begins with a later one.
            assert not seen or response.events[0].kv.mod_revision > seen[-1].kv.mod_revision
            seen.extend(response.events)
