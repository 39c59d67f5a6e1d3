"""The SDK has its own random generator: it neither advances nor follows the application's global one."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys

from raftkv import Unavailable
from raftkv.recipes import retry


async def test_a_failover_and_retries_leave_the_global_generator_alone(virtual):
    """Lease ids, the choice of nodes and the jitter of retries all need randomness, on real nodes in virtual time."""
    await virtual.start(3)
    state = random.getstate()
    errors = [Unavailable("not yet")]

    @retry()
    async def put():
        if errors:
            raise errors.pop()
        await client.put("k", "v", guards=[lock])

    async with virtual.client() as client, client.lock("lock") as lock:
        await virtual.leaders()[0].crash()
        await put()
        await asyncio.sleep(10)
    assert random.getstate() == state


def test_equally_seeded_forks_pause_differently():
    """A parent and its forked child get different backoff pauses, although both call `random.seed(1)`."""
    program = """
import os, random
from raftkv.common.backoff import Backoff
child = os.fork()
random.seed(1)
os.write(1, b"%r " % Backoff(1, 1, jitter=1).pause_s(0))
if child:
    os.wait()
"""
    pauses = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout.split()
    assert len(set(pauses)) == 2
