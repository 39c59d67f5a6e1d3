"""The output types of a `Replica`: `Effects` (I/O to perform) and `Answers` (results for waiting callers).

A `Replica` manages one node's log and state, but does no I/O itself.

The *driver* (`raftkv.replica.driver`) performs the I/O. It may send every message in `Effects.send` immediately,
without waiting for the disk. The replica withholds any message that depends on a write until `Replica.persisted`
reports that write as durable.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.raft.messages import Message
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import Entry, HardState, NodeId, SnapshotMeta
from raftkv.raft.values import value_class
from raftkv.state.commands import Command, Group


@value_class
class Forward:
    """Commands that a node has received from its clients and sends to the leader.

    The leader may propose the commands only in `term`. This lets the sender detect a loss. Terms never decrease along
    the log. So if the sender applies an entry of a later term and has not applied the commands yet, they are lost.
    """

    term: int
    """The term in which the receiver is leader."""
    incarnation: int
    """An id that changes whenever the sender restarts."""
    commands: tuple[Command, ...]
    """The sender numbers its commands (`Command.seq`). The numbers increase within a message, and from each message to
    the next on the same stream to the leader."""


PeerMessage = Message | Forward


@value_class
class Persist:
    """One write to the log. It must be atomic (rule Z4 in docs/internals/invariants.md)."""

    number: int
    """The number to pass to `Replica.persisted` when the write is durable. Later writes have higher numbers."""
    hard_state: HardState | None
    """None leaves the hard state on disk as it is."""
    entries: tuple[Entry, ...]
    """These entries replace any existing entries from `entries[0].index` on."""
    snapshot_to_install: SnapshotMeta | None
    """A received snapshot that replaces the log and the state."""


@dataclass(slots=True)
class Apply:
    """One committed entry to apply."""

    entry: Entry
    groups: Sequence[Group]
    """The decoded commands of the entry, in order. A `Group` holds commands that came from the clients of one node."""


@dataclass(slots=True)
class Effects:
    """What the driver must do now. `raftkv.replica.driver` decides the order."""

    persist: Persist | None
    send: list[tuple[NodeId, PeerMessage]]
    apply: list[Apply]
    send_snapshots: tuple[tuple[NodeId, int], ...]
    """(peer, index): send `peer` a snapshot that includes at least `index`."""
    events: tuple[RaftEvent, ...]
    """Raft events, such as elections, for the node's diagnostic log."""
    has_more: bool
    """Whether to call `Replica.next_effects` again. If False, there is no more work until the replica gets new
    input."""


@dataclass(slots=True)
class Answers:
    """Answers for callers. A waiter is the object that was passed to `Replica.propose` or `Replica.read`."""

    results: list[tuple[object, object]]
    """Waiters of applied commands, each with the result of the state machine."""
    reads: list[object]
    """Waiters of reads that may be served now."""
    unknown_outcome_waiters: list[object]
    """Waiters of commands whose outcome is unknown. There are two causes:
    - The node installed a snapshot that may include the command.
    - The node lost leadership, and the command (such as a lease expiry) was valid only in that term.
    """
