"""Builds the data directories that a lost cluster leaves behind. The storage is the real one, but no node runs."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.state_pb2 import MemberAttributes, SessionOpen
from raftkv.raft.types import Entry, EntryKind, HardState, SnapshotMeta
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.recovery.restore import RecoverConfig
from raftkv.server.settings.config import NodeConfig
from raftkv.state.commands import Command, CommandKind, Group, decode_batch, encode_batch
from tests.unit.storage.stores import flip, newest_log_file, place

CLUSTER = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}
TOKEN = "raftkv-cluster"


@contextmanager
def started(data_dir: Path, name: str, members: dict[str, str] | None = None) -> Iterator[NodeStorage]:
    """Open a data directory as `raftkv node` does, and create it if it is missing."""
    cluster = CLUSTER if members is None else members
    node = NodeConfig(name=name, data_dir=data_dir, listen_peer=cluster[name], initial_cluster=cluster)
    with closing(NodeStorage(node)) as storage, closing(storage.log):
        yield storage


def entry(index: int, term: int, *requests: tuple[CommandKind, Any]) -> Entry:
    """Return a log entry with these commands, or an empty entry if there are none."""
    commands = tuple(Command(seq, kind, r.SerializeToString()) for seq, (kind, r) in enumerate(requests))
    return Entry(index, term, EntryKind.NORMAL, encode_batch([Group(1, 1, commands)]) if requests else b"")


def put(index: int, term: int = 1) -> Entry:
    """Return an entry that puts the key `k<index>`, with three digits. The value is the index and 300 zero bytes."""
    return entry(index, term, (CommandKind.PUT, PutRequest(key=b"k%03d" % index, value=b"%d" % index + bytes(300))))


def history(name: str, last: int, term: int = 1) -> list[Entry]:
    """Return a log of `last` entries, of which those from index 6 on are puts in `term`.

    The first five are a leader's empty entry, the node's attributes, a session with a lease, a conf change, and a
    malformed entry.
    """
    published = MemberAttributes(
        id=7, name=name, peer_urls=[f"http://{CLUSTER[name]}"], client_urls=["http://127.0.0.1:9"]
    )
    begin = [
        entry(1, 1),
        entry(2, 1, (CommandKind.MEMBER_ATTR, published)),
        entry(
            3, 1, (CommandKind.SESSION_OPEN, SessionOpen()), (CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=5, TTL=9))
        ),
        Entry(4, 1, EntryKind.CONF_CHANGE, b"not a batch of commands"),
        Entry(5, 1, EntryKind.NORMAL, b"malformed, as every node finds"),
    ]
    return begin + [put(index, term) for index in range(6, last + 1)]


def survivor(
    data_dir: Path, name: str, entries: Sequence[Entry], *, applied: int, commit: int, cut_at: int = 0
) -> Path:
    """Create the data directory of a node that has applied `applied` entries and knows that `commit` are committed.

    With `cut_at`, the log is compacted up to that index.
    """
    with started(data_dir, name) as storage:
        for each in entries:
            storage.log.append(HardState(each.term, 0, min(commit, each.index - 1)), [each])
        for each in entries[:applied]:
            groups = decode_batch(each.data) if each.kind is EntryKind.NORMAL and each.index != 5 else []
            storage.machine.apply(each.index, each.term, groups)
        if cut_at:
            storage.state.sync()
            storage.log.compact(SnapshotMeta(cut_at, entries[cut_at - 1].term, storage.log.snapshot().conf))
    return data_dir


def config(data_dir: Path, **settings: Any) -> RecoverConfig:
    return RecoverConfig(data_dir=data_dir, **({"initial_cluster": {}, "initial_cluster_token": TOKEN} | settings))


def files(directory: Path) -> dict[Path, tuple[str, int]]:
    """Return the hash and the modification time of everything in a directory, to show that nothing changes."""
    return {
        path: (hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else "", path.stat().st_mtime_ns)
        for path in [directory, *directory.rglob("*")]
    }


def newest_entry(old: Path) -> None:
    """Damage the entry with index 30 in the log of the data directory `old`."""
    file = newest_log_file(old / "log")
    flip(file, place(file, b"30" + bytes(300)) + 100)
