"""What a node does with its disk. Each scenario prepares a directory, and returns the part that is recorded."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path

from raftkv._pb.quota_pb2 import QuotaSetRequest
from raftkv.client.new_file import NewFile
from raftkv.raft.types import ConfState, DirectoryRecord, HardState, SnapshotMeta
from raftkv.server.recovery import restore as restoring
from raftkv.server.snapshots import writing_worker
from raftkv.state.backups.restoring import BUMP_MIN, convert_for_new_cluster
from raftkv.state.commands import CommandKind
from raftkv.state.layout.keys import LIVE_KEY_PREFIX, RESTRICTED_FORMAT, STATE_KEY
from raftkv.state.machine import StateMachine
from raftkv.storage import set_aside as aside
from raftkv.storage.data_dir import COPY_NAME, remove_node
from raftkv.storage.log.keys import pack_meta
from raftkv.storage.snapshots.state_copy import StateCopy
from raftkv.storage.state_store import StateStore
from tests.soak.crashes import recorder
from tests.soak.crashes.node import CLUSTER, TERM_START, Holdings, StorageDriver, digest
from tests.support.survivors import entry
from tests.unit.storage.backups import write_backup

Action = Callable[[StorageDriver], None]
Scenario = Callable[[StorageDriver, Path], Action]  # the path is a directory for files that outlive the preparation

JOINING = Holdings(log_format=2, must_join=True)
FILLING_BYTES = 17_000  # LevelDB begins a new log file after two entries with two such values


def _with_data(node: StorageDriver) -> None:
    node.start()
    for _ in range(node.rng.randint(1, 3)):
        node.append(commit_all=True)
        node.apply()
    node.append()
    node.stop()


def _write_a_little(node: StorageDriver) -> None:
    node.start()
    node.append(commit_all=True)
    node.apply()


def _record_directories(node: StorageDriver) -> None:
    with node.writing(log_format=3):
        node.storage.log.use_format_for(
            ConfState((1,), directories=(DirectoryRecord(1, node.storage.directory_identity.id, 3),))
        )


def reopening(node: StorageDriver) -> None:
    """The start after a crash, and writes that rely on what it has found."""
    node.start()
    node.vote()
    node.compact()


def first_start(node: StorageDriver, _: Path) -> Action:
    def act(node: StorageDriver) -> None:
        _write_a_little(node)
        node.append(commit_all=True)
        node.apply()
        node.compact()

    return act


def joining(node: StorageDriver, scratch: Path) -> Action:
    node.settings["initial_cluster_state"] = "existing"
    node.note(options=(JOINING,))
    node.expect_snapshot(scratch)

    def act(node: StorageDriver) -> None:
        node.start()
        node.install()
        _record_directories(node)

    return act


def starting_anew(node: StorageDriver, _: Path) -> Action:
    """The cluster never formed, and the node discards its directory: for new settings, or to join."""
    node.start()
    node.vote()
    node.stop()

    def act(node: StorageDriver) -> None:
        node.note(directory_id=0, boots=0)
        if "initial_cluster_state" not in node.settings:
            with node.writing(Holdings()):
                remove_node(node.config.data_dir)
        _write_a_little(node)

    if node.rng.random() < 0.5:
        node.settings = {"initial_cluster_token": "another", "initial_cluster_state": "new"}
        node.note(options=(Holdings(),), directory_id=0, boots=0)
    return act


def appending(node: StorageDriver, _: Path) -> Action:
    _with_data(node)

    def act(node: StorageDriver) -> None:
        node.start()
        with node.writing(lineage=b"history"):
            node.storage.log.save_lineage(b"history")
        with node.writing(has_term_start=True):
            node.storage.log.save_term_starts([TERM_START])
        for _ in range(8):
            node.rng.choice((node.vote, node.append, node.append, lambda: node.append(size=FILLING_BYTES)))()
            node.apply()
        node.note(directory_id=0)
        node.note(directory_id=node.storage.renew_directory_id().id)

    return act


def compacting(node: StorageDriver, _: Path) -> Action:
    """Both databases begin new log files and write tables in the background, while the Raft log is compacted."""
    _with_data(node)

    def act(node: StorageDriver) -> None:
        node.start()
        for is_slow in (True, False):
            recorder.hold_tables(is_slow)
            for size in (FILLING_BYTES, 0, FILLING_BYTES, 0):
                node.append(size=size, commit_all=True)
                node.apply()
            node.compact()

    return act


def defragmenting(node: StorageDriver, _: Path) -> Action:
    _with_data(node)

    def act(node: StorageDriver) -> None:
        _write_a_little(node)
        node.storage.state.compact_prefixes([LIVE_KEY_PREFIX])
        node.append(commit_all=True)
        node.apply()
        node.storage.state.compact()
        node.compact()

    return act


def taking_a_snapshot(node: StorageDriver, _: Path) -> Action:
    """The worker's task writes it from a copy of the state, and a client saves it as a backup."""
    _with_data(node)

    def act(node: StorageDriver) -> None:
        _write_a_little(node)
        state, machine, directory = node.storage.state, node.storage.machine, node.config.data_dir
        meta = SnapshotMeta(machine.applied_index, machine.applied_term, ConfState((1,)))
        mark = [STATE_KEY.hex(), (state.get(STATE_KEY) or b"").hex()]

        def write(path: Path) -> tuple[int, bytes]:
            where = {"copy": str(copy.directory), "source": str(copy.source), "content": asdict(copy.content)}
            written = writing_worker._write(str(path), pack_meta(meta).hex(), mark=mark, **where)
            return int(str(written["size"])), bytes.fromhex(str(written["digest"]))

        with closing(StateCopy(state, directory / COPY_NAME)) as copy:
            content = node.spool.create_with(meta, write).path.read_bytes()
        with node.writing(backup=content):
            backup = NewFile(directory / "backup")
            backup.write(content)
            backup.finish()

    return act


def installing_a_snapshot(node: StorageDriver, scratch: Path) -> Action:
    _with_data(node)
    node.expect_snapshot(scratch)

    def act(node: StorageDriver) -> None:
        node.start()
        node.install()
        node.append(commit_all=True)
        node.apply()

    return act


def setting_aside(node: StorageDriver, _: Path) -> Action:
    """The node's data is kept: as evidence that it differs, for its lost writes, or because it is damaged."""
    _with_data(node)
    lost_writes, chance = {"cause": aside.LOST_WRITES, "committed": True}, node.rng.random()
    cause = {} if chance >= 0.75 else {"cause": aside.DAMAGE} if chance >= 0.6 else lost_writes

    def act(node: StorageDriver) -> None:
        node.start()
        directory = node.config.data_dir
        facts = {"term": 1, "index": 2, **cause, **node.storage.describe_membership(node.storage.log.snapshot().conf)}
        node.note(directory_id=0, boots=0)
        with node.writing(JOINING, set_aside=(node.held.entries,), unreported=len(cause) // 2):
            aside.mark(directory, facts)
        node.stop()
        node.start()
        node.vote()
        for preserved in aside.unreported(directory):
            with node.writing(unreported=0):
                aside.mark_reported(preserved)

    return act


def _new_cluster(node: StorageDriver, create: Action) -> Action:
    """`create` makes a data directory from the model's state. Until then, a node would find none."""
    header = convert_for_new_cluster(node.model, BUMP_MIN)
    node.states.add(digest(node.model))
    node.note(options=(Holdings(),), directory_id=0, boots=0)
    index, term = header.applied_index, header.applied_term

    def act(node: StorageDriver) -> None:
        with node.writing(hard_state=HardState(term, 0, index), compacted=(index, term)):
            create(node)
        _write_a_little(node)

    return act


def restore(node: StorageDriver, scratch: Path) -> Action:
    node.apply_to_model(node.new_entries(1, 1, 4))
    backup = write_backup(scratch / "backup", node.model, SnapshotMeta(4, 1, ConfState((1,))))

    def create(node: StorageDriver) -> None:
        settings = {"data_dir": node.config.data_dir, "initial_cluster": CLUSTER, **node.settings}
        restoring.restore(backup, restoring.RestoreConfig(name="n1", **settings))

    return _new_cluster(node, create)


def recover(node: StorageDriver, scratch: Path) -> Action:
    _with_data(node)
    node.start()  # which turns LevelDB's logs into tables
    node.append()
    node.stop()
    node.apply_to_model(node.held.entries[StateMachine(node.model).applied_index :])
    survivor = node.config.data_dir.rename(scratch / "survivor")

    def create(node: StorageDriver) -> None:
        settings = {"data_dir": node.config.data_dir, "initial_cluster": CLUSTER, **node.settings}
        restoring.recover([survivor], restoring.RecoverConfig(**settings))

    return _new_cluster(node, create)


_FIRST_RELEASE = """
import pathlib, sys
from raftkv.raft.types import ConfState, Entry, EntryKind, HardState
from raftkv.state.commands import decode_batch
from raftkv.state.machine import StateMachine
from raftkv.storage.keys import Identity
from raftkv.storage.log_store import LogStore
from raftkv.storage.state_store import StateStore
directory, cluster, node, *data = sys.argv[1:]
entries = [Entry(index, 1, EntryKind.NORMAL, bytes.fromhex(each)) for index, each in enumerate(data, 1)]
log = LogStore.open(pathlib.Path(directory, "log"), Identity(int(cluster), int(node), "n1"), create=True)
log.bootstrap(ConfState((int(node),)))
log.append(HardState(1, 0, len(entries)), entries)
machine = StateMachine(StateStore.open(pathlib.Path(directory, "state-1"), create=True))
machine.apply_many([(entry.index, 1, decode_batch(entry.data)) for entry in entries])
"""


def migrating(node: StorageDriver, scratch: Path) -> Action:
    """A directory that the first release has written gets an id, and format 3 for its log and its state."""
    config, entries = node.config, node.new_entries(1, 1, 3)
    arguments = [config.data_dir, config.cluster_id, config.member_id, *(each.data.hex() for each in entries)]
    release = scratch.parent.parent / "release"  # see `tests.soak.crashes.play`
    subprocess.run([sys.executable, "-c", _FIRST_RELEASE, *map(str, arguments)], cwd=release, check=True)
    with closing(StateStore.open(shutil.copytree(config.data_dir / "state-1", scratch / "state"), create=False)) as old:
        node.model.write(list(old.iterate(b"", None)), ())
    node.states.add(digest(node.model))
    node.note(options=(replace(node.held, hard_state=HardState(1, 0, 3), entries=entries, log_format=2),))

    def act(node: StorageDriver) -> None:
        node.start()
        _record_directories(node)
        quota = QuotaSetRequest(prefix=b"k", max_keys=100)
        node.append((entry(4, 1, (CommandKind.QUOTA_SET, quota)),), commit_all=True)
        node.apply()
        assert node.storage.machine.state_format == RESTRICTED_FORMAT
        node.compact()

    return act


SCENARIOS: dict[str, Scenario] = {
    scenario.__name__: scenario
    for scenario in (
        first_start, joining, starting_anew, appending, compacting, defragmenting, taking_a_snapshot,
        installing_a_snapshot, setting_aside, restore, recover, migrating,
    )
}  # fmt: skip
