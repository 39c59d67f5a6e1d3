"""`once` and sagas store a result after its claim has expired, but never if another result may have come and gone.

A worker *claims* an ID with a key under a lease. It stores the function's answer and its buffered writes in one
transaction, which is a call of `client.commit`. The answer expires after `keep` seconds. Each function here writes the
key "effect", whose version therefore counts how often the writes were applied. `make()` returns a new client of one
real node, which starts empty and runs in virtual time.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv import LockLost, OutcomeUnknown, Put
from raftkv.recipes import Saga, Step, current_attempt, once


async def test_writes_are_not_repeated_after_their_unconfirmed_answer_has_expired(virtual, make):
    """The transaction succeeds, but its response is lost, and the answer expires before the worker can retry.

    The worker can no longer tell whether it has stored the answer, so it must raise instead of writing again.
    """
    client = make()
    commit = client.commit

    async def lose_the_response(*arguments, **options):
        client.commit = commit
        await commit(*arguments, **options)
        await asyncio.sleep(5)
        raise OutcomeUnknown("no response")

    @once(client, key="id", name="n", keep=3)
    async def work(id):
        current_attempt().write(Put("effect"))
        client.commit = lose_the_response

    with pytest.raises((LockLost, OutcomeUnknown)):
        await work("a")
    assert (await client.get("effect")).version == 1


@pytest.mark.parametrize("pause_s", [0, 60])
async def test_a_slow_commit_does_not_follow_a_successors_expired_answer(virtual, make, pause_s):
    """While the transaction is delayed, the claim expires and a successor runs the same ID.

    The delayed transaction is refused, even if the successor's answer, which is kept for 30 s, has expired by then.
    """
    client = make()
    commit = client.commit

    async def let_a_successor_run(*arguments, **options):
        client.commit = commit
        await client.revoke_lease((await client.get("n/.once/owners/a")).lease)
        await once(client, key="id", name="n", keep=30, ttl=20)(write)("a")
        await asyncio.sleep(pause_s)
        return await commit(*arguments, **options)

    async def write(id):
        current_attempt().write(Put("effect"))

    @once(client, key="id", name="n", keep=30)
    async def work(id):
        await write(id)
        client.commit = let_a_successor_run

    with pytest.raises(LockLost):
        await work("a")
    assert (await client.get("effect")).version == 1


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_finished_steps_are_stored_once_although_their_claims_have_expired(virtual, make, is_noticed):
    """Both steps revoke their own claim, and no other worker takes over. Each still runs and writes exactly once.

    With `is_noticed`, the step lasts until the worker has learned of the loss.
    """
    client = make()
    runs = []

    async def step(attempt):
        runs.append(attempt.id)
        attempt.write(Put("effect"))
        await client.revoke_lease((await client.get(attempt.guard().key)).lease)
        await asyncio.sleep(20 if is_noticed else 0)

    state = await Saga(client, "s", [Step(step, name=name) for name in "ab"]).run(1)
    assert state.status == "completed"
    assert len(runs) == 2
    assert (await client.get("effect")).version == 2
