"""`RevocationDuty` decides whether a client has to revoke one lease, and sends that revocation.

Each `Lease` has one duty, and only the methods of this module change its `state`. A new lease starts in NONE:

    NONE --begin_grant--> OWED --delegate--> DELEGATED
                          OWED --doubt_grant--> IN_DOUBT --delegate--> DELEGATED

The duty becomes OWED before the grant is sent, and stays OWED after `confirm_grant` and `rule_out_grant`. A grant that
was certainly not executed can be repeated with the same id. A duty leaves DELEGATED in two cases. In the first, the
program repeats a grant whose outcome was unknown, and the lease gets a new id. In the second, the program has given up
the lease during its grant. The revocation may have arrived before that grant, so the duty must be delegated again:

    DELEGATED --begin_grant--> OWED
    DELEGATED --confirm_grant--> OWED
    DELEGATED --doubt_grant--> IN_DOUBT

An existing lease that the client takes over starts in BORROWED. The lease of an adopted lock returns to that state
while the cluster decides who gets the lock:

    BORROWED --complete_takeover--> OWED --provisionally--> BORROWED --the block succeeds--> OWED
                                                            BORROWED --the block fails--> NONE

There is no state for a revoked lease. `revoke` leaves the state as it is, and a later call sends the revocation again.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
import secrets
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv._pb import lease_pb2
from raftkv.client import clock
from raftkv.client.calls.holds import Holds
from raftkv.client.connections.grace import Role, requests_as
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.block_writes import BLOCK_WRITES_WAIT_S, BlockWrites
from raftkv.client.coordination.repeatable import TimeoutBudget, call_repeatable
from raftkv.client.coordination.revoker import Revoker
from raftkv.client.deadline_scope import no_deadline
from raftkv.client.errors import LeaseNotFound
from raftkv.client.methods import LEASE_REVOKE
from raftkv.client.options import TimeoutArg, timeout_from
from raftkv.common.lock_keys import has_lock_mark, new_lock_lease_id

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext

# The timeout of one attempt to revoke a lease in the background, or when leaving an `async with`.
REVOKE_TIMEOUT_S: Final = 2.0
# This timeout replaces `REVOKE_TIMEOUT_S` once a revocation on etcd has got no response, because etcd's leader election
# alone may take 2 s.
REVOKE_EXTENDED_S: Final = 10.0


class DutyState(enum.Enum):
    """What the client has to do about a lease when the program releases or abandons it."""

    NONE = enum.auto()
    """The client need not revoke the lease, because no grant has been sent, or the lease is another process's."""
    BORROWED = enum.auto()
    """Stop renewing the lease, but do not revoke it, because its takeover has not finished."""
    OWED = enum.auto()
    """Revoke the lease, which may exist in the cluster."""
    IN_DOUBT = enum.auto()
    """Revoke the lease repeatedly, because a grant without a response may still create the lease and take a lock."""
    DELEGATED = enum.auto()
    """The background `Revoker` is responsible for revoking the lease, so nothing more needs to be done here."""


class RevocationDuty:
    """The duty of one client to revoke one lease.

    Attributes:
        context: the client's settings and connection pool.
        lease_id: the id to revoke. The client chooses it before the grant, so that it can revoke a lease whose grant
            is in doubt. On etcd, a repeated grant gets another id.
        is_adopted: whether the lease existed already, and the client takes it over.
        is_in_block: whether the end of an `async with` block is going to revoke the lease. The lease or lock sets this,
            and `LeaseKeepAlive` clears it when the event loop ends. It has no effect on the `state`.
        found_gone_at: the `clock.now()` time at which `revoke` found that the lease no longer existed. It is infinite
            if that has not happened, or if an earlier request of this client may have revoked the lease.
    """

    def __init__(self, context: ClientContext, existing_id: int, *, for_lock: bool) -> None:
        """
        Args:
            existing_id: the id of a lease to take over, or 0 for a new lease.
            for_lock: choose a new lease's id with the mark of a lock's lease; see `random_lease_id`.
        """
        self.context: Final = context
        self.lease_id = existing_id or random_lease_id(for_lock=for_lock)
        self.is_adopted: Final = existing_id != 0
        self.is_in_block = False
        # The writes of a lock's block, which a revocation must not overtake. The lock sets this.
        self.block_writes: BlockWrites | None = None
        self.found_gone_at = math.inf
        self._state = DutyState.BORROWED if existing_id else DutyState.NONE
        # The number of this client's grant requests that may be executed, each of which could create the lease. With 0,
        # the `Revoker` tries the revocation only once. The count starts at 0 if the caller has supplied the id, because
        # that id may later be used for another lease.
        self._grants = 0 if existing_id else 1
        # The name of the lease in the error that is logged if it is never revoked; see `report_as`.
        self._name = ""

    @property
    def state(self) -> DutyState:
        """The current state."""
        return self._state

    @property
    def must_revoke(self) -> bool:
        """Whether the lease may exist in the cluster, and this client is responsible for revoking it."""
        return self._state is not DutyState.NONE and self._state is not DutyState.BORROWED

    def report_as(self, name: str) -> None:
        """Set the lease's name for the error that is logged if the client ends before the lease is revoked.

        If the name is empty, that error leaves the lease out.
        """
        self._name = name

    # --- granting ---------------------------------------------------------------------------------------------------

    def begin_grant(self) -> None:
        """Note that a grant of `lease_id` is about to be sent."""
        if self._state is DutyState.DELEGATED:
            # An earlier grant has failed, and its id is being revoked in the background. Choose a new id, so that this
            # revocation cannot end the new lease.
            self.lease_id = random_lease_id(for_lock=has_lock_mark(self.lease_id))
        self._grants = 1
        self._state = DutyState.OWED

    def confirm_grant(self, lease_id: int) -> None:
        """Note that the cluster has granted the lease with this id."""
        self.lease_id = lease_id
        self._state = DutyState.OWED
        self._name = f"lease {lease_id:x}"

    def doubt_grant(self, grants: int) -> None:
        """Record that a grant request which also joins a lock's queue has got no response, and may still be executed.

        `grants` is the total number of times that the requests sent so far may create the lease.
        """
        self._grants = grants
        self._state = DutyState.IN_DOUBT

    def rule_out_grant(self) -> None:
        """Note that the grant was not executed, so that a revocation in the background needs only one attempt."""
        self._grants = 0

    # --- taking over ------------------------------------------------------------------------------------------------

    def complete_takeover(self) -> None:
        """Record that this client has taken over an existing lease, and is now responsible for revoking it."""
        self._state = DutyState.OWED
        self._name = f"lease {self.lease_id:x}"

    @contextlib.contextmanager
    def provisionally(self, on_failure: Callable[[], None]) -> Iterator[None]:
        """Suspend the duty to revoke an adopted lock's lease during a `with` block that confirms the adoption.

        If the block fails, drop the duty and call `on_failure`, because another process may have adopted the lock.
        """
        self._state = DutyState.BORROWED
        try:
            yield
        except BaseException:
            self._state = DutyState.NONE
            on_failure()
            raise
        # The id of a lock's lease is never reused, so the `Revoker` may safely retry its revocation.
        self._grants = 1
        self._state = DutyState.OWED

    # --- revoking ---------------------------------------------------------------------------------------------------

    async def revoke(self, timeout: TimeoutArg, extended_total_s: float | None) -> None:
        """Revoke the lease, and wait for the response.

        The caller must then call `delegate` if this method has raised or the state is IN_DOUBT.
        """
        budget = TimeoutBudget(timeout_from(timeout, self.context.timeout), extended_total_s)
        try:
            # This is cleanup, so it must run even if an enclosing deadline has passed or the client is closing.
            with no_deadline(), requests_as(Role.FOLLOW_UP):
                await _revoke(self.context, self.lease_id, budget)
        except LeaseNotFound:
            may_be_own_doing = budget.has_repeated or self._state is DutyState.DELEGATED
            self.found_gone_at = math.inf if may_be_own_doing else clock.now()
        if self._state is DutyState.IN_DOUBT:
            self._grants -= 1

    def delegate(self, ttl_s: float) -> None:
        """Hand the revocation of the lease to the background `Revoker`, unless that has been done already.

        `ttl_s` is the lease's TTL in the cluster.
        """
        if self._state is DutyState.DELEGATED:
            return
        is_in_doubt = self._state is DutyState.IN_DOUBT
        self._state = DutyState.DELEGATED
        pool = self.context.pool
        if self.is_adopted and not pool.closed:
            # The adopted lease may belong to one of this client's own locks. That lock must know that its own client is
            # revoking the lease.
            pool.shared(Holds).expect(lease_pb2.LeaseRevokeRequest(ID=self.lease_id))
        revoke_in_background(
            self.context,
            self.lease_id,
            ttl_s,
            grants=self._grants,
            is_grant_in_doubt=is_in_doubt,
            name=self._name,
            after=self.block_writes,
        )


def random_lease_id(*, for_lock: bool = False) -> int:
    """Return a random id for a new lease.

    With `for_lock`, the id's leading bits mark it as a lock's lease. `queue_keys` uses this mark to recognize a key
    that a former holder has left behind.
    """
    return new_lock_lease_id() if for_lock else secrets.randbits(62) + 1


def revoke_timeout_s(context: ClientContext) -> float:
    """Return the timeout of one attempt to revoke in the background, or when leaving an `async with`."""
    return REVOKE_TIMEOUT_S + 3 * context.pool.view.round_trip_s()


def revoke_in_background(
    context: ClientContext,
    id: int,
    ttl_s: float,
    *,
    grants: int = 1,
    is_grant_in_doubt: bool = False,
    name: str = "",
    after: BlockWrites | None = None,
) -> None:
    """Revoke a lease in the background, unless the client is closed.

    The revocation briefly waits for the writes `after`. `Revoker.revoke` describes the other arguments.
    """
    # A client may have closed itself because the program is ending (`has_given_up`), which interrupts its releases.
    # Pass the lease to the `Revoker` in that case too, so that it logs the unconfirmed release.
    if not context.pool.closed or context.pool.has_given_up:
        send = partial(_try_to_revoke, context, id, after)
        context.pool.shared(Revoker).revoke(send, ttl_s, grants=grants, is_grant_in_doubt=is_grant_in_doubt, name=name)


async def _try_to_revoke(context: ClientContext, id: int, after: BlockWrites | None) -> None:
    # A closing client revokes its leases without waiting for their blocks to end.
    if after is not None and not after.is_idle:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BLOCK_WRITES_WAIT_S):
                await after.wait_until_idle()
    timeout = timeout_from(revoke_timeout_s(context), context.timeout)
    await _revoke(context, id, TimeoutBudget(timeout, REVOKE_EXTENDED_S))


async def _revoke(context: ClientContext, id: int, budget: TimeoutBudget) -> None:
    request = lease_pb2.LeaseRevokeRequest(ID=id)
    call = call_repeatable(context, LEASE_REVOKE, request, RoutingPurpose.WRITE, budget)
    # The program may have passed the lease of one of its own locks to `keep_alive`. That lock must know that its own
    # client has revoked the lease.
    holds = context.pool.shared(Holds)
    await (holds.follow(request, call) if holds.is_affected_by(request) else call)
