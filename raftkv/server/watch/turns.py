"""Chooses the unsynced watches for which the next chunk of history is read.

A chunk begins at the next revision of one watch, and serves every watch that it reaches. Starting at the oldest
revision gathers all watches into one pass over the history. By itself, that would make short backlogs wait for long
ones, so some turns go to other watches.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from raftkv.server.watch.history import THREAD_REVISIONS_MAX

if TYPE_CHECKING:
    from raftkv.server.watch.hub import Watcher


def watches_for_turn(turn: int, lagging: list[Watcher], recent_revision: int) -> list[Watcher]:
    """Return the watch at which the chunk begins, followed by those that it may reach.

    Args:
        turn: counts the chunks.
        lagging: the candidates; at least one.
        recent_revision: a watch beyond this revision has nearly caught up. Such watches get every second turn.
    """
    if turn % 2:
        lagging = [watch for watch in lagging if watch.next_revision > recent_revision] or lagging
    phase = turn // 2 % 4
    if phase == 1 and (quiet := [watch for watch in lagging if watch.is_quiet]):
        # Quiet watches advance much faster without those whose events fill the chunks.
        first = min(quiet, key=attrgetter("next_revision"))
        lagging = [watch for watch in lagging if watch.is_quiet is not False]
    elif phase == 3:  # the watch that has waited longest, so that a stream of older ones cannot starve it
        first = min(lagging, key=lambda watch: (watch.last_turn, -watch.next_revision))
    else:
        first = min(lagging, key=attrgetter("next_revision"))
    begin, end = first.next_revision, first.next_revision + THREAD_REVISIONS_MAX
    return [first, *(watch for watch in lagging if begin <= watch.next_revision < end and watch is not first)]
