"""While its recommender is slow, a shop shows the best sellers, which any node can tell.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import time

from raftkv import Client
from raftkv.recipes import SafeMode

client = Client(consistency="read-your-writes")
mode = SafeMode("recommender", slow=0.1, bad_calls=3, healthy=0.3, probe_every=0.1)


def best_sellers(delay_s: float) -> str:
    found = client.range("examples/best-sellers", max_staleness=60)
    return f"{found.items[0].text} (at most {found.age:.1f} s old)"


@mode.fallback(best_sellers)
def recommend(delay_s: float) -> str:
    time.sleep(delay_s)
    return "just for you: oolong"


with client:
    client.put("examples/best-sellers", "tea, coffee")
    while not mode.active:
        print(recommend(0.15))
    while mode.active:  # the recommender is quick again, and the probes find that out
        print(recommend(0))
        time.sleep(0.05)
    print("back to normal,", recommend(0))
