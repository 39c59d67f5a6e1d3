"""Describes each kind of command in one row of `ROWS`: who may send it, which alarms refuse it, and what it does.

Replicas of different versions apply the same log, so neither a released row nor its functions may change a result. A
version that lacks a kind refuses it, and thereby diverges. Nodes must therefore not propose a new kind until all
members know it, or must refuse the members that do not, as `raftkv.replica.admission.check` does for CLUSTER_START.
docs/internals/storage.md lists the steps for adding a kind.

Each function parses the payload itself, and raises DecodeError before it changes anything. The executor turns that
error into the refusal MALFORMED. A function whose work has no bound is a generator; see `raftkv.state.steps`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv._pb.kv_pb2 import CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import (
    AuthChange,
    ClusterStart,
    LeaseCheckpoints,
    LeaseExpire,
    SessionExpire,
    SessionOpen,
    SessionOpened,
)
from raftkv.state.apply.batch import Batch, Outcome, UnwrappedCommand
from raftkv.state.commands import JUMP_SIZE, CommandKind
from raftkv.state.layout.keys import RESTRICTED_FORMAT, ROLLBACK_FORMAT, START_ID_KEY, STARTED_FORMAT, SWEEP_KEY
from raftkv.state.raised_revision import raised_revision
from raftkv.state.results import RefusalCode
from raftkv.state.steps import SEEK_COST, STEP_COST, Steps
from raftkv.state.transactions import txn
from raftkv.state.writing.compaction import sweep_start


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """The rules for one kind of command. A rule that takes bytes gets the command's payload."""

    handler: Callable[[Batch, UnwrappedCommand], Outcome | Steps[Outcome]]
    """Executes a command that has passed all checks. The executor then closes the revision."""
    permits: Callable[[Batch, UnwrappedCommand], bool | Steps[bool]]
    """Returns whether the rights of a user other than root permit the command."""
    needs_user: Callable[[bytes], bool]
    """Returns whether the command must be wrapped in AS_USER while authentication is on. Nodes propose the other
    commands without a user. If a client requests one, such as COMPACT, the node first checks that the client is root.
    """
    refused_by_corrupt: Callable[[bytes], bool]
    """Returns whether a cluster-wide CORRUPT alarm refuses the command."""
    refused_by_nospace: Callable[[bytes], bool]
    """Returns whether a NOSPACE alarm refuses the command."""
    may_be_in_session: bool
    """Whether a SESSION_CALL may wrap the command. `raftkv.state.results.encode_result` must then know its result."""


# --- rules that several kinds share -----------------------------------------------------------------------------------


def _always(payload: bytes) -> bool:
    return True


def _never(payload: bytes) -> bool:
    return False


def _any_user(batch: Batch, command: UnwrappedCommand) -> bool:
    return True


def _only_root(batch: Batch, command: UnwrappedCommand) -> bool:
    return False


# --- keys -------------------------------------------------------------------------------------------------------------


def _may_put(batch: Batch, command: UnwrappedCommand) -> bool:
    lease_is_within = partial(batch.leases.is_within, batch.overlay)
    return command.rights.allow_put(PutRequest.FromString(command.payload), lease_is_within)


def _put(batch: Batch, command: UnwrappedCommand) -> Steps[Outcome]:
    request = PutRequest.FromString(command.payload)
    builder = batch.builder_for(command)
    compact_revision = batch.position.compact_revision
    return txn.apply_put(batch.overlay, request, compact_revision, batch.leases.exists, batch.quotas, builder)


def _may_delete(batch: Batch, command: UnwrappedCommand) -> bool:
    return command.rights.allow_delete(DeleteRangeRequest.FromString(command.payload))


def _delete(batch: Batch, command: UnwrappedCommand) -> Steps[Outcome]:
    request = DeleteRangeRequest.FromString(command.payload)
    return txn.apply_delete(batch.overlay, request, batch.position.compact_revision, batch.builder_for(command))


def _may_run_txn(batch: Batch, command: UnwrappedCommand) -> Steps[bool]:
    request = TxnRequest.FromString(command.payload)
    for lease in txn.leases_of(request):
        yield SEEK_COST
        if not batch.leases.is_within(batch.overlay, lease, command.rights.write):
            return False
    return command.rights.allow_txn(request, lease_is_within=lambda lease, ranges: True)


def _txn_needs_space(payload: bytes) -> bool:
    return txn.needs_space(TxnRequest.FromString(payload))


def _run_txn(batch: Batch, command: UnwrappedCommand) -> Steps[Outcome]:
    request = TxnRequest.FromString(command.payload)
    builder = batch.builder_for(command)
    compact_revision = batch.position.compact_revision
    return txn.apply_txn(batch.overlay, request, compact_revision, batch.leases.exists, batch.quotas, builder)


# --- revisions --------------------------------------------------------------------------------------------------------


def _compact(batch: Batch, command: UnwrappedCommand) -> Outcome:
    revision = CompactionRequest.FromString(command.payload).revision
    if revision <= batch.position.compact_revision:
        return RefusalCode.COMPACTED
    if revision > batch.overlay.revision:
        return RefusalCode.FUTURE_REVISION
    _set_compact_revision(batch, revision)
    response = CompactionResponse()
    response.header.revision = batch.overlay.revision
    return response


def _set_compact_revision(batch: Batch, revision: int) -> None:
    position = batch.position
    position.sweep_position = sweep_start(position.sweep_position, position.compact_revision)
    position.compact_revision = revision
    batch.overlay.pending[SWEEP_KEY] = position.sweep_position
    batch.overlay.hash_input.append(b"compact" + revision.to_bytes(8, "big"))


def _start_cluster(batch: Batch, command: UnwrappedCommand) -> Outcome:
    """Bind later sessions and logins to a new start id, and skip the revisions that may have been used before."""
    start = ClusterStart.FromString(command.payload)
    if not start.id:
        return RefusalCode.MALFORMED
    overlay = batch.overlay
    if start.bump > 0:
        _skip_to_revision(batch, raised_revision(overlay.revision, start.clock_us, start.bump))
    overlay.set_internal_entry(START_ID_KEY, start.id.to_bytes(8, "big"))
    batch.sessions.start_id = batch.auth.start_id = start.id
    if batch.auth.users:
        # A node remembers the tokens that it has verified, and a JWT of 0.11.0 or of an operator's own program has no
        # start id. Only their auth revision ends those tokens, and the lost cluster may have used later ones.
        batch.auth.skip_revisions(overlay, JUMP_SIZE)
    batch.state_format.raise_to(STARTED_FORMAT)
    return None


def _jump(batch: Batch, command: UnwrappedCommand) -> Outcome:
    """Skip `JUMP_SIZE` revisions, session ids and auth revisions."""
    if command.payload:
        return RefusalCode.MALFORMED
    overlay = batch.overlay
    _skip_to_revision(batch, overlay.revision + JUMP_SIZE)
    batch.sessions.skip_ids(overlay, JUMP_SIZE)
    batch.auth.skip_revisions(overlay, JUMP_SIZE)
    batch.state_format.raise_to(ROLLBACK_FORMAT)
    return None


def _skip_to_revision(batch: Batch, revision: int) -> None:
    """Raise the revision, compact the history, restart all leases and end all sessions.

    A restore makes the same kind of changes to a backup. `raftkv.state.backups.restoring` explains why they are needed.
    """
    overlay = batch.overlay
    overlay.revision = batch.position.jump_revision = revision
    _set_compact_revision(batch, revision)
    batch.leases.restart_all(overlay)
    batch.sessions.end_all(overlay)
    # No key has changed, and an update of the quotas' usage would visit each skipped revision.
    batch.counted_usage = []


# --- leases -----------------------------------------------------------------------------------------------------------


def _grant_lease(batch: Batch, command: UnwrappedCommand) -> Outcome:
    return batch.leases.grant(batch.overlay, LeaseGrantRequest.FromString(command.payload))


def _may_revoke_lease(batch: Batch, command: UnwrappedCommand) -> bool:
    # Revoking deletes the lease's keys, so all of them must be within the ranges that the user may write.
    lease = LeaseRevokeRequest.FromString(command.payload).ID
    return batch.leases.is_within(batch.overlay, lease, command.rights.write)


def _revoke_lease(batch: Batch, command: UnwrappedCommand) -> Steps[Outcome]:
    return batch.leases.revoke(batch.overlay, LeaseRevokeRequest.FromString(command.payload))


def _expire_leases(batch: Batch, command: UnwrappedCommand) -> Steps[Outcome]:
    return batch.leases.expire(batch.overlay, LeaseExpire.FromString(command.payload), batch.entry_term)


def _checkpoint_leases(batch: Batch, command: UnwrappedCommand) -> Outcome:
    return batch.leases.checkpoint(batch.overlay, LeaseCheckpoints.FromString(command.payload), batch.entry_term)


# --- sessions ---------------------------------------------------------------------------------------------------------


def _open_session(batch: Batch, command: UnwrappedCommand) -> Outcome:
    outcome = batch.sessions.open(batch.overlay, SessionOpen.FromString(command.payload), batch.entry_index)
    if isinstance(outcome, SessionOpened):
        batch.sessions.claim_for_user(batch.overlay, outcome.session, command.rights.user_id, is_new=True)
    return outcome


def _is_closed_by_client(payload: bytes) -> bool:
    # `proposer_term` is set if the leader expires the session, and is 0 if a client closes its own session.
    return not SessionExpire.FromString(payload).proposer_term


def _expire_sessions(batch: Batch, command: UnwrappedCommand) -> Steps[Outcome]:
    request = SessionExpire.FromString(command.payload)
    for first in range(0, len(request.sessions) or 1, STEP_COST):
        part = SessionExpire(proposer_term=request.proposer_term, sessions=request.sessions[first : first + STEP_COST])
        if code := batch.sessions.expire(batch.overlay, part, batch.entry_term, command.rights.user_id):
            return code
        yield len(part.sessions)
    return None


# --- alarms and members -----------------------------------------------------------------------------------------------


def _change_alarms(batch: Batch, command: UnwrappedCommand) -> Outcome:
    return batch.alarms.apply(batch.overlay, AlarmRequest.FromString(command.payload), batch.state_format)


def _set_member(batch: Batch, command: UnwrappedCommand) -> Outcome:
    return batch.members.set(batch.overlay, command.payload)


def _remove_member(batch: Batch, command: UnwrappedCommand) -> Outcome:
    batch.members.remove(batch.overlay, command.payload)
    return None


# --- users, roles and quotas ------------------------------------------------------------------------------------------


def _change_auth(batch: Batch, command: UnwrappedCommand) -> Outcome:
    outcome = batch.auth.apply(batch.overlay, AuthChange.FromString(command.payload))
    _raise_format_if_restricted(batch)
    return outcome


def _set_quota(batch: Batch, command: UnwrappedCommand) -> Outcome:
    outcome = batch.quotas.set(batch.overlay, QuotaSetRequest.FromString(command.payload))
    _raise_format_if_restricted(batch)
    return outcome


def _delete_quota(batch: Batch, command: UnwrappedCommand) -> Outcome:
    outcome = batch.quotas.delete(batch.overlay, QuotaDeleteRequest.FromString(command.payload).prefix)
    _raise_format_if_restricted(batch)
    return outcome


def _count_quotas(batch: Batch, command: UnwrappedCommand) -> Outcome:
    """Change no record. The command exists for its log entry, because each entry triggers `PrefixQuotas.count_step`."""
    if command.payload:
        return RefusalCode.MALFORMED
    _raise_format_if_restricted(batch)
    return None


def _raise_format_if_restricted(batch: Batch) -> None:
    if batch.auth.users or batch.auth.roles or batch.quotas.prefixes:
        # The format number is part of the replicated state, so every version must raise it at the same entry.
        batch.state_format.raise_to(RESTRICTED_FORMAT)


# --- the table --------------------------------------------------------------------------------------------------------


def _refuse_unknown(batch: Batch, command: UnwrappedCommand) -> Outcome:
    return RefusalCode.UNKNOWN_COMMAND


UNKNOWN: Final = Row(
    handler=_refuse_unknown,
    permits=_only_root,
    needs_user=_always,
    refused_by_corrupt=_always,
    refused_by_nospace=_never,
    may_be_in_session=False,
)
"""The row for a kind of command that this version does not know."""

ROWS: Final[Mapping[int, Row]] = {
    CommandKind.PUT: Row(
        handler=_put,
        permits=_may_put,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_always,
        may_be_in_session=True,
    ),
    CommandKind.DELETE_RANGE: Row(
        handler=_delete,
        permits=_may_delete,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=True,
    ),
    CommandKind.TXN: Row(
        handler=_run_txn,
        permits=_may_run_txn,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_txn_needs_space,
        may_be_in_session=True,
    ),
    CommandKind.COMPACT: Row(
        handler=_compact,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=True,
    ),
    CommandKind.ALARM: Row(
        handler=_change_alarms,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_never,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.REVISION_JUMP: Row(
        handler=_jump,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_never,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.CLUSTER_START: Row(
        handler=_start_cluster,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_never,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.LEASE_GRANT: Row(
        handler=_grant_lease,
        permits=_any_user,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_always,
        may_be_in_session=True,
    ),
    CommandKind.LEASE_REVOKE: Row(
        handler=_revoke_lease,
        permits=_may_revoke_lease,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=True,
    ),
    CommandKind.LEASE_EXPIRE: Row(
        handler=_expire_leases,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.LEASE_CHECKPOINT: Row(
        handler=_checkpoint_leases,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.SESSION_OPEN: Row(
        handler=_open_session,
        permits=_any_user,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.SESSION_EXPIRE: Row(
        handler=_expire_sessions,
        permits=_any_user,
        needs_user=_is_closed_by_client,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    # The executor removes AS_USER first, and then SESSION_CALL. A wrapper in any other place is refused.
    CommandKind.SESSION_CALL: UNKNOWN,
    CommandKind.AS_USER: UNKNOWN,
    CommandKind.AUTH_CHANGE: Row(
        handler=_change_auth,
        permits=_only_root,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.MEMBER_ATTR: Row(
        handler=_set_member,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_never,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.MEMBER_GONE: Row(
        handler=_remove_member,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_never,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.QUOTA_SET: Row(
        handler=_set_quota,
        permits=_only_root,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.QUOTA_DELETE: Row(
        handler=_delete_quota,
        permits=_only_root,
        needs_user=_always,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
    CommandKind.QUOTA_COUNT: Row(
        handler=_count_quotas,
        permits=_only_root,
        needs_user=_never,
        refused_by_corrupt=_always,
        refused_by_nospace=_never,
        may_be_in_session=False,
    ),
}

SESSION_COMMANDS: Final = frozenset(int(kind) for kind, row in ROWS.items() if row.may_be_in_session)
"""The kinds of commands that are allowed within a session."""
