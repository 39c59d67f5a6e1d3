"""The service `raftkv.v1.Quota`: sets, deletes and lists quotas for prefixes. See `raftkv.state.prefix_quotas`."""

from __future__ import annotations

from raftkv._pb import quota_pb2 as pb
from raftkv.server.auth.access import Access, Needs
from raftkv.server.errors import InvalidField, RequestError
from raftkv.server.node_api import NodeApi, encode_response
from raftkv.server.services.methods import Context, Method, Service, deadline_of
from raftkv.server.services.restrictions import propose_restriction
from raftkv.state.commands import CommandKind
from raftkv.state.keys import prefix_end

PREFIX_BYTES_MAX = 1024


class PrefixQuotaService:
    """Serves raftkv.v1.Quota, which etcd does not have."""

    def __init__(self, node: NodeApi, access: Access) -> None:
        self._node = node
        self._access = access

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(
            ("raftkv.v1.Quota",),
            (
                Method("QuotaSet", self.set, mutates=True, limited=False),
                Method("QuotaDelete", self.delete, mutates=True, limited=False),
                Method("QuotaList", self.list, limited=False, needs=Needs.USER),
            ),
        )

    async def set(self, raw: bytes, context: Context) -> bytes:
        """Set a quota, and answer when the keys that exist are counted."""
        request = pb.QuotaSetRequest.FromString(raw)
        _check_prefix(request.prefix)
        if not request.max_keys and not request.max_bytes:
            raise InvalidField("max_keys", "it or max_bytes must be above 0; delete the quota to lift both limits")
        request.DiscardUnknownFields()
        node, caller, deadline = self._node, self._access.caller(context), deadline_of(context)
        await propose_restriction(node, caller, CommandKind.QUOTA_SET, request.SerializeToString(), deadline)
        try:
            while (stored := node.machine.quotas.by_prefix.get(request.prefix)) is not None and stored.uncounted:
                await node.propose(CommandKind.QUOTA_COUNT, b"", deadline)
        except RequestError as fault:
            fault.executed = "unknown"  # the quota is set, and later entries count the rest
            raise
        return encode_response(node, pb.QuotaSetResponse(quota=None if stored is None else stored.quota))

    async def delete(self, raw: bytes, context: Context) -> bytes:
        """Delete a quota; its keys stay."""
        prefix = pb.QuotaDeleteRequest.FromString(raw).prefix
        _check_prefix(prefix)
        caller, payload = self._access.caller(context), pb.QuotaDeleteRequest(prefix=prefix).SerializeToString()
        result = await propose_restriction(self._node, caller, CommandKind.QUOTA_DELETE, payload, deadline_of(context))
        assert isinstance(result, pb.QuotaDeleteResponse), "a result of another command"
        return encode_response(self._node, result)

    async def list(self, raw: bytes, context: Context) -> bytes:
        """List the quotas of the prefixes that the caller may read or write as a whole."""
        pb.QuotaListRequest.FromString(raw)
        caller = self._access.caller(context)
        await self._node.read_barrier(deadline_of(context))
        rights, quotas = caller.rights(), self._node.machine.quotas
        shown = [
            quotas.by_prefix[prefix].quota
            for prefix in quotas.prefixes
            if any(ranges.covers(prefix, prefix_end(prefix)) for ranges in (rights.read, rights.write))
        ]
        return encode_response(self._node, pb.QuotaListResponse(quotas=shown))


def _check_prefix(prefix: bytes) -> None:
    if not 0 < len(prefix) <= PREFIX_BYTES_MAX:
        raise InvalidField("prefix", f"it has {len(prefix)} bytes; it must have 1 to {PREFIX_BYTES_MAX}")
