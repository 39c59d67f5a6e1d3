"""What the cluster has committed, as far as the rules for applications need it."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from raftkv import Guard, LockState
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.state_pb2 import LeaseExpire
from tests.soak.services.ledger import Ledger
from tests.support.virtual.loop import Scheduler
from tests.unit.state.model import Item

OUTPUT = "output/"
"""The prefix of the keys that workers write with a guard. Each key stands for one resource."""


@dataclass(slots=True)
class _Tenure:
    """The revisions of the first and the last write that one holder has made to a resource."""

    first: int
    last: int
    holders_max: int
    """How many may hold the resource together with this holder, who is included."""


def output_value(guards: Sequence[Guard], holders_max: int) -> str:
    """Return the value with which the holder of `guards` writes a key under `OUTPUT`. The first guard is the key's."""
    return json.dumps([holders_max, [(each.key.decode(), each.token) for each in guards]])


class ApplicationLedger(Ledger):
    """A ledger that also tells the leases of timers from those that a client must renew or revoke."""

    def __init__(self, scheduler: Scheduler, counts: Counter[str], on_expired: Callable[[int], None]) -> None:
        super().__init__(scheduler, counts)
        self._on_expired = on_expired
        self._timers: set[int] = set()

    def item(self, key: str) -> Item | None:
        return self.model.items.get(key.encode())

    def items(self, prefix: str) -> dict[str, Item]:
        """Return the keys under `prefix`, by the rest of their names."""
        start = prefix.encode()
        return {key[len(start) :].decode(): item for key, item in self.model.items.items() if key.startswith(start)}

    def lease_of(self, guard: Guard) -> int:
        """Return the lease under which the lock of `guard` was acquired."""
        return self.model.past[guard.token][guard.key].lease

    def was_held(self, guard: Guard, revision: int) -> bool:
        """Return whether the key of `guard` still existed at `revision`."""
        item = self.model.past[revision].get(guard.key)
        return item is not None and item.create_revision == guard.token

    def renewable_leases(self) -> list[int]:
        """Return the leases that exist, without the timers of delays and of records that are kept for a while."""
        return [lease for lease in self.model.leases if lease not in self._timers]

    def _on_executed(self, command: Any, *, has_written: bool) -> None:
        if isinstance(command, LeaseGrantRequest) and command.never_renewed:
            self._timers.add(command.ID)
        elif isinstance(command, LeaseExpire):
            for lease in command.ids:
                if lease not in self._timers and self.expired_at.get(lease) == self._scheduler.now:
                    self._on_expired(lease)

    def _check_holders(self) -> None:
        """Require that no process believes in a lock, permit or leadership whose key the cluster has deleted."""
        for holder in [each for each in self.holders if each.key not in self.model.items]:
            self.holders.remove(holder)
            state = holder.state()
            assert state in (LockState.IDLE, LockState.LOST), f"safety: {holder.key!r} is gone, but still {state}"

    def check_output(self) -> None:
        """Require that no former holder writes, and that writes interleave only as far as their holders may share."""
        tenures: dict[bytes, dict[int, _Tenure]] = defaultdict(dict)
        for revision, _, key, item in self.model.events:
            if item is not None and key.startswith(OUTPUT.encode()):
                holders_max, pairs = json.loads(item.value)
                guards = [Guard(holder.encode(), token) for holder, token in pairs]
                stale = [each.key for each in guards if not self.was_held(each, revision)]
                assert not stale, f"safety: {key!r} was written at revision {revision} by the former holder {stale}"
                token = guards[0].token
                newest = max(tenures[key], default=0)
                assert holders_max > 1 or token >= newest, f"safety: {key!r} got the token {token} after {newest}"
                tenures[key].setdefault(token, _Tenure(revision, revision, holders_max)).last = revision
                self._counts["guarded writes"] += 1
        for key, by_token in tenures.items():
            for start in [each.first for each in by_token.values()]:
                present = {token: each for token, each in by_token.items() if each.first <= start <= each.last}
                allowed = min(each.holders_max for each in present.values())
                assert len(present) <= allowed, f"safety: at revision {start}, the tokens {[*present]} all held {key!r}"
