"""Finds out what the entries in a leader's log will do to leases, before they are applied.

A leader normally renews a lease only after it has applied all committed entries. While a large command is being
applied, that wait could let every lock's lease run out. So the leader reads the entries instead. Reading does not show
their outcome: another node may have applied and acknowledged them already, or the state machine may reject them. A
lease that the entries may create or end is therefore *undecided*, and its renewal waits until they are applied.

The state machine has paused somewhere within these entries. Nothing in this module depends on where it has paused.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv._pb.state_pb2 import LeaseCheckpoints, LeaseExpire
from raftkv.raft.log import Log, entry_bytes
from raftkv.raft.types import Entry, EntryKind, Index
from raftkv.state.commands import CommandKind, MalformedCall, decode_as_user, decode_batch_or_empty, decode_session_call
from raftkv.state.machine import StateMachine

STEP_BYTES = 1 << 20
"""The approximate number of bytes of log entries that one call of `Lookahead.read_on` reads."""


class Lookahead:
    """A summary of what the log entries after the applied index will do to leases.

    It is valid only during one term of this node as leader, in which the log only grows.
    """

    def __init__(self, machine: StateMachine, log: Log, term: int) -> None:
        self.term = term
        self._machine = machine
        self._log = log
        # The index of the last entry that was read.
        self._index = machine.applied_index
        self._granted: set[int] = set()
        self._ended: set[int] = set()
        # For each lease, the log index and the remaining milliseconds of the last checkpoint that was read.
        self._checkpoints: dict[int, tuple[Index, int]] = {}
        self._may_refuse_checkpoints = machine.alarms.is_corrupt

    def read_on(self) -> bool:
        """Read the next log entries, and return whether the end of the log is reached.

        The answers of the other methods are complete only once this has returned True.
        """
        log = self._log
        bytes_left = STEP_BYTES
        while bytes_left > 0 and (entries := log.slice(self._index + 1, log.last + 1, bytes_left)):
            for entry in entries:
                self._index = entry.index
                bytes_left -= entry_bytes(entry)
                for group in decode_batch_or_empty(entry.data) if entry.kind is EntryKind.NORMAL else ():
                    for _, kind, payload in group.commands:
                        self._note(entry, kind, payload)
        return self._index == log.last

    def is_undecided(self, lease: int) -> bool:
        """Return whether the unapplied entries leave it uncertain if a lease exists, or if it has a checkpoint."""
        if lease not in self._machine.leases:
            return lease in self._granted
        return lease in self._ended or (lease in self._checkpoints and self._may_refuse_checkpoints)

    def may_be_replaced(self, lease: int) -> bool:
        """Return whether the unapplied entries may end a lease, and grant a new lease with the same id."""
        return lease in self._ended and lease in self._granted

    def has_checkpoint(self, lease: int) -> bool:
        """Return whether an existing lease will have a checkpoint once the whole log is applied."""
        if lease not in self._checkpoints:
            return self._machine.leases[lease].remaining_ms > 0
        return self._checkpoints[lease][1] > 0

    def is_checkpoint_changing(self, lease: int) -> bool:
        """Return whether an uncommitted entry writes or clears the checkpoint of a lease."""
        return lease in self._checkpoints and self._checkpoints[lease][0] > self._log.commit

    def _note(self, entry: Entry, kind: int, payload: bytes) -> None:
        try:
            if kind == CommandKind.AS_USER:
                _, kind, payload = decode_as_user(payload)
            if kind == CommandKind.SESSION_CALL:
                *_, kind, payload = decode_session_call(payload)
            if kind == CommandKind.LEASE_GRANT:
                self._granted.add(LeaseGrantRequest.FromString(payload).ID)
            elif kind == CommandKind.LEASE_REVOKE:
                self._ended.add(LeaseRevokeRequest.FromString(payload).ID)
            elif kind == CommandKind.LEASE_EXPIRE:
                self._ended.update(LeaseExpire.FromString(payload).ids)
            elif kind == CommandKind.LEASE_CHECKPOINT:
                checkpoints = LeaseCheckpoints.FromString(payload)
                if checkpoints.proposer_term == entry.term:
                    self._checkpoints |= {each.id: (entry.index, each.remaining_ms) for each in checkpoints.leases}
            elif kind == CommandKind.ALARM:
                self._may_refuse_checkpoints |= AlarmRequest.FromString(payload).alarm != NOSPACE
        except MalformedCall, DecodeError:
            # The command is malformed, so the state machine will reject it.
            return
