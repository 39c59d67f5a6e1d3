"""`Saga`: what is done and undone after each kind of failure, takeovers, and the list of stuck sagas.

A step's buffered writes are committed only if the step succeeds. After a failure, the completed steps are compensated
in reverse order. An `external` step may have had an effect although it raised, so it is compensated too, unless it
raised StepRefused. A saga is *stuck* if it needs a person.

The tests run on three real raftkv nodes, and again on real etcd. `client` and `other` are two asyncio clients that
share a fresh, empty namespace. `expire_owners` revokes the leases under which workers own their work, without telling
the workers. After `lose_answers(client)`, each transaction that writes is executed, but raises OutcomeUnknown the first
time. `running(coroutine)` runs the coroutine during a block, and cancels it at the end.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftkv import AsyncClient, Client, ConditionFailed, ConfigError, DeadlineExceeded, Key, Put
from raftkv.recipes import NeedsPerson, Saga, Step, StepAttempt, StepRefused, TimeIsUp, blocking, deadline, time_left
from raftkv.recipes.workflows.saga.execution import TAKEOVERS_MAX
from tests.integration.recipes.faults import expire_owners, lose_answers, running

pytestmark = pytest.mark.integration


class Script:
    """The steps a, b and c, with the compensations A, B and C, each of which has two attempts.

    `faults` gives a function the errors that its first calls raise, or the events for which they wait. A function
    writes its name to a key, and returns its name followed by the names of the steps that have results.
    """

    def __init__(self, **faults: list[Exception | asyncio.Event]) -> None:
        self.faults = faults
        self.calls: list[tuple[str, str]] = []
        self.waiting: asyncio.Queue[str] = asyncio.Queue()

    def function(self, name: str) -> Any:
        async def call(step: StepAttempt) -> str:
            self.calls.append((name, step.id))
            step.write(Put(f"effect/{step.saga_id}/{name}", name))
            if self.faults.get(name):
                if isinstance(fault := self.faults[name].pop(0), Exception):
                    raise fault
                self.waiting.put_nowait(name)
                await fault.wait()
            return name + "".join(step.results)

        return call

    def saga(self, client: AsyncClient, names: str = "abc", *, external: bool = False, undo: bool = True) -> Saga:
        options = {"attempts": 2, "pause": 0.001, "external": external}
        steps = [Step(self.function(n), self.function(n.upper()) if undo else None, name=n, **options) for n in names]
        return Saga(client, "s", steps)


async def effects(client: AsyncClient) -> str:
    """Return the names of the committed functions in their order, each as often as it was committed."""
    return "".join(item.text * item.version for item in await client.range("effect/", prefix=True, sort="create"))


@pytest.mark.parametrize(
    ("faults", "options", "status", "committed"),
    [
        ({"b": [OSError()]}, {}, "completed", "abc"),
        ({"a": [StepRefused()]}, {}, "compensated", ""),
        ({"c": [StepRefused()], "B": [OSError()]}, {"external": True}, "compensated", "abBA"),
        ({"c": [OSError()] * 2}, {}, "compensated", "abBA"),
        ({"c": [OSError()] * 2}, {"undo": False}, "compensated", "ab"),
        ({"c": [OSError()] * 2}, {"external": True}, "compensated", "abCBA"),
        ({"c": [OSError()] * 2}, {"external": True, "undo": False}, "stuck", "ab"),
        ({"c": [StepRefused()], "A": [OSError()] * 2}, {}, "stuck", "abB"),
    ],
)
async def test_what_follows_a_failure(
    client: AsyncClient, faults: Any, options: Any, status: str, committed: str
) -> None:
    """A saga with these `faults` and `options` ends with `status`, and has committed the functions in `committed`."""
    saga = Script(**{name: list(each) for name, each in faults.items()}).saga(client, **options)
    state = await saga.run("x/ü", {"n": 1})
    assert state == await saga.run("x/ü") == await saga.state("x/ü") == await saga.wait("x/ü")
    assert state.status == status
    assert state.data == {"n": 1}
    assert await effects(client) == committed
    assert await saga.stuck() == ((state,) if status == "stuck" else ())
    assert not await client.range("s/.saga/work/open/", prefix=True)


@pytest.mark.parametrize("where", ["b", "B"])
async def test_another_worker_carries_on_and_the_first_ones_writes_are_refused(
    client: AsyncClient, other: AsyncClient, where: str
) -> None:
    """The first worker hangs in step b or in its compensation, and loses its lease. Another one finishes the saga."""
    go = asyncio.Event()
    script = Script(c=[StepRefused("no")], **{where: [go]})
    first = asyncio.create_task(script.saga(client).run(1))
    await script.waiting.get()
    async with running(script.saga(other).work()):
        await expire_owners(other)
        state = await Saga(other, "s").wait(1)
    go.set()
    assert await first == state
    assert await effects(client) == "abBA"
    assert state.error == "no"
    assert state.results == {"a": "a", "b": "ba"}
    assert [entry.step for entry in state.history if entry.event == "resumed"] == ["b"]
    # a, b, c, B and A were called, each with an action ID of its own. The repeated function kept its ID.
    assert len(script.calls) == 6
    assert len(set(script.calls)) == 5
    assert len({id for _, id in script.calls}) == 5


async def test_lost_answers_repeat_nothing(client: AsyncClient) -> None:
    lose_answers(client)
    saga = (script := Script()).saga(client, "a")
    assert [await saga.start(1), await saga.start(1)] == [True, False]
    assert (await saga.run(1)).status == "completed"
    assert await effects(client) == "a"
    assert len(script.calls) == 1


@pytest.mark.parametrize(("decision", "committed"), [("retry", "abc"), ("done", "ac"), ("compensate", "aA")])
async def test_a_person_decides(client: AsyncClient, decision: Any, committed: str) -> None:
    script, desk = Script(b=[NeedsPerson("fraud?")]), Saga(client, "s")
    async with running(script.saga(client).work()):
        await script.saga(client).run(1)
        (state,) = await desk.stuck()
        assert state.step == "b"
        assert state.history[-1].detail == "fraud?"
        assert state.action_id == script.calls[-1][1]
        await desk.resolve(1, decision, note="asked")
        assert f"{decision}: asked" in [entry.detail for entry in (await desk.wait(1)).history]
    assert await effects(client) == committed
    assert await desk.stuck() == ()
    with pytest.raises(ConditionFailed, match="no stuck saga"):
        await desk.resolve(1, decision)


async def test_a_step_at_which_every_worker_dies_goes_to_a_person(client: AsyncClient) -> None:
    script = Script(a=[asyncio.Event()] * TAKEOVERS_MAX)
    for _ in range(TAKEOVERS_MAX):
        async with running(script.saga(client).run(1)):
            await script.waiting.get()
    state = await script.saga(client).run(1)
    assert state.status == "stuck"
    assert "workers have died" in state.history[-1].detail


async def test_what_cannot_be_stored_goes_to_a_person(client: AsyncClient) -> None:
    """One step returns a set, which is not JSON, and the other writes one key twice in a transaction."""
    for id, action in enumerate((lambda _: {1}, lambda step: step.write(Put("k"), Put("k")))):
        state = await Saga(client, "s", [Step(action, name="a")]).run(id)
        assert state.status == "stuck"
        assert "cannot be stored" in state.history[-1].detail


async def test_a_saga_keeps_its_steps_when_the_code_changes(client: AsyncClient) -> None:
    """A saga runs the steps with which it was started. A worker that lacks one of them leaves the saga alone."""
    old, new = Script().saga(client, "ac"), Script().saga(client, "abc")
    await old.start(1)
    await new.run(1)
    await new.start(2)
    with pytest.raises(ConfigError, match="lacks: b"):
        await old.run(2)
    async with running(old.work()):
        with pytest.raises(DeadlineExceeded):
            await old.wait(2, timeout=0.1)
        await new.run(2)
    assert await effects(client) == "acabc"


async def test_a_step_runs_again_when_what_it_read_has_changed(client: AsyncClient, other: AsyncClient) -> None:
    async def count(step: StepAttempt) -> None:
        item = await client.get("n")
        step.require(Key("n").mod_revision == item.mod_revision)
        step.write(Put("n", str(int(item.text) + 1)))

    await client.put("n", "0")
    one, two = (Saga(each, "s", [Step(count, attempts=1)], keep=100) for each in (client, other))
    await asyncio.gather(*map(one.start, range(12)))
    async with running(one.work(concurrency=3)), running(two.work()) as working:
        await asyncio.gather(*map(one.wait, range(12)))
        # Closing its client ends a worker without an error.
        await other.close()
        await working
    assert (await client.get("n")).text == "12"
    assert [state.status async for state in one.states()] == ["completed"] * 12
    # A finished saga has a lease, so that it expires after `keep`.
    assert (await client.get("s/.saga/states/0")).lease


async def test_cancellations_inside_a_step_do_not_end_the_worker(client: AsyncClient) -> None:
    """The step of saga 0 has a failing TaskGroup, and that of saga 1 raises CancelledError. Both count as failures."""

    async def fail() -> None:
        raise OSError

    async def action(step: StepAttempt) -> None:
        if step.data:
            raise asyncio.CancelledError
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())

    saga = Saga(client, "s", [Step(action, attempts=2, pause=0.001, external=False)])
    async with running(saga.work(concurrency=1)):
        for id in range(2):
            await saga.start(id, id)
            assert (await saga.wait(id, timeout=30)).status == "compensated"


def test_threads_finish_their_step_when_they_are_stopped(blocking_client: Client) -> None:
    """A worker that is stopped during the first step stores its result, and does not begin the second.

    `run` then executes the second step in the calling thread. It passes KeyboardInterrupt on, and retries after
    StopIteration.
    """
    entered, go = threading.Event(), threading.Event()
    errors = [StopIteration(), KeyboardInterrupt()]

    def first(step: StepAttempt) -> str:
        entered.set()
        go.wait(60)
        return threading.current_thread().name

    def second(step: StepAttempt) -> int:
        if errors:
            raise errors.pop()
        return threading.get_ident()

    saga = blocking.Saga(blocking_client, "s", [Step(first), Step(second, pause=0.001)])
    with ThreadPoolExecutor() as threads:
        working = threads.submit(saga.work)
        saga.start(1)
        entered.wait(60)
        saga.stop()
        # This call gives the stop time to reach the client's event loop.
        saga.state(1)
        go.set()
        working.result()
    with pytest.raises(KeyboardInterrupt):
        saga.run(1)
    assert saga.run(1).results == {"first": "raftkv-saga_0", "second": threading.get_ident()}


def test_the_deadline_of_a_thread_does_not_get_the_saga_stuck(blocking_client: Client) -> None:
    """The caller's deadline passes during the first step, so `time_left` would raise in any later function.

    That must use up no attempt of the second step or of the compensation.
    """
    limit = deadline(3600)

    def use_up_the_time(_: StepAttempt) -> None:
        limit._ends_at = 0

    def call(_: StepAttempt) -> None:
        time_left()

    saga = blocking.Saga(blocking_client, "s", [Step(use_up_the_time, call, attempts=1), Step(call, attempts=1)])
    with pytest.raises(TimeIsUp), limit:
        saga.run(1)
    assert saga.run(1).status == "completed"


def test_a_blocking_step_without_external_that_runs_out_of_attempts_gets_stuck(blocking_client: Client) -> None:
    step = Step(lambda _: 1 / 0, lambda _: None, name="charge", attempts=1)
    assert blocking.Saga(blocking_client, "s", [step]).run(1).status == "stuck"


def test_a_compensation_that_nothing_awaits_does_not_count_as_done(blocking_client: Client) -> None:
    step = Step(lambda _: 1 / 0, lambda _: asyncio.sleep(0), name="a", external=True, attempts=1)
    state = blocking.Saga(blocking_client, "s", [step]).run(1)
    assert state.status == "stuck"
    assert "returned a coroutine" in state.history[-1].detail
