"""History is compacted by etcd's rules. The test moves the clock.

`due_revision(now, revision, is_leader)` returns the revision to compact to, or None. In "periodic" mode, a node samples
its revision ten times per period, or per hour if that is shorter. In "revision" mode, it compacts every five minutes. A
node that has just started or become the leader first waits NEW_LEADER_WAIT_S (10 s), which shifts all later times.
"""

from __future__ import annotations

import pytest

from raftkv.server.errors import ConfigError
from raftkv.server.settings.retention import (
    HOUR_S,
    NEW_LEADER_WAIT_S,
    SAVED_SAMPLES_MAX,
    AutoCompaction,
    Mode,
    Retention,
    parse_retention,
)


@pytest.mark.parametrize(
    ("mode", "text", "expected"),
    [
        ("periodic", "", None),
        ("periodic", "0", 0),
        ("periodic", "0s", 0),
        ("periodic", "1", HOUR_S),
        ("periodic", "30m", 1800),
        ("periodic", "1h30m", 5400),
        ("periodic", "1.5h", 5400),
        ("periodic", "1500ms", 1.5),
        ("revision", "1000", 1000),
        ("revision", "0", 0),
    ],
)
def test_what_is_understood(mode: Mode, text: str, expected: float | None) -> None:
    assert parse_retention(mode, text) == (None if expected is None else Retention(mode, expected))


@pytest.mark.parametrize(
    ("mode", "text"),
    [
        ("periodic", "-1"),
        ("periodic", "1d"),
        ("periodic", "m"),
        ("periodic", "5 m"),
        ("periodic", "10ms"),
        ("revision", "1h"),
        ("revision", "-5"),
        ("revision", "9" * 19),
        ("periodic", "9" * 30),
        ("revision", "1e3"),
    ],
)
def test_what_is_not_understood(mode: Mode, text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_retention(mode, text)
    assert caught.value.field == "auto_compaction_retention"


def run(auto: AutoCompaction, seconds: float, *, step: float = 1.0, leads: bool = True) -> list[tuple[float, int]]:
    """Let time pass from 0, with a new revision each second. Returns the time and the revision of each compaction."""
    done = []
    now = 0.0
    while now <= seconds:
        revision = auto.due_revision(now, int(now) + 1, is_leader=leads)
        if revision is not None:
            done.append((now, revision))
            auto.record_compaction(now, revision)
        now += step
    return done


def test_a_short_period() -> None:
    """The leader compacts once per period, to the revision of one period ago."""
    auto = AutoCompaction(Retention("periodic", 600), 0.0)
    assert run(auto, 2000) == [(610, 1), (1210, 601), (1810, 1201)]


def test_a_long_period() -> None:
    """After the first period, the leader compacts every hour."""
    auto = AutoCompaction(Retention("periodic", 3 * HOUR_S), 0.0)
    done = run(auto, 5.5 * HOUR_S, step=10)
    assert done == [(hours * HOUR_S + NEW_LEADER_WAIT_S, int((hours - 3) * HOUR_S) + 1) for hours in (3, 4, 5)]


def test_revisions() -> None:
    """Every five minutes, the leader compacts all but the last 100 revisions."""
    auto = AutoCompaction(Retention("revision", 100), 0.0)
    assert run(auto, 950) == [(310, 211), (610, 511), (910, 811)]


def test_nothing_is_compacted_twice_nor_by_followers() -> None:
    """The revision stays at 50, and the node becomes the leader after 1000 s."""
    for retention in (Retention("periodic", 10), Retention("revision", 10)):
        auto = AutoCompaction(retention, 0.0)
        times = range(0, 3000, 1)
        found = [auto.due_revision(now, 50, is_leader=now > 1000) for now in times]
        first_at, revision = next((now, each) for now, each in zip(times, found, strict=True) if each)
        assert first_at > 1000
        auto.record_compaction(3000, revision)
        assert not any(auto.due_revision(now, 50, is_leader=True) for now in range(3000, 6000))


@pytest.mark.parametrize("run_s", [15, 200, 2_000, 9_000])
def test_runs_that_are_shorter_than_the_period_add_up(run_s: int) -> None:
    """A node that crashes every `run_s` still compacts within 1.5 periods, but never too early.

    The revision is the total number of seconds that the node has run, so a difference of revisions is an age.
    """
    period_s = 3 * HOUR_S
    saved = []
    revision = 0
    compactions = []
    while not compactions:
        assert revision < 1.5 * period_s
        # The clock of each process starts at an arbitrary time.
        began = 7.0 * revision % 1000
        auto = AutoCompaction(Retention("periodic", period_s), began, saved)
        for second in range(run_s):
            revision += 1
            if target := auto.due_revision(began + second, revision, is_leader=second > 0):
                compactions.append(revision - target)
            saved = auto.ages_to_save(began + second) or saved
    assert min(compactions) >= period_s


def test_revisions_are_compacted_by_a_node_that_restarts_every_minute() -> None:
    auto = AutoCompaction(Retention("revision", 100), 0.0)
    assert [now for now in range(60) if auto.due_revision(now, 500, is_leader=now > 0)] == [NEW_LEADER_WAIT_S]


def test_few_ages_are_saved_of_a_long_period() -> None:
    auto = AutoCompaction(Retention("periodic", 1000 * HOUR_S), 0.0)
    run(auto, 1500 * HOUR_S, step=360)
    assert 150 < len(auto.ages_to_save(1500 * HOUR_S)) <= SAVED_SAMPLES_MAX + 1


def test_one_that_failed_is_tried_again_soon() -> None:
    """The test never records a success, so the compaction is due again at each sample."""
    auto = AutoCompaction(Retention("periodic", 100), 0.0)
    found = [now for now in range(150) if auto.due_revision(now, now + 1, is_leader=True)]
    assert found == [100, 110, 120, 130, 140]


def test_what_may_go_when_room_is_needed() -> None:
    """`compactable(now, revision)` is the newest revision that the retention no longer protects, or 0."""
    auto = AutoCompaction(Retention("periodic", 100), 0.0)
    for now in range(95):
        auto.due_revision(now, now + 1, is_leader=True)
    assert auto.compactable(95, 96) == 0
    # The last sample that is 100 s old is that of second 20.
    assert auto.compactable(125, 126) == 21
    assert AutoCompaction(Retention("revision", 100), 0.0).compactable(0, 150) == 50
    # A retention of 0 keeps everything.
    assert AutoCompaction(Retention("revision", 0), 0.0).compactable(0, 150) == 0
    assert run(AutoCompaction(Retention("periodic", 0), 0.0), 9999) == []
