"""Followers hear of a commit at once after a pause, and not while one write follows another.

A *commit notice* is an extra message with the new commit index. `CommitNotices` sends one after a write that follows a
pause of PAUSE_S (10 ms), and otherwise only once the writes pause. `LocalReaders` reports whether a follower has
readers or watches, and therefore wants a notice of every commit.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.server.peers.commit_notices import PAUSE_S, READER_IDLE_S, CommitNotices, LocalReaders


class Loop:
    """An event loop whose clock the test moves."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.wake_ups = 0
        self._numbers = itertools.count()
        self._calls: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []

    def time(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[..., object], *args: Any) -> None:
        self.call_later(0.0, callback, *args)

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any) -> SimpleNamespace:
        call = (self.now + delay, next(self._numbers), callback, args)
        bisect.insort(self._calls, call)
        return SimpleNamespace(cancel=lambda: self._calls.remove(call))

    def run(self, seconds: float = 0.0) -> None:
        end = self.now + seconds
        while self._calls and self._calls[0][0] <= end:
            self.now, _, callback, args = self._calls.pop(0)
            self.wake_ups += 1
            callback(*args)
        self.now = end


class Leader:
    """The real `CommitNotices` of a fake leader. `notified_at` holds the time of each notice."""

    def __init__(self) -> None:
        self.loop = Loop()
        self.under_way = 0
        self.notified_at: list[float] = []
        self.notices = CommitNotices(
            self.loop,  # type: ignore[arg-type]  # it has all that is used
            lambda: not self.under_way,
            lambda: self.notified_at.append(self.loop.now),
        )

    def write(self, seconds: float = 0.001) -> float:
        """Make one write; returns when it was committed."""
        self.under_way += 1
        self.notices.appended()
        self.loop.run(seconds)
        self.under_way -= 1
        self.notices.committed()
        return self.loop.now


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_after_a_pause_the_followers_are_notified_as_soon_as_the_answer_has_left(leader: Leader) -> None:
    for _ in range(3):
        committed = leader.write(seconds=0.02)
        # The notice waits for later iterations of the loop, so that the client's answer leaves first.
        assert leader.notified_at[-1:] != [committed]
        leader.loop.run()
        assert leader.notified_at[-1] == committed
        leader.loop.run(0.05)
    assert len(leader.notified_at) == 3


@pytest.mark.parametrize("seconds", [0.0005, 0.008])
def test_while_one_write_follows_another_only_the_last_is_notified(leader: Leader, seconds: float) -> None:
    """This also holds for slow writes: what matters is how soon the next one comes."""
    leader.write(seconds)
    leader.loop.run()
    assert len(leader.notified_at) == 1
    wake_ups = leader.loop.wake_ups
    for _ in range(50):
        # The gap grows with the writes, because on a busy machine the client is slow too.
        leader.loop.run(max(0.0005, seconds / 2))
        committed = leader.write(seconds)
    assert len(leader.notified_at) == 1
    # The series has not even run a timer.
    assert leader.loop.wake_ups == wake_ups
    leader.loop.run(0.1)
    assert len(leader.notified_at) == 2
    assert leader.notified_at[-1] == pytest.approx(committed + PAUSE_S, abs=PAUSE_S / 2)


def test_interest_begins_with_a_read_and_fades() -> None:
    """The follower wants notices until READER_IDLE_S after its last read or watch. `said` records each change."""
    loop = Loop()
    said: list[bool] = []
    readers = LocalReaders(loop, said.append)  # type: ignore[arg-type]
    readers.deactivate_if_idle()
    for _ in range(5):
        readers.on_read()
        loop.run(READER_IDLE_S / 2)
        readers.deactivate_if_idle()
    assert said == [True]
    loop.run(READER_IDLE_S)
    readers.deactivate_if_idle()
    assert said == [True, False]
    readers.set_watched(True)
    loop.run(10 * READER_IDLE_S)
    readers.deactivate_if_idle()
    assert said == [True, False, True]
    readers.set_watched(False)
    # The interest outlasts the watch for a while, because the client may watch again.
    readers.deactivate_if_idle()
    assert said == [True, False, True]
    loop.run(2 * READER_IDLE_S)
    readers.deactivate_if_idle()
    assert said == [True, False, True, False]


def test_a_little_work_between_two_writes_is_no_pause(leader: Leader) -> None:
    """With gaps of 4 ms, only the first write and the end of the series cause a notice."""
    for _ in range(20):
        leader.write()
        leader.loop.run(0.004)
    assert len(leader.notified_at) == 1
    leader.loop.run(0.1)
    assert len(leader.notified_at) == 2
