"""KV: reads by ReadIndex, writes through the log.

    Put, DeleteRange, Txn, Compact: parse, check, propose the request's bytes, fill in the header of the result
    Range, read-only Txn: parse, check, wait for a read index unless the request is serializable, read

Same as etcd v3 KV.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from raftkv._pb.kv_pb2 import (
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    TxnRequest,
    TxnResponse,
)
from raftkv.server.auth.access import Access, Caller, Needs
from raftkv.server.errors import InvalidField, NotSupported, RequestTimeout, TimeoutKind
from raftkv.server.limits import request_limits
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Method, Service, deadline_of
from raftkv.server.services.quota import Quota
from raftkv.state.commands import CommandKind
from raftkv.state.results import PutDone, Refusal, Refused, Result
from raftkv.state.txn import is_read_only, is_serializable, needs_space
from raftkv.state.validate import check_delete, check_put, check_range, check_size, check_txn

SWEEP_POLL_S = 0.02
"""How often to look whether the state machine has swept, that is, removed the compacted revisions from the disk."""

_RESPONSES = (PutResponse, TxnResponse, DeleteRangeResponse, CompactionResponse)
"""What the state machine returns for the commands of KV, besides `Refusal`, and `PutDone` for a put without `prev_kv`.
This is a constant, because making such a tuple or union for each put costs more than the rest of `reply`."""


class KVService:
    """Serves raftkv.v1.KV, which has the same methods as etcdserverpb.KV."""

    def __init__(self, node: NodeApi, access: Access, reads: BackgroundReads, quota: Quota) -> None:
        self._node = node
        self._access = access
        self._reads = reads
        self._quota = quota  # refuses requests if there is no space left or the nodes disagree about the data
        self._limits = request_limits(node.config)
        self._put_response = PutResponse()  # reused for each put without `prev_kv`: a new message costs more time

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(
            ("raftkv.v1.KV", "etcdserverpb.KV"),
            (
                Method("Range", self.range, needs=Needs.USER),
                Method("RangeStream", stream=self.range_stream, needs=Needs.USER),
                Method("Put", self.put, mutates=True, needs=Needs.USER),
                Method("DeleteRange", self.delete_range, mutates=True, needs=Needs.USER),
                Method("Txn", self.txn, mutates=True, needs=Needs.USER),
                Method("Compact", self.compact, mutates=True),
            ),
        )

    async def range(self, raw: bytes, context: Context) -> bytes:
        """Read keys, linearizably unless the request is `serializable`."""
        request = self.admit_range(raw)
        await self._wait_until_readable(request, context)
        return await self._reads.range(request)

    async def _wait_until_readable(self, request: RangeRequest, context: Context) -> None:
        caller = self._access.caller(context)
        if not request.serializable:
            await self._node.read_barrier(deadline_of(context))
        else:
            self._node.local_readers.on_read()  # has the leader notify this node of commits at once
        caller.check_read(request.key, request.range_end)

    async def range_stream(self, raw: bytes, context: Context) -> AsyncGenerator[bytes, None]:
        """Read a range of any length in chunks. Key order only, as in etcd."""
        request = RangeRequest.FromString(raw)
        check_range(request, self._limits)
        by_key = request.sort_target == RangeRequest.KEY and request.sort_order != RangeRequest.DESCEND
        filters = (request.min_mod_revision, request.max_mod_revision)
        if not by_key or any(filters) or request.min_create_revision or request.max_create_revision:
            raise NotSupported("RangeStream has neither an order but by key nor revision filters; use Range")
        self._quota.check_not_corrupt()
        await self._wait_until_readable(request, context)
        async for chunk in self._reads.stream(request):
            yield chunk

    async def put(self, raw: bytes, context: Context) -> bytes:
        """Write one key."""
        self.admit_put(raw)
        await self._quota.check_space(len(raw))
        return self.reply(await self._access.caller(context).propose(CommandKind.PUT, raw, deadline_of(context)))

    async def delete_range(self, raw: bytes, context: Context) -> bytes:
        """Delete keys."""
        self.admit_delete(raw)
        return self.reply(
            await self._access.caller(context).propose(CommandKind.DELETE_RANGE, raw, deadline_of(context))
        )

    async def txn(self, raw: bytes, context: Context) -> bytes:
        """Evaluate the comparisons, then carry out the operations for success or those for failure."""
        request = self.admit_txn(raw)
        if is_read_only(request):
            return await self.read_txn(self._access.caller(context), request, deadline_of(context))
        if needs_space(request):
            await self._quota.check_space(len(raw))
        return self.reply(await self._access.caller(context).propose(CommandKind.TXN, raw, deadline_of(context)))

    async def compact(self, raw: bytes, context: Context) -> bytes:
        """Compact old revisions; with `physical`, wait until this node has removed them from its disk."""
        self.admit_compact(raw)
        deadline = deadline_of(context)
        result = await self._access.caller(context).propose(CommandKind.COMPACT, raw, deadline)
        return await self.compact_reply(raw, result, deadline)

    # The session stream calls these too. `admit_put` and `admit_txn` leave `Quota.check_space` to their callers.

    def admit_range(self, raw: bytes) -> RangeRequest:
        """Check a range. If it bounds its staleness, decide whether it is read as `serializable`.

        Raises:
            InvalidRequest, Corrupt, DecodeError
        """
        request = RangeRequest.FromString(raw)
        check_range(request, self._limits)
        self._quota.check_not_corrupt()
        if request.max_staleness_us or request.min_revision:
            self._node.freshness.resolve(request, self._node.machine.revision)
        return request

    def admit_put(self, raw: bytes) -> None:
        """Check a put, but not whether there is space for it.

        Raises:
            InvalidRequest, DecodeError
        """
        request = PutRequest.FromString(raw)
        check_size(len(raw), self._limits)
        check_put(request, self._limits)

    def admit_delete(self, raw: bytes) -> None:
        """Check a delete.

        Raises:
            InvalidRequest, Corrupt, DecodeError
        """
        request = DeleteRangeRequest.FromString(raw)
        check_size(len(raw), self._limits)
        check_delete(request, self._limits)
        self._quota.check_not_corrupt()

    def admit_txn(self, raw: bytes) -> TxnRequest:
        """Check a transaction, but not whether there is space for it.

        Raises:
            InvalidRequest, InvalidField, Corrupt, DecodeError
        """
        request = TxnRequest.FromString(raw)
        check_size(len(raw), self._limits)
        check_txn(request, self._limits)
        _check_compares(request)
        self._quota.check_not_corrupt()
        return request

    def admit_compact(self, raw: bytes) -> None:
        """Check a compaction.

        Raises:
            InvalidRequest, Corrupt, DecodeError
        """
        CompactionRequest.FromString(raw)
        check_size(len(raw), self._limits)
        self._quota.check_not_corrupt()

    async def read_txn(self, caller: Caller, request: TxnRequest, deadline: float | None) -> bytes:
        """Run a transaction that only reads."""
        if not is_serializable(request):
            await self._node.read_barrier(deadline)
        else:
            self._node.local_readers.on_read()
        caller.check_txn(request)
        return await self._reads.txn(request)

    async def compact_reply(self, raw: bytes, result: Result, deadline: float | None) -> bytes:
        """The response to a compaction that was applied; with `physical`, after this node has swept."""
        response = self.reply(result)
        if CompactionRequest.FromString(raw).physical:
            await self._wait_swept(deadline)
        return response

    def reply(self, result: Result) -> bytes:
        """The response to a command of this service that was applied.

        Raises:
            Refused: the state machine refused the command.
        """
        if isinstance(result, Refusal):
            raise Refused(result)
        if isinstance(result, PutDone):
            response = self._put_response
            header = response.header
            header.revision = result.revision
            fill_header(self._node, header)
            return response.SerializeToString()
        assert isinstance(result, _RESPONSES), "a result of no command of KV"
        fill_header(self._node, result.header)
        return result.SerializeToString()

    async def _wait_swept(self, deadline: float | None) -> None:
        loop = asyncio.get_running_loop()
        limit = loop.time() + self._node.config.request_timeout_s if deadline is None else deadline
        while self._node.machine.sweeping:
            if loop.time() >= limit:
                raise RequestTimeout(TimeoutKind.APPLY, executed="unknown")
            await asyncio.sleep(SWEEP_POLL_S)


def _check_compares(request: TxnRequest) -> None:
    """Refuse comparisons with an unknown operator or target. etcd would evaluate such a comparison as true."""
    for compare in request.compare:
        if not 0 <= compare.result <= Compare.NOT_EQUAL:
            raise InvalidField("compare.result", f"{compare.result} is none of 0 to {Compare.NOT_EQUAL:d}")
        if not 0 <= compare.target <= Compare.LEASE:
            raise InvalidField("compare.target", f"{compare.target} is none of 0 to {Compare.LEASE:d}")
    for op in (*request.success, *request.failure):
        if op.HasField("request_txn"):
            _check_compares(op.request_txn)
