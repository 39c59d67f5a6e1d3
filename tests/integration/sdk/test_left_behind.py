"""A program that ends before it could release its lock says so, without a logging setup.

Each program takes a lock that has the program's name. `freeze` stops the only node, so that no release can succeed.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftkv.local import LocalCluster
from tests.support.commands import environment

pytestmark = pytest.mark.integration

PRELUDE = """
import asyncio, os, signal, sys, time, raftkv
def freeze(): os.kill(int(sys.argv[2]), signal.SIGSTOP)
def thaw(): os.kill(int(sys.argv[2]), signal.SIGCONT)
"""
PROGRAMS = {
    "closed": """
with raftkv.Client(sys.argv[1], timeout=1) as client, client.lock("closed", ttl=600):
    freeze()
""",
    "at-exit": """
client = raftkv.Client(sys.argv[1], timeout=1)
client.lock("at-exit", ttl=600).acquire()
freeze()
""",
    "loop-ends": """
async def main():
    async with raftkv.AsyncClient(sys.argv[1], timeout=1).lock("loop-ends", ttl=600):
        freeze()
asyncio.run(main())
""",
    "not-taken": """
held = raftkv.Client(sys.argv[1]).lock("not-taken").acquire()
async def main():
    try:
        await raftkv.AsyncClient(sys.argv[1]).lock("not-taken", ttl=600).acquire(timeout=0)
    except raftkv.LockTimeout:
        pass
asyncio.run(main())
""",
    "in-time": """
with raftkv.Client(sys.argv[1], timeout=1) as client:
    with client.lock("in-time", ttl=600):
        freeze()
    thaw()
    client.lock("in-time").acquire(timeout=60).release()
""",
}


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.mark.parametrize("name", PROGRAMS)
def test_only_a_lock_that_stays_is_reported(node, name):
    """Three programs end in different ways while the node is frozen, and print one line about their lock.

    "not-taken" never gets its lock, and "in-time" thaws the node so that its release finishes. Both stay silent.
    """
    command = [sys.executable, "-c", PRELUDE + PROGRAMS[name], node.endpoints[0], str(node.process("n1").pid)]
    try:
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=100, check=False)
    finally:
        node.resume("n1")
    assert done.returncode == 0, done.stderr
    if name in ("not-taken", "in-time"):
        assert done.stderr == ""
    else:
        [line] = done.stderr.splitlines()
        # A lock's key is NAME/LEASE, and the SDK's lease IDs for locks begin with 7ca.
        assert f"the release of {name}/7ca" in line
        assert line.endswith("for up to 600 s")
