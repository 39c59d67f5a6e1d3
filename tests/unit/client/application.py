"""A workload that uses the real SDK as an application does, and a count of all that clients send.

It is meant for real nodes in virtual time. `count_traffic` only observes the SDK, and `like_tls` is the only fake.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter, defaultdict

from raftkv import TLS
from raftkv.rpc import redialing
from raftkv.rpc.connection import Connection
from tests.support.virtual.loop import running

NODES = ("n1", "n2", "n3")


def count_traffic(monkeypatch):
    """Return a live count of the clients' dials, and of their gRPC calls by method. Puts travel inside a `Stream`."""
    counts = Counter()
    open_call = Connection.open
    connect = redialing.connect

    def counted_open(connection, path, metadata):
        counts[path.rpartition("/")[2]] += 1
        return open_call(connection, path, metadata)

    def counted_connect(*arguments, **options):
        counts["dial"] += 1
        return connect(*arguments, **options)

    monkeypatch.setattr(Connection, "open", counted_open)
    monkeypatch.setattr(redialing, "connect", counted_connect)
    return counts


def like_tls(patch):
    """Return the options of a client that paces its dials as with TLS, but uses plaintext, as virtual time requires."""
    patch.setattr(TLS, "_secured", lambda _: None)
    return {"tls": TLS()}


class Application:
    """Holds a lock and a watch, and repeats each kind of call in `calls` about every `period_s` seconds.

    An error or a lost lock ends `run`. A call whose error is among the classes in `tolerated` is repeated instead.
    """

    def __init__(self, client, name="app", *, period_s=0.2, calls=("put", "get", "list"), value=b"v", ttl=5):
        self.client = client
        self.name = name
        self.period_s = period_s
        self.calls = calls
        self.value = value
        self.ttl = ttl
        # For each kind of call, this lists the [start, end] of each wait for a success. `end` is None until then.
        self.waits = defaultdict(list)
        self.tolerated = ()
        self.is_working = False
        self.is_started = asyncio.Event()

    def longest_s(self, since=0.0):
        """Return the longest wait for a success, including unfinished waits. Time before `since` does not count."""
        now = running().time()
        return max((end or now) - max(start, since) for waits in self.waits.values() for start, end in waits)

    async def run(self):
        client = self.client
        async with client, client.watch(self.name) as watch, client.lock(f"lock-{self.name}", ttl=self.ttl):
            self.events = aiter(watch)
            self.is_started.set()
            async with asyncio.TaskGroup() as group:
                for kind in self.calls:
                    group.create_task(self._repeat(kind))
                try:
                    self.is_working = True
                    await asyncio.Event().wait()
                finally:
                    self.is_working = False

    async def _repeat(self, kind):
        while True:
            await asyncio.sleep(self.period_s * random.uniform(0.5, 1.5))
            self.waits[kind].append(wait := [running().time(), None])
            while wait[1] is None:
                with contextlib.suppress(*self.tolerated):
                    await getattr(self, kind)()
                    wait[1] = running().time()

    async def put(self):
        """Put the application's key, and wait until the watch has reported that."""
        revision = (await self.client.put(self.name, self.value)).revision
        while (await anext(self.events)).revision < revision:
            pass

    async def get(self):
        """Read the key, which the SDK does on its session stream."""
        await self.client.get(self.name)

    async def list(self):
        """Read a prefix, which the SDK does with a unary call."""
        await self.client.range(self.name, prefix=True)

    async def status(self):
        """Wait until every endpoint reports its status."""
        while not all(each.status for each in await self.client.cluster.status()):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@contextlib.asynccontextmanager
async def started(*applications, settle_s=10):
    """Run the applications during the block, which begins `settle_s` after all have started. Yield the first one.

    The block fails if any application fails.
    """
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each.run()) for each in applications]
        for each in applications:
            await each.is_started.wait()
        await asyncio.sleep(settle_s)
        yield applications[0]
        assert all(each.is_working for each in applications), "an application has failed, and is still cleaning up"
        for task in tasks:
            task.cancel()
