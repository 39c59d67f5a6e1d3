"""A table of the ways in which an asyncio program ends, against the things that it may hold at that moment.

`ending_program.py` runs against real nodes. It starts a task for each of its `HOLDERS` (a lock, a lease, a leadership,
a permit, a queue item, a background task and so on), all with a `TTL` of 600 s. Then it ends in one of the `ENDINGS`:
its main function returns, a signal handler exits or cancels all tasks, Ctrl-C arrives, a task group fails, or uvicorn
or pytest-asyncio stops. Its clients are either closed by an `async with` or never closed.
"""

import signal
import subprocess
import sys

import pytest

from tests.integration.sdk import ending_program
from tests.integration.sdk.ending_program import ENDINGS, HOLDERS, TTL
from tests.support.commands import environment

pytestmark = pytest.mark.integration

ROWS = [(ending, client) for ending in ENDINGS for client in ("closed", "never closed")]
# uvicorn dies of SIGTERM at once, so only `close` can make that process live until the release.
ROWS.remove(("uvicorn at SIGTERM", "never closed"))


@pytest.fixture
def check(raftkv_client, raftkv_namespace):
    """A function that runs the program, and asserts that it ends silently and has released everything.

    With `cleanup="writes"`, each holder's `finally` clause writes the key KIND/farewell under the guard of what it
    holds. That write must succeed, so the release must come after it.
    """

    def check(ending, client, holders, cleanup="writes", transport="auto"):
        variables = {
            "ENDPOINT": ",".join(raftkv_client.endpoints),
            "NAMESPACE": raftkv_namespace,
            "HOLDERS": ",".join(holders),
            "CLIENT": client,
            "CLEANUP": cleanup,
            "TRANSPORT": transport,
        }
        command = [sys.executable, "-Wdefault::ResourceWarning", ending_program.__file__, ending]
        done = subprocess.run(
            command, env=environment() | variables, capture_output=True, text=True, timeout=100, check=False
        )
        assert not done.stderr, done.stderr
        assert done.returncode == (-signal.SIGTERM if ending == "uvicorn at SIGTERM" else 0), done.stdout
        items = raftkv_client.range("", prefix=True)
        # No key may be left on a lease with the holders' TTL.
        assert not [each.key for each in items if each.lease and raftkv_client.lease_info(each.lease).granted_s == TTL]
        if cleanup == "writes":
            assert {each.key_text for each in items} >= {f"{kind}/farewell" for kind in holders}

    return check


@pytest.mark.parametrize(("ending", "client"), ROWS)
def test_all_holders_in_one_program(check, ending, client):
    check(ending, client, HOLDERS)


@pytest.mark.parametrize("client", ["closed", "never closed"])
def test_with_grpcio(check, client):
    check("main returns", client, ["lock", "queue item"], transport="grpcio")


@pytest.mark.full
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize(("ending", "client"), ROWS)
def test_one_holder_with_nothing_else_that_delays_the_exit(check, ending, client, holder):
    check(ending, client, [holder], cleanup="none")


READS_IN_FINALLY = """
import asyncio, sys, raftkv
from raftkv.recipes import KeyCache, LiveSettings

async def worker(settings, cache):
    try:
        await asyncio.sleep(3600)
    finally:
        await asyncio.sleep(0.01)
        print(await settings.get(), await cache.get("settings"))

async def main():
    client = raftkv.AsyncClient(sys.argv[1], namespace=sys.argv[2])
    settings = LiveSettings(client, "settings", dict)
    task = asyncio.create_task(worker(settings, KeyCache(client, "")))
    await settings.get()

asyncio.run(main())
"""


def test_live_settings_can_be_read_in_a_finally_clause(raftkv_client, raftkv_namespace):
    """When `asyncio.run` cancels the worker, it can still read the empty settings and the missing key."""
    command = [sys.executable, "-c", READS_IN_FINALLY, ",".join(raftkv_client.endpoints), raftkv_namespace]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout == "{} None\n"
    assert done.stderr == ""
