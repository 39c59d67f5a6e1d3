"""Chooses the unsynced watches for which the next chunk of history is read. Each such choice is a *turn*.

A chunk begins at the next revision of one watch, and also serves every other watch whose next revision it contains.
Always starting at the oldest revision would gather all watches into one pass over the history, but would make watches
with short backlogs wait for those with long backlogs. So some turns start at other watches.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from raftkv.server.watch.history import THREAD_REVISIONS_MAX

if TYPE_CHECKING:
    from raftkv.server.watch.hub import Watcher

SHORT_BACKLOG_FRACTION = 1 / 8
"""Watches whose backlog is below this fraction of the longest backlog get their own pass over the history.

A larger fraction causes more reading.
"""


def watches_for_turn(turn: int, lagging: list[Watcher], revision: int, recent_count: int) -> list[Watcher]:
    """Choose the watches for the next chunk of history.

    The first watch in the result is the one at whose next revision the chunk begins. The others are the watches whose
    next revision the chunk may contain.

    Args:
        turn: the sequence number of this chunk, which selects the rule for the choice.
        lagging: the unsynced watches to choose from; at least one.
        revision: the current revision.
        recent_count: watches that are fewer than this many revisions behind have nearly caught up, and are served
            together.
    """
    if turn % 2:
        lagging = _with_shortest_backlogs(lagging, revision, recent_count)
    phase = turn // 2 % 4
    if phase == 1 and (quiet := [watch for watch in lagging if watch.is_quiet]):
        # Watches with few matching changes (`is_quiet`) advance much faster if they do not share a chunk of history
        # with busy watches, whose events would fill the chunk.
        first = min(quiet, key=attrgetter("next_revision"))
        lagging = [watch for watch in lagging if watch.is_quiet is not False]
    elif phase == 3:
        # Serve the watch that has waited longest, so that new watches that start at older revisions cannot starve it.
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
