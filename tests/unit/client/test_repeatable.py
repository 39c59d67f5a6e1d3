"""After an attempt with an unknown outcome, a lease call never claims that it was not executed.

On etcd, which has no sessions, the client repeats grants and revocations itself, with `call_repeatable`. A
`TimeoutBudget` is the time limit that these attempts share. NoLeader means "not executed", and is a kind of
Unavailable.
"""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from raftkv._pb.lease_pb2 import LeaseGrantResponse
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.lease import grant, grant_shared
from raftkv.client.coordination.repeatable import TimeoutBudget, call_repeatable
from raftkv.client.errors import Closed, ConditionFailed, NoLeader, OutcomeUnknown, Unavailable
from raftkv.client.methods import LEASE_REVOKE
from raftkv.client.options import Timeout
from raftkv.common.shared_lease_ids import has_shared_mark


def context_with(*outcomes):
    """Return a stand-in for a client of etcd, whose calls raise or return these outcomes in turn."""
    return SimpleNamespace(
        call=AsyncMock(side_effect=outcomes), pool=SimpleNamespace(view=SimpleNamespace(is_raftkv=False, is_etcd=True))
    )


async def revoke_with(*errors):
    context = context_with(*errors)
    await call_repeatable(context, LEASE_REVOKE, None, RoutingPurpose.WRITE, TimeoutBudget(Timeout(total=None)))


async def grant_with(*errors):
    await grant(context_with(*errors), 9, TimeoutBudget(Timeout(total=None)))


async def grant_shared_with(*errors):
    await grant_shared(context_with(*errors), 9, TimeoutBudget(Timeout(total=None)))


@pytest.mark.parametrize("call_with", [revoke_with, grant_with, grant_shared_with])
async def test_a_failed_retry_leaves_the_outcome_unknown(call_with):
    with pytest.raises(NoLeader):
        await call_with(NoLeader("no quorum"))
    with pytest.raises(OutcomeUnknown) as raised:
        await call_with(OutcomeUnknown("no response"), NoLeader("no quorum"))
    assert isinstance(raised.value.__cause__, NoLeader)
    with pytest.raises(Closed) as raised:
        await call_with(OutcomeUnknown("no response"), Closed("closed"))
    assert raised.value.perhaps_done


@pytest.mark.parametrize(("extended_total_s", "attempts"), [(None, 1), (60, 3)])
async def test_a_lock_with_a_longer_timeout_goes_on_repeating_with_longer_attempts(extended_total_s, attempts):
    """The client's own time limit is used up. Only a lock's longer limit allows further attempts, of 1, 2 and 4 s."""
    context = context_with(OutcomeUnknown("no response"), OutcomeUnknown("no response"), None)
    budget = TimeoutBudget(Timeout(total=1e-9), extended_total_s)
    await asyncio.sleep(0.001)
    with contextlib.suppress(OutcomeUnknown):
        await call_repeatable(context, LEASE_REVOKE, None, RoutingPurpose.WRITE, budget)
    assert [call.args[3].attempt for call in context.call.call_args_list] == [1, 2, 4][:attempts]


async def test_a_granted_lease_whose_ttl_cannot_be_read_is_not_reported_as_unavailable():
    """The repeated grant finds that the lease exists, and the third call, which reads its TTL, fails."""
    lease_exists = ConditionFailed("exists", code="LEASE_EXISTS")
    with pytest.raises(OutcomeUnknown):
        await grant_with(OutcomeUnknown("no response"), lease_exists, NoLeader("no quorum"))


async def test_a_repeated_grant_of_a_shared_lease_never_uses_an_existing_lease():
    """That lease might be another client's. Each attempt has a new ID, with the mark of a shared lease."""
    lease_exists = ConditionFailed("exists", code="LEASE_EXISTS")
    context = context_with(OutcomeUnknown("no response"), lease_exists, LeaseGrantResponse(ID=7, TTL=9))
    assert (await grant_shared(context, 9, TimeoutBudget(Timeout(total=None)))).id == 7
    ids = {call.args[1].ID for call in context.call.call_args_list}
    assert len(ids) == 3
    assert all(map(has_shared_mark, ids))


async def test_a_lock_that_loses_the_quorum_still_raises_unavailable(make_client, fake_etcd, monkeypatch):
    """The outcome of the grant is unknown, but the caller certainly does not hold the lock, and may try again."""
    called_methods = []

    async def lose_quorum(_, method, *args):
        called_methods.append(method)
        raise OutcomeUnknown("no response") if called_methods.count(method) == 1 else NoLeader("no quorum")

    monkeypatch.setattr(ClientContext, "call", lose_quorum)
    with pytest.raises(Unavailable):
        await make_client(fake_etcd).lock("x", timeout=3).acquire()
