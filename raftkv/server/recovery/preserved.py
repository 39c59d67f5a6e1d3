"""Finds and exports the writes that a preserved data directory has and its cluster lacks.

The directory (see `raftkv.storage.set_aside`) is read as in `raftkv recover`: its state is copied, and its whole log is
applied to the copy. A follower learns of a commit late, so an entry that looks uncommitted may have been acknowledged.

The directory and the cluster have the same revisions up to the point at which they diverged. After that point, they
give the same revision numbers to different writes. So the lost revisions are those after the last revision whose
*records* (stored changes) are equal on both sides.

Below its compact revision, a side keeps only the records of the values that were current at that revision. In that
range, a missing record proves nothing, and a later revision may be equal by chance. So a record that only one side has
counts as lost, unless both sides agree on a later change of the same key. The result may thus include revisions that
the cluster once had and has since overwritten.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from heapq import merge
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from google.protobuf import json_format

from raftkv._pb.common_pb2 import Event
from raftkv._pb.maintenance_pb2 import LostWrites
from raftkv.common.node_files import COPY
from raftkv.common.own_files import make_scratch_folder, remove_folder, write_own_file
from raftkv.server.recovery.restore import RestoreFailed
from raftkv.server.recovery.survivors import recover_state
from raftkv.state.backups.restoring import read_state_header
from raftkv.state.layout.keys import CHANGE_ID, RECORD_HEAD, RECORD_PREFIX
from raftkv.state.reading.mvcc import Reader
from raftkv.state.store import StateDamaged
from raftkv.storage.data_dir import state_directories
from raftkv.storage.errors import NodeFatal, StoreUnusable
from raftkv.storage.leveldb.folders import database_files
from raftkv.storage.state_store import StateStore

# This file stores the result of the comparison, which cannot be repeated once the cluster has compacted its history.
_LOSS_FILE = "lost"


@contextmanager
def open_preserved(directory: Path, scratch_dir: Path) -> Iterator[tuple[Reader, bool]]:
    """Yield a reader of all data in the preserved `directory`, and a flag that is True if no damage was found.

    Args:
        scratch_dir: a directory for a temporary copy of the data. Any earlier copy in it is removed first, and the new
            copy is removed at the end.
    Raises:
        RestoreFailed: the directory cannot be read, or there is not enough free space for the copy.
    """
    try:
        try:
            make_scratch_folder(scratch_dir, COPY)
            summary = recover_state([directory], scratch_dir, "state")
            state = StateStore.open(scratch_dir / "state", create=False)
        except StoreUnusable as error:
            # Leave out the error's advice, which is meant for users of `raftkv recover`.
            raise RestoreFailed(f"{error.path}: {error.fault}") from error
        except (StateDamaged, NodeFatal, OSError) as error:
            raise RestoreFailed(f"{directory}: {error}") from error
        # Read through a view, because a view regularly releases the GIL and so lets other threads run.
        with closing(state), closing(state.view()) as view:
            header = read_state_header(state)
            yield Reader(view, header.revision, header.compact_revision), not summary.damage
    finally:
        remove_folder(scratch_dir, COPY)


def copy_bytes(directory: Path) -> int:
    """Return the disk space that `open_preserved` needs.

    The log counts twice, because it is copied, and applying its entries makes the copy of the state grow.
    """
    databases = (*state_directories(directory), directory / "log", directory / "log")
    return sum(file.stat().st_size for database in databases for file in database_files(database))


def compare(preserved: Reader, cluster: Reader, is_stopped: Callable[[], bool] = bool) -> LostWrites:
    """Return the range of revisions that `preserved` has and that `cluster` lacks.

    The comparison ends early if `is_stopped()` returns True. The result must then be discarded.
    """
    # The first revision that can be lost is 2, because revision 1 is the empty database.
    first = 2
    compacted = max(preserved.compact_revision, cluster.compact_revision)
    # For each key, the first revision whose record only one side has. The other side may have compacted that record.
    doubts: dict[bytes, int] = {}
    end = RECORD_PREFIX + CHANGE_ID.pack(min(preserved.revision, cluster.revision) + 1, 0)
    both = merge(preserved.iterate(RECORD_PREFIX, end), cluster.iterate(RECORD_PREFIX, end))
    for change, pairs in groupby(both, itemgetter(0)):
        revision = CHANGE_ID.unpack_from(change, len(RECORD_PREFIX))[0]
        record, *others = (record for _, record in pairs)
        *_, key_length, _ = RECORD_HEAD.unpack_from(record)
        key = record[RECORD_HEAD.size : RECORD_HEAD.size + key_length]
        if is_stopped():
            break
        if others == [record]:
            doubts.pop(key, None)
            first = revision + 1
        elif not others and revision < compacted:
            doubts.setdefault(key, revision)
        else:
            first = min(first, revision)
            break
    first = min([first, *doubts.values()])
    if first > preserved.revision:
        return LostWrites(exact=True)
    return LostWrites(first_revision=first, last_revision=preserved.revision, exact=first >= compacted)


def describe(loss: LostWrites) -> str:
    """Return a human-readable description of the revisions that are lost."""
    if loss.first_revision:
        return f"{'' if loss.exact else 'some or all of '}revisions {loss.first_revision} to {loss.last_revision}"
    return "no revision, but possibly changes of leases, users or members" if loss.exact else "unknown revisions"


def save_loss(directory: Path, loss: LostWrites) -> None:
    """Save the result of `compare` in a file in the preserved directory."""
    write_own_file(directory / _LOSS_FILE, json_format.MessageToJson(loss, preserving_proto_field_name=True).encode())


def load_loss(directory: Path) -> LostWrites | None:
    """Return the result that `save_loss` has saved, or None if its file is missing or truncated."""
    try:
        return json_format.Parse((directory / _LOSS_FILE).read_text(), LostWrites())
    except OSError, ValueError, json_format.ParseError:
        return None


def export(directory: Path, first_revision: int, warn: Callable[[str], None]) -> Iterator[tuple[int, list[Event]]]:
    """Yield the revisions of `directory` from `first_revision` on, with their changes. The directory is only read.

    Raises:
        RestoreFailed: see `open_preserved`.
    """
    with tempfile.TemporaryDirectory() as temp, open_preserved(directory, Path(temp, "copy")) as (reader, is_whole):
        if not is_whole:
            warn("the directory is damaged, so its newest writes may be missing")
        if first_revision < reader.compact_revision:
            warn(f"before revision {reader.compact_revision}, deletes and overwritten values were compacted away")
        # Disable the reader's check for compacted revisions, because the records that compaction has left are still
        # worth exporting.
        reader.compact_revision = -1
        yield from reader.changes(first_revision, limit=reader.revision)
