"""The SDK's watch resumes where it was, whenever and however often its stream breaks (rule W7).

The SDK runs against one real node (`served`), to which `propose` writes directly. `mutation_tests` runs every check on
the real code, and again with each mutant, which patches a bug into the SDK and must make its check fail.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any
from unittest import mock

import pytest

from raftkv._pb.kv_pb2 import CompactionRequest, PutRequest, RequestOp, TxnRequest
from raftkv._pb.watch_pb2 import WatchRequest
from raftkv.client import AsyncClient, Compacted
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.coordination.watch_stream import WatchStream
from raftkv.server.logs.unexpected import internal_errors
from raftkv.state.commands import CommandKind
from tests.support.mutants import mutation_tests
from tests.unit.server.served import Served


async def change(served: Served, rng: random.Random, number: int) -> list[tuple[str, bytes, bytes]]:
    """Write one revision, and return its events."""
    key = b"k/%d" % (number % 5)
    value = b"%d" % number
    choice = rng.random()
    if choice < 0.6:
        await served.propose(CommandKind.PUT, PutRequest(key=key, value=value))
        return [("put", key, value)]
    if choice < 0.7:
        await served.propose(CommandKind.PUT, PutRequest(key=b"elsewhere", value=value))
        return []
    keys = [b"k/t%d" % each for each in range(3)]
    puts = [RequestOp(request_put=PutRequest(key=each, value=value)) for each in keys]
    await served.propose(CommandKind.TXN, TxnRequest(success=puts))
    return [("put", each, value) for each in keys]


def cut(client: AsyncClient) -> None:
    """Break all streams, as the death of a node would."""
    for connection in client._context.pool.endpoints:
        connection.cancel_streams()


async def nothing_is_lost_or_repeated_when_streams_break(served: Served) -> None:
    rng = random.Random(5)
    errors = internal_errors.total()
    written: list[tuple[str, bytes, bytes]] = []
    seen: list[tuple[str, bytes, bytes]] = []
    async with AsyncClient([served.address], timeout=60) as client, client.watch("k/", prefix=True) as watch:

        async def look() -> None:
            async for event in watch:
                if event.key == b"k/end":
                    return
                seen.append((event.kind, event.key, event.value))

        looking = asyncio.create_task(look())
        for number in range(100):
            written += await change(served, rng, number)
            if rng.random() < 0.1:
                cut(client)
            if rng.random() < 0.3:
                await asyncio.sleep(rng.random() * 0.02)
        # Repeat the end marker until the watch sees one, so that the check ends even if the watch has missed changes.
        while not looking.done():
            await served.propose(CommandKind.PUT, PutRequest(key=b"k/end"))
            await asyncio.wait([looking], timeout=0.2)
    assert seen == written
    assert internal_errors.total() == errors, "that clients go is no error of the node"


async def a_stream_that_ends_before_it_has_begun_is_followed_by_another(served: Served) -> None:
    """The first three streams are cancelled at once, and the watch must get its event from the fourth.

    In grpc.aio, a write waits for ever if its call was cancelled before the metadata was sent.
    """
    original = Endpoint.open_stream
    cuts = 3

    def open_stream(self: Endpoint, *arguments: Any, **options: Any) -> Any:
        nonlocal cuts
        call = original(self, *arguments, **options)
        if cuts:
            cuts -= 1
            asyncio.get_running_loop().call_soon(call.cancel)
        return call

    with pytest.MonkeyPatch.context() as patch:
        # With an option of gRPC, the client uses grpc.aio.
        options = [("grpc.primary_user_agent", "test")]
        async with AsyncClient([served.address], timeout=60, channel_options=options) as client:
            patch.setattr(Endpoint, "open_stream", open_stream)
            await served.propose(CommandKind.PUT, PutRequest(key=b"k/1"))
            try:
                async with asyncio.timeout(8), client.watch("k/", prefix=True, start_revision=1) as watch:
                    assert (await anext(watch)).key == b"k/1"
            except TimeoutError:
                pytest.fail("it waits for a stream that has ended")
    assert cuts == 0


async def a_watch_whose_history_went_while_it_was_away_says_so(served: Served) -> None:
    async with AsyncClient([served.address], timeout=60) as client, client.watch("k/", prefix=True) as watch:
        await served.propose(CommandKind.PUT, PutRequest(key=b"k/1"))
        assert (await anext(watch)).key == b"k/1"
        # The hub is not told of these writes, so the stream breaks before it has sent any of them.
        with mock.patch.object(served.node, "on_applied"):
            await served.propose(CommandKind.PUT, *[PutRequest(key=b"k/1")] * 5)
            await served.propose(CommandKind.COMPACT, CompactionRequest(revision=served.node.machine.revision))
            cut(client)
        served.node.on_applied()
        with pytest.raises(Compacted) as caught:
            async with asyncio.timeout(60):
                await anext(watch)
        assert caught.value.compact_revision == served.node.machine.compact_revision


def waits_for_its_first_write(patch: pytest.MonkeyPatch) -> None:
    """The SDK awaits the write of its request, and does not notice that the stream has ended meanwhile."""

    async def send_request(self: WatchStream, call: Any) -> None:
        await call.write(WatchRequest(create_request=self._request))

    patch.setattr(WatchStream, "_send_request", send_request)


def goes_on_from_now(patch: pytest.MonkeyPatch) -> None:
    """Each new stream begins with the current revision."""
    original = WatchStream._watch_at

    async def watch_at(self: WatchStream, *arguments: Any) -> None:
        self.next_revision = 0
        await original(self, *arguments)

    patch.setattr(WatchStream, "_watch_at", watch_at)


def begins_anew(patch: pytest.MonkeyPatch) -> None:
    """Each new stream begins at the first revision again."""
    original = WatchStream._watch_at
    first: dict[WatchStream, int] = {}

    async def watch_at(self: WatchStream, *arguments: Any) -> None:
        self.next_revision = first.setdefault(self, 2)
        # The queues would otherwise drop the events that they have already received.
        for queue in self._queues:
            queue.next_revision = self.next_revision
        await original(self, *arguments)

    patch.setattr(WatchStream, "_watch_at", watch_at)


def skips_one_revision(patch: pytest.MonkeyPatch) -> None:
    """Each new stream begins one revision too late."""
    original = WatchStream._watch_at

    async def watch_at(self: WatchStream, *arguments: Any) -> None:
        self.next_revision += self.next_revision > 0
        await original(self, *arguments)

    patch.setattr(WatchStream, "_watch_at", watch_at)


CHECKS = [
    nothing_is_lost_or_repeated_when_streams_break,
    a_stream_that_ends_before_it_has_begun_is_followed_by_another,
    a_watch_whose_history_went_while_it_was_away_says_so,
]
MUTANTS = [
    (waits_for_its_first_write, a_stream_that_ends_before_it_has_begun_is_followed_by_another),
    (goes_on_from_now, nothing_is_lost_or_repeated_when_streams_break),
    (begins_anew, nothing_is_lost_or_repeated_when_streams_break),
    (skips_one_revision, nothing_is_lost_or_repeated_when_streams_break),
]
test_sound, test_mutant_is_found = mutation_tests(
    CHECKS, MUTANTS, fixtures=["served"], failures=(AssertionError, pytest.fail.Exception)
)
