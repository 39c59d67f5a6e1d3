"""Tests that each check of the soak's scaled-down year can fail. Only the last test runs nodes.

The `Judge` is told what happens, and all times are days. Its first argument is the day on which the data is expected to
fill the quota. `on_conditions(day, node, names)` reports a node's warnings, and `on_refusal(first, last, what, error)`
reports a call that has failed between two days. A refusal that no warning has announced goes into `findings`, or into
`undecided` if a lack of CPU time may be the cause.

`short` and `down` are the periods in which one of the three nodes was short of disk space or was down. A period excuses
refusals for one more day after its end. `waits` has pairs of a day and the part of that day for which a process has
waited for a core. A process is *starved* if it waits at least half of the time.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from raftkv import InvalidRequest, LockLost, Unavailable
from tests.soak import year
from tests.soak.cluster.levels import DISK, FILES, MEMORY
from tests.soak.finding import Finding
from tests.soak.year.calendar import QUOTA_BYTES, Calendar
from tests.soak.year.judge import QUOTA_WARNING, Judge, Period
from tests.soak.year.site import UnattendedMachines

NO_SPACE = Unavailable("etcdserver: mvcc: database space exceeded")


@pytest.mark.parametrize(
    ("warned_on", "live", "findings"),
    [
        ([90, 99], 0.95, []),
        ([], 0.95, ["unannounced refusal"]),
        ([94, 99], 0.95, ["unannounced refusal"]),
        ([70], 0.95, ["unannounced refusal"]),
        ([90, 99], 0.5, ["unannounced refusal"]),
        ([20, 90], 0.95, ["false warning"]),
    ],
    ids=["in time", "never", "late", "long gone", "of something else", "always"],
)
def test_a_full_quota_needs_a_weeks_notice(warned_on: list[int], live: float, findings: list[str]) -> None:
    """Writes are refused from day 100 on. A warning announces that only if it came 7 to 14 days earlier.

    The live data, whose share of the quota is `live`, must also fill at least three quarters of the quota. A warning
    more than six weeks early is a finding by itself.
    """
    judge = Judge(full_day=100, live_bytes=int(live * QUOTA_BYTES))
    for day in warned_on:
        judge.on_conditions(day, "n1", [QUOTA_WARNING])
    judge.on_refusal(100, 100, "a put", NO_SPACE)
    judge.on_refusal(120, 120, "a put", NO_SPACE)
    assert list(judge.findings) == findings


@pytest.mark.parametrize(
    ("short", "warned", "down", "day", "is_announced"),
    [
        # Two nodes are short of space and have warned, or one has warned and another is down.
        ("12", "12", "", 11, True),
        ("1", "1", "2", 11, True),
        # One node is no majority, and a node that has not warned does not count.
        ("1", "1", "", 11, False),
        ("12", "1", "", 11, False),
        # The disks have had room again for more than a day.
        ("12", "12", "", 14, False),
        # A majority is down, but no disk is short of space.
        ("", "", "12", 11, False),
    ],
)
def test_only_a_majority_of_full_disks_announces_a_refusal(
    short: str, warned: str, down: str, day: int, is_announced: bool
) -> None:
    """A write is refused on `day`. Each digit names a node that is `short` or `down` from day 10 to 12, or `warned`."""
    judge = Judge(100, short=[Period(node, 10, 12) for node in short], down=[Period(node, 10, 12) for node in down])
    for node in warned:
        judge.on_conditions(10, node, ["disk_low"])
    judge.on_refusal(day, day, "a put", NO_SPACE)
    assert (not judge.findings) == is_announced


@pytest.mark.parametrize(
    ("error", "day", "starved_on", "is_finding"),
    [
        # Starvation can cause a lost lock or a timeout, but not three days later.
        (LockLost("no renewal"), 20, 20, False),
        (TimeoutError(), 20, 20, False),
        (TimeoutError(), 20, 17, True),
        # Starvation cannot make a request invalid, or fill a disk.
        (InvalidRequest("wrong"), 20, 20, True),
        (NO_SPACE, 20, 20, True),
        # Starvation can delay the recovery from full disks by up to two days, if it happens during those days.
        (NO_SPACE, 14, 14, False),
        (NO_SPACE, 14, 11, True),
    ],
)
def test_starvation_puts_only_lateness_in_doubt(error: Exception, day: int, starved_on: int, is_finding: bool) -> None:
    """A call fails on `day`, and n3 is starved only on the day `starved_on`. The failure is a finding or undecided.

    From day 10 to 12, a majority lacks space or is down, which excuses refusals until day 13.
    """
    judge = Judge(100, short=[Period("n1", 10, 12)], down=[Period("n2", 10, 12)])
    judge.on_conditions(10, "n1", ["disk_low"])
    judge.waits["n3"].extend((each, 0.8 if each == starved_on else 0.2) for each in range(day + 1))
    judge.on_refusal(day, day, "a put", error)
    assert bool(judge.findings) == is_finding
    assert bool(judge.undecided) == (not is_finding)


def test_a_starved_turn_is_not_taken_for_the_full_quota() -> None:
    """A timeout under starvation on day 80 does not count as the first refusal by the quota.

    If it did, the warning on day 90 would be too late for the real refusal on day 100.
    """
    judge = Judge(100, live_bytes=int(0.8 * QUOTA_BYTES))
    judge.waits["n1"].append((80, 0.8))
    judge.on_refusal(80, 80, "a put", TimeoutError())
    judge.on_conditions(90, "n1", [QUOTA_WARNING])
    judge.on_refusal(100, 100, "a put", NO_SPACE)
    assert not judge.findings


@pytest.mark.parametrize("leaks", [False, True])
def test_levels_may_rise_only_with_the_live_data(leaks: bool) -> None:
    """The live data grows to the quota, and memory, disk use and CPU time grow by exactly what the judge allows.

    That is a quarter of the data's size in memory, twice its size on disk, and a quarter more CPU time. With a leak on
    top, each of the three levels is a finding.
    """
    judge = Judge(full_day=100)
    for step in range(200):
        judge.live_bytes = QUOTA_BYTES * step // 200
        live_mib = judge.live_bytes / 2**20
        leak = leaks * step / 10
        judge.on_levels("n1", {MEMORY: 80 + live_mib / 4 + leak, DISK: 20 + 2 * live_mib + leak})
        judge.on_cost(10 + step / 80 + leak, 1)
    judge.judge_levels(100)
    assert len(judge.findings) == 3 * leaks


@pytest.mark.parametrize(("hashes", "findings"), [((7, 7, 7), []), ((7, 8, 7), ["different hashes"])])
async def test_hashes_must_agree(hashes: tuple[int, ...], findings: list[str]) -> None:
    """A mock client returns the hashes of three nodes with the same compact revision."""
    client = mock.AsyncMock()
    judge = Judge(100)
    client.maintenance.hash_kv.return_value = [SimpleNamespace(hash=each, compact_revision=3) for each in hashes]
    machines = UnattendedMachines(mock.Mock(), client, Calendar(100, 1), judge, Random(0))
    was_compared = await machines._compare_hashes()
    assert was_compared
    assert list(judge.findings) == findings


@pytest.mark.full
@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_bugs_of_a_mutant_node_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three weeks on real nodes find all bugs of mutant_node.py.

    The nodes have a third of the expected quota, so they refuse writes without a week's notice. Node n3 loses a key,
    which it logs as damage. Node n1 leaks memory, disk space and file descriptors.
    """
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(Finding) as failure:
        year.play(seed=1, days=21, day_s=5.5, node="tests.soak.year.mutant_node", samples_min=8)
    expected = (
        "unannounced refusal",
        "damage in a log",
        *(f"growth of {unit} of n1" for unit in (MEMORY, DISK, FILES)),
    )
    assert [each for each in expected if each not in str(failure.value)] == []
