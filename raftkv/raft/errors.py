"""Exceptions of the Raft core (the class `Raft`). A call that raises any of them leaves the Raft state unchanged."""

from __future__ import annotations

from raftkv.common.safe_messages import SafeToLog
from raftkv.raft.types import NodeId


class ConfigError(ValueError, SafeToLog):
    """A field of `RaftConfig` has an invalid value."""

    def __init__(self, field: str, reason: str) -> None:
        super().__init__(f"{field}: {reason}")
        self.field = field
        self.reason = reason


class RaftRefused(SafeToLog):
    """Base class for errors raised when the Raft core rejects a call."""


class NoLeader(RaftRefused):
    """A read cannot be served, because no leader is known."""


class InvalidTransferee(RaftRefused):
    """Leadership cannot be transferred to `target`."""

    def __init__(self, target: NodeId, why: str = "is not a voter") -> None:
        super().__init__(f"node {target:x} {why}")
        self.target = target


class ProposalRefused(RaftRefused):
    """A proposal was refused, and nothing was appended to the log."""


class NotLeader(ProposalRefused):
    """This node is not the leader. `leader` is the current leader's id, or 0 if unknown."""

    def __init__(self, leader: NodeId) -> None:
        super().__init__(f"not the leader; the leader is {f'{leader:x}' if leader else 'unknown'}")
        self.leader = leader


class Overloaded(ProposalRefused):
    """The proposal would push the uncommitted bytes above `limit`. A later retry can succeed.

    Attributes:
        uncommitted_bytes: the size of the uncommitted entries, excluding this proposal.
    """

    def __init__(self, uncommitted_bytes: int, limit: int) -> None:
        super().__init__(f"{uncommitted_bytes} bytes are uncommitted; the limit is {limit}")
        self.uncommitted_bytes = uncommitted_bytes
        self.limit = limit


class TransferInProgress(ProposalRefused):
    """Leadership is being transferred to `target`."""

    def __init__(self, target: NodeId) -> None:
        super().__init__(f"leadership is being handed to node {target:x}")
        self.target = target


class ConfChangePending(ProposalRefused):
    """No membership change is allowed yet, for one of these reasons:

    - An earlier change has not been applied.
    - The leader has not committed an entry in its term.
    - The cluster is new, and the leader has not yet settled the initial voters with an automatic membership change.
    """


class InvalidConfChange(ProposalRefused):
    """The current membership does not allow the change, or too few voters would be responsive after the change."""
