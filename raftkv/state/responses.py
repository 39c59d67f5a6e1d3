"""The responses to requests that read keys, which may be far larger than the request.

A small response is filled in while its command is applied, by a `Filler`. If it grows too large, or if no caller of
this node waits for it, the command's result is an `Outline` instead: the response without its keys, and the moment at
which each read took place. The node that answers turns the outline into bytes later, in a thread, from a view of the
state. So the size of a response never decides whether a replica can apply an entry.
"""

from __future__ import annotations

from collections.abc import Iterator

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
from raftkv.state.keys import CHANGE_ID, KEY_META
from raftkv.state.mvcc import Pair, Reader
from raftkv.state.ranges import KEY_VALUE_BYTES_MIN, Output, TooLarge, fill_range
from raftkv.state.results import Outline, Read, ReadResponse
from raftkv.state.steps import SEEK_COST, Steps

PART_BYTES = 1 << 20
"""The size of the pieces in which a large response is encoded."""


class Filler:
    """Fills in the keys of one response, as long as they fit into `bytes_max`. With 0 it reads nothing."""

    __slots__ = ("_responses", "is_complete", "output", "reads")

    def __init__(self, bytes_max: float) -> None:
        self.output = Output(bytes_max)
        self.is_complete = True
        self.reads: list[Read | None] = []  # one for each operation
        self._responses: list[PutResponse | DeleteRangeResponse | RangeResponse] = []  # those with a read

    def read(
        self,
        reader: Reader,
        request: RangeRequest | PutRequest | DeleteRangeRequest,
        response: PutResponse | DeleteRangeResponse | RangeResponse,
    ) -> Steps[None]:
        """Read a range, or the previous values of a write that is about to be made."""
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

    def outline(self, response: ReadResponse) -> Outline:
        """Return the outline of the response that this object has been filling."""
        for each in self._responses:
            each.ClearField(_KEYS_FIELD[type(each)])  # type: ignore[arg-type]  # the field is that of the type
        # Protobuf frees the memory of a cleared field only together with the whole message.
        return Outline(type(response).FromString(response.SerializeToString()), self.reads)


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
    """Encodes an outline with its keys, as a list of pieces that protobuf reads as one message.

    Beyond `kept_bytes_max`, it drops what it has encoded and only measures the rest. The caller then knows how much
    memory the response needs, and can encode it again once that much is free.
    """

    __slots__ = ("_keys_tag", "_parts")
    key_value_bytes = KEY_VALUE_BYTES_MIN + 24  # the revisions, the version and the lease are larger than the minimum
    sorted_key_bytes = 256

    def __init__(self, bytes_max: int, kept_bytes_max: int) -> None:
        super().__init__(bytes_max)
        self.kept_bytes_max = kept_bytes_max
        self._parts: list[bytes] = []  # the keys of the current read
        self._keys_tag = b""  # precedes each of them

    def encode(self, reader: Reader, outline: Outline) -> Steps[list[bytes] | None]:
        """Return the pieces, or None if the response was only measured.

        Raises:
            TooLarge: the response exceeds `bytes_max`.
        """
        parts = yield from self._encode(reader, outline.response, iter(outline.reads))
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
        self._parts, self._keys_tag = [], varint(keys_field.number << 3 | 2)
        yield SEEK_COST
        found = response if isinstance(response, RangeResponse) else RangeResponse()
        yield from fill_range(reader, read.request, read.cutoff, found, self)
        return [response.SerializeToString(), *self._parts]

    @property
    def keeps_values(self) -> bool:
        """Whether the response is still being encoded, and not only measured."""
        return self.bytes <= self.kept_bytes_max

    def store(
        self, reader: Reader, pairs: list[Pair], values: list[bytes], target: RepeatedCompositeFieldContainer[KeyValue]
    ) -> None:
        if not self.keeps_values:
            return
        # Writing the bytes of a `KeyValue` here takes a quarter of the time that protobuf needs to build and encode it.
        tag, sizes = self._keys_tag, _Varints()
        pieces: list[bytes] = []
        size = 0
        for index, (key, key_meta) in enumerate(pairs):
            value, values[index] = values[index], b""  # the part replaces the value in memory
            mod_revision, _, create_revision, version, lease = KEY_META.unpack(key_meta)
            modified = varint(mod_revision)
            created = modified if create_revision == mod_revision else varint(create_revision)
            # The tags are those of key, create_revision, mod_revision, version, value and lease.
            head = b"\x0a%b%b\x10%b\x18%b\x20%b" % (sizes[len(key)], key, created, modified, sizes[version])
            if value:
                head += b"\x2a" + sizes[len(value)]
            tail = b"\x30" + varint(lease) if lease else b""
            length = len(head) + len(value) + len(tail)
            pieces += (tag, sizes[length], head, value, tail)
            if (size := size + length) >= PART_BYTES:
                self._parts.append(b"".join(pieces))
                pieces, size = [], 0
        if pieces:
            self._parts.append(b"".join(pieces))


class _Varints(dict[int, bytes]):
    """Encodes each number once."""

    def __missing__(self, number: int) -> bytes:
        encoded = self[number] = varint(number)
        return encoded


def _embedded(field_number: int, parts: list[bytes]) -> list[bytes]:
    return [field_header(field_number, sum(map(len, parts))), *parts]


def field_header(field_number: int, length: int) -> bytes:
    """Return what protobuf puts before a bytes or message field of this length. The number must be below 16."""
    return bytes((field_number << 3 | 2,)) + varint(length)


def varint(number: int) -> bytes:
    """Encode a number as protobuf encodes an int64."""
    number &= 0xFFFF_FFFF_FFFF_FFFF
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)
