"""A follower with a real driver, which records how it applies entries."""

from __future__ import annotations

from unittest.mock import Mock

from raftkv.raft.messages import Append, ReadIndexReply
from raftkv.raft.types import Entry, EntryKind
from raftkv.replica.driver import Driver
from tests.unit.replica.nodes import Table


class Follower:
    """Node 2, which follows node 1, with a driver that writes synchronously."""

    def __init__(self) -> None:
        table = Table(3)
        table.elect(1)
        self.replica, self.raft = table[2].replica, table[2].raft
        self.batches: list[int] = []  # the number of entries in each applied batch
        self.host = Mock(
            apply=self._apply, begin_write=lambda persist: False, must_pause=lambda: False, has_waiting_clients=False
        )
        self.driver = Driver(self.replica, Mock(), self.host)

    def _apply(self, applies):
        self.batches.append(len(applies))
        yield from ()
        return [[] for _ in applies]

    def append(self, count: int = 1) -> None:
        """Receive entries, of which the last is not committed yet."""
        term, last = self.raft.term, self.raft.log.last
        entries = tuple(Entry(last + 1 + offset, term, EntryKind.NORMAL, b"") for offset in range(count))
        self.replica.receive(1, Append(term, last, term, entries, commit=last + count - 1))
        self.driver.run()

    def confirm_read(self) -> None:
        self.replica.read("a health check")
        self.driver.run()
        ((_, request),) = self.host.send.call_args.args[0]
        self.replica.receive(1, ReadIndexReply(self.raft.term, request.context, self.raft.commit))
