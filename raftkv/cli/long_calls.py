"""Makes calls whose duration grows with the data, such as a defragmentation.

Unless the user has given a timeout, such a call may continue for as long as the node's status shows progress. A node
that reports no progress, such as etcd, only has to respond to status requests, and during a write it must also know a
leader. On a terminal, the command displays the progress.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, TypeVar

from raftkv._pb.cluster_pb2 import MemberListRequest
from raftkv._pb.maintenance_pb2 import MaintenanceProgress
from raftkv.cli.common import calls
from raftkv.cli.common.options import Settings
from raftkv.cli.printing.output import format_size
from raftkv.cli.printing.progress import progress
from raftkv.client.for_cli import (
    DeadlineExceeded,
    Method,
    OutcomeUnknown,
    RaftkvError,
    RequestT,
    ResponseT,
    RoutingPurpose,
    methods,
)

T = TypeVar("T")

STALL_S = 60.0
"""A long call without a timeout from the user fails if the nodes show no progress for this long."""
POLL_S = 0.5
# The timeout of a long call if the user has given none. It is finite because a server may apply its own short
# deadline to a call that has no deadline.
_UNLIMITED_S = 7 * 86400.0


def call_each_endpoint(
    settings: Settings, addresses: Sequence[str], method: Method[RequestT, ResponseT], request: RequestT, task: str
) -> list[tuple[str, ResponseT | RaftkvError]]:
    """Make a slow call, such as a defragmentation, at all addresses at once.

    Return (address, response or error) pairs. `task` is the label of the progress line, such as "hashing".
    """

    async def call(node: calls.NodeClient) -> ResponseT:
        # Log in first, so that the login has the usual timeout and not that of the long call.
        await node.log_in()
        return await work.wait(node.call(method, request, _limit_s(settings)), [node.endpoint.address])

    with _watching(settings, task) as work:
        return calls.query_endpoints(settings, addresses, call)


def write_to_cluster(
    settings: Settings, method: Method[RequestT, ResponseT], request: RequestT, task: str
) -> ResponseT:
    """Send a write that takes the node a long time, such as setting a quota, and return the response.

    Unlike `call_cluster`, this function waits while the nodes show progress, unless the user has given a timeout.
    """
    if settings.is_timeout_default:
        # First make a linearizable read with the usual timeout, so that the command fails promptly if the cluster is
        # down or has no quorum.
        calls.call_cluster(settings, methods.MEMBER_LIST, MemberListRequest(linearizable=True))
    patient = dataclasses.replace(settings, timeout_s=_limit_s(settings))
    with _watching(settings, task, needs_leader=True) as work:
        call = calls.start_call(patient, method, request, RoutingPurpose.WRITE)
        return calls.run_coroutine(work.wait(call, calls.endpoint_addresses(settings), OutcomeUnknown))


def wait_for_sweep(settings: Settings, task: str) -> None:
    """Wait until the endpoints that respond have removed the compacted versions of keys from their databases."""

    async def swept() -> None:
        try:
            async with asyncio.timeout(_limit_s(settings)):
                while not work.latest or any(each.sweep_revisions_left for each in work.latest.values()):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S / 5)
        except TimeoutError:
            raise DeadlineExceeded(f"the history was not removed within {settings.timeout_s:g} s") from None

    with _watching(settings, task) as work:
        calls.run_coroutine(work.wait(swept(), calls.endpoint_addresses(settings), first_poll_s=0))


def _limit_s(settings: Settings) -> float:
    return _UNLIMITED_S if settings.is_timeout_default else settings.timeout_s


@contextlib.contextmanager
def _watching(settings: Settings, task: str, *, needs_leader: bool = False) -> Iterator[_Work]:
    work = _Work(settings, lambda: draw(0, None), needs_leader)
    with progress(task, format_amount=lambda _: work.describe(), shown=settings.output != "json") as draw:
        yield work


class _Work:
    """Polls the status of the nodes during a long call, to display their progress and to detect a stall."""

    def __init__(self, settings: Settings, on_status: Callable[[], None], needs_leader: bool) -> None:
        self._settings = settings
        self._needs_leader = needs_leader
        self._on_status = on_status
        self.latest: dict[str, MaintenanceProgress] = {}
        """The latest progress report of each node that is being polled and responds, by address."""

    async def wait(
        self,
        call: Awaitable[T],
        addresses: Sequence[str],
        stalled: type[RaftkvError] = DeadlineExceeded,
        first_poll_s: float = POLL_S,
    ) -> T:
        """Return the result of `call`, and poll the progress of the nodes at `addresses` meanwhile.

        Unless the user has given a timeout, raise the error class `stalled` if no node makes progress for `STALL_S`.
        """
        loop = asyncio.get_running_loop()
        limit = asyncio.timeout(None)

        def extend() -> None:
            if self._settings.is_timeout_default and not limit.expired():
                limit.reschedule(loop.time() + STALL_S)

        followers: list[asyncio.Task[None]] = []
        try:
            async with limit:
                extend()
                followers = [asyncio.create_task(self._follow(each, extend, first_poll_s)) for each in addresses]
                return await call
        except TimeoutError:
            # The SDK's own timeout errors are `TimeoutError`s too, and must propagate unchanged.
            if not limit.expired():
                raise
            raise stalled(f"no progress for {STALL_S:g} s; check the node with `raftkv doctor`") from None
        finally:
            for follower in followers:
                follower.cancel()
            await asyncio.gather(*followers, return_exceptions=True)

    async def _follow(self, address: str, on_advance: Callable[[], None], first_poll_s: float) -> None:
        seen: Any = None
        # Delay the first status request, because most calls finish within this time and need no polling.
        await asyncio.sleep(first_poll_s)
        while True:
            try:
                async with calls.NodeClient(self._settings, address) as node:
                    while True:
                        status = await node.status()
                        self.latest[address] = status.progress
                        # `defragment_bytes_left` changes only between the parts of a defragmentation. Within one part,
                        # only a change of `dbSize` shows progress.
                        state = (status.progress, status.progress.defragment_bytes_left and status.dbSize)
                        may_be_working = status.leader or not self._needs_leader
                        if state != seen or (may_be_working and not status.HasField("progress")):
                            seen = state
                            on_advance()
                        self._on_status()
                        await asyncio.sleep(POLL_S)
            except RaftkvError:
                # A failed status request can be ignored. If the node is gone, the long call itself fails.
                pass
            finally:
                self.latest.pop(address, None)
            await asyncio.sleep(POLL_S)

    def describe(self) -> str:
        """Return a text for the progress line that describes the slowest node, or "" if no node reports any work."""
        nodes = self.latest.values()
        if steps := max((each.apply_steps for each in nodes), default=0):
            return f"applying, step {steps:,}"
        if records := min(filter(None, (each.hashed_records for each in nodes)), default=0):
            return f"{records:,} records read"
        if keys := max((each.quota_keys_counted for each in nodes), default=0):
            return f"{keys:,} keys counted"
        if revisions := max((each.sweep_revisions_left for each in nodes), default=0):
            return f"removing history, {revisions:,} revision{'s' * (revisions != 1)} left"
        if size := max((each.defragment_bytes_left for each in nodes), default=0):
            return f"{format_size(size)} left"
        return ""
