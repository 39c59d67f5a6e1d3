"""The rule by which a cluster that starts from older data skips the revisions that its clients may have seen.

Nothing in the data says how far the lost cluster had come, or how often the same data was restored before. The cluster
therefore takes its revision from the wall clock, in microseconds. It makes far fewer than a million changes per second,
so its revision then stays behind the clock, and the next start from any data gets a higher one.

Such revisions stay below 2**53 until the year 2255, so JSON and floating-point numbers hold them exactly.
"""

from __future__ import annotations

_CLOCK_REVISION_MIN = 10**15
"""The time in microseconds in the year 2001. A revision this high has come from a clock."""


def raised_revision(revision: int, clock_us: int, bump: int) -> int:
    """Return the revision with which a cluster continues if its data ends at `revision`.

    Args:
        clock_us: the first leader's wall clock, in microseconds since 1970.
        bump: the least amount to add, which protects one start even if the clock is far behind.
    """
    # The last raise may be only seconds ago. The bump would then carry the revision past the clock, and the next
    # restore would repeat it. It is not needed either, because the clock has evidently advanced since that raise.
    if _CLOCK_REVISION_MIN <= revision < clock_us:
        return clock_us
    return max(revision + bump, clock_us)
