"""Tests the search for crash bugs: each scenario passes, mutants are found, and the model of the disk is right.

A *scenario* is something that a node does with its real storage, such as its first start. `player.play` runs a scenario
in another process, and records its file operations. After each operation, it builds *crash images*, which are the files
that a power cut can leave. A node must start on each image, and have all that it has acknowledged. Otherwise `play`
raises a `Finding`.

`Disk` is the model of a file system that builds the images. Its `image` maps each path to its content, or to None for a
directory.
"""

from __future__ import annotations

import random

import pytest

from tests.soak.crashes import SCENARIOS, Player, scenarios
from tests.soak.crashes.disk import Disk, Kind, Operation
from tests.soak.finding import Finding

pytestmark = pytest.mark.timeout(600)


def test_every_scenario_is_played() -> None:
    """The package repeats the names of the scenarios, and that list must be complete."""
    assert tuple(scenarios.SCENARIOS) == SCENARIOS


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_node_has_what_it_acknowledged(player: Player, scenario: str) -> None:
    """The scenario passes with the extreme images and one random image after each operation.

    One start after a crash also crashes in turn, and every sixth file operation gets a disk error. The lower bounds
    show that the scenario has really been explored.
    """
    covered = player.play(scenario, 1, images=1, second_crashes=1, error_step=6)
    assert covered["crash images"] > 50
    assert covered["injected errors"] > 10


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "scenario", "error_step"),
    [
        ("torn_writes_stay", "appending", 0),
        ("gaps_in_the_state_stay", "compacting", 0),
        ("failed_writes_are_ignored", "first_start", 1),
        ("failed_syncs_are_repeated", "first_start", 1),
    ],
)
def test_a_mutant_is_found(player: Player, mutant: str, scenario: str, error_step: int) -> None:
    """`hunt` plays the scenario with a bug of mutants.py, for up to ten seeds.

    With an `error_step` of 1, each file operation gets a disk error in turn. With 0, there are only power cuts. The
    pattern rules out a failure of the mutant itself, such as a `TypeError`.
    """
    with pytest.raises(Finding, match=r"(AssertionError|StoreDamaged): "):
        player.hunt(mutant, scenario, error_step)


def leftovers(*operations: Operation) -> set[tuple[tuple[str, bytes | None], ...]]:
    """Return all images that a power cut leaves after the operations, on a disk that began with the file /old.

    An image is a tuple of paths with their contents. In each of 300 draws, every unsynced change survives with a chance
    of one half.
    """
    disk = Disk({"/old": b"1"})
    rng = random.Random(1)
    for operation in operations:
        disk.apply(operation)
    return {tuple(disk.image(rng, 0.5, 0.5).items()) for _ in range(300)}


def test_the_model_syncs_names_and_contents_apart() -> None:
    written = Operation(Kind.CREATE, "/new"), Operation(Kind.WRITE, "/new", 0, b"2")
    old = ("/old", b"1")
    file_sync = Operation(Kind.SYNC, "/new")
    directory_sync = Operation(Kind.SYNC, "")
    # The content is durable, but the new name may be lost.
    assert leftovers(*written, file_sync) == {(old,), (("/new", b"2"), old)}
    # The name is durable, but the file may be empty, or have its size without its content.
    assert leftovers(*written, directory_sync) == {(("/new", content), old) for content in (b"", b"\0", b"2")}
    assert leftovers(*written, file_sync, directory_sync) == {(("/new", b"2"), old)}


def test_the_model_reorders_names_but_never_splits_a_rename() -> None:
    """/old is renamed to /new, and then /x is created. Either change may survive without the other.

    The file always has exactly one of its two names.
    """
    found = leftovers(Operation(Kind.RENAME, "/new", 0, b"/old"), Operation(Kind.MKDIR, "/x"))
    assert found == {((name, b"1"), *more) for name in ("/old", "/new") for more in ((), (("/x", None),))}
