"""The limits on what callers keep for a long time: waiting calls, sessions and leases.

Each limit has a reserve for callers who hold little (`raftkv.rpc.shares`), so one user or address cannot lock out the
others. A *holder* is a user id, or an IP address if there is no user.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass

from raftkv.rpc.shares import Shares, allows
from raftkv.server.errors import TooManyRequests
from raftkv.server.tasks import Clock

RETRY_AFTER_S = 1.0
UNKNOWN_OUTCOME_S = 600.0
"""How long a request for a session counts if this node never learns its outcome."""


class CallPool:
    """Limits the number and the total request size of long-running calls. Errors name `<kind>_max` and so on."""

    def __init__(self, kind: str, calls_max: int, bytes_max: int = 1 << 62) -> None:
        self._kind = kind
        self.calls = Shares(calls_max)
        self.bytes = Shares(bytes_max)

    @contextlib.contextmanager
    def hold(self, holder: Hashable, size: int = 0) -> Iterator[None]:
        """Count a call for the duration of the block, or raise TooManyRequests."""
        if not self.calls.allows(holder):
            raise TooManyRequests(f"{self._kind}_max", RETRY_AFTER_S)
        if not self.bytes.allows(holder, size):
            raise TooManyRequests(f"{self._kind}_bytes_max", RETRY_AFTER_S)
        self.calls.add(holder)
        self.bytes.add(holder, size)
        try:
            yield
        finally:
            self.calls.add(holder, -1)
            self.bytes.add(holder, -size)


@dataclass(slots=True)
class Claim:
    """A session or a lease that a caller has asked this node for."""

    holder: Hashable
    id: int | None  # None until it is known
    pending_until: float  # until then it counts even if it does not exist


class ReplicatedPool:
    """Limits the sessions or the leases of the cluster, before a request for one is proposed.

    The state does not record addresses, so each node counts what callers have got through it since it started.
    """

    def __init__(self, limit_name: str, limit: int, existing: Callable[[], Mapping[int, object]], clock: Clock) -> None:
        self._clock = clock
        self._limit_name = limit_name
        self._existing = existing
        self._shares = Shares(limit)
        self._claims: deque[Claim] = deque()
        self._unknown_ids = 0  # claims that are not among the existing ones yet, or never will be

    def claim(self, holder: Hashable, id: int | None, pending_s: float, at_least_held: int = 0) -> Claim:
        """Count one more for `holder`, who is known to hold `at_least_held`, or raise TooManyRequests."""
        total = len(self._existing()) + self._unknown_ids + 1
        self._forget_ended(2 if total <= self._shares.limit else 32)
        if not allows(self._shares.limit, total, max(self._shares.held[holder], at_least_held) + 1):
            raise TooManyRequests(self._limit_name, RETRY_AFTER_S)
        claim = Claim(holder, id, self._clock() + pending_s)
        self._claims.append(claim)
        self._shares.add(holder)
        self._unknown_ids += id is None
        return claim

    def resolve(self, claim: Claim, id: int) -> None:
        """Record the id that a claim has got; 0 if it was refused."""
        self._unknown_ids -= claim.id is None
        claim.id = id
        claim.pending_until = 0.0

    def _forget_ended(self, count: int) -> None:
        """Look at the next few claims, in a circle."""
        existing = self._existing()
        now = self._clock()
        for _ in range(min(count, len(self._claims))):
            claim = self._claims.popleft()
            if claim.pending_until > now or claim.id in existing:
                self._claims.append(claim)
            else:
                self.resolve(claim, 0)
                self._shares.add(claim.holder, -1)
