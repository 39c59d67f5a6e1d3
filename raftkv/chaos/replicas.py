"""The last check of a chaos run: all members must hold the same keys and key history.

The check also fails if a replica was found to differ during the run. It is needed because the clients read only a few
keys, so their recorded operations do not show every difference between replicas.

The compared hashes do not cover leases, sessions and users. Learners are compared too, and a member that is not among
the endpoints is asked at the address that it advertises. A member that is down, lags for 30 s or rejects the request is
left out, and the run's timeline says why. In a local cluster, a log line with one of the `DAMAGE_EVENTS` is a violation
too.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from raftkv.chaos.observer import POLL_S
from raftkv.client import AsyncClient, Compacted, FutureRevision, HashKV, RaftkvError, Unavailable
from raftkv.local.log_events import NodeLogEvent
from raftkv.testing.checkers import CheckResult, Violation

PATIENCE_S = 30.0
"""How long a member may take to answer, and to catch up with a revision or a compaction."""
STATUS_TIMEOUT_S = 5.0
# This timeout is long because a member reads all its stored keys to compute the hash.
HASH_TIMEOUT_S = 600.0
DAMAGE_EVENTS = ("replica_differs", "replica_damaged", "replicas_disagree")
"""The events that a node logs when it finds that a replica's data is wrong.

The check looks for these events because a repair may follow, after which the hashes agree again.
"""


class _Round(NamedTuple):
    """The result of asking every member for its hash at `revision`. Hashes and errors are keyed by member name."""

    revision: int
    hashes: dict[str, HashKV]
    errors: dict[str, RaftkvError]


def logged_damage(events: Iterable[NodeLogEvent]) -> list[str]:
    """Return one message for each node and each of the `DAMAGE_EVENTS` that the node has logged."""
    found = (f"{event.node} logged {event.name}" for event in events if event.name in DAMAGE_EVENTS)
    return list(dict.fromkeys(found))


async def compare_replicas(
    control_client: AsyncClient, members: Mapping[str, AsyncClient], note: Callable[[str], object]
) -> CheckResult:
    """Compare the members' HashKV at one revision. Other programs may write and compact meanwhile.

    Args:
        members: for each member's name, a client whose only endpoint is that member.
        note: called with a message for each member that was left out. Being left out is not a violation.
    """
    try:
        revision, hashes, errors = await _hash_at_one_revision(control_client, members)
    except RaftkvError as error:
        note(f"the members were not compared: {error}")
        return _result(0, [])
    problems = []
    for name, failure in errors.items():
        others = [members[other] for other in hashes]
        if isinstance(failure, FutureRevision) and await _lacks_revision(members[name], revision, others):
            problems.append(f"{name} has applied the same entries as the others, but lacks revision {revision}")
        else:
            note(f"{name} was not compared: {failure}")
    # A hash does not cover the compacted history, so compare only members that have the same compact revision.
    groups: dict[int, dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name, found in sorted(hashes.items()):
        groups[found.compact_revision][found.hash].append(name)
    compared = len(problems)
    for compact_revision, names_by_hash in groups.items():
        names = [name for names in names_by_hash.values() for name in names]
        if len(names) > 1:
            compared += len(names)
        elif len(groups) > 1:
            note(f"{names[0]} was not compared: no other member has the compact revision {compact_revision}")
        if len(names_by_hash) > 1:
            listed = "; ".join(f"{value} on {', '.join(names)}" for value, names in names_by_hash.items())
            problems.append(f"the stored data differs at revision {revision}: HashKV is {listed}")
    return _result(compared, problems)


def _result(compared: int, problems: Iterable[str]) -> CheckResult:
    return CheckResult("identical replicas", compared, "members", tuple(map(Violation, problems)))


async def _hash_at_one_revision(control_client: AsyncClient, members: Mapping[str, AsyncClient]) -> _Round:
    """Ask every member for its hash at the latest revision.

    If a compaction makes the hashes incomparable, start again with a new revision, for up to `PATIENCE_S`.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + PATIENCE_S
    while True:
        revision = (await control_client.range("begun", timeout=PATIENCE_S)).revision
        answers = await asyncio.gather(*(_hash_of(client, revision, deadline) for client in members.values()))
        named = list(zip(members, answers, strict=True))
        hashes = {name: answer for name, answer in named if isinstance(answer, HashKV)}
        errors = {name: answer for name, answer in named if isinstance(answer, RaftkvError)}
        is_overtaken = any(isinstance(error, Compacted) for error in errors.values())
        is_settled = not is_overtaken and len({each.compact_revision for each in hashes.values()}) <= 1
        if is_settled or clock() >= deadline:
            return _Round(revision, hashes, errors)
        await asyncio.sleep(POLL_S)


async def _hash_of(client: AsyncClient, revision: int, deadline: float) -> HashKV | RaftkvError:
    while True:
        # Ask for the status first, so that a member that is down or frozen is detected within `STATUS_TIMEOUT_S`, and
        # not after the much longer `HASH_TIMEOUT_S`.
        (report,) = await client.cluster.status(timeout=STATUS_TIMEOUT_S)
        try:
            if report.status is None:
                raise Unavailable(report.error)
            return (await client.maintenance.hash_kv(revision, timeout=HASH_TIMEOUT_S))[0]
        except (FutureRevision, Unavailable) as error:
            if asyncio.get_running_loop().time() >= deadline:
                return error
        except RaftkvError as error:
            # This error is not retried. It occurs, for example, if the user is not root, or if the member is an etcd
            # learner.
            return error
        await asyncio.sleep(POLL_S)


async def _lacks_revision(client: AsyncClient, revision: int, others: Iterable[AsyncClient]) -> bool:
    """Return whether the member behind `client` lacks `revision` although it is not lagging.

    `others` are the members that have the revision. The member is not lagging if it has applied at least as many log
    entries as one of them.
    """
    *theirs, own = [(await each.cluster.status(timeout=STATUS_TIMEOUT_S))[0].status for each in (*others, client)]
    if own is None or own.revision >= revision:
        return False
    return any(each is not None and each.raft_applied_index <= own.raft_applied_index for each in theirs)
