"""Reads of the state that do not block the event loop, because it must go on sending heartbeats.

A short range is read on the event loop. If a range has too many keys for that (`RangeTooLong`), a thread reads it from
the start, on a consistent view of the state. There are only `THREADS` such threads, so a flood of long reads delays
nothing but long reads.

Measured with LevelDB and values of 256 bytes: 3 to 4 µs per key on the event loop, so `LOOP_KEYS_MAX` keys take a third
of a millisecond. The detour through a thread costs about 90 µs. Larger values take longer, so the limit of keys adapts
to the size of the answers.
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
from raftkv.state.keys import span
from raftkv.state.mvcc import Reader
from raftkv.state.ranges import RangeTooLong, read_range
from raftkv.state.results import HashKVResult

T = TypeVar("T")

LOOP_KEYS_MAX = 100
"""A range with more keys than this is never read on the event loop."""
LOOP_BYTES_MAX = 256 * 1024
"""If an answer made on the event loop is larger than this, the limit of keys is halved. Otherwise the limit grows by
one key, up to `LOOP_KEYS_MAX`."""

THREADS = 2
FIRST_CHUNK_KEYS = 10
"""The first chunk of a stream has this many keys, as in etcd 3.7, so it comes fast, whatever the size of the values."""
CHUNK_BYTES = 512 * 1024
"""About the size of the later chunks."""


class BackgroundReads:
    """Reads this node's state, in threads if necessary. Call `close` before the node's storage is closed."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._threads = concurrent.futures.ThreadPoolExecutor(THREADS, thread_name_prefix="raftkv-reads")
        self._closing = False
        self._loop_keys = LOOP_KEYS_MAX  # the present limit of keys for a read on the event loop, at least 1

    def close(self) -> None:
        """Refuse new reads and wait for running ones, because LevelDB must not be closed while a thread reads it."""
        self._closing = True
        self._threads.shutdown(wait=True, cancel_futures=True)

    async def range(self, request: RangeRequest) -> bytes:
        """Serve a range from the current state.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """
        node = self._node
        try:
            response = node.machine.range(request, self._loop_keys)
        except RangeTooLong:
            header = ResponseHeader()
            fill_header(node, header)  # here, because a thread must not use the node

            def read(reader: Reader) -> bytes:
                response = read_range(reader, request)
                response.age_us = request.max_staleness_us
                response.header.MergeFrom(header)
                return response.SerializeToString()

            return await self.in_thread(read)
        fill_header(node, response.header)
        response.age_us = request.max_staleness_us  # see `Freshness.resolve`
        answer = response.SerializeToString()
        if len(answer) > LOOP_BYTES_MAX:
            self._loop_keys = max(1, self._loop_keys // 2)
        elif self._loop_keys < LOOP_KEYS_MAX:
            self._loop_keys += 1
        return answer

    def single_key(self, request: RangeRequest) -> bytes:
        """Serve a range without an end, which is a single key, on the event loop.

        Raises:
            Refused: as `range`.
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
        fill_header(node, header)  # here, because a thread must not use the node

        def read(reader: Reader) -> bytes:
            response = txn.read_txn(reader, request)
            response.header.MergeFrom(header)
            return response.SerializeToString()

        return await self.in_thread(read)

    async def hash_kv(self, revision: int) -> HashKVResult:
        """The checksum of the keys at a revision.

        Raises:
            Refused: FUTURE_REVISION or COMPACTED.
        """

        def read(reader: Reader) -> HashKVResult:
            steps = hashing.hash_kv_steps(reader, revision)
            while True:
                try:
                    next(steps)
                except StopIteration as stop:
                    result: HashKVResult = stop.value
                    return result
                self._check_open()  # between the steps, so that `close` does not wait for the whole checksum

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

        def finish(_: object = None) -> None:  # the parameter is for `add_done_callback`, which passes the future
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
            # If the caller was cancelled, the thread may still be reading, so the view is closed after that read.
            if next_chunk is None:
                finish()
            else:
                next_chunk.add_done_callback(finish)

    async def in_thread(self, read: Callable[[Reader], T]) -> T:
        """Run `read` in a thread, on a view of the current state."""
        return await asyncio.wrap_future(self.begin(read))

    def begin(self, read: Callable[[Reader], T]) -> concurrent.futures.Future[T]:
        """Begin to run `read` in a thread, on a view of the current state.

        Raises:
            Stopping: the node stops. If it stops after this call, and before `read` begins, the future is cancelled or
                fails with this error.
        """
        machine = self._node.machine
        view = machine.store.view()  # this is the event loop, so no entry is half applied
        reader = machine.reader(view)
        try:
            job = self._submit(lambda: read(reader))
        except Stopping:
            view.close()
            raise
        job.add_done_callback(lambda _: view.close())  # also runs if the job is cancelled before it begins
        return job

    def _submit(self, call: Callable[[], T]) -> concurrent.futures.Future[T]:
        def checked() -> T:
            self._check_open()
            return call()

        try:
            return self._threads.submit(checked)
        except RuntimeError as fault:  # `close` has shut down the threads
            raise Stopping from fault

    def _check_open(self) -> None:
        if self._closing:
            raise Stopping


def _has_ranges(request: TxnRequest) -> bool:
    """Whether any part of the transaction reads a range of keys."""
    if any(compare.range_end for compare in request.compare):
        return True
    for op in (*request.success, *request.failure):
        if op.request_range.range_end or (op.HasField("request_txn") and _has_ranges(op.request_txn)):
            return True
    return False


def _chunks(reader: Reader, request: RangeRequest) -> Generator[RangeResponse, None, None]:
    """The parts of a range in key order; the last has the header's revision, `count` and `more`."""
    revision = reader.check_revision(request.revision)
    limit = max(0, request.limit)
    count = 0
    chunk_keys = FIRST_CHUNK_KEYS
    pairs: list[tuple[bytes, bytes]] = []  # key, and its encoded revisions, version and lease
    for pair in _keys_in_range(reader, request, revision):
        count += 1
        if request.count_only or (limit and count > limit):
            continue
        if len(pairs) == chunk_keys:
            chunk = _chunk(reader, request, pairs)
            # If the next values are as large as these, the next chunk has about CHUNK_BYTES. In any case it has at most
            # four times as many keys.
            chunk_keys = max(1, min(CHUNK_BYTES * len(pairs) // chunk.ByteSize(), 4 * chunk_keys))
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
        reader.fill(chunk.kvs.add(), key, key_meta, value)
    return chunk


def _keys_in_range(reader: Reader, request: RangeRequest, revision: int) -> Iterator[tuple[bytes, bytes]]:
    """The keys that the request selects, each with its encoded revisions, version and lease."""
    if request.range_end:
        return reader.walk(*span(request.key, request.range_end), revision)  # `span` gives the first key and the end
    key_meta = reader.find(request.key, revision)
    return iter(() if key_meta is None else ((request.key, key_meta),))
