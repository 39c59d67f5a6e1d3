"""What becomes of a saga whose failing step does not say whether it is `external`.

Each saga first writes the key "reserved", which its compensation deletes, and then runs the step `charge`. `make()`
returns a new client of one real node, which starts empty and runs in virtual time.
"""

from __future__ import annotations

from raftkv import Delete, Key, Put
from raftkv.recipes import Saga, Step, StepRefused


async def reserve(step):
    step.write(Put("reserved"))


async def release(step):
    step.write(Delete("reserved"))


async def test_a_step_that_runs_out_of_attempts_waits_for_an_operator(virtual, make, caplog):
    refunds = []

    async def charge(step):
        raise TimeoutError("the bank did not answer")

    async def refund(step):
        refunds.append(step.action_id)

    client = make()
    orders = Saga(client, "orders", [Step(reserve, release), Step(charge, refund)])
    state = await orders.run("17")
    assert state.status == "stuck"
    assert state.step == "charge"
    assert await orders.stuck() == (state,)
    assert "`external` is not set: TimeoutError: the bank did not answer" in caplog.text
    # Nothing is undone before the operator has decided.
    assert await client.get("reserved")
    await orders.resolve("17", "compensate", note="the bank has no such charge")
    assert (await orders.run("17")).status == "compensated"
    assert not await client.get("reserved")
    assert refunds == []


async def test_a_refusal_is_compensated_even_after_a_failed_attempt(virtual, make):
    errors = [TimeoutError(), StepRefused("card declined")]

    async def charge(step):
        raise errors.pop(0)

    client = make()
    state = await Saga(client, "orders", [Step(reserve, release), Step(charge)]).run("17")
    assert state.status == "compensated"
    assert not await client.get("reserved")


async def test_a_failed_condition_does_not_make_an_earlier_attempts_effect_known(virtual, make):
    errors = [TimeoutError("the bank did not answer")]

    async def charge(step):
        if errors:
            raise errors.pop()
        step.require(Key("absent").version == 1)

    state = await Saga(make(), "orders", [Step(reserve, release), Step(charge, attempts=2)]).run("17")
    assert state.status == "stuck"


async def test_a_condition_that_never_holds_is_compensated(virtual, make):
    async def charge(step):
        step.require(Key("absent").version == 1)

    client = make()
    state = await Saga(client, "orders", [Step(reserve, release), Step(charge, attempts=1)]).run("17")
    assert state.status == "compensated"
    assert "required conditions failed 100 times" in state.error
    assert not await client.get("reserved")
