"""The random generator that raftkv uses for jitter and for choosing among equally good options.

The functions of `random` share one generator, which belongs to the application. Drawing from that generator would make
a seeded program unrepeatable, and would give equally seeded processes the same jitter.
"""

from __future__ import annotations

from random import SystemRandom
from typing import Final

RANDOM: Final = SystemRandom()
"""This generator has no state, so it is thread-safe, and a forked process does not repeat its parent's numbers."""
