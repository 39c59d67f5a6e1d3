"""The working state of one batch of log entries, which the handlers of commands read and change."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.state.apply.result_memory import ResultMemory
from raftkv.state.layout.state_format import StateFormat
from raftkv.state.records.alarms import Alarms
from raftkv.state.records.auth import AuthState
from raftkv.state.records.leases import Leases
from raftkv.state.records.members import MemberRecords
from raftkv.state.records.prefix_quotas import PrefixQuotas
from raftkv.state.records.sessions import Sessions
from raftkv.state.responses import ResponseBuilder
from raftkv.state.results import Done, Refusal, RefusalCode, Result
from raftkv.state.rights import Rights
from raftkv.state.writing.overlay import Overlay

Outcome = Result | RefusalCode | None
"""What a command's handler returns. None stands for a success without a response."""


@dataclass(slots=True, kw_only=True)
class BatchPosition:
    """How far a batch has advanced the state. `StateMachine` has an attribute for each field, and describes it there.

    The state machine adopts the position when the batch ends, so readers do not see it while the batch is paused.
    """

    applied_index: int
    applied_term: int
    revision: int
    compact_revision: int
    jump_revision: int
    rolling_hash: int
    sweep_position: bytes | None


@dataclass(slots=True)
class UnwrappedCommand:
    """A command without its wrappers AS_USER and SESSION_CALL, together with what those have said about it."""

    payload: bytes
    rights: Rights
    is_in_session: bool
    builder: ResponseBuilder | None = None
    """The builder of the response, if the handler has asked `Batch.builder_for` for one."""


@dataclass(slots=True, kw_only=True)
class Batch:
    """A batch of log entries that is being applied, with all parts of the state that its commands can change."""

    overlay: Overlay
    position: BatchPosition
    result_memory: ResultMemory
    alarms: Alarms
    auth: AuthState
    leases: Leases
    members: MemberRecords
    quotas: PrefixQuotas
    sessions: Sessions
    state_format: StateFormat
    # The index and the term of the entry that is being applied.
    entry_index: int = 0
    entry_term: int = 0
    counted_usage: list[bytes] | None = None
    """The bytes to add to the rolling hash for the new usage of the quotas, if the current command has accounted for
    that usage itself. Otherwise this is None, and the executor updates the usage after the command.
    """

    def builder_for(self, command: UnwrappedCommand) -> ResponseBuilder:
        """Return a builder for the response of `command`. Only a result that can hold keys and values needs one."""
        command.builder = self.result_memory.new_builder(command.is_in_session)
        return command.builder

    def to_result(self, outcome: Outcome) -> Result:
        """Turn None into `Done`, and a refusal code into a `Refusal`."""
        if outcome is None:
            return Done(self.overlay.revision)
        if isinstance(outcome, RefusalCode):
            return Refusal(outcome, self.overlay.revision, self.position.compact_revision)
        return outcome
