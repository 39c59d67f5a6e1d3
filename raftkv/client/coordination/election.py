"""Leader election among clients. Each named election has at most one leader, which publishes a value.

Candidates wait in a queue of keys, like the waiters for a lock. The candidate with the oldest key is the leader, and
that key holds the published value. `etcdctl elect` uses the same queue.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from raftkv._pb import kv_pb2
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.contender import Contender
from raftkv.client.coordination.lease import check_ttl
from raftkv.client.coordination.lock import Lock
from raftkv.client.coordination.loss import KEY_GONE_REASON
from raftkv.client.coordination.queue_keys import observe_holder, read_holder
from raftkv.client.coordination.repeatable import TimeoutBudget, call_repeatable
from raftkv.client.errors import ConfigError, NotLeading
from raftkv.client.keys import Namespace, Text, to_bytes
from raftkv.client.methods import TXN
from raftkv.client.options import DEFAULT, Duration, TimeoutArg, timeout_from
from raftkv.client.results import KeyValue
from raftkv.client.slips import must_use
from raftkv.client.txn import Guard, Key

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext


class ElectionCalls:
    """The election methods of `AsyncClient`."""

    # The client's settings and connections.
    _context: ClientContext

    def election(self, name: Text, ttl: Duration = 10.0) -> Election:
        """Return the election with the given name.

        Args:
            name: the keys' prefix; `etcdctl elect NAME` takes part in the same election.
            ttl: if the leader stops renewing its lease, its leadership ends after this many seconds.
        """
        return Election(self._context, name, ttl)


class Election:
    """An election among processes, with at most one leader at a time. `AsyncClient.election` creates it.

    Candidates become the leader in the order of their arrival. The leader publishes a value, such as its address, which
    any process can read or observe.

    This class is for asyncio. Its blocking twin is `raftkv.BlockingElection`.

    ```python
    election = client.election("scheduler", ttl=10)
    async with election.campaign("10.0.0.7:8080"):  # waits until elected
        leader = await election.leader()
        assert leader.text == "10.0.0.7:8080"
    ```
    """

    def __init__(self, context: ClientContext, name: Text, ttl_s: Duration) -> None:
        ttl_s = check_ttl(ttl_s)
        if not to_bytes(name, "name").strip(b"/"):
            raise ConfigError("name", "must not be empty")
        self._context = context
        self._name = name
        self._ttl_s = ttl_s
        # The campaigns of this object that have won the election and have not resigned.
        self._leaders = weakref.WeakSet[Leadership]()

    def __repr__(self) -> str:
        return f"<Election {self._name!r}>"

    def campaign(self, value: Text = b"", *, timeout: TimeoutArg = None) -> Leadership:
        """Create a candidacy. Use `async with election.campaign("me") as leadership:` or `await leadership.acquire()`.

        Args:
            value: the value to publish as leader.
            timeout: seconds to wait for leadership; None waits forever.
        """
        leadership = Leadership(self._context, self._name, self._ttl_s, value, timeout)
        leadership._leaders = self._leaders
        return must_use(leadership)

    def guard(self) -> Guard:
        """Return a guard for the campaign that was started from this object and is now the leader.

        A write that lists the guard in `guards` succeeds only while that campaign is still the leader.

        Raises:
            NotLeading: no campaign of this object is the leader. Also raised while a campaign has lost its leadership
                but has not resigned, because the caller might be that former leader.
        """
        guards = [each.guard() for each in self._leaders if each._acquisition is not None]
        # If two campaigns both appear to lead, one of them has not yet noticed that it has lost the leadership.
        if len(guards) != 1:
            raise NotLeading(f"no campaign of this object is the leader of {self._name!r}", code="LOCK_LOST")
        return guards[0]

    async def leader(self, *, timeout: TimeoutArg = DEFAULT) -> KeyValue | None:
        """Return the current leader's key and value, or None if there is no leader.

        Same as the `Leader` RPC of etcd's election service.
        """
        return await read_holder(self._context, self._name, timeout)

    async def observe(self) -> AsyncIterator[KeyValue]:
        """Yield the leader's key and value now, and whenever the leader or its value changes. Same as etcd's `Observe`.

        A short-lived leader or value may be skipped, but the latest leader and value are always reported.

        Raises:
            Unavailable: after a change, the leader could not be read within the client's `timeout`.
        """
        async with contextlib.aclosing(observe_holder(self._context, self._name, DEFAULT, DEFAULT)) as responses:
            async for response in responses:
                yield self._context.namespace.unprefixed_item(response.kvs[0])


class Leadership(Lock):
    """One process's candidacy in an election. `Election.campaign` creates it.

    A candidacy works like a `Lock`, and the candidate that holds it is the leader. When the leader notices that it has
    lost the leadership, the body of the `async with` is cancelled, and the block raises `NotLeading`, a subclass of
    `LockLost`. The leader may notice a loss late, so the leadership guards the writes of its block, as a lock does.
    The cluster then rejects a former leader's writes.

    This class is for asyncio. Its blocking twin is `raftkv.BlockingLeadership`.

    ```python
    async with client.election("scheduler").campaign("10.0.0.7:8080") as leadership:
        await client.put("schedule/next", "02:30")
        await leadership.proclaim("10.0.0.7:9090")  # changes the published value
    ```
    """

    # The inherited `_acquisition` is a `Contender`: this candidate's queue entry, with its key and lease.

    _lost_error_class = NotLeading
    _noun_in_errors = "leadership"
    # The set of winning campaigns that `Election.guard` reads. This object adds itself when it is elected.
    _leaders: weakref.WeakSet[Leadership] | None = None

    async def _enter(self, acquisition: Contender, timeout_s: float | None) -> None:
        self._forget()
        await super()._enter(acquisition, timeout_s)
        if self._leaders is not None:
            self._leaders.add(self)

    def _forget(self) -> None:
        if self._leaders is not None:
            self._leaders.discard(self)

    def _abandon(self, acquisition: Contender) -> None:
        self._forget()
        super()._abandon(acquisition)

    async def _end_block(self, error: BaseException | None) -> None:
        self._forget()
        await super()._end_block(error)

    async def proclaim(self, value: Text, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Change the published value.

        Raises:
            NotLeading: this candidate no longer leads.
            OutcomeUnknown, Unavailable: as in `AsyncClient.put`; it is safe to retry.

        Same as etcd's `Proclaim`.
        """
        contender = self._leading_contender()
        put = kv_pb2.PutRequest(key=contender.key, value=to_bytes(value, "value"), lease=contender.lease.id)
        context = self._context
        budget = TimeoutBudget(timeout_from(timeout, context.timeout))
        while True:
            # `guard()._compare()` is a comparison that holds only while the key that won the election still exists.
            request = kv_pb2.TxnRequest(
                compare=[contender.guard()._compare()],
                success=[kv_pb2.RequestOp(request_put=put)],
                failure=[kv_pb2.RequestOp(request_range=kv_pb2.RangeRequest(key=contender.key, keys_only=True))],
            )
            # etcd does not deduplicate requests, so it may execute an earlier attempt much later. The extra comparison
            # keeps such an attempt from overwriting a newer value.
            if not context.pool.view.is_raftkv:
                unchanged = Key(contender.key).mod_revision <= context.pool.view.highest_revision
                request.compare.append(unchanged._to_pb(Namespace(b"")))
            response = await call_repeatable(context, TXN, request, RoutingPurpose.WRITE, budget)
            if response.succeeded:
                return
            if not any(kv.create_revision == contender.fence for kv in response.responses[0].response_range.kvs):
                contender.mark_lost(KEY_GONE_REASON)
                raise NotLeading(f"this candidate is no longer the leader of {self._name!r}", code="LOCK_LOST")

    async def resign(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Give up leadership. Do nothing if it is already lost. Same as etcd's `Resign`."""
        if self._acquisition is not None:
            with contextlib.suppress(NotLeading):
                await self.release(timeout=timeout)

    def _leading_contender(self) -> Contender:
        """Return this candidate's queue entry. Raise NotLeading unless the candidate leads."""
        if not self.held or self._acquisition is None:
            raise NotLeading(f"this candidate is not the leader of {self._name!r}", code="LOCK_LOST")
        return self._acquisition
