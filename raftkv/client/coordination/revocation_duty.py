"""`RevocationDuty` decides whether a client has to revoke one lease, and sends that revocation.

Each `Lease` has one duty, and only the methods of this module change its `state`. A new lease starts in NONE:

    NONE --begin_grant--> OWED --delegate--> DELEGATED
                          OWED --doubt_grant--> IN_DOUBT --delegate--> DELEGATED

The duty is OWED from before the grant is sent, and `confirm_grant` and `rule_out_grant` leave it so. A grant that was
certainly not executed can be repeated with the same id. A delegated duty goes back in two cases. In the first, the
program repeats a grant whose outcome was unknown, and the lease gets a new id. In the second, the program has given up
the lease during its grant. The revocation may have overtaken that grant, so the duty is going to be delegated again:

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

import contextlib
import enum
import math
import secrets
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv._pb import lease_pb2
from raftkv.client import clock
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.holds import Holds
from raftkv.client.coordination.repeatable import TimeoutBudget, call_repeatable
from raftkv.client.coordination.revoker import Revoker
from raftkv.client.deadline_scope import no_deadline
from raftkv.client.errors import LeaseNotFound
from raftkv.client.methods import LEASE_REVOKE
from raftkv.client.options import TimeoutArg, timeout_from
from raftkv.common.lock_keys import has_lock_mark, new_lock_lease_id

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext

# This limits one attempt to revoke in the background, or when leaving an `async with`.
REVOKE_TIMEOUT_S: Final = 2.0
# This limit applies instead after a lost response on etcd, whose election alone may take 2 s.
REVOKE_EXTENDED_S: Final = 10.0


class DutyState(enum.Enum):
    """What the client has to do about a lease once it is given up."""

    NONE = enum.auto()
    """Nothing, because no grant has been sent, or because the lease has turned out to be somebody else's."""
    BORROWED = enum.auto()
    """Stop renewing the lease, but do not revoke it, because its takeover has not finished."""
    OWED = enum.auto()
    """Revoke the lease, which may exist in the cluster."""
    IN_DOUBT = enum.auto()
    """Revoke the lease and go on checking, because an unanswered grant may still create it and take a lock."""
    DELEGATED = enum.auto()
    """Nothing more, because the `Revoker` revokes the lease in the background."""


class RevocationDuty:
    """The duty of one client to revoke one lease.

    Attributes:
        context: the client's settings and connection pool.
        lease_id: the id to revoke. The client chooses it before the grant, so that it can revoke a lease whose grant
            is in doubt. On etcd, a repeated grant gets another id.
        is_adopted: whether the lease existed already, and the client takes it over.
        is_in_block: whether the end of a block is going to revoke the lease. The block's owner sets this, and the
            renewer clears it when the event loop ends. It has no effect on the `state`.
        found_gone_at: the `clock.now()` time at which `revoke` found the lease gone, although no other request of this
            client can have revoked it. Otherwise it is infinite.
    """

    def __init__(self, context: ClientContext, existing_id: int, *, for_lock: bool) -> None:
        """
        Args:
            existing_id: the id of a lease to take over, or 0 for a new lease.
            for_lock: see `random_lease_id`.
        """
        self.context: Final = context
        self.lease_id = existing_id or random_lease_id(for_lock=for_lock)
        self.is_adopted: Final = existing_id != 0
        self.is_in_block = False
        self.found_gone_at = math.inf
        self._state = DutyState.BORROWED if existing_id else DutyState.NONE
        # How often the lease may come to exist. 0 if a caller chose the id, which may come to name another lease.
        self._grants = 0 if existing_id else 1
        self._name = ""  # see `report_as`

    @property
    def state(self) -> DutyState:
        """The current state."""
        return self._state

    @property
    def must_revoke(self) -> bool:
        """Whether the lease may exist in the cluster, and is this client's to revoke."""
        return self._state is not DutyState.NONE and self._state is not DutyState.BORROWED

    def report_as(self, name: str) -> None:
        """Set what the log calls the lease if the client ends before it is revoked. An empty name is not logged."""
        self._name = name

    # --- granting ---------------------------------------------------------------------------------------------------

    def begin_grant(self) -> None:
        """Note that a grant of `lease_id` is about to be sent."""
        if self._state is DutyState.DELEGATED:
            # An earlier grant has failed, and its revocation must not hit this one.
            self.lease_id = random_lease_id(for_lock=has_lock_mark(self.lease_id))
        self._grants = 1
        self._state = DutyState.OWED

    def confirm_grant(self, lease_id: int) -> None:
        """Note that the cluster has granted the lease with this id."""
        self.lease_id = lease_id
        self._state = DutyState.OWED
        self._name = f"lease {lease_id:x}"

    def doubt_grant(self, grants: int) -> None:
        """Note that a grant which takes a lock is unanswered. In all, the lease may be created `grants` times."""
        self._grants = grants
        self._state = DutyState.IN_DOUBT

    def rule_out_grant(self) -> None:
        """Note that the grant was not executed, so that a revocation in the background needs only one attempt."""
        self._grants = 0

    # --- taking over ------------------------------------------------------------------------------------------------

    def complete_takeover(self) -> None:
        """Note that the adopted lease is now this client's."""
        self._state = DutyState.OWED
        self._name = f"lease {self.lease_id:x}"

    @contextlib.contextmanager
    def provisionally(self, on_failure: Callable[[], None]) -> Iterator[None]:
        """Do not revoke the adopted lease of a lock unless the block succeeds, because it may be another process's."""
        self._state = DutyState.BORROWED
        try:
            yield
        except BaseException:
            self._state = DutyState.NONE
            on_failure()
            raise
        # The lease is a lock's, so its id is never used again.
        self._grants = 1
        self._state = DutyState.OWED

    # --- revoking ---------------------------------------------------------------------------------------------------

    async def revoke(self, timeout: TimeoutArg, extended_total_s: float | None) -> None:
        """Revoke the lease, and wait for the answer. Call `delegate` next if this fails or the state is IN_DOUBT."""
        budget = TimeoutBudget(timeout_from(timeout, self.context.timeout), extended_total_s)
        request = lease_pb2.LeaseRevokeRequest(ID=self.lease_id)
        try:
            # This is cleanup, so it must run even if an enclosing deadline has passed.
            with no_deadline():
                await call_repeatable(self.context, LEASE_REVOKE, request, RoutingPurpose.WRITE, budget)
        except LeaseNotFound:
            may_be_own_doing = budget.has_repeated or self._state is DutyState.DELEGATED
            self.found_gone_at = math.inf if may_be_own_doing else clock.now()
        else:
            # `keep_alive` may have been given a lock's lease.
            self.context.pool.shared(Holds).note(request)
        if self._state is DutyState.IN_DOUBT:
            self._grants -= 1

    def delegate(self, ttl_s: float) -> None:
        """Have the `Revoker` revoke the lease, unless it has been asked already. `ttl_s` is the TTL in the cluster."""
        if self._state is DutyState.DELEGATED:
            return
        is_in_doubt = self._state is DutyState.IN_DOUBT
        self._state = DutyState.DELEGATED
        pool = self.context.pool
        if self.is_adopted and not pool.closed:
            # It may be the lease of one of our locks.
            pool.shared(Holds).note(lease_pb2.LeaseRevokeRequest(ID=self.lease_id))
        revoke_in_background(
            self.context, self.lease_id, ttl_s, grants=self._grants, is_grant_in_doubt=is_in_doubt, name=self._name
        )


def random_lease_id(*, for_lock: bool = False) -> int:
    """Return an id for a new lease. `for_lock` gives it the mark by which `queue_keys` knows a former holder's key."""
    return new_lock_lease_id() if for_lock else secrets.randbits(62) + 1


def revoke_timeout_s(context: ClientContext) -> float:
    """Return the timeout of one attempt to revoke in the background, or when leaving an `async with`."""
    return REVOKE_TIMEOUT_S + 3 * context.pool.view.round_trip_s()


def revoke_in_background(
    context: ClientContext, id: int, ttl_s: float, *, grants: int = 1, is_grant_in_doubt: bool = False, name: str = ""
) -> None:
    """Have the client revoke a lease, unless it is closed. See `Revoker.revoke`."""
    # A client that has given up has interrupted a release, and must report it.
    if not context.pool.closed or context.pool.has_given_up:
        send = partial(_try_to_revoke, context, id)
        context.pool.shared(Revoker).revoke(send, ttl_s, grants=grants, is_grant_in_doubt=is_grant_in_doubt, name=name)


async def _try_to_revoke(context: ClientContext, id: int) -> None:
    timeout = timeout_from(revoke_timeout_s(context), context.timeout)
    request = lease_pb2.LeaseRevokeRequest(ID=id)
    await call_repeatable(
        context, LEASE_REVOKE, request, RoutingPurpose.WRITE, TimeoutBudget(timeout, REVOKE_EXTENDED_S)
    )
