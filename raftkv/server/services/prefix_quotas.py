"""The service `raftkv.v1.Quota`, which sets, deletes and lists quotas.

A quota limits the number or the total size of the keys under a prefix. `raftkv.state.records.prefix_quotas` enforces
it.
"""

from __future__ import annotations

from raftkv._pb import quota_pb2 as pb
from raftkv.server.auth.access import Access, RequiredLogin
from raftkv.server.errors import InvalidField, RequestError
from raftkv.server.node_api import NodeApi, encode_response
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of
from raftkv.state.commands import CommandKind
from raftkv.state.layout.keys import prefix_end

PREFIX_BYTES_MAX = 1024


class PrefixQuotaService:
    """Serves raftkv.v1.Quota, which etcd does not have."""

    def __init__(self, node: NodeApi, access: Access) -> None:
        self._node = node
        self._access = access

    def service(self) -> Service:
        """Return the service for registration with the gRPC server. Each handler takes the serialized request."""
        # `inflight_limited=False` exempts a method from the node's limits on in-flight requests.
        return Service(
            ("raftkv.v1.Quota",),
            (
                ServiceMethod("QuotaSet", self.set, mutates=True, inflight_limited=False),
                ServiceMethod("QuotaDelete", self.delete, mutates=True, inflight_limited=False),
                ServiceMethod("QuotaList", self.list, inflight_limited=False, login=RequiredLogin.ANY_USER),
            ),
        )

    async def set(self, raw: bytes, context: Context) -> bytes:
        """Set a quota, and respond after the existing keys under its prefix have been counted."""
        request = pb.QuotaSetRequest.FromString(raw)
        _check_prefix(request.prefix)
        if not request.max_keys and not request.max_bytes:
            raise InvalidField(
                "max_keys", "either max_keys or max_bytes must be positive; delete the quota to remove both limits"
            )
        request.DiscardUnknownFields()
        node = self._node
        caller = self._access.caller(context)
        deadline = deadline_of(context)
        await caller.execute(CommandKind.QUOTA_SET, request.SerializeToString(), deadline)
        try:
            # Whenever the state machine applies a log entry, it also counts a few more of the existing keys. To keep
            # the count going, propose QUOTA_COUNT entries, which have no other effect. `uncounted` is the next key to
            # count, or empty when the count is done.
            while (
                stored := node.machine.visible_quotas.by_prefix.get(request.prefix)
            ) is not None and stored.uncounted:
                await node.propose(CommandKind.QUOTA_COUNT, b"", deadline)
        except RequestError as error:
            # The error may say `executed="no"`, meaning that the request had no effect. That would be wrong here: the
            # quota is set, and the count continues with later log entries. `executed` has no value "yes".
            error.executed = "unknown"
            raise
        return encode_response(node, pb.QuotaSetResponse(quota=None if stored is None else stored.quota))

    async def delete(self, raw: bytes, context: Context) -> bytes:
        """Delete a quota. The keys under its prefix are not deleted."""
        prefix = pb.QuotaDeleteRequest.FromString(raw).prefix
        _check_prefix(prefix)
        caller = self._access.caller(context)
        payload = pb.QuotaDeleteRequest(prefix=prefix).SerializeToString()
        result = await caller.execute(CommandKind.QUOTA_DELETE, payload, deadline_of(context))
        assert isinstance(result, pb.QuotaDeleteResponse), "expected the result of QUOTA_DELETE"
        return encode_response(self._node, result)

    async def list(self, raw: bytes, context: Context) -> bytes:
        """List the quotas. The caller sees a quota only with read or write access to the entire prefix."""
        key = pb.QuotaListRequest.FromString(raw).key
        caller = self._access.caller(context)
        await self._node.read_barrier(deadline_of(context))
        rights = caller.rights()
        quotas = self._node.machine.visible_quotas
        visible_quotas = [
            quotas.by_prefix[prefix].quota
            for prefix in quotas.prefixes
            if any(ranges.covers(prefix, prefix_end(prefix)) for ranges in (rights.read, rights.write))
        ]
        applying = [quotas.by_prefix[prefix].quota for prefix in quotas.prefixes if key.startswith(prefix)]
        response = pb.QuotaListResponse(quotas=visible_quotas, limits_key=bool(applying) and rights.write.covers(key))
        response.key_has_room = response.limits_key and all(map(_has_room, applying))
        return encode_response(self._node, response)


def _has_room(quota: pb.PrefixQuota) -> bool:
    usage = (quota.used_keys, quota.max_keys), (quota.used_bytes, quota.max_bytes)
    return all(2 * used < limit for used, limit in usage if limit)


def _check_prefix(prefix: bytes) -> None:
    if not 0 < len(prefix) <= PREFIX_BYTES_MAX:
        raise InvalidField("prefix", f"must be 1 to {PREFIX_BYTES_MAX} bytes long, got {len(prefix)}")
