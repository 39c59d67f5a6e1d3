"""The KV service, compatible with etcd v3's KV. Reads use ReadIndex, and writes go through the Raft log.

Each handler receives its request as serialized bytes (`raw`), and first parses and validates it. Then:

- Put, DeleteRange, Txn and Compact propose these bytes to Raft, and fill in the header of the result.
- Range and a read-only Txn wait for a read index (`read_barrier`), and then read. A serializable request does not wait.

A `Caller` is the client behind a request. It checks the client's permissions and proposes commands on its behalf.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from functools import partial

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
from raftkv.rpc.buffers import Payload
from raftkv.server.auth.access import Access, Caller, RequiredLogin
from raftkv.server.errors import (
    InvalidField,
    NotSupported,
    RequestTimeout,
    ResultWithheld,
    TimeoutKind,
    TooManyRequests,
)
from raftkv.server.load.limits import request_limits
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of
from raftkv.server.services.quota import StorageQuota
from raftkv.state.commands import CommandKind
from raftkv.state.results import LazyResponse, PutDone, Refusal, Refused, Result, Withheld
from raftkv.state.transactions.txn import is_read_only, is_serializable, needs_space
from raftkv.state.validate import check_delete, check_put, check_range, check_size, check_txn

SWEEP_POLL_S = 0.02
"""The polling interval during a *sweep*, which removes compacted revisions from the disk."""

_RESPONSES = (PutResponse, TxnResponse, DeleteRangeResponse, CompactionResponse)
"""The possible results of a KV command, besides `Refusal` (an error) and `PutDone` (a put without `prev_kv`).

`KVService.encode_result` uses this tuple. Building it in each call would cost more than all the rest of that method.
"""


class KVService:
    """Serves raftkv.v1.KV, which has the same methods as etcdserverpb.KV."""

    def __init__(self, node: NodeApi, access: Access, reads: BackgroundReads, quota: StorageQuota) -> None:
        self._node = node
        self._access = access
        # `BackgroundReads` reads this node's state, in a thread if necessary.
        self._reads = reads
        # `StorageQuota` rejects requests if space runs out, or if the nodes' data differs (the CORRUPT alarm).
        self._quota = quota
        self._limits = request_limits(node.config)
        # This message is reused for each put without `prev_kv`, to save an allocation.
        self._put_response = PutResponse()

    def service(self) -> Service:
        """Return the service for registration with the gRPC server."""
        # `login` says who may call a method while authentication is enabled. The default is root only.
        # `mutates` marks a method that may change the replicated state.
        return Service(
            ("raftkv.v1.KV", "etcdserverpb.KV"),
            (
                ServiceMethod("Range", self.range, login=RequiredLogin.ANY_USER),
                ServiceMethod("RangeStream", stream=self.range_stream, login=RequiredLogin.ANY_USER),
                ServiceMethod("Put", self.put, mutates=True, login=RequiredLogin.ANY_USER),
                ServiceMethod("DeleteRange", self.delete_range, mutates=True, login=RequiredLogin.ANY_USER),
                ServiceMethod("Txn", self.txn, mutates=True, login=RequiredLogin.ANY_USER),
                ServiceMethod("Compact", self.compact, mutates=True),
            ),
        )

    async def range(self, raw: bytes, context: Context) -> Payload:
        """Read keys, linearizably unless the request is `serializable`."""
        request = self.parse_range(raw)
        await self._wait_until_readable(request, context)
        return await self._reads.range(request, context)

    async def _wait_until_readable(self, request: RangeRequest, context: Context) -> None:
        caller = self._access.caller(context)
        if not request.serializable:
            await self._node.read_barrier(deadline_of(context))
        else:
            # Ask the leader to announce each commit to this node at once, so that serializable reads stay fresh.
            self._node.local_readers.on_read()
        caller.check_read(request.key, request.range_end)

    async def range_stream(self, raw: bytes, context: Context) -> AsyncGenerator[bytes]:
        """Read a range of any length in chunks. As in etcd, only key order is supported."""
        request = RangeRequest.FromString(raw)
        check_range(request, self._limits)
        is_key_order = request.sort_target == RangeRequest.KEY and request.sort_order != RangeRequest.DESCEND
        has_mod_filter = request.min_mod_revision or request.max_mod_revision
        has_create_filter = request.min_create_revision or request.max_create_revision
        if not is_key_order or has_mod_filter or has_create_filter:
            raise NotSupported("RangeStream supports only ascending key order and no revision filters; use Range")
        self._quota.check_not_corrupt()
        await self._wait_until_readable(request, context)
        async for chunk in self._reads.stream(request):
            yield chunk

    async def put(self, raw: bytes, context: Context) -> Payload:
        """Write one key."""
        self.validate_put(raw)
        await self._quota.check_space(len(raw))
        return await self._write(CommandKind.PUT, raw, context)

    async def delete_range(self, raw: bytes, context: Context) -> Payload:
        """Delete keys."""
        self.validate_delete(raw)
        return await self._write(CommandKind.DELETE_RANGE, raw, context)

    async def txn(self, raw: bytes, context: Context) -> Payload:
        """Evaluate the comparisons, then run the success or the failure operations."""
        request = self.parse_txn(raw)
        if is_read_only(request):
            with self._node.measures.requests["ReadonlyTxn"].timer(self._node.clock):
                return await self.read_txn(self._access.caller(context), request, deadline_of(context), context)
        with self._node.measures.requests["Txn"].timer(self._node.clock):
            if self._reads.may_be_too_much_work(request):
                await self.check_work(self._access.caller(context), request, deadline_of(context))
            if needs_space(request):
                await self._quota.check_space(len(raw))
            return await self._write(CommandKind.TXN, raw, context)

    async def _write(self, kind: CommandKind, raw: bytes, context: Context) -> Payload:
        result = await self._access.caller(context).propose(kind, raw, deadline_of(context))
        return (
            await self._reads.finish_write(result, context)
            if type(result) is LazyResponse
            else self.encode_result(result)
        )

    async def compact(self, raw: bytes, context: Context) -> bytes:
        """Compact old revisions; with `physical`, wait until this node has removed them from its disk."""
        self.validate_compact(raw)
        deadline = deadline_of(context)
        result = await self._access.caller(context).propose(CommandKind.COMPACT, raw, deadline)
        return await self.finish_compact(raw, result, deadline)

    # `SessionService`, which serves the batched requests of raftkv's SDK, also uses the following methods.
    # `validate_put` and `parse_txn` leave it to the calling code to check for free space with `StorageQuota`.

    def parse_range(self, raw: bytes) -> RangeRequest:
        """Parse and validate a range request.

        A request may limit how stale its result can be, with `max_staleness_us` or `min_revision`. In that case, this
        method also decides whether a local read is fresh enough.

        Raises:
            InvalidRequest, Corrupt, DecodeError
        """
        request = RangeRequest.FromString(raw)
        check_range(request, self._limits)
        self._quota.check_not_corrupt()
        if request.max_staleness_us or request.min_revision:
            # Make the request serializable if the local state is recent enough, and linearizable otherwise.
            self._node.freshness.choose_read_mode(request, self._node.machine.revision)
        return request

    def validate_put(self, raw: bytes) -> None:
        """Validate a put request, without checking for free space.

        Raises:
            InvalidRequest, DecodeError
        """
        request = PutRequest.FromString(raw)
        check_size(len(raw), self._limits)
        check_put(request, self._limits)

    def validate_delete(self, raw: bytes) -> None:
        """Validate a delete request.

        Raises:
            InvalidRequest, Corrupt, DecodeError
        """
        request = DeleteRangeRequest.FromString(raw)
        check_size(len(raw), self._limits)
        check_delete(request, self._limits)
        self._quota.check_not_corrupt()

    def parse_txn(self, raw: bytes) -> TxnRequest:
        """Parse and validate a transaction, without checking for free space.

        Raises:
            InvalidRequest, InvalidField, Corrupt, DecodeError
        """
        request = TxnRequest.FromString(raw)
        check_size(len(raw), self._limits)
        check_txn(request, self._limits)
        _check_compares(request)
        self._quota.check_not_corrupt()
        return request

    def validate_compact(self, raw: bytes) -> None:
        """Validate a compaction request.

        Raises:
            InvalidRequest, Corrupt, DecodeError
        """
        CompactionRequest.FromString(raw)
        check_size(len(raw), self._limits)
        self._quota.check_not_corrupt()

    async def read_txn(
        self, caller: Caller, request: TxnRequest, deadline: float | None, context: Context | None = None
    ) -> Payload:
        """Run a transaction that only reads."""
        if not is_serializable(request):
            await self._node.read_barrier(deadline)
        else:
            self._node.local_readers.on_read()
        caller.check_txn(request)
        return await self._reads.txn(request, context)

    async def check_work(self, caller: Caller, request: TxnRequest, deadline: float | None) -> None:
        """Reject a transaction that would keep the replicas busy for too long; see `BackgroundReads.check_work`."""
        # Check the permissions first, because the error from `check_work` reveals something about the keys in the
        # ranges.
        await caller.check_with_catch_up(partial(caller.check_txn_keys, request), deadline)
        await self._reads.check_work(request)

    async def finish_compact(self, raw: bytes, result: Result, deadline: float | None) -> bytes:
        """Return the response to an applied compaction. With `physical`, first wait for the removal from disk."""
        response = self.encode_result(result)
        if CompactionRequest.FromString(raw).physical:
            await self._wait_for_sweep(deadline)
        return response

    def encode_result(self, result: Result) -> bytes:
        """Encode the result of an applied KV command as its response.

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
        if isinstance(result, Withheld):
            if result.is_forbidden:
                raise ResultWithheld(
                    "the request was already executed, but this user may not read its response", executed="unknown"
                )
            error = TooManyRequests("repeated_results")
            error.executed = "unknown"
            raise error
        assert isinstance(result, _RESPONSES), "expected the result of a KV command"
        fill_header(self._node, result.header)
        return result.SerializeToString()

    async def _wait_for_sweep(self, deadline: float | None) -> None:
        """Wait until this node has removed the compacted revisions from its disk, which is called the *sweep*.

        Raises:
            RequestTimeout: the deadline has passed or, if there is no deadline, the sweep has not advanced for
                `request_timeout_s`.
        """
        loop = asyncio.get_running_loop()
        last_position = None
        wait_until = 0.0
        while position := self._node.machine.sweep_position:
            if position != last_position:
                last_position = position
                wait_until = deadline or loop.time() + self._node.config.request_timeout_s
            if loop.time() >= wait_until:
                raise RequestTimeout(TimeoutKind.APPLY, executed="unknown")
            await asyncio.sleep(SWEEP_POLL_S)


def _check_compares(request: TxnRequest) -> None:
    """Refuse comparisons with an unknown operator or target. etcd would evaluate such a comparison as true."""
    for compare in request.compare[:]:
        if not 0 <= compare.result <= Compare.NOT_EQUAL:
            raise InvalidField("compare.result", f"{compare.result} is not in the range 0 to {Compare.NOT_EQUAL:d}")
        if not 0 <= compare.target <= Compare.LEASE:
            raise InvalidField("compare.target", f"{compare.target} is not in the range 0 to {Compare.LEASE:d}")
    for op in request.success[:] + request.failure[:]:
        if op.HasField("request_txn"):
            _check_compares(op.request_txn)
