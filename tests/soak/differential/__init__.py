"""The same answers as etcd.

Random sequences of KV, transaction, lease, watch, compaction and auth requests, valid and invalid, go to a real raftkv
node and a real etcd. Every field, status code and message must be equal, except as `differences.py` says; each of its
rows quotes the manual. A failing sequence is shrunk and printed. A case is several sequences on one pair of servers.
Even seeds compare with etcd 3.4. Odd ones compare with 3.5, and raftkv then runs with --strict-auth.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence

from raftkv.local.supervisor import NODE_COMMAND
from tests.soak.differential.pair import Mismatch, Pair, running_pair
from tests.soak.differential.sequences import Step, play, random_steps

SEQUENCES = 30
SHRINK_ATTEMPTS = 150


def run(seed: int, seconds: float) -> Counter[str]:
    return compare(seed, SEQUENCES, kind=("etcd", "etcd-3.5")[seed % 2])


def compare(
    seed: int,
    sequences: int,
    command: Sequence[str] = NODE_COMMAND,
    shrink_attempts: int = SHRINK_ATTEMPTS,
    kind: str = "etcd",
) -> Counter[str]:
    """Play sequences on etcd and on the node that `command` starts."""
    choose = random.Random(seed)
    with running_pair(command, kind) as pair:
        for _ in range(sequences):
            steps = random_steps(choose)
            try:
                play(pair, steps)
            except Mismatch as mismatch:
                raise _shrink(pair, steps, mismatch, shrink_attempts) from None
            pair.covered["sequences"] += 1
            pair.reset()
        return pair.covered


def _shrink(pair: Pair, steps: list[Step], mismatch: Mismatch, attempts: int) -> Mismatch:
    """Drop ever smaller runs of steps, as long as the servers still disagree about the same method."""
    size = len(steps)
    while size := size // 2:
        for start in reversed(range(0, len(steps), size)):
            if (attempts := attempts - 1) < 0:
                return mismatch
            shorter = steps[:start] + steps[start + size :]
            try:
                pair.reset()
                play(pair, shorter)
            except Mismatch as smaller:
                if smaller.method == mismatch.method:
                    steps, mismatch = shorter, smaller
            except Exception as error:  # noqa: BLE001 - a server may have died; the mismatch matters more
                mismatch.add_note(f"Shrinking ended with {error!r}")
                return mismatch
    return mismatch
