"""A user's test may freeze the time. The cluster's time goes on, and so must the client's.

The server is a fake etcd in another thread. `clock` is the client's clock for leases, which the freeze does not affect,
and which moves only when the test advances it. `real_time` has the functions that the SDK uses to escape a freeze.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from unittest import mock

import pytest

from raftkv.client import AsyncClient, Client, LockLost, OutcomeUnknown
from raftkv.client.blocking.lost_event import LostEvent
from raftkv.host_process import real_time
from tests.unit.client.fake_cluster import holding
from tests.unit.client.leasing import FakeEtcd, LeaseClock

FROZEN_AT = 1_709_164_800.0


@contextlib.contextmanager
def frozen() -> Iterator[None]:
    """Freeze the monotonic clocks at a date, as freezegun does."""
    with mock.patch.multiple(time, monotonic=lambda: FROZEN_AT, perf_counter=lambda: FROZEN_AT):
        yield


def await_renewal(threaded_etcd: FakeEtcd, clock: LeaseClock) -> None:
    """Advance the clock by more than a third of the TTL of 9 s, and wait for the renewal that is then due."""
    before = threaded_etcd.count("KeepAlive")
    give_up_at = real_time.monotonic() + 20
    clock.advance(3.1)
    while threaded_etcd.count("KeepAlive") == before:
        assert real_time.monotonic() < give_up_at, "the lease is not renewed"
        time.sleep(0.01)


@pytest.mark.slow
def test_a_blocking_client_renews_during_and_after_a_freeze(threaded_etcd: FakeEtcd, clock: LeaseClock) -> None:
    with contextlib.ExitStack() as stack:
        with frozen():
            lock = stack.enter_context(Client(threaded_etcd.endpoint)).lock("x", ttl=9).acquire()
            await_renewal(threaded_etcd, clock)
        await_renewal(threaded_etcd, clock)
        assert lock.held


@pytest.mark.slow
def test_a_blocking_call_times_out_during_a_freeze(threaded_etcd: FakeEtcd) -> None:
    threaded_etcd.script = holding(asyncio.Event(), "Put")
    with Client(threaded_etcd.endpoint) as client:
        client.connect()
        with frozen(), pytest.raises(OutcomeUnknown):
            client.put("k", "v", timeout=0.5)


def test_a_wait_for_a_loss_times_out_during_a_freeze() -> None:
    """The lease is not lost, and has 5 s left, so only the wait's own timeout can end it."""
    with frozen():
        assert not LostEvent(lambda: False, lambda: 5.0).wait(0.01)


@pytest.mark.slow
@pytest.mark.real_time
async def test_a_frozen_event_loop_renews_and_reports_a_loss(
    threaded_etcd: FakeEtcd, clock: LeaseClock, caplog: pytest.LogCaptureFixture
) -> None:
    """The freeze stops asyncio's timers too. The client works all the same, and advises `real_asyncio=True` once."""

    async def hold(client: AsyncClient) -> None:
        freeze.enter_context(frozen())
        async with client.lock("x", ttl=9):
            await asyncio.to_thread(await_renewal, threaded_etcd, clock)
            freeze.close()
            await asyncio.to_thread(await_renewal, threaded_etcd, clock)
            freeze.enter_context(frozen())
            clock.advance(20)
            await asyncio.Event().wait()

    async with AsyncClient(threaded_etcd.endpoint) as client:
        await client.connect()
        with contextlib.ExitStack() as freeze, pytest.raises(LockLost, match="no renewal was confirmed"):
            await hold(client)
    assert caplog.text.count("real_asyncio=True") == 1


def test_the_clocks_are_real_even_if_imported_during_a_freeze() -> None:
    program = """
import time
real, time.monotonic = time.monotonic, lambda: -1.0
before = real()
from raftkv.host_process import real_time
assert before <= real_time.monotonic() <= real() and time.monotonic() == -1.0
"""
    subprocess.run([sys.executable, "-c", program], check=True)
