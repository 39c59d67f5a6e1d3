"""`Environment`: a node's access to the outside world, apart from its event loop, its ports and its storage.

No other module of `raftkv.server` reads a clock, draws a random number or creates a thread pool, except for TLS and the
timestamps of logs. A lint rule checks this. A test can therefore run the whole node in virtual time, determined by a
seed.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from random import Random, SystemRandom

import bcrypt
import structlog

from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import Dial
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.process.tls import NodeTls
from raftkv.server.snapshots.receiver import SnapshotReceiver
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.server.tasks import Clock, NewExecutor


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The clocks, randomness, threads and connections that a node uses, and that a test can replace."""

    clock: Clock
    """A monotonic clock. Unlike `loop.time()`, it is precise, advances during a callback, and works in any thread."""
    boot_clock: Clock
    """A monotonic clock that includes the time during which the machine was suspended."""
    machine_clock: Clock
    """A monotonic clock that is the same in all processes of the machine, even if a test injects a clock fault."""
    wall_clock: Clock
    thread_clock: Clock
    """The processor time of the calling thread."""
    random: Random
    """The source of ids, secrets and jitter."""
    executor: NewExecutor
    dial_peer: Dial
    dial_client_port: Dial
    hash_password: Callable[[bytes, int], bytes]
    """Returns a password's hash, given the password and bcrypt's cost factor."""
    check_password: Callable[[bytes, bytes], bool]
    """Returns whether a password is correct, given the password and the stored hash."""
    # The following classes use threads, files or processes of their own, so a test must be able to replace them.
    log_writer: type[RaftLogWriter]
    snapshot_sender: type[SnapshotSender]
    snapshot_receiver: type[SnapshotReceiver]

    @classmethod
    def real(cls, tls: NodeTls) -> Environment:
        """Return the environment of a node process."""
        return cls(
            clock=time.monotonic,
            boot_clock=partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)),
            machine_clock=time.perf_counter,
            wall_clock=time.time,
            thread_clock=time.thread_time,
            random=SystemRandom(),
            executor=ThreadPoolExecutor,
            dial_peer=_guarded(tls.dial_peer),
            dial_client_port=_guarded(tls.dial_client_port),
            hash_password=lambda password, cost: bcrypt.hashpw(password, bcrypt.gensalt(cost)),
            check_password=bcrypt.checkpw,
            log_writer=RaftLogWriter,
            snapshot_sender=SnapshotSender,
            snapshot_receiver=SnapshotReceiver,
        )


def _guarded(dial: Dial) -> Dial:
    """Wrap `dial` so that it logs unexpected errors and raises them as `OSError`.

    A failed connection attempt changes no state, so the node can safely continue.
    """
    log = RateLimitedLog(structlog.get_logger(), "internal_error", distinct_by=("error",), level=logging.ERROR)

    async def guarded_dial(address: str, timeout_s: float) -> Connection:
        try:
            return await dial(address, timeout_s)
        except OSError:
            raise
        except Exception as error:
            log.add(address=address, error=type(error).__name__, exc_info=error)
            raise OSError(f"unexpected {type(error).__name__}") from error

    return guarded_dial
