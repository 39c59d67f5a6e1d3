"""Recognizes errors that show damage to a node's files, and marks the replica as damaged.

The mark raises an alert, and lets the corruption check repair the replica.

Until it is repaired, a node with an unreadable block exits once a write needs that block, or once a LevelDB compaction
has met the block and LevelDB therefore rejects writes. This can happen again after every start.
"""

from __future__ import annotations

import structlog

from raftkv.state.machine import StateMachine
from raftkv.state.store import StateDamaged, StateFormatUnknown
from raftkv.storage.errors import CorruptRecord, DiskFailed, StoreDamaged, WriteFailed, has_other_cause
from raftkv.storage.leveldb.bad_sectors import names_unreadable_table, quotes_io_error
from raftkv.storage.state_store import StateStore


def damage_in(error: BaseException) -> str:
    """Describe the damage to the node's files that `error` shows. Return "" if the error may have another cause."""
    if isinstance(error, CorruptRecord) and quotes_io_error(error.fault):
        return f"{error.path}: {error.fault}" if names_unreadable_table(error.path, error.fault) else ""
    if isinstance(error, StoreDamaged | CorruptRecord):
        return "" if isinstance(error, DiskFailed) or has_other_cause(error.fault) else f"{error.path}: {error.fault}"
    if isinstance(error, WriteFailed) and error.is_damage:
        return "a LevelDB compaction found a damaged table"
    if isinstance(error, StateDamaged) and not isinstance(error, StateFormatUnknown):
        return f"the state is inconsistent: {error}"
    return ""


def note_damage(machine: StateMachine, problem: str) -> None:
    """Record and log the first sign that a state is damaged. Callable from any thread."""
    if machine.soundness.damage:
        return
    machine.soundness.note_damage(problem)
    structlog.get_logger().error(
        "replica_damaged",
        reason=problem,
        detail="this node's stored data is damaged, so the node cannot provide snapshots or backups",
        way_out="the node is repaired if a majority of the voters has intact data; otherwise, run `raftkv doctor`",
    )


def report_failed_reads(state: StateStore, machine: StateMachine) -> None:
    """Arrange for `machine` to be marked as damaged when a read of `state` fails, or now if one has failed already."""

    def on_found(fault: str) -> None:
        note_damage(machine, f"a part of {state.path.name} cannot be read ({fault})")

    state.damage.on_found = on_found
    if state.damage.fault:
        on_found(state.damage.fault)
