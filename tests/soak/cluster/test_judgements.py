"""Tests two checks of the cluster soak on made-up data: the search for leaks, and the audit of recipes.

`Levels` has one series of samples for each process and unit (`MEMORY` and `DISK` in MiB, and open `FILES`).
`Levels.judge` fails if the median and the peak of a series keep rising after its first quarter, or if the median of the
last quarter is twice the earlier peak. It returns the number of series that have at least `SAMPLES_MIN` samples, and
ignores shorter ones.

A `Ledger` is what the callers of recipes were told. `Ledger.audit` fails if the keys and the event log that the cluster
holds contradict the ledger.
"""

from __future__ import annotations

import dataclasses
import math
import os
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from raftkv import KeyValue
from tests.soak.cluster.levels import DISK, FILES, MEMORY, SAMPLES_MIN, Levels
from tests.soak.cluster.workload import PERMITS, Ledger, Writes

# An hour of the soak samples a node about this often.
ROUNDS = 260
Shape = Callable[[int], float]
"""Gives the level in the round with that number."""

LEVEL: dict[str, tuple[str, Shape]] = {
    "flat": (MEMORY, lambda n: 100),
    "warm-up": (MEMORY, lambda n: 130 - 50 * math.exp(-n / 50)),
    "step": (MEMORY, lambda n: 80 + 20 * (n > 60) + 20 * (n > 190)),
    "spike": (FILES, lambda n: 500 if n == 250 else 50),
    "sawtooth": (DISK, lambda n: 8 + 2 * (n % 25)),
    "slow sawtooth": (DISK, lambda n: 8 + n % 100),
}
LEAKING: dict[str, tuple[str, Shape]] = {
    "100 KiB in each round": (MEMORY, lambda n: 100 + n / 10),
    "a file in every tenth round": (FILES, lambda n: 50 + n // 10),
    "under a sawtooth": (DISK, lambda n: 8 + 2 * (n % 25) + n / 4),
    "late": (FILES, lambda n: 50 + 3 * max(0, n - 200)),
}


def levels_of(unit: str, shape: Shape, rounds: int = ROUNDS) -> Levels:
    """Return levels with one series, which follows `shape` with a noise of up to 1."""
    levels, rng = Levels(), Random(0)
    levels.series["n1", unit] = [shape(n) + rng.uniform(-1, 1) for n in range(rounds)]
    return levels


@pytest.mark.parametrize("name", LEVEL)
def test_a_bounded_series_levels_off(name: str) -> None:
    assert levels_of(*LEVEL[name]).judge() == 1


@pytest.mark.parametrize("name", LEAKING)
def test_a_leak_is_found(name: str) -> None:
    with pytest.raises(AssertionError, match="no levelling off: n1"):
        levels_of(*LEAKING[name]).judge()


def test_a_short_series_is_not_counted_as_judged() -> None:
    assert levels_of(DISK, lambda n: 3 * n, SAMPLES_MIN - 1).judge() == 0


def test_samples_measure_a_process_and_its_directory(tmp_path: Path) -> None:
    """This process has 50 further open files, and its directory holds 1 MiB in a subdirectory."""
    levels = Levels()
    (tmp_path / "below").mkdir()
    (tmp_path / "below/file").write_bytes(bytes(1 << 20))
    files = [(tmp_path / "below/file").open("rb") for _ in range(50)]
    levels.sample("me", os.getpid(), tmp_path)
    for file in files:
        file.close()
    assert levels.series["me", DISK] == [1]
    assert levels.series["me", FILES][0] > 50
    # Any Python process with pytest takes more than 10 MiB.
    assert levels.series["me", MEMORY][0] > 10


# `Writes` has the acknowledged values, each with the number that the recipe returned, and then the values whose outcome
# is unknown. So the counter has returned 1 and 2, the jobs j1 and j2 were queued, and the events e1 and e2 have the
# versions 1 and 2. Job j1 was finished, and both attempts of the idempotent request 0 got the receipt "r".
LEDGER = Ledger(
    additions=Writes({"a": 1, "b": 2}, {"c"}),
    jobs=Writes({"j1": 0, "j2": 0}, {"j3"}),
    events=Writes({"e1": 1, "e2": 2}, {"e3"}),
    finished_jobs=["j1"],
    receipts={0: ["r", "r"]},
    permits_max=PERMITS,
)
COUNTER = "counter/.counter/value"
QUEUED = "jobs/.queue/all/item/"
# These keys, each with its value and version, agree with `LEDGER`. A version of 2 means that a key was written twice.
STORED = {COUNTER: ("2", 2), "done/j1": ("j1", 1), f"{QUEUED}2": ("j2", 3), "paid/0": ("r", 1)}


def audit(stored: dict[str, tuple[str, int] | None], events: str = "e1 e2", **told: object) -> None:
    """Audit `LEDGER` against `STORED` and the event log `events`, and raise `AssertionError` if they disagree.

    `stored` replaces keys of `STORED`, where None removes a key. `told` replaces fields of `LEDGER`.
    """
    items = {
        key: KeyValue(key.encode(), item[0].encode(), create_revision=1, mod_revision=1, version=item[1], lease=0)
        for key, item in (STORED | stored).items()
        if item
    }
    dataclasses.replace(LEDGER, **told).audit(items, events.split())


def test_writes_with_an_unknown_outcome_may_or_may_not_be_there() -> None:
    """The audit passes without the addition c, the job j3 and the event e3, and also with all of them."""
    audit({})
    audit({COUNTER: ("3", 3), "done/j3": ("j3", 1)}, "e1 e2 e3")


@pytest.mark.parametrize(
    ("message", "stored", "other"),
    [
        # Two additions were acknowledged and one is unknown, so the counter must be 2 or 3.
        ("counter is 1", {COUNTER: ("1", 1)}, {}),
        ("counter is 4", {COUNTER: ("4", 4)}, {}),
        ("a number twice", {}, {"additions": Writes({"a": 2, "b": 2})}),
        ("jobs lost", {f"{QUEUED}2": None}, {}),
        ("jobs twice", {"done/j1": ("j1", 2)}, {}),
        # Job j2 is done, and still in the queue.
        ("jobs twice", {"done/j2": ("j2", 1)}, {}),
        # Job j4 is neither acknowledged nor unknown, so its put was refused.
        ("jobs despite refusal", {f"{QUEUED}4": ("j4", 1)}, {}),
        ("results of jobs lost", {"done/j1": None, f"{QUEUED}1": ("j1", 1)}, {}),
        ("events lost", {}, {"events": "e1"}),
        ("has moved", {}, {"events": "e2 e1"}),
        ("paid twice", {"paid/0": ("r", 2)}, {}),
        ("has receipts", {"paid/0": None}, {}),
        ("has receipts", {}, {"receipts": {0: ["r", "s"]}}),
        ("permits were held", {}, {"permits_max": PERMITS + 1}),
    ],
)
def test_the_audit_finds_a_broken_promise(message: str, stored: dict, other: dict) -> None:
    """Each row changes some stored keys, or the `other` arguments of `audit`, and the audit fails with `message`."""
    with pytest.raises(AssertionError, match=message):
        audit(stored, **other)
