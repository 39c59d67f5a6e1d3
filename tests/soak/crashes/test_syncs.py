"""Lists every sync in raftkv, with the scenario that fails without it, or else the reason to keep it.

`syncs.sites()` finds the syncs in raftkv's source, and returns the lines of each by its name. A scenario is something
that a node does with its real storage. It prepares a directory, and returns the action that is tested.

Only the last test needs a compiler. Without one, the others still fail if a sync is removed or no longer takes place.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.soak.crashes import Player, case, recorder, syncs
from tests.soak.crashes.node import StorageDriver
from tests.soak.crashes.scenarios import SCENARIOS
from tests.soak.finding import Finding

# For each scenario, these are the syncs without which a power cut breaks it. A sync is named by its module, its
# function and what it calls. A number marks a further such call in the same function.
NEEDED = {
    "first_start": (
        "common/file_sync.py sync_descriptor fsync",
        "common/file_sync.py sync_directory sync_descriptor",
        "storage/data_dir.py _make_path_durable sync_directory",
        "storage/log/opening.py write_empty_log sync_directory",
        "storage/log/store.py open sync_directory",
        "storage/log/store.py bootstrap batch",
        "storage/log/store.py _save_boot_count batch",
        "storage/state_store.py open sync_directory",
        "storage/state_store.py open sync_directory 2",
        "storage/identity_file.py _write sync_descriptor",
        "storage/identity_file.py _write sync_directory",
        "storage/watermark.py create sync_descriptor",
    ),
    "joining": ("storage/log/store.py use_format_for batch",),
    "starting_anew": (
        "storage/data_dir.py remove_node sync_directory",
        "storage/leveldb/folders.py remove_database sync_directory",
        "storage/leveldb/folders.py remove_database sync_directory 2",
        "storage/leveldb/folders.py _write_durably sync_descriptor",
    ),
    "appending": (
        "storage/log/store.py append batch",
        "storage/log/store.py save_lineage batch",
        "storage/log/store.py save_term_starts batch",
    ),
    "compacting": (
        "server/disk/log_compaction.py _sync_state sync",
        "storage/log/store.py compact batch",
        "storage/log/store.py _write_batch sync_if_changed",
        "storage/log/store.py sync_if_changed sync_directory",
        "storage/state_store.py sync _sync",
        "storage/state_store.py _sync _sync_file",
        "storage/state_store.py _sync sync_directory",
        "storage/state_store.py _sync_file sync_descriptor",
    ),
    "taking_a_snapshot": ("client/new_file.py finish sync_descriptor", "client/new_file.py finish sync_directory"),
    "installing_a_snapshot": (
        "storage/log/store.py install batch",
        "storage/snapshots/received_file.py build_state sync",
        "storage/snapshots/received_file.py build_state_dir sync_directory",
    ),
    "setting_aside": (
        "storage/set_aside.py mark sync_descriptor",
        "storage/set_aside.py mark sync_directory",
        "storage/set_aside.py set_aside sync_directory",
        "storage/set_aside.py set_aside sync_directory 3",
        "storage/set_aside.py set_aside sync_directory 4",
        "storage/set_aside.py mark_reported sync_directory",
    ),
    "restore": (
        "storage/restoring.py new_data_dir _sync_all",
        "storage/restoring.py new_data_dir sync_directory",
        "storage/restoring.py _sync_all _sync_all",
        "storage/restoring.py _sync_all sync_descriptor",
    ),
}
_ONE_TORN_WRITE = "a start repairs only a torn last write, so no two writes of the log may be unsynced together"
_BEFORE_THE_CUT = "the copy must be durable before the cut is; only damage, which the model lacks, makes it matter"
# No scenario fails without these syncs, so each has the reason to keep it.
REASONS = {
    "common/file_sync.py sync_descriptor F_FULLFSYNC": "on macOS, fsync leaves the data in the drive's cache",
    "local/layout.py save sync_descriptor": "a local cluster's description must never be empty",
    "server/disk/log_compaction.py _compact _sync_state": "runs `_sync_state`, which is needed, in a thread",
    "storage/leveldb/c_api.py  _Options": "declares LevelDB's option",
    "storage/leveldb/c_api.py  create": "makes the options with which a batch passes on its sync",
    "storage/leveldb/engine.py batch write_batch": "passes on the sync of each batch above",
    "storage/leveldb/engine.py open sync_directory": "needed after a kill and then a power cut; see test_interruptions",
    "storage/leveldb/files.py _truncate_logs sync_directory": "a discarded log must not return behind an emptied one",
    "storage/leveldb/files.py _truncate sync_descriptor": "a repair holds whatever LevelDB does next",
    "storage/leveldb/folders.py move_database sync_directory": "the files must not outlast their new folder",
    "storage/leveldb/folders.py move_database sync_directory 2": "the moves must be durable before the marker goes",
    "storage/leveldb/folders.py move_database sync_directory 3": "a file system may need both directories synced",
    "storage/leveldb/folders.py move_link sync_directory": "the new link must be durable before the old one goes",
    "storage/leveldb/folders.py _write_durably sync_directory": "a file must be durable before what it replaces goes",
    "storage/log/opening.py write_empty_log batch": _ONE_TORN_WRITE,
    "storage/log/opening.py _verify_entries batch": _ONE_TORN_WRITE,
    "storage/log/store.py _purge batch": _ONE_TORN_WRITE,
    "storage/log_marker.py remove_markers sync_directory": "a marker of another log would make this one seem a copy",
    "storage/restoring.py _sync_all sync_directory": "keeps the owner and mode of directories, which the model lacks",
    "storage/restoring.py _in_place _sync_all": "as in `new_data_dir`, where it is needed",
    "storage/restoring_in_place.py move_into sync_directory": "no file may move before the marker is durable",
    "storage/restoring_in_place.py move_into sync_directory 2": "the old files must not outlast their new directory",
    "storage/restoring_in_place.py move_into sync_directory 3": "no new file may arrive before the old ones are safe",
    "storage/restoring_in_place.py move_into sync_directory 4": "the marker must not return after a restore has ended",
    "storage/restoring_in_place.py _move sync_directory": "the moves must be durable before the marker goes",
    "storage/restoring_in_place.py _move sync_directory 2": "a file system may need both directories synced",
    "storage/set_aside.py set_aside sync_directory 2": "a file system may need both directories of a rename synced",
    "storage/uncut_state.py save sync_descriptor": _BEFORE_THE_CUT,
    "storage/uncut_state.py save sync_directory": _BEFORE_THE_CUT,
    "storage/uncut_state.py save sync_directory 2": _BEFORE_THE_CUT,
}
PAIRS = [(name, scenario) for scenario, names in NEEDED.items() for name in names]


def test_the_list_is_complete() -> None:
    """Each sync in the source is in exactly one of `NEEDED` and `REASONS`, and neither names any other."""
    assert sorted(syncs.sites()) == sorted([*dict(PAIRS), *REASONS])


@pytest.mark.parametrize("scenario", NEEDED)
def test_the_needed_syncs_take_place(scenario: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scenario's action reaches each of its needed syncs. It runs in this process, without power cuts."""
    # This shrinks LevelDB's buffers. The recorder of file operations is a C library, which this process lacks.
    case.adapt_storage(monkeypatch)
    monkeypatch.setattr(recorder, "count", lambda _: 0)
    monkeypatch.setattr(recorder, "hold_tables", lambda _: None)
    missing = {name: syncs.sites()[name] for name in NEEDED[scenario]}

    def note() -> bool:
        """Strike off the syncs whose lines are on the call stack. `intercept` calls this at each real sync."""
        for name in [name for name, site in missing.items() if syncs.is_running(site)]:
            del missing[name]
        # False skips the sync itself, which saves time.
        return False

    node = StorageDriver(random.Random(2))
    node.root = tmp_path / "root"
    try:
        action = SCENARIOS[scenario](node, tmp_path)
        syncs.intercept(monkeypatch, note)
        action(node)
    finally:
        case.close_all()
    assert not missing


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("name", "scenario"), PAIRS)
@pytest.mark.full
def test_the_mutant_without_a_sync_is_found(player: Player, name: str, scenario: str) -> None:
    """`hunt` plays the scenario without this one sync, and opens the files that a power cut can leave at each step.

    On some of them, the node must fail to start, or lack something that it has acknowledged.
    """
    with pytest.raises(Finding, match="a power cut:"):
        player.hunt(name, scenario)
