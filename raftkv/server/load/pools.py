"""The limits on resources that callers hold for a long time: waiting calls, sessions and leases.

Each limit has a reserve for callers who hold only a small share (see `raftkv.rpc.shares`), so one user or address
cannot lock out the others. A *holder* is a user id, or an IP address if there is no user.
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
"""The time for which a request to open a session counts against the limit if this node never learns its outcome."""


class CallPool:
    """Limits the number and the total request size of long-running calls.

    In errors, the two limits are named `<kind>_max` and `<kind>_bytes_max`.
    """

    def __init__(self, kind: str, calls_max: int, bytes_max: int = 1 << 62) -> None:
        self._kind = kind
        self.calls = Shares(calls_max)
        self.bytes = Shares(bytes_max)

    @contextlib.contextmanager
    def hold(self, holder: Hashable, size: int = 0) -> Iterator[None]:
        """Count a call for `holder` during the `with` block. Raise `TooManyRequests` if a limit is reached."""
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
    """A session or lease that a caller has requested through this node. It counts against the caller's share."""

    holder: Hashable
    id: int | None
    """The id of the session or lease, or None until the id is known."""
    pending_until: float
    """Until this time, the requested session or lease counts against the limit even if the state lacks it."""


class ReplicatedPool:
    """Limits the number of sessions or of leases in the cluster. The limit is checked before a request is proposed.

    The replicated state does not record clients' addresses. So each node counts, per caller, only the sessions or
    leases that were requested through this node since it started.
    """

    def __init__(self, limit_name: str, limit: int, existing: Callable[[], Mapping[int, object]], clock: Clock) -> None:
        self._clock = clock
        self._limit_name = limit_name
        self._existing = existing
        self._shares = Shares(limit)
        self._claims: deque[Claim] = deque()
        # The number of requested sessions whose id is still unknown. They are not in `existing` yet, and may never be.
        self._unknown_ids = 0

    def claim(self, holder: Hashable, id: int | None, pending_s: float, at_least_held: int = 0) -> Claim:
        """Count one more session or lease for `holder`, and return its `Claim`.

        Args:
            id: the id of the session or lease, or None if it is not known yet.
            pending_s: how long the claim counts even if its session or lease does not exist.
            at_least_held: how many `holder` is known to hold already, in case this node has counted fewer.
        Raises:
            TooManyRequests: the limit is reached.
        """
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
        """Record the id of the session or lease that was created for `claim`, or 0 if none was created."""
        self._unknown_ids -= claim.id is None
        claim.id = id
        claim.pending_until = 0.0

    def _forget_ended(self, count: int) -> None:
        """Check the next `count` recorded sessions or leases, round-robin, and stop counting those that have ended."""
        existing = self._existing()
        now = self._clock()
        for _ in range(min(count, len(self._claims))):
            claim = self._claims.popleft()
            if claim.pending_until > now or claim.id in existing:
                self._claims.append(claim)
            else:
                self.resolve(claim, 0)
                self._shares.add(claim.holder, -1)
