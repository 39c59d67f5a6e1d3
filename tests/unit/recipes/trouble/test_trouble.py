"""What every background recipe does in every kind of trouble. `record.txt` has the expected results.

Each cell runs one program of `programs.py` against one real node in virtual time, as a user whose role covers `app/`.
The program works for 20 s, then the trouble lasts 150 s, and then the cluster is well for 40 s. Trouble "at the start"
begins before the program does. A lost lease, a close and a cancellation happen once, when the trouble would begin.

A cell says whether the program worked in the last 60 s of the trouble and in the last 20 s of the run, and how it has
ended. Then it lists the log's messages up to the text of their exception, with the number of each error. So trouble
that is logged as an error once a minute shows two or three errors.

To record a deliberate change, run this file with `-m 'full or not full' --rewrite`, and review the diff.
"""

import asyncio
import collections
import contextlib
import itertools
import logging
import re
import warnings
from pathlib import Path

import pytest

import raftkv.recipes
from raftkv import Alarm, RaftkvError
from tests.unit.recipes.trouble.node import start_node_with_users
from tests.unit.recipes.trouble.programs import PROGRAMS, STEP_S

RECORD = Path(__file__).with_name("record.txt")
# These names do no work between their callers' calls, apart from renewing leases, or they are only values and errors.
NOT_IN_THE_BACKGROUND = """
    Attempt Barrier BreakerOpen Bulkhead CacheOptions CacheStats CircuitBreaker Claim Codec Counter DeadlineBlock
    DoubleBarrier DualContextManager Failure FollowedKeys HybridClock IdParts Ids Instance Item ItemInfo ItemRefused Job
    JobFailed JobPlan JobRun Jobs LogEvent LogState NeedsPerson Permit QueueCounts QueueEmpty ReadLock ReadWriteLock
    RetryAttempt Retrying SafeMode SagaEntry SagaState ScheduledRun Semaphore Step StepAttempt StepRefused TimeIsUp
    Timestamp VersionConflict WriteLock current_attempt current_claim deadline once retry time_left
"""


class Scene:
    """The node, the program's client, and the client of an operator. Each kind of trouble is a context manager."""

    def __init__(self, virtual):
        [self.node] = virtual.members
        self.operator = virtual.client(user="root", password="secret")
        self.client = virtual.client(user="app", password="secret")
        self.own_tasks = {asyncio.current_task()}

    @contextlib.asynccontextmanager
    async def outage(self):
        await self.node.crash()
        yield
        self.node.start()

    @contextlib.asynccontextmanager
    async def lost_lease(self):
        for lease in list(self.node.node.api.machine.leases):
            await self.operator.revoke_lease(lease, force=True)
        yield

    @contextlib.asynccontextmanager
    async def full_cluster(self):
        await self.operator.maintenance.arm(Alarm(0, "NOSPACE"))
        yield
        await self.operator.maintenance.disarm()

    @contextlib.asynccontextmanager
    async def full_quota(self):
        await self.operator.quotas.set("app/", max_bytes=1)
        yield
        await self.operator.quotas.delete("app/")

    @contextlib.asynccontextmanager
    async def revoked_permission(self):
        await self.operator.auth.revoke_permission("app", "app/", prefix=True)
        yield
        await self.operator.auth.grant_permission("app", "readwrite", "app/", prefix=True)

    @contextlib.asynccontextmanager
    async def close(self):
        await self.client.close()
        yield

    @contextlib.asynccontextmanager
    async def cancellation_of_all_tasks(self):
        for task in asyncio.all_tasks() - self.own_tasks:
            task.cancel()
        yield


LASTING = ["outage", "full cluster", "full quota", "revoked permission"]
TROUBLES = [*LASTING, *(f"{each} at the start" for each in LASTING), "lost lease", "close", "cancellation of all tasks"]


async def keep_feeding(feed, operator):
    for number in itertools.count(1):
        with contextlib.suppress(RaftkvError):
            await feed(operator, number)
        await asyncio.sleep(STEP_S)


def name_of(error):
    """Return the class of `error`. A full cluster has the same class as an outage, so add its code."""
    return type(error).__name__ + (" NO_SPACE" if getattr(error, "code", "") == "NO_SPACE" else "")


def ending_of(task):
    if not task.done():
        return "goes on"
    if task.cancelled():
        return "is cancelled"
    error = task.exception()
    return "returns" if error is None else f"raises {name_of(error)}"


def lines_of(records):
    """Return one line for each distinct message. Numbers are masked, and an exception is shown by its class."""
    counts = collections.Counter()
    for record in records:
        arguments = tuple(name_of(each) if isinstance(each, BaseException) else each for each in record.args)
        text = re.sub(r"\b[0-9a-f]*\d[0-9a-f]*\b", "N", record.msg % arguments)
        counts[record.levelname, text.splitlines()[0][:200]] += 1
    return [
        f"{count} x ERROR {text}" if level == "ERROR" else f"{level} {text}"
        for (level, text), count in sorted(counts.items())
    ]


async def play(virtual, caplog, program, trouble):
    """Run one cell, and return its text."""
    await start_node_with_users(virtual)
    scene = Scene(virtual)
    clock = asyncio.get_running_loop().time
    worked_at = [-1000.0]
    running = None

    def start():
        return asyncio.create_task(program.run(scene.client, lambda: worked_at.append(clock())))

    if program.feed:
        scene.own_tasks.add(asyncio.create_task(keep_feeding(program.feed, scene.operator)))
    if not trouble.endswith(" at the start"):
        running = start()
        await asyncio.sleep(22)
        assert worked_at[-1] > clock() - 15, "the program must work before the trouble"
    async with getattr(scene, trouble.removesuffix(" at the start").replace(" ", "_"))():
        running = running or start()
        await asyncio.sleep(150)
        during = "works" if worked_at[-1] > clock() - 60 else "is idle"
    await asyncio.sleep(40)
    after = "works" if worked_at[-1] > clock() - 20 else "is idle"
    logged = [each for each in caplog.records if each.name.startswith("raftkv") and each.levelno >= logging.WARNING]
    lines = [f"{during}, then {after}, and {ending_of(running)}", *lines_of(logged)]

    tasks = {running, *scene.own_tasks} - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await scene.client.close()
    await scene.operator.close()
    return lines


def read_record():
    cells = (block.splitlines() for block in RECORD.read_text().split("\n\n") if block.strip())
    return {title: [line.strip() for line in lines] for title, *lines in cells}


def cells():
    """Yield every cell. The gate runs one kind of trouble for each program, and each kind for two programs."""
    for row, name in enumerate(PROGRAMS):
        for column, trouble in enumerate(TROUBLES):
            yield pytest.param(name, trouble, marks=[pytest.mark.full] if (row - column) % len(TROUBLES) else [])


@pytest.mark.parametrize(("name", "trouble"), list(cells()))
async def test_a_recipe_in_trouble_does_what_the_record_says(
    virtual, virtual_time_of_day, caplog, request, name, trouble
):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        lines = await play(virtual, caplog, PROGRAMS[name], trouble)
    lines += [f"{each.category.__name__} {each.message}" for each in caught]

    title = f"{name}: {trouble}"
    if request.config.getoption("--rewrite"):
        record = read_record() | {title: lines}
        titles = filter(record.get, (": ".join(cell.values) for cell in cells()))
        RECORD.write_text("\n".join("\n    ".join([title, *record[title]]) + "\n" for title in titles))
    assert lines == read_record()[title]


def test_every_background_recipe_has_a_row():
    with_row = {program.recipe for program in PROGRAMS.values()}
    assert set(raftkv.recipes.__all__) - set(NOT_IN_THE_BACKGROUND.split()) == with_row


def test_the_record_has_every_cell():
    assert list(read_record()) == [": ".join(cell.values) for cell in cells()]
