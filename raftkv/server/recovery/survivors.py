"""Recovers the state of a cluster that has lost its majority. A *survivor* is the data directory of one of its nodes.

A survivor's Raft log (`log/`) and state (`state-<n>/`) are copied, and the log is replayed onto the copy of the state.
The result becomes the first state directory of a new data directory.

`raftkv.replica.recovery` decides which survivor is used, and whether anything may be missing.

Recovery applies the whole log. An entry that looks uncommitted may have been committed and acknowledged by the lost
nodes. Applying a write that was never acknowledged is harmless.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from raftkv._pb import raft_pb2
from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.common.node_files import DATABASE, LOG_COPY, RECOVERY_COPIES
from raftkv.common.own_files import remove_folder
from raftkv.raft.types import ConfState, EntryKind
from raftkv.replica import recovery
from raftkv.replica.admission.lineage import Lineage
from raftkv.server.peers.codec import conf_from_wire
from raftkv.state.backups.restoring import replay, summarize
from raftkv.state.integrity.mending import Mended, mend
from raftkv.state.machine import StateMachine
from raftkv.state.store import StateDamaged
from raftkv.state.writing import unfinished
from raftkv.storage import identity_file
from raftkv.storage.errors import StoreDamaged, StoreForeign, StoreUnusable
from raftkv.storage.etcd.etcd_dir import refuse_etcd_dir
from raftkv.storage.log.opening import watermark_path
from raftkv.storage.log.store import LogStore
from raftkv.storage.set_aside import read_facts
from raftkv.storage.snapshots.files import DISK_RESERVE_BYTES
from raftkv.storage.state_store import StateStore
from raftkv.storage.surviving import RECOVERY_ADVICE, Survivor, errors_naming_original, lock_survivor

_REPLAY_BYTES = 1 << 20
"""About this many bytes of log entries are applied in one write."""


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The position of a survivor's last log entry. For an unreadable log, the name is "" and the numbers are 0."""

    path: Path
    # The name of the node that the surviving directory belongs to.
    name: str
    last_term: int
    last_index: int


@dataclass(frozen=True, slots=True)
class OldClusterSummary:
    """A report on the state that was recovered from the old cluster."""

    path: Path
    """The directory that was used."""
    name: str
    """The name of the node whose directory was used, or "" if its log could not be read."""
    cluster_id: int
    """The id of the old cluster, or 0 if the log could not be read."""
    revision: int
    keys: int
    """How many keys exist."""
    last_index: int
    last_term: int
    uncommitted: int
    """How many entries were applied although the survivor did not know whether they were committed."""
    last_written_at: float
    """The Unix time at which the log was last written."""
    leases: int
    """How many leases exist."""
    sessions: int
    """How many sessions exist. A session deduplicates a client's retried writes."""
    alarms: int
    """How many alarms are active."""
    members: Mapping[str, MemberAttributes]
    """By member name: the attributes that the member last announced to the cluster."""
    cluster_size: int
    """How many members the old cluster had, according to the state."""
    has_majority: bool
    """True if the result is certain to contain every acknowledged write; see `recovery.has_every_write`."""
    preserved: Sequence[Path]
    """The `preserved-*` subdirectories of the survivors that may hold acknowledged writes. Recovery does
    not read them.
    """
    not_on_record: Sequence[Path]
    """The survivors that do not count towards `has_majority`, because they are not known to hold everything that their
    member has acknowledged; see `recovery.is_on_record`.
    """
    others: Sequence[LogPosition]
    """The directories that were not used."""
    damage: Sequence[str]
    """A message for each part that could not be read and is therefore missing from the result."""
    notes: Sequence[str]
    """A message for each problem that was repaired without data loss."""
    mended: Mended | None = None
    """The repairs that were made to the keys, if the recovered state was inconsistent."""


@dataclass(slots=True)
class _OpenedSurvivor:
    """A candidate for the recovery: one surviving directory, with its log if that can be read."""

    survivor: Survivor
    log: LogStore | None
    damage: list[str] = field(default_factory=list)

    @property
    def position(self) -> LogPosition:
        log = self.log
        if log is None:
            return LogPosition(self.survivor.path, name="", last_term=0, last_index=0)
        last = log.last_index()
        return LogPosition(self.survivor.path, log.identity.name, log.term(last), last)

    @property
    def facts(self) -> recovery.SurvivorFacts:
        if self.log is None:
            return recovery.SurvivorFacts(is_damaged=True)
        path = self.survivor.path
        return recovery.SurvivorFacts(
            cluster=self.log.identity.cluster_id,
            node=self.log.identity.node_id,
            lineage=Lineage.decode(self.log.lineage).id if self.log.lineage else 0,
            directory=identity_file.original_id(path, watermark_path(path / "log"), self.log.batch_at_open),
            last_term=self.position.last_term,
            last_index=self.position.last_index,
            is_damaged=bool(self.damage),
        )


def recover_state(
    directories: Sequence[Path], staging_dir: Path, state_name: str, on_step: Callable[[str], None] = lambda step: None
) -> OldClusterSummary:
    """Rebuild the state of the most up-to-date survivor in the directory `staging_dir / state_name`.

    Args:
        directories: data directories of nodes of one cluster; none is changed.
        staging_dir: the data directory being built. Temporary copies made there are removed before returning.
        state_name: the name of the new state's subdirectory, which must not exist yet.
        on_step: called with a description of each long step as it begins.
    Raises:
        StoreUnusable: a directory is in use, is not a data directory, or is too damaged to read, or the directories
            belong to different clusters.
        OSError: the disk is full or fails.
    """
    for path in directories:
        refuse_etcd_dir(path)
    scratch_dir = staging_dir / "copies"
    scratch_dir.mkdir()
    with ExitStack() as stack:
        survivors = [stack.enter_context(lock_survivor(path)) for path in directories]
        _check_disk_space(survivors, staging_dir)
        on_step(f"Reading {', '.join(map(str, directories))} (read-only)")
        candidates = [
            _open_survivor(survivor, scratch_dir / str(number), stack) for number, survivor in enumerate(survivors)
        ]
        _check_comparable(candidates)
        best = candidates[recovery.furthest([candidate.facts for candidate in candidates])]
        report = _rebuild_state(best, candidates, staging_dir / state_name, on_step)
    remove_folder(scratch_dir, RECOVERY_COPIES)
    return report


def _check_disk_space(survivors: Sequence[Survivor], staging_dir: Path) -> None:
    log_bytes = sum(survivor.log_bytes() for survivor in survivors)
    # The logs count twice: they are copied, and applying their entries grows the state.
    needed_bytes = 2 * log_bytes + max(survivor.state_bytes() for survivor in survivors) + DISK_RESERVE_BYTES
    free_bytes = shutil.disk_usage(staging_dir).free
    if free_bytes < needed_bytes:
        problem = f"{free_bytes / 1e6:.0f} MB are free on this disk, but {needed_bytes / 1e6:.0f} MB are needed"
        raise StoreUnusable(
            staging_dir.parent, problem, "choose a --data-dir on a disk with more free space; nothing was changed"
        )


def _open_survivor(survivor: Survivor, scratch_dir: Path, stack: ExitStack) -> _OpenedSurvivor:
    """Open a survivor's log, or as much of it as can be read."""
    candidate = _OpenedSurvivor(survivor, log=None)
    # The first attempt rejects a log that has lost its newest writes. The second attempt accepts such a log.
    for must_be_complete in (True, False):
        try:
            candidate.log = survivor.open_log(scratch_dir, require_complete=must_be_complete)
        except StoreDamaged as error:
            if (text := f"{error.path}: {error.fault}") not in candidate.damage:
                candidate.damage.append(text)
            remove_folder(scratch_dir, LOG_COPY)
        else:
            stack.callback(candidate.log.close)
            break
    return candidate


def _check_comparable(candidates: Sequence[_OpenedSurvivor]) -> None:
    conflict = recovery.find_conflict([candidate.facts for candidate in candidates])
    if conflict is None:
        return
    one = candidates[conflict.position]
    other = candidates[conflict.other]
    path = one.survivor.path
    other_path = other.survivor.path
    if conflict.reason == "cluster":
        problem = f"belongs to cluster {one.facts.cluster:x}, but {other_path} belongs to {other.facts.cluster:x}"
        raise StoreForeign(path, problem, "specify directories from a single cluster")
    advice = "recover from it alone to see how much data it has, then from the others without it"
    if conflict.reason == "history":
        raise StoreForeign(path, f"comes from another bootstrap, restore or recovery than {other_path}", advice)
    raise StoreUnusable(path, f"cannot be compared with the others: {'; '.join(one.damage)}", advice)


def _rebuild_state(
    best: _OpenedSurvivor, candidates: Sequence[_OpenedSurvivor], target: Path, on_step: Callable[[str], None]
) -> OldClusterSummary:
    """Copy the state of `best` to `target`, and apply the log of `best` to it.

    If the state is damaged but the log was never compacted, the state is rebuilt from the log alone.
    """
    log = best.log
    survivor = best.survivor
    state_name = survivor.newest_state() if log is None else log.state_name
    notes: list[str] = []
    if log is not None and log.last_index() == 0:
        preserved = " or ".join(map(str, _preserved_in(candidates)))
        advice = f"recover from its earlier data in {preserved}" if preserved else "there is nothing to recover"
        raise StoreUnusable(survivor.path, "this node never had any log entries", advice)
    try:
        if state_name is None:
            raise StoreDamaged(survivor.path, "contains no state", RECOVERY_ADVICE)
        on_step("Copying the state")
        survivor.copy_state(state_name, target)
        on_step("Checking the state and applying the log")
        return _replay(best, candidates, target, survivor.path / state_name, notes)
    except StoreDamaged as error:
        if log is None:
            raise StoreDamaged(
                survivor.path, f"{'; '.join(best.damage)}; {error.path}: {error.fault}", RECOVERY_ADVICE
            ) from error
        if log.first_index() > 1:
            raise
        notes.append(f"{error.path}: {error.fault}; it was rebuilt from the log, which was never compacted")
    remove_folder(target, DATABASE)
    StateStore.open(target, create=True).close()
    return _replay(best, candidates, target, target, notes)


def _replay(
    best: _OpenedSurvivor, candidates: Sequence[_OpenedSurvivor], target: Path, source_path: Path, notes: Sequence[str]
) -> OldClusterSummary:
    """Apply the log to the state in `target`, then read the whole state for the report.

    Args:
        source_path: the path to show in error messages instead of the temporary `target`.
    """
    log = best.log
    damage = list(best.damage)
    with _opened_state(target, source_path) as state:
        unfinished.undo(state)
        # Repair the state before the log is applied. Otherwise the log's commands could build on a deleted key that
        # damage has brought back.
        mended = mend(state)
        machine = StateMachine(state)
        known_commit_index = machine.applied_index
        conf_changed = False
        if log is not None:
            first = log.first_index()
            last = log.last_index()
            if first - 1 <= machine.applied_index <= last:
                known_commit_index = max(known_commit_index, log.hard_state.commit)
                conf_changed = _apply_missing_entries(log, machine)
            elif machine.applied_index < first or not damage:
                # The state and the log do not fit together. A state that ends before the log's start is always
                # reported. A state that is ahead of the log is reported only if the log is intact, because a damaged
                # log is already listed in `damage`.
                problem = (
                    f"the state is at log index {machine.applied_index}, but the log has entries {first} to {last}"
                )
                damage.append(f"{source_path}: {problem}")
        # This reads all records. `summary.head` is the state's header, with its revision and its last applied entry.
        summary = summarize(state.iterate(b"", None))
        conf = _membership(machine, log)
        facts = [candidate.facts for candidate in candidates]
        has_every_write = recovery.has_every_write(facts, conf, conf_changes_follow=conf_changed)
        preserved = _preserved_in(candidates)
        identity = None if log is None else log.identity
        return OldClusterSummary(
            path=best.survivor.path,
            name=identity.name if identity else "",
            cluster_id=identity.cluster_id if identity else 0,
            revision=summary.head.revision,
            keys=summary.keys,
            last_index=summary.head.applied_index,
            last_term=summary.head.applied_term,
            uncommitted=summary.head.applied_index - known_commit_index,
            last_written_at=best.survivor.written_s(),
            leases=len(machine.leases),
            sessions=len(machine.sessions),
            alarms=len(machine.alarms.active),
            members={member.name: member for member in machine.members.values()},
            cluster_size=len(conf.members()),
            has_majority=has_every_write and not damage and not preserved and mended is None,
            preserved=preserved,
            not_on_record=[each.survivor.path for each in candidates if not recovery.is_on_record(each.facts, conf)],
            others=[candidate.position for candidate in candidates if candidate is not best],
            damage=damage,
            notes=notes,
            mended=mended,
        )


def _preserved_in(candidates: Sequence[_OpenedSurvivor]) -> list[Path]:
    """Return the `preserved-*` subdirectories of `candidates` that may hold acknowledged writes.

    Directories that have already been reported with the alarm LOST_WRITES are included.
    """
    found = []
    for path in sorted({path for each in candidates for path in each.survivor.path.glob("preserved-*/")}):
        # If its marker file is unreadable, the directory is included, so that lost writes are not hidden.
        with suppress(OSError, ValueError):
            if not (read_facts(path) or {}).get("committed"):
                continue
        found.append(path)
    return found


@contextmanager
def _opened_state(target: Path, source_path: Path) -> Iterator[StateStore]:
    try:
        # Errors must name the original directory `source_path`, and not the temporary copy `target`.
        with (
            errors_naming_original(target, source_path),
            closing(StateStore.open(target, create=False)) as state,
        ):
            yield state
    except StateDamaged as error:
        raise StoreDamaged(source_path, str(error), RECOVERY_ADVICE) from error


def _apply_missing_entries(log: LogStore, machine: StateMachine) -> bool:
    """Apply all entries that the state lacks, and return whether any of them changed the membership."""
    last = log.last_index()
    conf_changed = False
    while machine.applied_index < last:
        entries = log.entries(machine.applied_index + 1, last + 1, _REPLAY_BYTES)
        replay(machine, entries)
        conf_changed |= any(entry.kind is EntryKind.CONF_CHANGE for entry in entries)
    return conf_changed


def _membership(machine: StateMachine, log: LogStore | None) -> ConfState:
    """Return the membership stored in the state, falling back to the one in the log's snapshot metadata."""
    if machine.conf:
        return conf_from_wire(raft_pb2.ConfState.FromString(machine.conf))
    return ConfState(()) if log is None else log.snapshot().conf
