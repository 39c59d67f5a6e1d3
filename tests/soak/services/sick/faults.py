"""The faults, what each may cost callers, and the plan that a seed draws from them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from random import Random

READ_PROBE_S = 4.0
"""A follower that hears its leader but is not heard learns that only from its read probe. An election may follow."""
LASTING = {
    "killed": 0.5,
    "silent": 1.0,
    "frozen": 1.0,
    "cut from clients": 1.0,
    "cut from peers": 1.5,
    "deaf": 1.5,
    "mute": READ_PROBE_S,
    "some links cut": READ_PROBE_S,
    "small MTU": READ_PROBE_S,
    "forgotten": 1.5,
    "lossy": 1.5,
    "full disk": 1.0,
    "stalled disk": 2.0,
    "slow disk": 10.0,
    "damaged": 1.0,
    "wiped": 1.0,
    "removed": 1.0,
}
"""The faults of a minority, which stay to the end, and the seconds in which each must be detected."""
PASSING = {
    "blip": 1.0,
    "freeze": 1.0,
    "restart": 1.5,
    "disk stall": 1.0,
    "disk shortage": 3.0,
    "all links cut": 2.0,
    "peers forgotten": 2.5,
    "clients forgotten": 2.0,
}
"""The faults that may hit the majority, in the twin too, and the seconds in which callers must recover after each."""
WEIGHTS = {"silent": 2, "frozen": 2, "some links cut": 3, "full disk": 4}
STREAM_S = 2.0
"""What `STREAMS` get on top. The SDK probes a connection after so much silence, if no response is due."""
STREAMS = ("watch", "waiter", "renewal")
CALLS = ("put", "get", "range", "new client")
EXCEPTIONS = {
    # Nobody leaves a node that loses a tenth of its packets. Here, each loss costs a full timeout of TCP.
    "lossy": dict.fromkeys((*CALLS, *STREAMS), 2.0),
    # A follower applies only what it has written, and watches stay with it. An event may wait for two syncs.
    "slow disk": {"watch": 1.3},
}
"""Where the rule does not hold: by fault and kind of call, the seconds that each wait may take."""
JUDGED_S = 3.0
"""How long a run goes on after everything should have been detected."""


@dataclass(frozen=True)
class Fault:
    kind: str
    at: float
    node: int
    """0 is the node that leads at first."""
    seconds: float = math.inf

    @property
    def is_lasting(self) -> bool:
        return self.kind in LASTING

    @property
    def settled_at(self) -> float:
        return self.at + (LASTING[self.kind] if self.is_lasting else self.seconds + PASSING[self.kind])


@dataclass(frozen=True)
class Plan:
    size: int
    faults: tuple[Fault, ...]

    @property
    def end(self) -> float:
        return max(fault.settled_at for fault in self.faults) + STREAM_S + JUDGED_S


def draw_plan(seed: int) -> Plan:
    """The plan does not depend on raftkv's code, so a seed keeps its faults from one commit to the next."""
    draw = Random(f"plan {seed}")
    size, at, faults = draw.choice((3, 3, 3, 5)), 2.0, []
    nodes = draw.sample(range(1, size), size - 1)
    nodes.insert(0 if draw.random() < 0.5 else draw.randrange(1, size), 0)
    sick, sound = nodes[: size // 2], nodes[size // 2 :]

    def lasting(node: int, at: float) -> Fault:
        return Fault(draw.choices(list(LASTING), [WEIGHTS.get(kind, 1) for kind in LASTING])[0], at, node)

    if draw.random() < 0.35:
        for node in draw.sample(range(1, size), draw.randint(1, size - 1)):
            faults.append(Fault("blip", at, node, draw.uniform(0.3, 0.8)))
            at = faults[-1].settled_at
    faults.append(lasting(sick[0], at := at + draw.random()))
    if draw.random() < 0.5:
        kind, at = draw.choice(list(PASSING)), at + draw.uniform(0.5, 4)
        faults.append(Fault(kind, at, draw.choice(sound), 0 if "forgotten" in kind else draw.uniform(0.3, 2.5)))
    if draw.random() < (0.7 if size == 5 else 0.25):
        faults.append(lasting(sick[-1], at + draw.uniform(0, 3)))
    elif faults[-1].seconds < math.inf and draw.random() < 0.3:  # the sick node dies while the majority is disturbed
        faults.append(Fault("killed", at + draw.uniform(0, faults[-1].seconds), sick[0]))
    return Plan(size, tuple(faults))
