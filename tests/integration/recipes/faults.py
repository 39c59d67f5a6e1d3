"""Faults that the tests of recipes cause at a chosen moment. The clients and clusters are real."""

from __future__ import annotations

import asyncio
import contextlib
import os
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from raftkv import AsyncClient, Closed, OutcomeUnknown, TxnResult
from raftkv.client.txn import Branches
from raftkv.local import LocalCluster


def lose_answers(client: AsyncClient) -> None:
    """From now on, each transaction that writes is carried out, but its first answer is lost."""
    commit, seen = client.commit, set()

    async def lossy(branches: Branches, **options: Any) -> TxnResult:
        result = await commit(branches, **options)
        # The recipes wrap a transaction in a condition against late copies, which differs between attempts.
        is_wrapped = branches.when and all(
            each.field == "mod_revision" and each.operator == "<" for each in branches.when
        )
        if branches._writes() and (identity := branches.then[0] if is_wrapped else branches) not in seen:
            seen.add(identity)
            raise OutcomeUnknown("the answer was lost")
        return result

    client.commit = lossy


async def expire(client: AsyncClient, key: bytes) -> None:
    """End the lease that this key is bound to, as if it had run out."""
    item = await client.get(key)
    assert item is not None
    await client.revoke_lease(item.lease)


async def kill(cluster: LocalCluster, role: str) -> str:
    """Kill the "leader" or a "follower", and return its name."""
    leader = await asyncio.to_thread(cluster.wait_leader, timeout_s=30)
    name = leader if role == "leader" else next(each for each in cluster.names if each != leader)
    await asyncio.to_thread(cluster.kill, name)
    return name


async def expire_owners(client: AsyncClient) -> None:
    """Revoke the leases under which workers own their work in the client's namespace, without telling the workers."""
    leases = {item.lease for item in await client.range("", prefix=True) if b"/owners/" in item.key}
    assert leases
    for lease in leases:
        await client.revoke_lease(lease)


@contextlib.asynccontextmanager
async def running(coroutine: Coroutine[Any, Any, Any]) -> AsyncIterator[asyncio.Task[Any]]:
    """Run `coroutine` during the block, and cancel it then."""
    task = asyncio.create_task(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def is_closed_after_a_fork(call: Callable[[], object]) -> bool:
    """Whether `call` raises Closed in a forked child."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # this process has threads
        child = os.fork()
    if child == 0:
        try:
            call()
        except Closed:
            os._exit(0)
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code >= 0, f"the child died of signal {-code}"
    return code == 0
