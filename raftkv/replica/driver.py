"""The driver, which executes a replica's `Effects`: disk writes, messages, entries to apply, and responses.

A *replica* is one node's Raft logic, which does no I/O itself. It describes each disk write as a `Persist`, and each
committed entry as an `Apply`.

The driver runs both in the server and in the simulator that tests the replica. Each of the two implements `DriverHost`.
Only this module orders the effects, so the simulator tests the same order that the server uses.

For each `Effects`, the driver

    1. starts the disk write, if any, in a background thread, unless a small write is cheaper to do synchronously;
    2. sends the messages, in parallel with the background write;
    3. performs the write synchronously if step 1 did not start it;
    4. buffers the committed entries, and answers the reads that can already be served.

When the replica has no more effects, the driver applies the buffered entries in one batch, and answers their callers.
While it applies them, the other nodes are already processing the messages from step 2. A batch that takes long is
spread over several runs of the driver. Raft goes on in between, but hands out no further entries to apply.

This order is chosen for speed. It is safe to send messages before the write is done, because the replica holds back
every message that depends on a write. Such a message appears in `Effects.send` only after the write is durable.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Protocol

from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import NodeId, SnapshotMeta
from raftkv.replica.effects import Answers, Apply, Effects, PeerMessage, Persist
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.replica import Replica

UNAPPLIED_BYTES_MAX = 256 << 10
"""Buffered committed entries are applied immediately once they reach this size."""


Applying = Generator[None, None, Sequence[Sequence[Sequence[object]]]]


class DriverHost(Protocol):
    """What the driver needs from the node that it runs on (its *host*): disk, network, state machine and callers."""

    def begin_write(self, persist: Persist) -> bool:
        """Try to start a background write. When it is durable, the host must call `Driver.persisted` and `Driver.run`.

        Returns:
            Whether the write was started. If not, the driver calls `write` after it has sent the messages.
        """
        ...

    def write(self, persist: Persist) -> None:
        """Synchronously perform a write that `begin_write` declined. The write is durable on return."""
        ...

    def send(self, messages: Sequence[tuple[NodeId, PeerMessage]]) -> None:
        """Send messages to peers. Any of them may be lost."""
        ...

    def flush(self) -> None:
        """Transmit all buffered messages.

        This includes the messages of the `LeaseManager`, which reach the host's buffer without a `send` call.
        """
        ...

    def apply(self, applies: Sequence[Apply]) -> Applying:
        """Apply committed entries. This is a generator: to pause, schedule another call to `Driver.run`, and yield.

        Returns:
            The command results, indexed as [entry][group][command]. Within an entry, the commands are grouped by the
            node that received them from its clients.
        """
        ...

    def answer(self, answers: Answers) -> None:
        """Deliver results to the waiting callers."""
        ...

    def applied(self) -> None:
        """Run any follow-up work after entries have been applied and their callers answered."""
        ...

    def installed(self, meta: SnapshotMeta) -> None:
        """Switch to the state in a received snapshot, which has just replaced the log."""
        ...

    def send_snapshot(self, peer: NodeId, index: int) -> None:
        """Start sending `peer` a snapshot that covers the log at least up to `index`."""
        ...

    def report(self, event: RaftEvent) -> None:
        """Log a Raft event, and react to it if necessary."""
        ...

    def must_pause(self) -> bool:
        """Return whether `Driver.run` must yield before the next `Effects`, so that other tasks can run.

        A host that returns True must have scheduled another call to `Driver.run`.
        """
        ...


class Driver:
    """Runs one replica and its leases on a host.

    Call `run` after each input to the replica, such as a message, a proposal or a tick.
    """

    def __init__(
        self,
        replica: Replica,
        leases: LeaseManager,
        host: DriverHost,
        *,
        unapplied_bytes_max: int = UNAPPLIED_BYTES_MAX,
    ) -> None:
        """
        Args:
            replica: the source of the effects.
            leases: renews and expires leases and client sessions on the same node.
            host: the node: its disk, network, state machine and callers.
            unapplied_bytes_max: see `UNAPPLIED_BYTES_MAX`.
        """
        self._replica = replica
        self._leases = leases
        self._host = host
        self._unapplied_bytes_max = unapplied_bytes_max
        self._unapplied: list[Apply] = []  # committed entries, in order
        self._unapplied_bytes = 0
        # Maps the number of a write to the snapshot that the write installs.
        self._installing: dict[int, SnapshotMeta] = {}
        # The entries of a partly applied batch, and the paused generator that applies them.
        self._applying: tuple[list[Apply], Applying] | None = None
        # The snapshots to send, as (peer, index, term). Each waits until this node has applied `index`.
        self._wanted_snapshots: list[tuple[NodeId, int, int]] = []
        self.batch_end: Callable[[], int] = lambda: 0
        """Returns an index at which a batch of applied entries must end, or 0 if there is none.

        The scrub uses this to read the state at exactly that index.
        """
        leases.next_read_round = lambda: replica.next_read_round
        leases.get_log = lambda: replica.raft.log

    @property
    def is_installing(self) -> bool:
        """Whether a received snapshot is being written to the disk."""
        return bool(self._installing)

    @property
    def is_applying(self) -> bool:
        """Whether the host has paused in the middle of applying a batch of entries."""
        return self._applying is not None

    def abandon_apply(self) -> None:
        """Discard the partly applied batch of entries, because the state machine is being closed or replaced."""
        if self._applying is not None:
            self._applying[1].close()
            self._applying = None
            self._unapplied = []
            self._replica.raft.ready_builder.holds_committed = False

    def tick(self) -> None:
        """Advance the replica and the leases by one tick."""
        self._replica.tick()
        self._leases.tick()

    def persisted(self, number: int) -> None:
        """Record that all writes with a `Persist.number` of at most `number` are durable."""
        for write_number in [write for write in self._installing if write <= number]:
            meta = self._installing.pop(write_number)
            self.abandon_apply()
            self._replica.installed(meta)
            self._host.installed(meta)
        self._replica.persisted(number)

    def run(self, *, resumes_apply: bool = True) -> None:
        """Execute effects until none are left or the host requests a pause.

        Args:
            resumes_apply: whether to continue applying a batch of entries in which the host has paused. If False, the
                host must have scheduled another run.
        """
        host = self._host
        next_effects = self._replica.next_effects
        paused_batch = self._applying if resumes_apply else None
        while True:
            # `update` reacts to a loss of leadership, and sends waiting keepalives to the leader.
            self._leases.update()
            while (effects := next_effects()) is not None:
                replica_changed = self._execute(effects)
                if host.must_pause():
                    host.flush()
                    return
                # `has_more` means that the replica has further effects ready.
                if not (replica_changed or effects.has_more):
                    break
            host.flush()
            if self._applying is not None:
                if not self._installing and self._applying is paused_batch:
                    self._continue_apply(*self._applying)
            elif not self._unapplied:
                return
            else:
                self._apply_buffered()
            if self._applying is not None:
                self._leases.renew_while_applying(self._replica)
                host.flush()
                return

    def _execute(self, effects: Effects) -> bool:
        """Execute `effects`. Return whether this changed the replica's state, which may produce more effects."""
        host = self._host
        persist = effects.persist
        replica_changed = False
        if persist is not None:
            if persist.snapshot_to_install is not None:
                # Apply the buffered entries to the old state before the snapshot replaces it.
                self._apply_buffered()
                replica_changed = True
                self._installing[persist.number] = persist.snapshot_to_install
            if host.begin_write(persist):
                persist = None
        host.send(effects.send)
        if persist is not None:
            host.write(persist)
            self._replica.persisted(persist.number)
            replica_changed = True
        if effects.apply:
            self._unapplied += effects.apply
            self._unapplied_bytes += sum([len(apply.entry.data) for apply in effects.apply])
            if self._unapplied_bytes >= self._unapplied_bytes_max:
                self._apply_buffered()
                replica_changed = True
        if self._replica.has_answers:
            # With no entries, `Replica.applied` only collects the answers that are already available.
            host.answer(self._replica.applied(applies=(), results=()))
            replica_changed = True
        if effects.send_snapshots:
            self._wanted_snapshots += [(peer, index, self._replica.raft.term) for peer, index in effects.send_snapshots]
            self._send_snapshots()
        for event in effects.events:
            host.report(event)
        return replica_changed

    def _send_snapshots(self) -> None:
        """Start each requested snapshot transfer for which this node has applied enough entries.

        Raft knows of a conf change before it is applied, so it may ask for a snapshot that is newer than the state.
        """
        raft = self._replica.raft
        wanted, self._wanted_snapshots = self._wanted_snapshots, []
        for peer, index, term in wanted:
            if index > raft.log.applied and (self._applying is not None or self._unapplied):
                self._wanted_snapshots.append((peer, index, term))
            elif term == raft.term and raft.leader == raft.node_id:
                self._host.send_snapshot(peer, index)

    def _apply_buffered(self) -> None:
        while self._unapplied and self._applying is None:
            applies, self._unapplied, self._unapplied_bytes = self._unapplied, [], 0
            if (count := self.batch_end() - applies[0].entry.index + 1) > 0:
                applies, self._unapplied = applies[:count], applies[count:]
            self._continue_apply(applies, self._host.apply(applies))

    def _continue_apply(self, applies: list[Apply], steps: Applying) -> None:
        try:
            next(steps)
        except StopIteration as stop:
            results = stop.value
        else:
            self._applying = (applies, steps)
            self._replica.raft.ready_builder.holds_committed = True
            return
        self._applying = None
        self._replica.raft.ready_builder.holds_committed = False
        # The lease manager picks up the changes that the entries have made to leases and sessions.
        self._leases.applied()
        self._host.answer(self._replica.applied(applies, results))
        self._host.applied()
        if self._wanted_snapshots:
            self._send_snapshots()
