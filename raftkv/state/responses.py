"""The responses to requests that read keys, which may be far larger than the request.

A small response is filled in while its command is applied, by a `ResponseBuilder`. If it grows too large, or if no
caller of this node waits for it, the command's result is a `LazyResponse` instead: the response without its keys, and
the moment at which each read took place. The node that answers turns the lazy response into bytes later, in a thread,
from a view of the state. So the size of a response never decides whether a replica can apply an entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat
from operator import itemgetter

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.kv_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    ResponseOp,
    TxnResponse,
)
from raftkv.state.index.encoded import KVS_TAG, encode_key, varint
from raftkv.state.index.pages import Pair
from raftkv.state.layout.keys import CHANGE_ID
from raftkv.state.reading.mvcc import Reader
from raftkv.state.reading.ranges import LISTED_KEYS_PER_COST, Output, TooLarge, fill_range
from raftkv.state.results import LazyResponse, Read, ReadResponse
from raftkv.state.steps import BYTES_PER_COST, SEEK_COST, STEP_COST, Steps

PART_BYTES = 1 << 20
"""The size of the pieces in which a large response is encoded."""
_meta_of = itemgetter(1)


class ResponseBuilder:
    """Adds the keys and values to the response of one command, as long as they fit into `bytes_max`.

    If `bytes_max` is 0, nothing is read, and the reads are only recorded for `to_lazy`.
    """

    __slots__ = ("_responses", "is_complete", "output", "reads")

    def __init__(self, bytes_max: float) -> None:
        self.output = Output(bytes_max)
        self.is_complete = True
        # One item for each put, delete and range of the request. The item is None if the operation returns no keys.
        self.reads: list[Read | None] = []
        # The responses of the operations that return keys.
        self._responses: list[PutResponse | DeleteRangeResponse | RangeResponse] = []

    def read(
        self,
        reader: Reader,
        request: RangeRequest | PutRequest | DeleteRangeRequest,
        response: PutResponse | DeleteRangeResponse | RangeResponse,
    ) -> Steps[None]:
        """Record a read, and add its keys to `response` unless the size limit has been reached.

        For a put or a delete, this reads the previous values, so call it before the write is made.
        """
        cutoff = reader.now
        if not isinstance(request, RangeRequest):
            request = RangeRequest(key=request.key, range_end=getattr(request, "range_end", b""))
        elif request.revision > 0:
            cutoff = min(cutoff, CHANGE_ID.pack(request.revision + 1, 0))
        read = Read(request, cutoff)
        self.reads.append(read)
        self._responses.append(response)
        self.is_complete = self.is_complete and self.output.bytes_max > 0
        yield 1 if cutoff == reader.now else SEEK_COST
        if self.is_complete:
            try:
                yield from _fill(reader, read, response, self.output)
            except TooLarge:
                self.is_complete = False

    def to_lazy(self, response: ReadResponse) -> LazyResponse:
        """Remove the keys that have been added to `response`, and return a `LazyResponse` to read them later."""
        for each in self._responses:
            # The type checker cannot see that the field's name matches the type of the message.
            each.ClearField(_KEYS_FIELD[type(each)])  # type: ignore[arg-type]
        # Copy the response, because protobuf frees the memory of a cleared field only together with the whole message.
        return LazyResponse(type(response).FromString(response.SerializeToString()), self.reads)


_KEYS_FIELD = {PutResponse: "prev_kv", DeleteRangeResponse: "prev_kvs", RangeResponse: "kvs"}


def _fill(
    reader: Reader, read: Read, response: PutResponse | DeleteRangeResponse | RangeResponse, output: Output
) -> Steps[None]:
    found = response if isinstance(response, RangeResponse) else RangeResponse()
    yield from fill_range(reader, read.request, read.cutoff, found, output)
    if isinstance(response, DeleteRangeResponse):
        response.prev_kvs.extend(found.kvs)
    elif isinstance(response, PutResponse) and found.kvs:
        response.prev_kv.CopyFrom(found.kvs[0])


def keys_in(response: ReadResponse) -> Iterator[bytes]:
    """Yield the keys that a response returns."""
    if isinstance(response, TxnResponse):
        for op in response.responses:
            if kind := op.WhichOneof("response"):
                yield from keys_in(getattr(op, kind))
    elif isinstance(response, PutResponse):
        if response.HasField("prev_kv"):
            yield response.prev_kv.key
    else:
        yield from (kv.key for kv in (response.kvs if isinstance(response, RangeResponse) else response.prev_kvs))


class Encoder(Output):
    """Reads the keys of a `LazyResponse`, and encodes the response as byte strings that together form one message.

    Once the response exceeds `kept_bytes_max`, the encoder drops what it has encoded and only measures the rest. The
    caller then knows how much memory the response needs, and can encode it again when that much is free.
    """

    __slots__ = ("_is_list", "_kept_bytes_max", "_keys_tag", "_parts")
    sorted_key_bytes = 256

    def __init__(self, bytes_max: int, kept_bytes_max: int) -> None:
        super().__init__(bytes_max)
        self._kept_bytes_max = kept_bytes_max
        # Whether the current read is a range read, which clients may repeat, so that its encoded keys are worth
        # caching. A read of a write's previous values is not repeated.
        self._is_list = False
        # The encoded keys of the current read.
        self._parts: list[bytes] = []
        # The protobuf tag that precedes each encoded key of the current read.
        self._keys_tag = b""

    def encode(self, reader: Reader, lazy_response: LazyResponse) -> Steps[list[bytes] | None]:
        """Return the encoded response in pieces, or None if it exceeds `kept_bytes_max` and so was only measured.

        Raises:
            TooLarge: the response exceeds `bytes_max`.
        """
        parts = yield from self._encode(reader, lazy_response.response, iter(lazy_response.reads))
        return parts if self.keeps_values else None

    def _encode(self, reader: Reader, response: ReadResponse, reads: Iterator[Read | None]) -> Steps[list[bytes]]:
        if isinstance(response, TxnResponse):
            parts = [TxnResponse(header=response.header, succeeded=response.succeeded).SerializeToString()]
            for op in response.responses:
                field = ResponseOp.DESCRIPTOR.fields_by_name[str(op.WhichOneof("response"))]
                inner = yield from self._encode(reader, getattr(op, field.name), reads)
                parts += _embedded(TxnResponse.RESPONSES_FIELD_NUMBER, _embedded(field.number, inner))
            return parts
        read = next(reads)
        if read is None:
            return [response.SerializeToString()]
        keys_field = response.DESCRIPTOR.fields_by_name[_KEYS_FIELD[type(response)]]
        self._parts = []
        self._keys_tag = varint(keys_field.number << 3 | 2)
        self._is_list = isinstance(response, RangeResponse)
        yield SEEK_COST
        found = response if isinstance(response, RangeResponse) else RangeResponse()
        yield from fill_range(reader, read.request, read.cutoff, found, self)
        return [response.SerializeToString(), *self._parts]

    @property
    def keeps_values(self) -> bool:
        """Whether the response is still within `kept_bytes_max`, so that it is being encoded and not only measured."""
        return self.bytes <= self._kept_bytes_max

    def add(
        self, reader: Reader, pairs: list[Pair], keys_only: bool, target: RepeatedCompositeFieldContainer[KeyValue]
    ) -> Steps[None]:
        """Encode `pairs` with their values, and append them to `_parts` instead of `target`.

        Keys that the index has cached in encoded form are not read again.
        """
        known = reader.index.encoded
        key_metas = list(map(_meta_of, pairs))
        encoded = [b""] * len(pairs) if keys_only else list(map(known.by_meta.get, key_metas, repeat(b"")))
        missing = [] if all(encoded) else [position for position, each in enumerate(encoded) if not each]
        bytes_before = self.bytes
        self._count(known_bytes := sum(map(len, encoded)))
        # Yield the cost of the keys before reading them, so that a read that is too expensive for the event loop is
        # abandoned before it has done the work.
        yield len(missing) + (len(pairs) + known_bytes // BYTES_PER_COST) // (2 * LISTED_KEYS_PER_COST)
        cost = 0
        for number, position in enumerate(sorted(missing, key=key_metas.__getitem__), 1):
            key, key_meta = pairs[position]
            each = encode_key(key, key_meta, b"" if keys_only else reader.value(key, key_meta))
            self._count(len(each))
            if self.bytes <= self._kept_bytes_max:
                encoded[position] = each
            if not keys_only and self._is_list:
                known.add(key_meta, each)
            if (cost := cost + len(each) // BYTES_PER_COST) >= STEP_COST or not number % STEP_COST:
                yield cost
                cost = 0
        yield cost
        if self.keeps_values and encoded:
            self._join(encoded, self.bytes - bytes_before)

    def _count(self, size: int) -> None:
        self.bytes += size
        if self.bytes > self.bytes_max:
            raise TooLarge

    def _join(self, encoded: list[bytes], size: int) -> None:
        if size <= PART_BYTES and self._keys_tag == KVS_TAG:
            self._parts.append(b"".join(encoded))
            return
        pieces: list[bytes | memoryview] = []
        size = 0
        encoded.reverse()
        # Remove each key from `encoded` as it is joined into a part, so that the keys are not held in memory twice.
        while encoded:
            pieces += (self._keys_tag, memoryview(each := encoded.pop())[1:])
            if (size := size + len(each)) >= PART_BYTES or not encoded:
                self._parts.append(b"".join(pieces))
                pieces = []
                size = 0


def _embedded(field_number: int, parts: list[bytes]) -> list[bytes]:
    return [field_header(field_number, sum(map(len, parts))), *parts]


def field_header(field_number: int, length: int) -> bytes:
    """Return the tag and length that protobuf puts before a bytes or message field. `field_number` must be below 16."""
    return bytes((field_number << 3 | 2,)) + varint(length)
