"""What the parts `services` and `applications` share: nodes that a ledger checks, and the report of a failed seed."""

from __future__ import annotations

from collections import Counter
from typing import Any

from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from tests.simulator.run import SeedFailed
from tests.soak.services.ledger import Ledger
from tests.soak.services.node import CheckedMember
from tests.support.virtual.cluster import Cluster

EVENTS_SHOWN = 60


class CheckedCluster(Cluster):
    member_class = CheckedMember
    slice_s = 0.002
    """The longest that one step of a sliced batch takes."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.seed = seed
        self.counts = Counter({"simulator seeds": 1})
        self.network.delay_s = self.random.choice((0.001, 0.005, 0.02))
        self.ledger = self.new_ledger()
        # The report of a failure shows these choices of the seed.
        self.settings: dict[str, Any] = {}

    def new_ledger(self) -> Ledger:
        return Ledger(self.scheduler, self.counts)

    def events(self, count: int = 0) -> list[str]:
        """Return the last events, or all."""
        return [f"{time:8.4f} {' '.join(map(_show, what))}" for time, *what in self.scheduler.trace[-count:]]

    def failure(self, error: Exception) -> SeedFailed:
        """Return the report of a run that has ended with `error`."""
        problem = f"seed {self.seed}: {type(error).__name__}: {' '.join(str(error).split())}"
        return SeedFailed("\n".join((problem, str(self.settings), *self.events(EVENTS_SHOWN), problem)))


def _show(value: object) -> str:
    if isinstance(value, Message):
        return f"{type(value).__name__}({MessageToString(value, as_one_line=True)})"
    return getattr(value, "name", None) or str(value)
