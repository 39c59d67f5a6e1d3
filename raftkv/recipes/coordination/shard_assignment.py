"""Decides which worker of a `ShardedTask` should own which shard.

Every worker computes the assignment for itself, from a state that may be a little old. Among workers with equal lists
of shards, the assignment stays the same while shards move to their assigned workers, so the workers agree without a
coordinator. As in Kafka's cooperative rebalancing, only the shards that move are stopped.

Workers of different versions run side by side. If they compute different assignments, a shard can stay without an
owner. Any change to the result of `assign` is therefore a change of the protocol.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import permutations


@dataclass
class _Group:
    """The workers that know the same list of shards, and the shards that are assigned to them together."""

    known: frozenset[str]
    workers: list[str] = field(default_factory=list)
    shards: set[str] = field(default_factory=set)

    @property
    def load(self) -> float:
        return len(self.shards) / len(self.workers)


def assign(lists: Mapping[str, frozenset[str]], owners: Mapping[str, str]) -> dict[str, str]:
    """Assign each shard that any worker knows to one worker, and return the workers by shard.

    Args:
        lists: the shards that each live worker knows.
        owners: the present worker of each shard, oldest ownership first. A worker that has too many shards gives up its
            newest ones.
    """
    groups: dict[frozenset[str], _Group] = {}
    for worker, known in sorted(lists.items()):
        groups.setdefault(known, _Group(known)).workers.append(worker)
    owned: dict[str, list[str]] = {worker: [] for worker in lists}
    for shard, worker in owners.items():
        if shard in lists.get(worker, ()):
            owned[worker].append(shard)
    _divide(list(groups.values()), owned)
    return {shard: worker for group in groups.values() for shard, worker in _spread(group, owned).items()}


def _divide(groups: list[_Group], owned: Mapping[str, list[str]]) -> None:
    """Assign each shard to one of the groups that know it, and balance the groups' shards per worker."""
    for group in groups:
        group.shards = {shard for worker in group.workers for shard in owned[worker]}
    ranks = {shard: rank for shards in owned.values() for rank, shard in enumerate(shards)}
    choices = Counter(shard for group in groups for shard in group.known if shard not in ranks)
    for shard in sorted(choices, key=lambda each: (choices[each], each)):
        min((group for group in groups if shard in group.known), key=lambda group: group.load).shards.add(shard)
    has_moved = True
    while has_moved:
        has_moved = False
        for giver, taker in permutations(groups, 2):
            if math.ceil(giver.load) - math.floor(taker.load) > 1 and (shards := giver.shards & taker.known):
                # Prefer to move a shard that has no owner, and otherwise a shard of the busiest worker.
                shard = max(shards, key=lambda each: (ranks.get(each, math.inf), each))
                giver.shards.remove(shard)
                taker.shards.add(shard)
                ranks.pop(shard, None)
                has_moved = True


def _spread(group: _Group, owned: Mapping[str, list[str]]) -> dict[str, str]:
    """Spread a group's shards evenly over its workers, with the fewest moves."""
    held = {worker: [shard for shard in owned[worker] if shard in group.shards] for worker in group.workers}
    share, extra = divmod(len(group.shards), len(group.workers))
    with_extra = sorted(group.workers, key=lambda worker: len(held[worker]) <= share)[:extra]
    quotas = {worker: share + (worker in with_extra) for worker in group.workers}
    kept = {shard: worker for worker, quota in quotas.items() for shard in held[worker][:quota]}
    takers = [worker for worker, quota in quotas.items() for _ in range(len(held[worker]), quota)]
    return kept | dict(zip(sorted(group.shards - kept.keys()), takers, strict=True))
