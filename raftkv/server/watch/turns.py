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

SHORT_BACKLOG_FRACTION = 1 / 8
"""A backlog this much shorter than another gets a pass of its own. A larger fraction causes more reading."""


def watches_for_turn(turn: int, lagging: list[Watcher], revision: int, recent_count: int) -> list[Watcher]:
    """Return the watch at which the chunk begins, followed by those that it may reach.

    Args:
        turn: counts the chunks.
        lagging: the candidates; at least one.
        revision: the current revision.
        recent_count: watches that are fewer revisions behind have nearly caught up, and stay together.
    """
    if turn % 2:
        lagging = _with_shortest_backlogs(lagging, revision, recent_count)
    phase = turn // 2 % 4
    if phase == 1 and (quiet := [watch for watch in lagging if watch.is_quiet]):
        # Quiet watches advance much faster without those whose events fill the chunks.
        first = min(quiet, key=attrgetter("next_revision"))
        lagging = [watch for watch in lagging if watch.is_quiet is not False]
    elif phase == 3:  # the watch that has waited longest, so that a stream of older ones cannot starve it
        first = min(lagging, key=lambda watch: (watch.last_turn, -watch.next_revision))
    else:
        first = min(lagging, key=attrgetter("next_revision"))
    begin = first.next_revision
    end = first.next_revision + THREAD_REVISIONS_MAX
    return [first, *(watch for watch in lagging if begin <= watch.next_revision < end and watch is not first)]


def _with_shortest_backlogs(watches: list[Watcher], revision: int, recent_count: int) -> list[Watcher]:
    while (longest := revision - min(watch.next_revision for watch in watches)) >= recent_count:
        limit = max(recent_count, longest * SHORT_BACKLOG_FRACTION)
        if not (shorter := [watch for watch in watches if revision - watch.next_revision < limit]):
            break
        watches = shorter
    return watches
