"""Serves reads of the state without blocking the event loop, which must keep sending heartbeats.

A read begins on the event loop. If it costs too much (`TooMuchWork`), it is restarted in a thread, on a *view* of the
database at that moment. Threaded reads share a pool of `THREADS` threads, so a flood of long reads delays only other
long reads. If the caller is cancelled, the thread stops at its next step.

With LevelDB and 256-byte values, reading one key takes 3 to 4 µs, so `LOOP_COST_MAX` blocks the loop for half a
millisecond. Using a thread adds about 90 µs.

A thread builds a response of up to `UNRESERVED_BYTES_MAX` right away. A larger response is first only measured, and is
built after the memory for it has been reserved. So a response that exceeds `max_response_bytes` is rejected without
ever being in memory.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse
from raftkv.common.unreadable import Unreadable
from raftkv.rpc.buffers import SMALL_BYTES_MAX, HeldBytes, Payload, payload_of
from raftkv.rpc.methods import Context
from raftkv.server.errors import (
    InvalidField,
    NoRoom,
    RequestError,
    ResponseTooLarge,
    ResultWithheld,
    Stopping,
    TooManyRequests,
)
from raftkv.server.load.pools import RETRY_AFTER_S
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.response_room import ResponseRoom
from raftkv.state.integrity import hashing
from raftkv.state.layout.keys import key_interval
from raftkv.state.reading.mvcc import Reader
from raftkv.state.reading.ranges import TooLarge
from raftkv.state.records.leases import keys_of
from raftkv.state.responses import Encoder, ResponseBuilder, field_header
from raftkv.state.results import HashKVResult, LazyResponse, Read, Refused
from raftkv.state.steps import Steps, TooMuchWork, finish
from raftkv.state.store import StateDamaged
from raftkv.state.transactions import txn
from raftkv.storage.errors import NodeFatal

T = TypeVar("T")

LOOP_COST_MAX = 256
"""The highest cost of a read that runs on the event loop. A more expensive read is restarted in a thread.

This cost covers about 200 keys whose values come from the database, or 2,000 keys that the index holds in encoded form.
"""
LOOP_BYTES_MAX = 2 << 20
UNRESERVED_BYTES_MAX = 16 << 20
FREE_RANGES = 4
TXN_COST_MAX = 2_000_000
"""If a transaction has more than `FREE_RANGES` ranges, they may hold at most about this many keys in total.

Without this limit, a request of a few kilobytes could keep every replica from applying anything else for hours.
"""

THREADS = 2
_WAITING = "waiting to build a response"
FIRST_CHUNK_KEYS = 10
"""The number of keys in the first chunk of a streamed range, as in etcd 3.7. A small chunk arrives quickly."""
CHUNK_BYTES = 512 * 1024
"""The target size of each chunk of a streamed range, after the first chunk."""
HASH_STEP_RECORDS = 1000


@dataclass(slots=True, eq=False)
class _RunningHash:
    records: int = 0
    is_wanted: bool = True


class BackgroundReads:
    """Reads this node's state, in threads if necessary. Call `close` before the node's storage is closed."""

    def __init__(self, node: NodeApi, outgoing: HeldBytes) -> None:
        self._node = node
        self._room = ResponseRoom(outgoing, node.config.inflight_requests_max)
        self._executor = node.environment.executor(THREADS, "raftkv-reads")
        self._closing = False
        self._hashes: list[_RunningHash] = []
        # This semaphore limits how many responses are being built before memory has been reserved for them, because
        # `outgoing` does not count their bytes yet.
        self._builders = asyncio.Semaphore(THREADS)

    def close(self) -> None:
        """Refuse new reads and wait for running ones, because LevelDB must not be closed while a thread reads it."""
        self._closing = True
        self._executor.shutdown(wait=True, cancel_futures=True)

    async def range(self, request: RangeRequest, context: Context | None = None) -> Payload:
        """Serve a range from the current state.

        A client sets `request.max_staleness_us` to the staleness that it accepts. Before this method is called,
        `KVService.parse_range` overwrites that field with an upper bound on the actual staleness of this node's state.
        The response reports this bound as `age_us`.

        Args:
            context: the gRPC call to which the response will be sent, or None if the response stays within the node.
        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
            ResponseTooLarge: the response would exceed `max_response_bytes`.
        """
        with self._node.measures.ranges.timer(self._node.clock):
            return await self._range(request, context)

    async def _range(self, request: RangeRequest, context: Context | None) -> Payload:
        node = self._node
        reader = self._node.machine.reader()
        read = Read(request, reader.cutoff(reader.check_revision(request.revision)))

        def lazy_response() -> LazyResponse:
            response = RangeResponse(age_us=request.max_staleness_us)
            response.header.revision = reader.revision
            fill_header(node, response.header)
            return LazyResponse(response, [read], reader)

        try:
            parts = finish(Encoder(LOOP_BYTES_MAX, LOOP_BYTES_MAX).encode(reader, lazy_response()), LOOP_COST_MAX)
            assert parts is not None, "all that is allowed is kept"
            return self._if_it_fits(b"".join(parts), context)
        except TooMuchWork, TooLarge:
            reader = self._view_reader()
        return await self._build(lazy_response(), context)

    def _if_it_fits(self, response: bytes, context: Context | None) -> bytes:
        if len(response) > SMALL_BYTES_MAX and not self._room.fits(len(response), context):
            # There is no memory for the response now. `TooMuchWork` makes the caller build it again in a thread, and
            # wait for the memory.
            raise TooMuchWork
        return response

    def single_key(self, request: RangeRequest) -> bytes:
        """Serve a request for a single key (no `range_end`) on the event loop.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """
        node = self._node
        # Measure the duration by hand, because the context manager `durations.timer` would slow down this most common
        # kind of read.
        durations = node.measures.ranges
        started_at = node.clock()
        try:
            response = node.machine.range(request)
        except Refused:
            durations.failed.observe(node.clock() - started_at)
            raise
        durations.succeeded.observe(node.clock() - started_at)
        response.age_us = request.max_staleness_us
        fill_header(node, response.header)
        return response.SerializeToString()

    async def txn(self, request: TxnRequest, context: Context | None = None) -> Payload:
        """Serve a transaction that only reads.

        Raises:
            Refused: one of its ranges gets FUTURE_REVISION or COMPACTED.
            ResponseTooLarge, InvalidField: see `range` and `check_work`.
        """
        node = self._node
        try:
            response = node.machine.read_txn(request, LOOP_COST_MAX)
            fill_header(node, response.header)
            encoded = self._if_it_fits(response.SerializeToString(), context)
        except TooMuchWork:
            # Drop the response that may have been built, so that it does not stay in memory while this call waits.
            response = TxnResponse()
        else:
            node.measures.operations.add_txn(request, response, is_read_only=True)
            return encoded
        reader = self._view_reader()
        builder = ResponseBuilder(0)
        await self._check_work(request, reader)
        lazy_response = builder.to_lazy(await self._run(txn.read_txn(reader, request, builder)))
        node.measures.operations.add_txn(request, cast("TxnResponse", lazy_response.response), is_read_only=True)
        lazy_response.reader = reader
        return await self._build(lazy_response, context)

    async def finish_write(self, lazy_response: LazyResponse, context: Context | None = None) -> Payload:
        """Build the response of a write that has been applied.

        Every `RequestError` from this method has `executed="unknown"`, so that the client does not assume that the
        write had no effect.
        """
        try:
            return await self._build(lazy_response, context)
        except ResponseTooLarge as error:
            raise ResultWithheld(f"the write was applied, but {error}", executed="unknown") from None
        except RequestError as error:
            error.executed = "unknown"
            raise

    def finish_write_later(
        self, lazy_response: LazyResponse, context: Context
    ) -> Callable[[], Coroutine[Any, Any, Payload]]:
        """Return a function that calls `finish_write`, for a response that is built only when the client is ready for
        it.

        Until then, the response holds a database view. If the node drops that view because it keeps too much disk space
        or memory in use, the function raises `TooManyRequests`.
        """

        def preempt(_: NoRoom) -> None:
            lazy_response.reader = None

        async def finish_now() -> Payload:
            long_reads.remove(waiting)
            if lazy_response.reader is None:
                error = TooManyRequests("max_response_bytes", RETRY_AFTER_S)
                error.executed = "unknown"
                raise error
            return await self.finish_write(lazy_response, context)

        long_reads = self._node.disk_budget.long_reads
        waiting = long_reads.add("waiting for a client to read", preempt)
        return finish_now

    def may_be_too_much_work(self, request: TxnRequest) -> bool:
        """Return whether a transaction's ranges may be so costly that `check_work` must run before it is proposed."""
        with contextlib.suppress(TooMuchWork):
            if len(txn.ranges_of(request)) > FREE_RANGES:
                finish(txn.rehearse(self._node.machine.reader(), request), LOOP_COST_MAX)
            return False
        return True

    async def check_work(self, request: TxnRequest) -> None:
        """Raise InvalidField if the ranges of a transaction exceed `TXN_COST_MAX` in this node's state."""
        await self._check_work(request, self._view_reader())

    async def _check_work(self, request: TxnRequest, reader: Reader) -> None:
        ranges = txn.ranges_of(request)
        try:
            if len(ranges) > FREE_RANGES:
                await self._run(txn.rehearse(reader, request), TXN_COST_MAX)
        except TooMuchWork:
            problem = f"its {len(ranges)} ranges hold more than {TXN_COST_MAX} keys together; split the transaction"
            raise InvalidField("txn", problem) from None

    async def lease_keys(self, lease: int, field_number: int, context: Context | None) -> list[bytes]:
        """Return the keys attached to a lease, encoded as the repeated protobuf field `field_number`.

        Raises:
            ResponseTooLarge: the keys would exceed `max_response_bytes`.
        """
        reader = self._view_reader()

        def encode(bytes_max: int, kept_bytes_max: int) -> Steps[tuple[list[bytes] | None, int]]:
            parts = []
            part = bytearray()
            size = 0
            for key in keys_of(reader, lease):
                if (size := size + len(key) + 4) > bytes_max:
                    raise TooLarge
                if size <= kept_bytes_max:
                    part += field_header(field_number, len(key)) + key
                if len(part) > CHUNK_BYTES:
                    parts.append(bytes(part))
                    part.clear()
                yield 1
            return [*parts, bytes(part)] if size <= kept_bytes_max else None, size

        return await self._within_budget(encode, context)

    async def lease_list(self, encode: Callable[[], bytes], size: int, context: Context) -> bytes:
        """Run `encode` in a thread and return its result. If the estimated `size` is large, first
        reserve the memory.
        """
        async with self._room.reserve(size, context) if size > SMALL_BYTES_MAX else contextlib.nullcontext():
            return await asyncio.wrap_future(self._submit(encode))

    async def _build(self, lazy_response: LazyResponse, context: Context | None) -> Payload:
        reader = lazy_response.reader
        assert reader is not None, "only the node that answers builds a response"
        # Fill in the header now, because the node must not be accessed from the thread.
        fill_header(self._node, lazy_response.response.header)

        def encode(bytes_max: int, kept_bytes_max: int) -> Steps[tuple[list[bytes] | None, int]]:
            encoder = Encoder(bytes_max, kept_bytes_max)
            return (yield from encoder.encode(reader, lazy_response)), encoder.bytes

        return payload_of(await self._within_budget(encode, context))

    async def _within_budget(
        self, encode: Callable[[int, int], Steps[tuple[list[bytes] | None, int]]], context: Context | None
    ) -> list[bytes]:
        """Build a response in a thread, within the node's limits on memory for responses, and return its parts.

        `encode(bytes_max, kept_bytes_max)` returns the parts and their total size. It raises `TooLarge` if the size
        exceeds `bytes_max`, and returns None for the parts if the size exceeds `kept_bytes_max`. If the parts are None
        or do not fit into memory now, `encode` runs again after the memory has been reserved.
        """
        cost = 1 if context is None else context.response_cost
        bytes_max = self._node.config.max_response_bytes // cost
        try:
            async with self._while_waiting() if self._builders.locked() else contextlib.nullcontext():
                await self._builders.acquire()
            try:
                parts, size = await self._run(encode(bytes_max, UNRESERVED_BYTES_MAX // cost))
            finally:
                self._builders.release()
            if parts is None or not self._room.fits(size, context):
                parts = None
                async with contextlib.AsyncExitStack() as reservation:
                    async with self._while_waiting():
                        await reservation.enter_async_context(self._room.reserve(size, context))
                    parts, _ = await self._run(encode(bytes_max, size))
        except NoRoom:
            raise TooManyRequests("max_response_bytes", RETRY_AFTER_S) from None
        except TooLarge:
            share = "" if cost == 1 else f"1/{cost} of "
            limit = f"{bytes_max} bytes ({share}--max-response-bytes)"
            raise ResponseTooLarge(f"the response would exceed {limit}; read the keys in pages") from None
        assert parts is not None, "a view cannot change between two reads"
        return parts

    def _while_waiting(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager for a wait during which the caller holds a database view.

        If the view keeps too much disk space or memory in use, the node interrupts the wait with `NoRoom`.
        """
        return self._node.disk_budget.long_reads.interruptible(_WAITING)

    def _view_reader(self) -> Reader:
        """Return a reader on a view of the current state, which may be used in any thread.

        The view is released when the reader is garbage collected.
        """
        machine = self._node.machine
        return machine.reader(machine.view())

    async def _run(self, steps: Steps[T], cost_max: float = float("inf")) -> T:
        """Run `steps` in a thread, until they are done or the caller is cancelled."""
        is_cancelled = threading.Event()

        def while_wanted() -> Steps[T]:
            with contextlib.closing(steps):
                while not (self._closing or is_cancelled.is_set()):
                    try:
                        yield next(steps)
                    except StopIteration as stop:
                        result: T = stop.value
                        return result
            raise Stopping

        try:
            return await asyncio.wrap_future(self._submit(lambda: finish(while_wanted(), cost_max)))
        finally:
            is_cancelled.set()

    async def hash_kv(self, revision: int) -> HashKVResult:
        """Return the checksum of the keys at a revision.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """
        running = _RunningHash()

        def read(reader: Reader) -> HashKVResult:
            # The generator returns the checksum, which arrives in its `StopIteration`.
            steps = hashing.hash_kv_steps(reader, revision, HASH_STEP_RECORDS)
            while running.is_wanted:
                try:
                    next(steps)
                except StopIteration as stop:
                    result: HashKVResult = stop.value
                    return result
                # Give up if `close` was called, so that `close` need not wait for the whole checksum.
                self._check_open()
                running.records += HASH_STEP_RECORDS
            raise Stopping

        self._hashes.append(running)
        try:
            return await self.in_thread(read)
        finally:
            # Make the thread stop. Otherwise all threads could be busy with checksums whose callers have given up.
            running.is_wanted = False
            self._hashes.remove(running)

    @property
    def hashed_records(self) -> int:
        """The approximate number of keys and changes that the running calls of `hash_kv` have read so far."""
        return sum(running.records for running in self._hashes)

    async def count_keys(self) -> None:
        """Count all keys in a thread, to initialize the state machine's `key_count` when that number is unknown.

        From then on, the state machine keeps the number up to date.
        """
        finish_count = self._node.machine.key_count.begin_count()
        reader = self._view_reader()
        try:
            finish_count(await self._run(reader.count(b"", None, reader.now)))
        except Stopping, Unreadable:
            pass
        except (NodeFatal, StateDamaged) as error:
            self._node.exit_fatal(error)

    async def stream(self, request: RangeRequest) -> AsyncGenerator[bytes]:
        """Serve a range in chunks, all as of the same revision. Only the last chunk has a header, `more` and `count`.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
            NoRoom: the client was so slow that the node could not keep that revision's data for it.
        """
        node = self._node
        machine = node.machine
        view = machine.view()
        chunks = _chunks(machine.reader(view), request)
        next_chunk: concurrent.futures.Future[RangeResponse] | None = None
        errors: list[NoRoom] = []

        def close_view(_: object = None) -> None:  # `add_done_callback` passes the future
            chunks.close()
            view.close()

        def release_view() -> None:
            if next_chunk is None:
                close_view()
            else:
                # The thread may still be reading a chunk, so close the view only when that read is done.
                next_chunk.add_done_callback(close_view)

        def preempt(error: NoRoom) -> None:
            errors.append(error)
            release_view()

        streaming = node.disk_budget.long_reads.add("streaming the range", preempt)
        try:
            while not errors:
                next_chunk = self._submit(lambda: next(chunks))
                # In the metrics, each chunk counts as one range read.
                with node.measures.ranges.timer(node.clock):
                    chunk = await asyncio.wrap_future(next_chunk)
                if is_last := chunk.HasField("header"):
                    fill_header(node, chunk.header)
                yield RangeStreamResponse(range_response=chunk).SerializeToString()
                if is_last:
                    return
            raise errors.pop()
        finally:
            node.disk_budget.long_reads.remove(streaming)
            release_view()

    async def in_thread(self, read: Callable[[Reader], T]) -> T:
        """Run `read` in a thread, on a view of the current state."""
        return await asyncio.wrap_future(self.start_in_thread(read))

    def start_in_thread(self, read: Callable[[Reader], T]) -> concurrent.futures.Future[T]:
        """Like `in_thread`, but return a `concurrent.futures.Future` immediately.

        Raises:
            Stopping: the node is shutting down. If the shutdown starts while `read` is still queued, the future is
                cancelled or fails with `Stopping` instead.
        """
        machine = self._node.machine
        view = machine.view()
        reader = machine.reader(view)
        try:
            future = self._submit(lambda: read(reader))
        except Stopping:
            view.close()
            raise
        # The callback also closes the view if the read is cancelled before it begins.
        future.add_done_callback(lambda _: view.close())
        return future

    def _submit(self, call: Callable[[], T]) -> concurrent.futures.Future[T]:
        def call_unless_closing() -> T:
            self._check_open()
            return call()

        try:
            return self._executor.submit(call_unless_closing)
        except RuntimeError as error:
            # The executor raises this error after `close` has shut down its threads.
            raise Stopping from error

    def _check_open(self) -> None:
        if self._closing:
            raise Stopping


def _chunks(reader: Reader, request: RangeRequest) -> Generator[RangeResponse]:
    """Yield a range in chunks, in key order. Only the last chunk sets `header.revision`, `count` and `more`."""
    revision = reader.check_revision(request.revision)
    limit = max(0, request.limit)
    count = 0
    chunk = RangeResponse()
    chunk_bytes = 0
    keys_max = float(FIRST_CHUNK_KEYS)
    for key, key_meta in _keys_in_range(reader, request, revision):
        count += 1
        if request.count_only or (limit and count > limit):
            continue
        if len(chunk.kvs) >= keys_max or chunk_bytes >= CHUNK_BYTES:
            yield chunk
            chunk = RangeResponse()
            chunk_bytes = 0
            keys_max = 4 * keys_max
        value = b"" if request.keys_only else reader.value(key, key_meta)
        reader.fill_key_value(chunk.kvs.add(), key, key_meta, value)
        chunk_bytes += len(key) + len(value) + 32
    chunk.header.revision = reader.revision
    chunk.count = count
    chunk.more = bool(limit and count > limit and not request.count_only)
    yield chunk


def _keys_in_range(reader: Reader, request: RangeRequest, revision: int) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over (key, encoded metadata) for the requested keys. Metadata holds revisions, version and lease."""
    if request.range_end:
        # The requested keys are those in the half-open interval [start, stop).
        start, stop = key_interval(request.key, request.range_end)
        return reader.walk(start, stop, revision)
    key_meta = reader.find_key_meta(request.key, revision)
    return iter(() if key_meta is None else ((request.key, key_meta),))
