"""An answer is stored after its claim has expired, but never if another one may have come and gone."""

from __future__ import annotations

import asyncio

import pytest

from raftkv import LockLost, OutcomeUnknown, Put
from raftkv.recipes import Saga, Step, current_attempt, once


async def test_writes_are_not_repeated_after_their_unconfirmed_answer_has_expired(virtual, make):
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
    client, runs = make(), []

    async def step(attempt):
        runs.append(attempt.id)
        attempt.write(Put("effect"))
        await client.revoke_lease((await client.get(attempt.guard().key)).lease)
        await asyncio.sleep(20 if is_noticed else 0)

    state = await Saga(client, "s", [Step(step, name=name) for name in "ab"]).run(1)
    assert (state.status, len(runs), (await client.get("effect")).version) == ("completed", 2, 2)
