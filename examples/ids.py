"""Two workers make ids without asking each other, and put a message and its reply in order.

This example uses the blocking client and recipes.
Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

from raftkv import Client
from raftkv.recipes.blocking import HybridClock, Ids

here, there = HybridClock(), HybridClock()
message = str(here.now())
reply = str(there.update(message))
assert message < reply
print(f"{message} is before {reply}")

with Client() as client, Ids(client, "examples/ids") as one, Ids(client, "examples/ids") as two:
    made = [ids.next() for _ in range(100_000) for ids in (one, two)]
    print(f"{made[-1]} is {two.parts(made[-1])}")
    assert len(set(made)) == len(made)
    print(f"{len(made)} ids of {len({one.worker, two.worker})} workers, all different")
