"""Tells from revisions whether the cluster was restored, and when. This module does no I/O, and reads no clock.

A restore, a recovery or a start from file copies may lose the record that a job has run. An at-most-once job therefore
must not start a time that had come before. Each of these events raises the revision to the time in microseconds (see
docs/operate/recovery.md), after which it grows by only one for each write. So the revision, read as a time, is the time
of the last restore, plus a second for each million writes since.

The restores of etcd and of raftkv before 0.12.0 leave no time in the revision, and are not noticed.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from raftkv.recipes.coordination.timetables import UNIX_EPOCH

REASON: Final = "the cluster was restored after that time, so it may have run already"
# The time in microseconds in the year 2001. No cluster reaches this revision by writes.
CLOCK_REVISION_MIN: Final = 10**15
# A restore raises the revision by the microseconds since the previous restore, which are more than this.
LEAP_MIN: Final = 1_000_000
# A restore that finds the revision ahead of its clock raises it by at least this much.
BUMP_MIN: Final = 100_000_000
CLOCKS_APART_MAX: Final = timedelta(seconds=60)
_MICROSECOND: Final = timedelta(microseconds=1)


def restore_time(mod_revision: int, revision: int, seen_at: datetime) -> datetime | None:
    """Return the time of the last restore if it may have set a key back, and otherwise None.

    The result is never later than `seen_at`. After a million writes, a key that is newer than the last restore gets
    that restore's time too. This does no harm, because the times that the key still owes are later.

    Args:
        mod_revision: the revision of the key's last write.
        revision: a revision of the cluster at which the key was read.
        seen_at: a time at which the last restore had certainly happened.
    """
    if revision < CLOCK_REVISION_MIN:
        return None
    seen_us = (seen_at - UNIX_EPOCH) // _MICROSECOND
    # A wrong clock or `--bump-revision` can carry the revision years into the future, where it says nothing about the
    # time. Only a leap that writes can hardly explain then counts, or a busy cluster would always look just restored.
    is_ahead = revision > seen_us + CLOCKS_APART_MAX // _MICROSECOND
    if revision - mod_revision < (BUMP_MIN if is_ahead else LEAP_MIN):
        return None
    return UNIX_EPOCH + min(revision, seen_us) * _MICROSECOND
