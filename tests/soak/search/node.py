"""One node of a search: the real `Raft` and, if asked for, `AdmissionCheck`, driven as `raftkv.raft.ready` specifies.

The clock stands still. Instead, each timer is an action, which may happen at any moment.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftkv.raft import transfer
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.disk_latencies import DiskLatencies
from raftkv.raft.election_timeout import ElectionTimeout
from raftkv.raft.errors import RaftRefused
from raftkv.raft.messages import InstallSnapshot
from raftkv.raft.ready import Ready
from raftkv.raft.slow_leader import SlowLeader
from raftkv.raft.types import (
    ConfChange,
    ConfChangeKind,
    ConfState,
    DirectoryIdentity,
    EntryKind,
    HardState,
    Index,
    NodeId,
    Role,
    SnapshotMeta,
    TermStart,
)
from raftkv.replica.admission.check import AdmissionCheck, PeerCaller
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal
from raftkv.replica.admission.lineage import Lineage, lineage_at_start
from raftkv.replica.admission.standing import Standing
from raftkv.sim.disk import SimLog
from tests.soak.search.facts import Committed, Decided, Elected, Entries, Fact, Held

FOUNDING_CONF = ConfState(voters=(1, 2, 3), founders=(1, 2))


@dataclass(frozen=True, kw_only=True)
class Setup:
    """What is the same on all nodes throughout a search."""

    nodes: tuple[NodeId, ...] = (1, 2, 3)
    conf: ConfState = FOUNDING_CONF
    config: RaftConfig = RaftConfig(pre_vote=False, check_quorum=False, strict_conf_change=False)  # noqa: RUF009
    """By default without the options that only hold back elections and changes, so that more can happen."""
    slow_disks: tuple[NodeId, ...] = ()
    """On these nodes, the end of a write is an event of its own."""
    slow_applies: tuple[NodeId, ...] = ()
    """On these nodes, applying a conf change is an event of its own."""
    has_admission_checks: bool = False
    has_reads: bool = False

    def __hash__(self) -> int:
        return 0  # a search has only one


class Action(NamedTuple):
    """A call of a method of `SearchedNode`."""

    node: NodeId
    method: str
    arguments: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class Envelope:
    sender: NodeId
    node: NodeId
    directory: DirectoryIdentity
    stream: tuple[str, int]
    """The sender's process and lineage. On a stream, the greeting that names them precedes the message."""
    message: Any
    state: Entries = ()
    """The content of a snapshot."""


class Write(NamedTuple):
    hard_state: HardState | None
    entries: Entries
    snapshot: SnapshotMeta | None
    held: frozenset[Envelope]


class Dice:
    """Replaces `Random`. The core draws timeouts, which do not matter here, and a number for each process."""

    def __init__(self, process: int) -> None:
        self.process = process

    def randrange(self, low: int, high: int) -> int:
        return low

    randint = randrange

    def getrandbits(self, bits: int) -> int:
        return 100 * self.process


class SearchedNode:
    """Implements `AdmissionHost`. Its state machine is the sequence of the applied entries."""

    def __init__(self, node_id: NodeId, setup: Setup) -> None:
        self.id, self.setup = node_id, setup
        self.output: list[Envelope | Fact] = []
        self.directory, self.disk = DirectoryIdentity(node_id), SimLog(setup.conf)
        self.state: Entries = ()
        self.received: Entries = ()  # the content of the snapshot that is being installed
        self.backup: tuple[HardState, Entries] | None = None
        self.has_lost_disk = False
        self.process = 0
        self.restart()

    # Actions.

    def restart(self) -> None:
        """Crash and start again. Unsynced writes are lost, and the state machine falls back to the compacted index."""
        setup, disk = self.setup, self.disk
        self.process += setup.has_admission_checks or setup.has_reads  # nothing else tells two processes apart
        self.state, self.received = self.state[: disk.first_index() - 1], ()
        self.writes: list[Write] = []
        self.unapplied: Entries = ()
        self.raft = Raft(self.id, setup.config, disk, len(self.state), Dice(self.process), self.directory)  # type: ignore[arg-type]
        self.raft.start_context = bytes
        self.admission_check: AdmissionCheck | None = None
        if setup.has_admission_checks:
            lineage = lineage_at_start(disk.lineage, disk, state_hash=0, state_format=2)
            self.admission_check = AdmissionCheck(
                self.raft,
                lineage,
                self,
                cluster_id=1,
                incarnation=self.process,
                address=str(self.process),
                redial_ticks=1,
                rejoins=False,
            )

    def wipe(self) -> None:
        self.directory, self.disk, self.has_lost_disk = (
            DirectoryIdentity(self.directory.id + 10),
            SimLog(self.setup.conf),
            True,
        )
        self.restart()

    def back_up(self) -> None:
        self.backup = (self.disk.hard_state, self.durable_log())

    def roll_back(self) -> None:
        """Start from the backup, with nothing to tell the node so."""
        assert self.backup is not None
        lineage, self.disk, self.has_lost_disk = self.disk.lineage, SimLog(self.setup.conf), True
        self.disk.append(*self.backup)
        self.disk.lineage = lineage
        self.restart()

    def restore_copy(self) -> None:
        """Start from the backup, which the storage recognizes as a copy."""
        self.renew_directory_id(witness=0)
        self.roll_back()

    def time_out(self) -> None:
        """The election timeout expires. That takes longer than running peers need to connect."""
        if self.raft.role is not Role.LEADER and not (
            self.admission_check and self.admission_check._is_waiting_for_greetings()
        ):
            self.raft.election_elapsed = 2 * self.setup.config.election_ticks
            self.raft.tick()

    def suspect(self) -> None:
        """The leader's port refuses a connection."""
        self.raft.leader_unreachable(self.raft.leader)

    def heartbeat(self) -> None:
        if self.raft.role is Role.LEADER:
            self.raft.heartbeat_elapsed = self.setup.config.heartbeat_ticks
            self.raft.tick()

    def propose(self) -> None:
        if self.raft.accepts_proposals():
            self.raft.propose([b"put"])

    def change(self, *changes: tuple[ConfChangeKind, NodeId]) -> None:
        self.raft.propose_conf_change(ConfChange(changes))

    def read(self, committed: Index) -> None:
        """Begin a read. Its context is the highest index committed anywhere so far, which the read must see."""
        self.raft.read_index(committed)

    def transfer(self, target: NodeId) -> None:
        self.raft.transfer_leadership(target)

    def abort_transfer(self) -> None:
        if self.raft.lead_transferee:
            transfer.abort(self.raft)

    def compact(self) -> None:
        if len(self.state) >= self.raft.log.first:
            self.disk.compact(self._snapshot_meta())
            self.raft.compacted(len(self.state))

    def end_snapshot(self, peer: NodeId, ok: bool) -> None:
        if peer in self.raft.progress:
            self.raft.snapshot_sent(peer, self.raft.progress[peer].pending_snapshot, ok)

    def sync(self) -> None:
        """The oldest write becomes durable."""
        if not self.writes:
            return
        write = self.writes.pop(0)
        if write.snapshot:
            self.disk.install(write.snapshot, write.hard_state, self.disk.state_name)
            self.state = self.received[: write.snapshot.index]
            self.received = self.received if any(later.snapshot for later in self.writes) else ()
        self.disk.append(write.hard_state, write.entries)
        self.output += sorted(write.held, key=repr) if len(write.held) > 1 else write.held
        self.raft.persisted(self.raft.log.oldest_write_number)

    def apply(self) -> None:
        entries, self.unapplied = self.unapplied, ()
        for entry in entries:
            assert entry.index == len(self.state) + 1, f"entry {entry.index} is applied out of order (R5)"
            self.state += (entry,)
            if entry.kind is EntryKind.CONF_CHANGE:
                self.raft.apply_conf_change(entry)
                self._observe_commit()
        if entries:
            self.raft.applied_to(len(self.state))

    # Events.

    def handle(self, event: Action | Envelope) -> list[Envelope | Fact]:
        """Handle an event and all the work that follows from it. Return the messages sent, and the decisions made."""
        raft = self.raft
        self._commit = raft.commit
        if isinstance(event, Envelope):
            self._receive(event)
        else:
            try:
                getattr(self, event.method)(*event.arguments)
            except RaftRefused:
                assert event.method in ("change", "read", "transfer")
        if raft is not self.raft:
            self._commit = self.raft.commit
        while True:
            self._observe_commit()
            if self.raft.has_ready():
                self._execute(self.raft.ready())
            elif self.writes and self.id not in self.setup.slow_disks:
                self.sync()
            elif self.unapplied and not (self.id in self.setup.slow_applies and _has_change(self.unapplied)):
                self.apply()
            else:
                break
        if self.admission_check:
            self.admission_check.update()
        self._normalize()
        output, self.output = self.output, []
        return output

    def _receive(self, envelope: Envelope) -> None:
        admission_check, sender, message = self.admission_check, envelope.sender, envelope.message
        if admission_check:
            caller = next((caller for caller in admission_check.callers if caller.node == sender), None)
            is_connected = caller and _stream(caller.greeting) == (envelope.directory, *envelope.stream)
            if isinstance(message, GreetingRefusal):
                admission_check.refused_by(sender, message)
                return
            if isinstance(message, Greeting):
                if caller and is_connected and caller.greeting.is_formed == message.is_formed:
                    return  # a node has no other reason to greet again
                if caller:
                    admission_check.closed(caller)
                if isinstance(answer := admission_check.admit(sender, message), GreetingRefusal):
                    self.output.append(self._envelope(sender, answer))
                return
            if not (
                caller and is_connected and (admission_check.trusts(caller) or admission_check.screen(caller, message))
            ):
                return
        self.raft.step(sender, message, envelope.directory)
        if self.raft.log.snapshot_to_install:
            self.received = envelope.state

    def _execute(self, ready: Ready) -> None:
        raft = self.raft
        if raft.role is Role.LEADER and ready.entries:
            if self.admission_check and not self.admission_check.lineage.id:
                self.admission_check.begin_lineage()
            if _has_change(ready.entries):
                assert raft.log.term(raft.commit) == raft.term, "a change precedes the term's first commit (C2)"
                assert not _has_change(self.log()[len(self.state) : ready.entries[0].index - 1]), (
                    "two changes are pending at once (C2)"
                )
        if ready.snapshot_to_install:
            self.apply()
        self.output += [self._envelope(*addressed) for addressed in ready.messages]
        held = frozenset([self._envelope(*addressed) for addressed in ready.messages_when_durable])
        if ready.must_sync:
            self.writes.append(Write(ready.hard_state, ready.entries, ready.snapshot_to_install, held))
        elif held:
            self.writes[-1] = self.writes[-1]._replace(held=self.writes[-1].held | held)
        self.unapplied += ready.committed
        for committed, index in ready.reads:
            assert index >= committed, f"stale read: its index is {index}, but {committed} was committed before it"
        for peer, _ in ready.send_snapshots:
            self.output.append(self._envelope(peer, InstallSnapshot(raft.term, self._snapshot_meta()), self.state))
        for event in ready.events:
            assert event.kind not in ("commit_conflict", "message_ignored"), event
            if self.admission_check:
                self.admission_check.on_event(event)

    def _envelope(self, peer: NodeId, message: object, state: Entries = ()) -> Envelope:
        stream = (str(self.process), self.admission_check.lineage.id) if self.admission_check else ("", 0)
        return Envelope(self.id, peer, self.directory, stream, message, state)

    def _snapshot_meta(self) -> SnapshotMeta:
        last = self.state[-1]
        return SnapshotMeta(last.index, last.term, self.raft.conf_at(last.index))

    def _observe_commit(self) -> None:
        raft = self.raft
        assert raft.commit >= self._commit, "the commit index has decreased (R7)"
        if raft.role is Role.LEADER and raft.commit > self._commit:
            log = self.log()
            self.output += [
                Decided(log[: index + 1], raft.term, raft.conf) for index in range(self._commit, raft.commit)
            ]
        self._commit = raft.commit

    def _normalize(self) -> None:
        """Erase the differences between states that cannot lead to different behaviour."""
        raft, builder, candidacy = self.raft, self.raft.ready_builder, self.raft.candidacy
        del self._commit
        # These only decide when a timer fires.
        raft.now = raft.election_elapsed = raft.election_timeout = raft.transfer_elapsed = candidacy.attempts = 0
        candidacy.pre_vote_retry_ticks, candidacy.campaign_delay = 0, -1
        raft.learned_timeout, raft.disk_latencies = ElectionTimeout(raft), DiskLatencies(raft)
        raft.slow_leader = SlowLeader(raft)
        # Readys are numbered only to be compared.
        numbers = {write.number: position for position, write in enumerate(raft.log._writes, 1)}
        for write in raft.log._writes:
            write.number = numbers[write.number]
        for position, (number, vote) in enumerate(list(builder._vote_writes)):
            builder._vote_writes[position] = (numbers[number], vote)
        builder._number = len(numbers)
        # These are written before they are read again, or are never read in this setup.
        raft.sender_directory = DirectoryIdentity()
        candidacy.votes = dict(sorted(candidacy.votes.items()))
        candidacy.directories = {voter: candidacy.directories[voter] for voter in candidacy.votes}
        if raft.role in (Role.FOLLOWER, Role.LEADER):
            candidacy.reason, candidacy.skipped_terms, candidacy.uncommitted_conf = "", False, None
        if raft.role is not Role.LEADER:
            raft.term_start_index = raft.pending_conf_index = raft.heartbeat_token = raft.commit_at_last_heartbeat = 0
            raft.thrifty.reset()
        if not raft.config.thrifty_bytes_max:
            raft.thrifty.reset()
        if not raft.lead_transferee:
            raft.transfer_token = 0
        for peer, progress in raft.progress.items():
            if not raft.reads.has_rounds and peer != raft.lead_transferee:  # a later round has a higher token
                progress.acked_token = 0
            # These two only hold back a message. Without them it is sent, and may be lost.
            progress.commit_sent, progress.acked_since_heartbeat = 0, False
        raft.promises = dict(sorted(raft.promises.items())) if self.admission_check else {}
        if self.admission_check:
            self.admission_check.callers = dict.fromkeys(
                sorted(self.admission_check.callers, key=lambda caller: caller.node)
            )
            self.admission_check._greetings = dict(sorted(self.admission_check._greetings.items()))

    # What the search sees.

    def log(self) -> Entries:
        log = self.raft.log
        entries = max(self.state, self.received, key=len)[: log.first - 1]
        while len(entries) < log.last:
            entries += log.slice(len(entries) + 1, log.last + 1, 1 << 20)  # type: ignore[operator]
        return entries

    def durable_log(self) -> Entries:
        first = self.disk.first_index()
        return (*self.state[: first - 1], *self.disk.entries(first, self.disk.last_index() + 1, 1 << 20))

    def facts(self) -> list[Fact]:
        raft, log = self.raft, self.log()
        facts: list[Fact] = [Held(log[: index + 1]) for index in range(len(log))]
        facts += [Committed(log[: index + 1]) for index in range(raft.commit)]
        assert self.state == log[: len(self.state)], "the applied entries differ from the log (R5)"
        if raft.role is Role.LEADER:
            facts.append(Elected(raft.term, self.id, self.directory.id, log[: raft.term_start_index - 1]))
        return facts

    def greetings(self) -> list[Envelope]:
        """Return what this node would say if it opened a stream now."""
        admission_check = self.admission_check
        return [
            self._envelope(peer, admission_check.greeting(peer))
            for peer in self.setup.nodes
            if admission_check and peer != self.id
        ]

    def __str__(self) -> str:
        raft = self.raft
        terms = " ".join(f"{entry.term}{'c' * entry.kind}" for entry in self.log())
        voters = f"{raft.conf.voters}" + (f" and {raft.conf.outgoing}" if raft.conf.joint else "")
        unsynced = f", unsynced writes {len(self.writes)}" if self.writes else ""
        return f"{raft.role.value} in term {raft.term}, log [{terms}], commit {raft.commit}, voters {voters}{unsynced}"

    # `AdmissionHost`. The streams follow from the greetings, so they need no upkeep.

    def save_lineage(self, lineage: Lineage) -> None:
        self.disk.lineage = lineage.encode()

    def new_lineage(self) -> tuple[int, int]:
        return 100 + self.directory.id, 0

    def new_start(self) -> tuple[int, int]:
        return self.directory.id, 0

    def term_starts(self) -> Sequence[TermStart]:
        return self.disk.term_starts

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        self.disk.term_starts = tuple(starts)

    def renew_directory_id(self, witness: NodeId) -> DirectoryIdentity:
        assert self.has_lost_disk or not witness, f"{witness} has disqualified a healthy store"
        self.directory = self.directory.renewed(self.directory.id + 10)
        return self.directory

    def redial(self) -> None: ...

    def greet_again(self) -> None: ...

    def close(self, caller: PeerCaller) -> None: ...

    def report_lost_writes(self, former_member: NodeId) -> None:
        raise AssertionError(f"{former_member} has writes that the cluster lacks")

    def start_over(self, cause: Standing, **details: object) -> None:
        raise AssertionError(f"the node gives up its data: {cause.reason}")


def _has_change(entries: Entries) -> bool:
    return any(entry.kind is EntryKind.CONF_CHANGE for entry in entries)


def _stream(greeting: Greeting) -> tuple[DirectoryIdentity, str, int]:
    return greeting.directory, greeting.address, (greeting.lineage or Lineage()).id
