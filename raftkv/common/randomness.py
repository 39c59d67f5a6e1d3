"""The source of jitter and of choices among equals.

The functions of `random` share one generator, which belongs to the application: drawing from it would make a seeded
program unrepeatable, and give equally seeded processes the same jitter.
"""

from __future__ import annotations

from random import SystemRandom
from typing import Final

RANDOM: Final = SystemRandom()
"""It has no state, so it is thread-safe and differs after a fork."""
