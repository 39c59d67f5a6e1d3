"""Serves reads of the state without blocking the event loop, which must keep sending heartbeats.

A short range is read directly on the event loop. If the range has too many keys (`RangeTooLong`), the read is
restarted in a thread, on a *view*: a read-only snapshot of the database. The thread reads the view's keys through a
`Reader`. Threaded reads share a pool of `THREADS` threads, so a flood of long reads delays only other long reads.

With LevelDB and 256-byte values, reading one key takes 3 to 4 µs, so `LOOP_KEYS_MAX` keys block the loop for a third of
a millisecond. Using a thread adds about 90 µs. Keys with larger values take longer to read, so the number of keys
allowed on the loop adapts to the size of recent responses.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from typing import TypeVar

from raftkv._pb.common_pb2 import ResponseHeader
from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest
from raftkv.server.errors import Stopping
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.state import hashing, txn
from raftkv.state.keys import key_interval
from raftkv.state.mvcc import Reader
from raftkv.state.ranges import RangeTooLong, read_range
from raftkv.state.results import HashKVResult

T = TypeVar("T")

LOOP_KEYS_MAX = 100
"""A range with more keys than this is never read on the event loop."""
LOOP_BYTES_MAX = 256 * 1024
"""A response above this size halves the key limit for reads on the event loop. Any other response raises the key limit
by one, up to `LOOP_KEYS_MAX`."""

THREADS = 2
FIRST_CHUNK_KEYS = 10
"""The number of keys in the first chunk of a streamed range, as in etcd 3.7. A small chunk arrives quickly."""
CHUNK_BYTES = 512 * 1024
"""The target size of later chunks."""


class BackgroundReads:
    """Reads this node's state, in threads if necessary. Call `close` before the node's storage is closed."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._executor = concurrent.futures.ThreadPoolExecutor(THREADS, thread_name_prefix="raftkv-reads")
        self._closing = False
        self._loop_key_limit = LOOP_KEYS_MAX  # the current key limit for reads on the event loop; at least 1

    def close(self) -> None:
        """Refuse new reads and wait for running ones, because LevelDB must not be closed while a thread reads it."""
        self._closing = True
        self._executor.shutdown(wait=True, cancel_futures=True)

    async def range(self, request: RangeRequest) -> bytes:
        """Serve a range from the current state.

        A client sets `request.max_staleness_us` to the staleness that it accepts. Before this method is called,
        `KVService.parse_range` overwrites that field with an upper bound on the actual staleness of this node's state.
        The response reports this bound as `age_us`.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """
        node = self._node
        try:
            response = node.machine.range(request, range_keys_max=self._loop_key_limit)
        except RangeTooLong:
            header = ResponseHeader()
            fill_header(node, header)  # the node must not be accessed from the thread

            def read(reader: Reader) -> bytes:
                response = read_range(reader, request)
                response.age_us = request.max_staleness_us
                response.header.MergeFrom(header)
                return response.SerializeToString()

            return await self.in_thread(read)
        fill_header(node, response.header)
        response.age_us = request.max_staleness_us
        response_bytes = response.SerializeToString()
        if len(response_bytes) > LOOP_BYTES_MAX:
            self._loop_key_limit = max(1, self._loop_key_limit // 2)
        elif self._loop_key_limit < LOOP_KEYS_MAX:
            self._loop_key_limit += 1
        return response_bytes

    def single_key(self, request: RangeRequest) -> bytes:
        """Serve a request for a single key (no `range_end`) on the event loop.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """
        node = self._node
        response = node.machine.range(request)
        response.age_us = request.max_staleness_us
        fill_header(node, response.header)
        return response.SerializeToString()

    async def txn(self, request: TxnRequest) -> bytes:
        """Serve a transaction that only reads.

        Raises:
            Refused: one of its ranges gets FUTURE_REVISION or COMPACTED.
        """
        node = self._node
        if not _has_ranges(request):
            response = node.machine.read_txn(request)
            fill_header(node, response.header)
            return response.SerializeToString()
        header = ResponseHeader()
        fill_header(node, header)  # the node must not be accessed from the thread

        def read(reader: Reader) -> bytes:
            response = txn.read_txn(reader, request)
            response.header.MergeFrom(header)
            return response.SerializeToString()

        return await self.in_thread(read)

    async def hash_kv(self, revision: int) -> HashKVResult:
        """Return the checksum of the keys at a revision.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """

        def read(reader: Reader) -> HashKVResult:
            steps = hashing.hash_kv_steps(reader, revision)  # a generator whose return value is the checksum
            while True:
                try:
                    next(steps)
                except StopIteration as stop:
                    result: HashKVResult = stop.value
                    return result
                self._check_open()  # give up if `close` was called, so that it need not wait for the whole checksum

        return await self.in_thread(read)

    async def stream(self, request: RangeRequest) -> AsyncGenerator[bytes, None]:
        """Serve a range in chunks, all as of the same revision. Only the last chunk has a header, `more` and `count`.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """
        node = self._node
        machine = node.machine
        view = machine.store.view()
        chunks = _chunks(machine.reader(view), request)
        next_chunk: concurrent.futures.Future[RangeResponse | None] | None = None

        def release_view(_: object = None) -> None:  # `add_done_callback` passes the future
            chunks.close()
            view.close()

        try:
            while True:
                next_chunk = self._submit(lambda: next(chunks, None))
                chunk = await asyncio.wrap_future(next_chunk)
                if chunk is None:
                    return
                if chunk.HasField("header"):
                    fill_header(node, chunk.header)
                yield RangeStreamResponse(range_response=chunk).SerializeToString()
        finally:
            # If the caller was cancelled, the thread may still be reading a chunk. Close the view after that read ends.
            if next_chunk is None:
                release_view()
            else:
                next_chunk.add_done_callback(release_view)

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
        view = machine.store.view()  # taken on the event loop, so it never contains a half-applied entry
        reader = machine.reader(view)
        try:
            future = self._submit(lambda: read(reader))
        except Stopping:
            view.close()
            raise
        future.add_done_callback(lambda _: view.close())  # also runs if the read is cancelled before it begins
        return future

    def _submit(self, call: Callable[[], T]) -> concurrent.futures.Future[T]:
        def call_unless_closing() -> T:
            self._check_open()
            return call()

        try:
            return self._executor.submit(call_unless_closing)
        except RuntimeError as error:  # `close` has shut down the threads
            raise Stopping from error

    def _check_open(self) -> None:
        if self._closing:
            raise Stopping


def _has_ranges(request: TxnRequest) -> bool:
    """Return whether any part of the transaction reads a range of keys."""
    if any(compare.range_end for compare in request.compare):
        return True
    for op in (*request.success, *request.failure):
        if op.request_range.range_end or (op.HasField("request_txn") and _has_ranges(op.request_txn)):
            return True
    return False


def _chunks(reader: Reader, request: RangeRequest) -> Generator[RangeResponse, None, None]:
    """Yield a range in chunks, in key order. Only the last chunk sets `header.revision`, `count` and `more`."""
    revision = reader.check_revision(request.revision)
    limit = max(0, request.limit)
    count = 0
    keys_per_chunk = FIRST_CHUNK_KEYS
    pairs: list[tuple[bytes, bytes]] = []  # (key, encoded key metadata)
    for pair in _keys_in_range(reader, request, revision):
        count += 1
        if request.count_only or (limit and count > limit):
            continue
        if len(pairs) == keys_per_chunk:
            chunk = _chunk(reader, request, pairs)
            # Aim for CHUNK_BYTES, assuming similar value sizes, but at most quadruple the number of keys.
            keys_per_chunk = max(1, min(CHUNK_BYTES * len(pairs) // chunk.ByteSize(), 4 * keys_per_chunk))
            pairs = []
            yield chunk
        pairs.append(pair)
    chunk = _chunk(reader, request, pairs)
    chunk.header.revision = reader.revision
    chunk.count = count
    chunk.more = bool(limit and count > limit and not request.count_only)
    yield chunk


def _chunk(reader: Reader, request: RangeRequest, pairs: list[tuple[bytes, bytes]]) -> RangeResponse:
    chunk = RangeResponse()
    values = [b""] * len(pairs) if request.keys_only else reader.values(pairs)
    for (key, key_meta), value in zip(pairs, values, strict=True):
        reader.fill_key_value(chunk.kvs.add(), key, key_meta, value)
    return chunk


def _keys_in_range(reader: Reader, request: RangeRequest, revision: int) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over (key, encoded metadata) for the requested keys. Metadata holds revisions, version and lease."""
    if request.range_end:
        start, stop = key_interval(request.key, request.range_end)  # the half-open range [start, stop)
        return reader.walk(start, stop, revision)
    key_meta = reader.find_key_meta(request.key, revision)
    return iter(() if key_meta is None else ((request.key, key_meta),))
