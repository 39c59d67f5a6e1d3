"""Waits for a lock or a semaphore's permit with the `raftkv.v1.Lock` RPC, which answers when our key's turn has come.

The node that applies the release then wakes the next holder at once, which needs no further request.
"""

from __future__ import annotations

import asyncio
import enum
from typing import TYPE_CHECKING, Final

from raftkv._pb import lock_pb2
from raftkv.client.calls.attempt import Attempt
from raftkv.client.calls.faults import STREAM_ENDED, FaultKind, fault_from_rpc_error
from raftkv.client.calls.retry import Retries
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.silence import SILENCE_TIMEOUT, SilenceTimer
from raftkv.client.methods import LOCK
from raftkv.common.cancelling import cancellation_count
from raftkv.rpc.grpc_library import grpc

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext

# A node does not confirm that it has accepted a `Lock` RPC. If the RPC has waited for this long before its node fails,
# it counts as accepted, and the retry backoff is reset.
ACCEPTED_AFTER_S: Final = 1.0
WAITER_LIMITS: Final = ("lock_waiters_max", "lock_waiters_bytes_max")


class WaitEnd(enum.Enum):
    """How a wait on the server has ended."""

    ACQUIRED = enum.auto()
    KEY_GONE = enum.auto()
    REFUSED = enum.auto()
    """The cluster cannot serve this wait, for example because it runs etcd. The caller must wait with a watch."""


async def wait_on_server(context: ClientContext, name: bytes, lease: int, fence: int, permits: int = 0) -> WaitEnd:
    """Wait until it is the turn of the key `<name>/<lease in hex>`, which was created at the revision `fence`.

    The node confirms the result with a linearizable read. The wait moves to another node if its node fails.

    Args:
        name: includes the client's namespace.
        permits: the number of a semaphore's permits, or 0 for a lock.
    """
    pool = context.pool
    request = lock_pb2.LockRequest(name=name, waiter_lease=lease, fence=fence, permits=permits)
    retries = Retries(pool, context.retry)
    clock = asyncio.get_running_loop().time
    earlier_cancellations = cancellation_count()
    silences = 0
    while pool.view.is_raftkv:
        pool.ensure_open()
        await pool.login.ensure_logged_in()
        endpoint, carrier = await pool.overflow.pick(RoutingPurpose.READ, retries.tried)
        with Attempt(pool, endpoint, carrier=carrier) as attempt:
            call = endpoint.open_call(LOCK, request, attempt.metadata, carrier)
            sent_at = clock()
            # A proxy may have sent this `Lock` RPC to a frozen node, and the RPC cannot be probed. So behind a
            # proxy, the timer cancels an RPC that stays silent, and the loop sends it again. Our key keeps our
            # place in the queue.
            silence = SilenceTimer(pool, attempt.endpoint, call, SILENCE_TIMEOUT.pause_s(silences))
            try:
                attempt.answered((await attempt.endpoint.response_of(call)).header)
                return WaitEnd.ACQUIRED
            except grpc.aio.AioRpcError as error:
                fault = fault_from_rpc_error(error)
            except asyncio.CancelledError:
                # Find out whether this task was cancelled, or only the gRPC call. `call.cancelled()` is unreliable,
                # because it can stay False if the connection broke meanwhile.
                if cancellation_count() > earlier_cancellations:
                    raise
                if silence.has_expired:
                    silences += 1
                    continue
                # The client itself has cancelled the call, because it has stopped using this node.
                fault = STREAM_ENDED
            finally:
                silence.stop()
                attempt.endpoint.close_stream(call)
            will_log_in = attempt.failed(fault)
        if fault.code == "LEASE_EXPIRED":
            return WaitEnd.KEY_GONE
        # Do not wait for room among the node's waiters, because they may all be waiting for our turn to end.
        if (fault.kind.is_final and not will_log_in) or fault.kind is FaultKind.OTHER or fault.field in WAITER_LIMITS:
            attempt.report(LOCK.name, fault, retries.count + 1, delay_s=0.0)
            return WaitEnd.REFUSED
        if fault.kind.needs_other_endpoint and clock() > sent_at + ACCEPTED_AFTER_S:
            retries.reset()
        delay_s = retries.stream_pause_s(fault, attempt.endpoint)
        attempt.report(LOCK.name, fault, retries.count, delay_s)
        await asyncio.sleep(delay_s)
    return WaitEnd.REFUSED
