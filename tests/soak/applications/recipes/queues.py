"""Consumers of a `Queue`, which use `work`, `take` or `get`."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from raftkv import AsyncClient, Closed, DeadlineExceeded, LockLost, LockTimeout, OutcomeUnknown, Put
from raftkv.recipes import Claim, Queue, current_claim
from tests.soak.applications.judge import Phase
from tests.soak.applications.refusals import Refusal
from tests.soak.applications.worker import OUTAGE, Application, Worker

if TYPE_CHECKING:
    from tests.soak.applications.process import Process
    from tests.soak.applications.world import ApplicationSimulation

BACKLOG_MAX = 2
# Some items arrive together, so that several consumers find several free items.
BURST_SIZE = 4
EMPTY_TEXTS = ("was empty: no item became available", "timed out waiting for an item")


class QueueEmpty(Exception):
    """A wait has timed out, and its error has named no outage."""


class Consumers(Application):
    # The consumers of one client share their looks.
    workers_per_process = 2

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self._options = self.draw.choice(({}, {"retry_delay": 1, "max_deliveries": 3}))
        self._timeout = self.draw.choice((None, 1, 1, 5))
        self._sent_count = 0
        self._accepted_at: dict[str, float] = {}  # by the item's text

    def queue(self, client: AsyncClient) -> Queue:
        return Queue(client, self.name, **self._options)

    def stored(self, part: str = "all") -> list[str]:
        """Return the texts of the items in the queue, or with "dlq" those of its dead letters."""
        return [item.value.decode() for item in self.ledger.items(f"{self.name}/.queue/{part}/item/").values()]

    async def feed(self, client: AsyncClient) -> None:
        if len(self.stored()) >= BACKLOG_MAX:
            return
        queue = self.queue(client)
        count = BURST_SIZE if self._sent_count % 3 == 0 else 1
        texts = [f"item {self._sent_count + number + 1}" for number in range(count)]
        self._sent_count += count
        if count == 1:
            await queue.put(*texts)
        else:
            await client.txn().then(*[await queue.put_op(text) for text in texts]).commit()
        self._accepted_at.update(dict.fromkeys(texts, self.world.now))

    def backlog(self, before: float) -> list[str]:
        return [text for text in self.stored() if self._accepted_at.get(text, 0) < before]

    def held_up_by(self, refusal: Refusal, workers: list[Worker], newcomer: Process) -> list[list[Worker]]:
        # No item can be added to the queue of a full cluster, and waiting for an item is no trouble.
        return [] if refusal is Refusal.FULL and not self.stored() else [workers]

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Check a timeout that says that the queue is empty, and turn it into `QueueEmpty`."""
        began_at = self.world.now
        event_count = len(self.ledger.model.events)
        try:
            yield
        except (LockTimeout, DeadlineExceeded) as error:
            if not any(text in str(error) for text in EMPTY_TEXTS):
                raise
            prefix = f"{self.name}/.queue/all/"
            # A consumer may time out after it has lost a race. Every claim rewrites its item.
            has_competed = any(
                key.startswith(prefix.encode()) and (item is None or item.version > 1)
                for _, _, key, item in self.ledger.model.events[event_count:]
            )
            claimed = self.ledger.items(prefix + "claim/")
            for id, item in self.ledger.items(prefix + "item/").items():
                is_late = self._accepted_at.get(item.value.decode(), math.inf) > began_at + self._timeout
                self.require(has_competed or is_late or id in claimed, f"{item.value} was free in time, but: {error}")
            raise QueueEmpty from None


class Claims(Consumers):
    """Processes each item exactly once with `done`, under `work` or `take`."""

    errors = (*OUTAGE, LockLost)

    async def run(self, worker: Worker) -> None:
        if self._timeout is None and worker.prefers_blocks:
            queue = self.queue(worker.client)
            await queue.work(lambda _: self._process(worker, current_claim()), ttl=self.ttl, owner=worker.owner)
            return
        claim = self.queue(worker.client).take(ttl=self.ttl, owner=worker.owner, timeout=self._timeout)
        async with contextlib.AsyncExitStack() as stack:
            try:
                with self.waiting():
                    await stack.enter_async_context(claim)
            except LockLost as error:
                self.require(worker.is_stopping, f"a consumer without an item got {error!r}")
                raise
            except QueueEmpty:
                return
            await self._process(worker, claim)

    async def _process(self, worker: Worker, claim: Claim) -> None:
        text = claim.item.text
        with worker.leaving_a_task(claim):
            await worker.use(f"{self.name}/{text}", [claim.guard()])
        await claim.done(Put(f"results/{self.name}/{text}", ""))
        worker.note_work()

    def check_results(self) -> None:
        places = Counter(self.stored() + self.stored("dlq"))
        places.update({text: item.version for text, item in self.ledger.items(f"results/{self.name}/").items()})
        for text in (*self._accepted_at, *places):
            self.require(places[text] == 1, f"{text} is done, waiting or dead {places[text]} times")


class Removals(Consumers):
    """Receives each item at most once with `get`."""

    errors = OUTAGE

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self._received: list[str] = []
        self._losses_max = 0

    async def run(self, worker: Worker) -> None:
        try:
            with contextlib.suppress(QueueEmpty), self.waiting():
                item = await self.queue(worker.client).get(timeout=self._timeout)
                self._received.append(item.text)
                worker.note_work()
        # queues.md: "the item is lost if the process dies or the call raises `OutcomeUnknown`". The reference adds that
        # an interrupted call loses it "if the client ends before the item is back".
        except OutcomeUnknown, Closed:
            self._losses_max += 1
            raise
        except asyncio.CancelledError:
            self._losses_max += self.world.phase is Phase.FAULTS
            raise

    def check_results(self) -> None:
        places = Counter(self.stored() + self._received)
        self.require(max(places.values(), default=1) == 1, f"an item is there twice: {places.most_common(1)}")
        lost = self._accepted_at.keys() - places.keys()
        self.require(len(lost) <= self._losses_max, f"{sorted(lost)} are lost, but only {self._losses_max} may be")
