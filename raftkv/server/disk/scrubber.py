"""Runs the passes of the scrub (`raftkv.replica.scrub`) in a thread, slowly enough not to delay requests.

A step takes about 1 ms, but cannot run on the event loop: LevelDB may step over a million deleted keys in one call.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from raftkv.replica.scrub import Scrub, ScrubPass
from raftkv.server.disk.damage import note_damage
from raftkv.server.disk.long_reads import SCRUBBING
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import NoRoom
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.tasks import Clock, NewExecutor, Spawn

PAUSE_FACTOR: Final = 80
"""After each step, the scrub pauses for this many times the processor time that the step took.

Including the cost of waking up, the scrub then uses 2% of a core.
"""


class Scrubber:
    """Runs one node's scrub passes in a thread. Call `close` before the node's storage is closed."""

    def __init__(self, storage: NodeStorage, spawn: Spawn, executor: NewExecutor, thread_clock: Clock) -> None:
        self._storage = storage
        self._spawn = spawn
        self._thread_clock = thread_clock
        self._executor = executor(1, "raftkv-scrub")
        self._unclosed: ScrubPass | None = None
        self._log = structlog.get_logger()
        self._postponements = RateLimitedLog(self._log, "scrub_postponed")

    def start(self, scrub: Scrub, scrub_pass: ScrubPass) -> None:
        """Start running `scrub_pass`, which `scrub` has just created, in the background."""
        self._unclosed = scrub_pass
        self._spawn(self._run(scrub, scrub_pass), "scrub")

    def close(self) -> None:
        """Wait for the scrub's thread, and close an unfinished pass. Call this after the node's tasks have ended."""
        self._executor.shutdown(wait=True)
        if self._unclosed is not None:
            self._unclosed.close()

    async def _run(self, scrub: Scrub, scrub_pass: ScrubPass) -> None:
        try:
            async with self._storage.budget.long_reads.interruptible(SCRUBBING):
                has_more = True
                while has_more and scrub.goes_on():
                    has_more, used_s = await asyncio.wrap_future(self._executor.submit(self._step, scrub_pass))
                    await asyncio.sleep(PAUSE_FACTOR * used_s)
        except NoRoom as error:
            self._postponements.add(reason=str(error))
        except Exception as error:  # noqa: BLE001
            # The state could not be read, so the node must stop.
            self._storage.exit_fatal(error)
        # Close the pass in the scrub's thread, so that an interrupted step finishes first.
        await asyncio.wrap_future(self._executor.submit(scrub_pass.close))
        self._unclosed = None
        if scrub_pass.problem:
            note_damage(scrub_pass.machine, scrub_pass.problem)
        elif scrub_pass.digest:
            self._log.info("scrub_finished", index=scrub_pass.index, digest=scrub_pass.digest.hex())
        scrub.end()

    def _step(self, scrub_pass: ScrubPass) -> tuple[bool, float]:
        started_s = self._thread_clock()
        return scrub_pass.step(), self._thread_clock() - started_s
