"""Compares all that stopped members hold: keys and their history, leases, sessions, users, quotas and members."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path

from raftkv.local import AsyncLocalCluster
from raftkv.state.machine import StateMachine
from raftkv.storage.state_store import StateStore
from tests.support.waiting import eventually

ATTEMPTS = 20
RECORDS_SHOWN, BYTES_SHOWN = 5, 80


@contextlib.contextmanager
def opened(data: Path) -> Iterator[StateStore]:
    """The state in a stopped node's data directory."""
    (state,) = (path for path in data.glob("state-*") if not path.suffix)
    with contextlib.closing(StateStore.open(state, create=False)) as store:
        yield store


def applied_index(data: Path) -> int:
    with opened(data) as store:
        return StateMachine(store).applied_index


async def stop_at_one_index(
    cluster: AsyncLocalCluster, names: Sequence[str], wait_whole: Callable[[], Awaitable[None]]
) -> dict[str, Path]:
    """Stop the members when they have applied the same entries, and return their data directories."""

    async def is_level() -> bool:
        statuses = [await cluster._probe(name).status(2.0) for name in names]
        return all(statuses) and len({each.raftAppliedIndex for each in statuses if each}) == 1

    directories = {name: cluster.layout.data(name) for name in names}
    for _ in range(ATTEMPTS):  # a lease or a session may expire at the last moment
        await wait_whole()
        await eventually(is_level, "one applied index", timeout_s=120)
        await cluster.kill(",".join(names))  # after SIGTERM, a leader would hand over, which adds an entry
        indexes = {name: applied_index(data) for name, data in directories.items()}
        if len(set(indexes.values())) == 1:
            return directories
        await cluster.restart(",".join(names), wait=False)
    raise AssertionError(f"the members never stopped at one index: {indexes}")


def compare(directories: Mapping[str, Path]) -> int:
    """Fail unless the states are equal. Return the number of records in each."""
    records = {}
    for name, data in directories.items():
        with opened(data) as store:
            records[name] = set(StateMachine(store).dump())
    common = set.intersection(*records.values())
    odd = sorted(set.union(*records.values()) - common)
    lines = [
        f"{record[:BYTES_SHOWN]!r} is only on {', '.join(name for name in records if record in records[name])}"
        for record in odd[:RECORDS_SHOWN]
    ]
    assert not odd, f"the stored data differs in {len(odd)} records:\n" + "\n".join(lines)
    return len(common)
