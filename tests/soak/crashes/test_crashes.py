"""One case of each scenario, and bugs that the cases must find."""

from __future__ import annotations

import random

import pytest

from tests.soak.crashes import SCENARIOS, Player, scenarios
from tests.soak.crashes.disk import Disk, Kind, Operation
from tests.soak.finding import Finding

pytestmark = pytest.mark.timeout(600)


def test_every_scenario_is_played() -> None:
    assert tuple(scenarios.SCENARIOS) == SCENARIOS


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_node_has_what_it_acknowledged(player: Player, scenario: str) -> None:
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
@pytest.mark.full
def test_a_mutant_is_found(player: Player, mutant: str, scenario: str, error_step: int) -> None:
    with pytest.raises(Finding, match=r"(AssertionError|StoreDamaged): "):
        player.hunt(mutant, scenario, error_step)


def leftovers(*operations: Operation) -> set[tuple[tuple[str, bytes | None], ...]]:
    disk, rng = Disk({"/old": b"1"}), random.Random(1)
    for operation in operations:
        disk.apply(operation)
    return {tuple(disk.image(rng, 0.5, 0.5).items()) for _ in range(300)}


def test_the_model_syncs_names_and_contents_apart() -> None:
    written = Operation(Kind.CREATE, "/new"), Operation(Kind.WRITE, "/new", 0, b"2")
    old, file_sync, directory_sync = ("/old", b"1"), Operation(Kind.SYNC, "/new"), Operation(Kind.SYNC, "")
    assert leftovers(*written, file_sync) == {(old,), (("/new", b"2"), old)}
    assert leftovers(*written, directory_sync) == {(("/new", content), old) for content in (b"", b"\0", b"2")}
    assert leftovers(*written, file_sync, directory_sync) == {(("/new", b"2"), old)}


def test_the_model_reorders_names_but_never_splits_a_rename() -> None:
    found = leftovers(Operation(Kind.RENAME, "/new", 0, b"/old"), Operation(Kind.MKDIR, "/x"))
    assert found == {((name, b"1"), *more) for name in ("/old", "/new") for more in ((), (("/x", None),))}
