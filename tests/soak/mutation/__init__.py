"""Mutation testing: would the tests notice a slip in one line of the core or the SDK?

A seed picks one mutant in `raft`, `replica`, the state machine's guards, leases and sessions, or a function of
`storage` that syncs. From 500 on, it may also pick one in `client` or `rpc`. The quick unit tests of these two
packages judge those, except for the tests with the mark `real_time`. A mutant that makes a test hang counts as killed.

One of the quick tests that run its line must fail, or explained.toml must say why none can.
A survivor is a gap in the tests, not a fault in raftkv. Most survivors of the seeds 0 to 499 have been dealt with, but
a seed can pick another mutant when a line is added, changed or moved to another function.
"""

from __future__ import annotations

import json
from collections import Counter


def run(seed: int, seconds: float) -> Counter[str]:
    # Imported here, because every process of `trial` imports this package, and Cosmic Ray is slow to load.
    from tests.soak.finding import Gap
    from tests.soak.mutation import explained, judge, mutants

    mutant = mutants.pick(seed)
    key = explained.key_of(mutant)
    if key in explained.explanations():
        return Counter(["mutants", "explained survivors"])
    if judge.killer_of(mutant):
        return Counter(["mutants", "killed mutants"])
    entry = "".join(
        f"{name} = {json.dumps(value)}\n" for name, value in key._asdict().items() if name != "path" and value != 0
    )
    raise Gap(
        f"No test fails with this change to {mutant.path}:{mutant.line}:\n\n{mutant.diff}\n"
        "Add a test that does. If no behaviour changes, say why in tests/soak/mutation/explained.toml:\n\n"
        f'[["{mutant.path}"]]\n{entry}why = ""'
    )
