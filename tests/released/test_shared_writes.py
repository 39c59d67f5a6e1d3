"""A client of the last release follows a log and changes a counter whose writes today's client shares among calls.

`Release.run` runs Python with one version's code, and returns what it prints.
"""

from __future__ import annotations

import asyncio

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.recipes import Counter, EventLog
from tests.support.released import LAST, unpack_once

pytestmark = [pytest.mark.integration, pytest.mark.slow]

# The old client answers every 50th event in another log. Today's client waits for that, so the old one is up to date.
OLD_CLIENT = """
import sys

import raftkv
from raftkv.recipes.blocking import Counter, EventLog

with raftkv.Client(sys.argv[1], timeout=60) as client:
    for event in EventLog(client, "log").subscribe():
        if event.data == "end":
            break
        print(event.data)
        if event.version % 50 == 0:
            Counter(client, "visits").add(1000)
            EventLog(client, "answers").append("seen")
"""


async def test_an_old_subscriber_gets_every_event_of_shared_writes(tmp_path_factory: pytest.TempPathFactory) -> None:
    release = unpack_once(LAST, tmp_path_factory)
    with LocalCluster(1, base_port=None) as cluster:
        async with raftkv.AsyncClient(cluster.endpoints, timeout=60) as client, asyncio.timeout(100):
            log, visits, answers = EventLog(client, "log"), Counter(client, "visits"), EventLog(client, "answers")
            old = asyncio.create_task(asyncio.to_thread(release.run, "-c", OLD_CLIENT, cluster.endpoints[0]))
            seen = answers.subscribe()
            for start in range(0, 250, 50):
                await asyncio.gather(*map(log.append, range(start, start + 50)), *(visits.add() for _ in range(50)))
                await anext(seen)
            await seen.aclose()
            await log.append("end")

            assert (await old).split() == [str(number) for number in range(250)]
            assert await visits.value() == 5250
