"""A node that has diverged moves its data aside. That data is kept complete, but not all of it for ever.

`mark` writes the marker file `differs` with some facts. `set_aside` then moves the marker and the node's files away,
leaves the file `rejoining`, and returns the new directory and the facts. Without the fact `cause`, that directory is
*evidence*, of which only the newest `EVIDENCE_MAX` are kept. With a cause, it is *preserved* for ever. `unreported`
lists the preserved directories that may hold lost writes (the fact `committed`) and still need an alarm.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.storage.set_aside import EVIDENCE_MAX, mark, mark_reported, read_facts, set_aside, unreported


def create_node_files(data_dir: Path, text: str) -> None:
    """Create files with the names of a node's data, and with `text` as their content."""
    (data_dir / "log").mkdir()
    (data_dir / "log" / "000003.log").write_text(text)
    (data_dir / "state-4").mkdir()
    (data_dir / "store").write_text(text)


def test_without_a_mark_nothing_is_moved(tmp_path: Path) -> None:
    create_node_files(tmp_path, "good")
    assert set_aside(tmp_path) is None
    assert (tmp_path / "log" / "000003.log").read_text() == "good"


def test_all_that_the_node_wrote_is_moved_once_and_other_files_stay(tmp_path: Path) -> None:
    create_node_files(tmp_path, "bad")
    (tmp_path / "notes").write_text("the operator's")
    mark(tmp_path, {"term": 3, "index": 40, "own": "a"})
    moved = set_aside(tmp_path)
    assert moved is not None
    assert moved == (tmp_path / "evidence-3-40", {"term": 3, "index": 40, "own": "a"})
    assert (moved[0] / "log" / "000003.log").read_text() == "bad"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["evidence-3-40", "notes", "rejoining"]
    assert set_aside(tmp_path) is None


def test_a_move_that_was_cut_short_is_finished(tmp_path: Path) -> None:
    create_node_files(tmp_path, "bad")
    mark(tmp_path, {"term": 3, "index": 40})
    (tmp_path / "evidence-3-40").mkdir()
    (tmp_path / "log").rename(tmp_path / "evidence-3-40" / "log")
    assert set_aside(tmp_path) is not None
    assert sorted(path.name for path in (tmp_path / "evidence-3-40").iterdir()) == [
        "differs",
        "log",
        "state-4",
        "store",
    ]


def test_the_oldest_evidence_goes(tmp_path: Path) -> None:
    for index in range(EVIDENCE_MAX + 2):
        create_node_files(tmp_path, "bad")
        mark(tmp_path, {"term": 1, "index": index})
        assert set_aside(tmp_path) is not None
    assert sorted(path.name for path in tmp_path.glob("evidence-*")) == [
        f"evidence-1-{index}" for index in range(2, EVIDENCE_MAX + 2)
    ]


def preserve(data_dir: Path, text: str, **facts: object) -> Path:
    """Create a node's files, set them aside as data that may hold lost writes, and return their new directory."""
    create_node_files(data_dir, text)
    mark(data_dir, {"term": 1, "index": 9, "cause": "lost-writes", "committed": True, **facts})
    moved = set_aside(data_dir)
    assert moved is not None
    return moved[0]


@pytest.mark.parametrize("cause", ["lost-writes", "history"])
def test_preserved_data_is_never_deleted_or_overwritten(tmp_path: Path, cause: str) -> None:
    kept = [preserve(tmp_path, str(number), cause=cause) for number in range(EVIDENCE_MAX + 2)]
    for index in range(EVIDENCE_MAX + 2):
        create_node_files(tmp_path, "bad")
        mark(tmp_path, {"term": 1, "index": index})
        set_aside(tmp_path)
    assert [(path / "log" / "000003.log").read_text() for path in kept] == [str(number) for number in range(len(kept))]


def test_preserving_that_was_cut_short_goes_on_into_the_same_directory(tmp_path: Path) -> None:
    create_node_files(tmp_path, "mine")
    mark(tmp_path, {"term": 1, "index": 9, "cause": "history", "committed": True})
    target = tmp_path / read_facts(tmp_path)["directory"]
    target.mkdir()
    (tmp_path / "log").rename(target / "log")
    # Until the marker has been moved too, the directory is incomplete and is not reported.
    assert unreported(tmp_path) == []
    set_aside(tmp_path)
    assert list(tmp_path.glob("*/")) == unreported(tmp_path) == [target]
    assert sorted(path.name for path in target.iterdir()) == ["differs", "log", "state-4", "store"]


def test_a_marker_that_comes_back_with_a_copy_overwrites_nothing(tmp_path: Path) -> None:
    """The marker names a directory that is already complete, so the second data goes into a new one."""
    first = preserve(tmp_path, "first")
    create_node_files(tmp_path, "second")
    (tmp_path / "differs").write_bytes((first / "differs").read_bytes())
    set_aside(tmp_path)
    assert [(path / "store").read_text() for path in unreported(tmp_path)] == ["first", "second"]


def test_a_later_mark_does_not_turn_lost_writes_into_evidence(tmp_path: Path) -> None:
    create_node_files(tmp_path, "mine")
    mark(tmp_path, {"term": 1, "index": 9, "cause": "lost-writes", "committed": True})
    mark(tmp_path, {"term": 1, "index": 9})
    set_aside(tmp_path)
    assert len(unreported(tmp_path)) == 1


def test_only_data_with_writes_is_reported_and_only_once(tmp_path: Path) -> None:
    preserve(tmp_path, "never ran", committed=False)
    path = preserve(tmp_path, "mine")
    assert unreported(tmp_path) == [path]
    mark_reported(path)
    assert unreported(tmp_path) == []


def test_a_damaged_marker_does_not_hide_a_loss(tmp_path: Path) -> None:
    path = preserve(tmp_path, "mine")
    (path / "differs").write_bytes(b"\xff")
    assert unreported(tmp_path) == [path]
