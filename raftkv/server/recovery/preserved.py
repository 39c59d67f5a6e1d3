"""Finds and exports the writes that a preserved data directory has and its cluster lacks.

The directory (see `raftkv.storage.set_aside`) is read like a survivor in a recovery: its state is copied, and its whole
log is applied to the copy. A follower learns of a commit late, so an entry that looks uncommitted may have been
acknowledged.

Both sides count revisions alike up to the point at which they parted, and give the same numbers to different writes
afterwards. So the lost revisions are those after the last one whose *records* (stored changes) agree. Below its compact
revision, a side keeps only the records of the values that were current then. A missing record proves nothing there, and
a later revision may agree by chance. So a record that only one side has counts as lost, unless both agree on a later
change of the same key. The result may thus include revisions that the cluster has had and overwritten.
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
from raftkv.state.keys import CHANGE_ID, RECORD_HEAD, RECORD_PREFIX
from raftkv.state.mvcc import Reader
from raftkv.state.restoring import read_state_header
from raftkv.state.store import StateDamaged
from raftkv.storage.data_dir import state_directories
from raftkv.storage.errors import NodeFatal, StoreUnusable
from raftkv.storage.leveldb.folders import database_files
from raftkv.storage.state_store import StateStore

_LOSS_FILE = "lost"  # the result of the comparison, which cannot be repeated once the cluster has compacted


@contextmanager
def open_preserved(directory: Path, scratch_dir: Path) -> Iterator[tuple[Reader, bool]]:
    """Yield a reader of all that `directory` holds, and whether nothing of it was damaged.

    Args:
        scratch_dir: a directory for the copy. An earlier copy is removed first, and this one at the end.
    Raises:
        RestoreFailed: the directory cannot be read, or there is no room for the copy.
    """
    try:
        try:
            make_scratch_folder(scratch_dir, COPY)
            summary = recover_state([directory], scratch_dir, "state")
            state = StateStore.open(scratch_dir / "state", create=False)
        except StoreUnusable as error:  # its advice is meant for `raftkv recover`
            raise RestoreFailed(f"{error.path}: {error.fault}") from error
        except (StateDamaged, NodeFatal, OSError) as error:
            raise RestoreFailed(f"{directory}: {error}") from error
        with closing(state), closing(state.view()) as view:  # a view lets other threads run while it is read
            header = read_state_header(state)
            yield Reader(view, header.revision, header.compact_revision), not summary.damage
    finally:
        remove_folder(scratch_dir, COPY)


def copy_bytes(directory: Path) -> int:
    """Return the space that `open_preserved` needs: the state, the log, and what the log adds to the state."""
    databases = (*state_directories(directory), directory / "log", directory / "log")
    return sum(file.stat().st_size for database in databases for file in database_files(database))


def compare(preserved: Reader, cluster: Reader, is_stopped: Callable[[], bool] = bool) -> LostWrites:
    """Return which revisions of `preserved` are not those of `cluster`. If `is_stopped()`, the result is worthless."""
    first = 2  # revision 1 is the empty store
    compacted = max(preserved.compact_revision, cluster.compact_revision)
    doubts: dict[bytes, int] = {}  # key -> its first revision that only one side still has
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
    """Say in words which writes are lost."""
    if loss.first_revision:
        return f"{'' if loss.exact else 'some or all of '}revisions {loss.first_revision} to {loss.last_revision}"
    return "no revision, but possibly changes of leases, users or members" if loss.exact else "unknown revisions"


def save_loss(directory: Path, loss: LostWrites) -> None:
    """Keep the result of the comparison in the preserved directory."""
    write_own_file(directory / _LOSS_FILE, json_format.MessageToJson(loss, preserving_proto_field_name=True).encode())


def load_loss(directory: Path) -> LostWrites | None:
    """Return what `save_loss` has kept, or None if that is missing or was cut short."""
    try:
        return json_format.Parse((directory / _LOSS_FILE).read_text(), LostWrites())
    except (OSError, ValueError, json_format.ParseError):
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
        reader.compact_revision = -1  # what compaction has left is still worth having
        yield from reader.changes(first_revision, limit=reader.revision)
