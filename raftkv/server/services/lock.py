"""Lock: mutual exclusion on a name, held through a lease.

Same as etcd v3 Lock, with one addition: the answer carries a fencing token (`fence`), the create_revision of the
holder's key. An unlock that names the token never releases the lock of a later holder.
"""

from __future__ import annotations

from raftkv._pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from raftkv.server.auth.access import Access, Needs
from raftkv.server.errors import InvalidField, WaiterExpired
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.lock_queue import KeyGone, LockQueue
from raftkv.server.services.methods import Context, Method, Service, deadline_of


class LockService:
    """Serves raftkv.v1.Lock, which has the same methods as v3lockpb.Lock."""

    def __init__(self, node: NodeApi, access: Access, queue: LockQueue) -> None:
        self._node = node
        self._access = access
        self._queue = queue

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(
            ("raftkv.v1.Lock", "v3lockpb.Lock"),
            (
                Method("Lock", self.lock, mutates=True, limited=False, needs=Needs.USER, waits=True),
                Method("Unlock", self.unlock, mutates=True, needs=Needs.USER),
            ),
        )

    async def lock(self, raw: bytes, context: Context) -> bytes:
        """Wait until the caller holds the lock.

        If the request has a fence, the client has created its key itself, and the fence is the key's create_revision.
        """
        request = LockRequest.FromString(raw)
        caller = self._access.caller(context)
        _check_fence(request.fence)
        if request.fence and not request.lease:
            raise InvalidField("lease", "0 is no lease, and a key with a fence belongs to one")
        name, lease, deadline = request.name, request.lease, deadline_of(context)
        try:
            with self._queue.waiters.during(len(raw)):
                if request.fence:
                    held = await self._queue.await_turn(caller, name, lease, request.fence, deadline)
                else:
                    held = await self._queue.acquire(caller, name, lease, None, deadline)
        except KeyGone:
            raise WaiterExpired from None
        response = LockResponse(key=held.key, fence=held.create_revision)
        response.header.revision = held.revision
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
    """Refuse a negative token. 0 means that the request has none."""
    if fence < 0:
        raise InvalidField("fence", f"{fence} is no token, which are above 0")
