"""The Lock service: named mutexes, each held until it is unlocked or the holder's lease expires.

Each client that wants a lock has a key in that lock's queue. The client with the oldest key holds the lock.

The API is etcd's v3 Lock, with one addition: the response carries a fencing token (`fence`), which is the
create_revision of the holder's key. An Unlock request that includes the token can never release a later holder's lock.

A Lock or Campaign request without a lease gets one of 60 seconds, which is not renewed.
"""

from __future__ import annotations

from raftkv._pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from raftkv.common.lock_keys import PERMITS_MAX
from raftkv.server.auth.access import Access, RequiredLogin
from raftkv.server.errors import InvalidField, WaiterExpired
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.lock_queue import KeyGone, LockQueue
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of


class LockService:
    """Serves raftkv.v1.Lock, which has the same methods as v3lockpb.Lock."""

    def __init__(self, node: NodeApi, access: Access, queue: LockQueue) -> None:
        self._node = node
        self._access = access
        self._queue = queue

    def service(self) -> Service:
        """Return the service definition to register with the server.

        Each method maps a serialized request (`raw`) to a serialized response.
        """
        return Service(
            ("raftkv.v1.Lock", "v3lockpb.Lock"),
            (
                ServiceMethod(
                    "Lock",
                    self.lock,
                    # Lock is a write, so its errors must say whether the call was executed.
                    mutates=True,
                    # Lock is exempt from the limits on in-flight requests, because waiting calls have their own limits.
                    inflight_limited=False,
                    # A login is required only while authentication is enabled.
                    login=RequiredLogin.ANY_USER,
                    # Lock may wait for other clients, so the latency metrics exclude it.
                    waits_for_others=True,
                ),
                ServiceMethod("Unlock", self.unlock, mutates=True, login=RequiredLogin.ANY_USER),
            ),
        )

    async def lock(self, raw: bytes, context: Context) -> bytes:
        """Wait until the caller holds the lock.

        Normally this call creates the caller's key in the lock's queue. A client that has already created the key
        passes the key's create_revision as `request.fence`, and the call then only waits. Unlike etcd's call, it
        fails rather than wait for data or for the key of a nested lock. With `request.permits`, it waits for a permit
        of a semaphore.
        """
        request = LockRequest.FromString(raw)
        caller = self._access.caller(context)
        _check_fence(request.fence)
        lease = request.waiter_lease or request.lease
        if request.fence and not lease:
            raise InvalidField("lease", "must not be 0 when fence is set")
        if not 0 <= request.permits <= PERMITS_MAX:
            raise InvalidField("permits", f"{request.permits} is not a number from 0 to {PERMITS_MAX}")
        if request.permits and not request.fence:
            raise InvalidField("fence", "must not be 0 when permits is set")
        name = request.name
        deadline = deadline_of(context)
        try:
            # `hold` enforces the node's limits on the number and size of waiting calls.
            with self._queue.waiters.hold(caller.rate_limit_key, len(raw)):
                if request.permits:
                    held_key = await self._queue.wait_for_permit(
                        caller, name, lease, request.fence, request.permits, deadline
                    )
                elif request.fence:
                    held_key = await self._queue.wait_for_existing_key(caller, name, lease, request.fence, deadline)
                else:
                    # With `value=None`, an existing key keeps its value.
                    held_key = await self._queue.acquire(caller, name, lease, value=None, deadline=deadline)
        except KeyGone:
            # The caller's key was deleted during the wait, for example because its lease expired.
            raise WaiterExpired from None
        response = LockResponse(key=held_key.key, fence=held_key.create_revision)
        # Report a revision at which the caller's key was the oldest in the queue.
        response.header.revision = held_key.revision
        # `fill_header` sets all fields of the header except the revision.
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def unlock(self, raw: bytes, context: Context) -> bytes:
        """Release the lock. If the caller did not hold it, `released` is false, and there is no error."""
        request = UnlockRequest.FromString(raw)
        caller = self._access.caller(context)
        _check_fence(request.fence)
        released, revision = await self._queue.release(caller, request.key, request.fence, deadline_of(context))
        response = UnlockResponse(released=released)
        response.header.revision = revision
        fill_header(self._node, response.header)
        return response.SerializeToString()


def _check_fence(fence: int) -> None:
    """Reject a negative fencing token. 0 is allowed, and means that no token was given."""
    if fence < 0:
        raise InvalidField("fence", f"{fence} is not a valid fencing token; tokens are positive")
