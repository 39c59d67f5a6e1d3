"""KV over the wire: what each request does, and how bad requests are refused.

`served` is one real node with its storage in memory, and a grpcio client; `serve` starts one with other settings. A new
node has revision 1, and each put adds one. `served` offers:

- `proposed` lists the (kind, payload) of each command that the test has added to the log.
- `propose` submits commands past the service and its checks.
- `barriers` counts the linearizable reads.
- `hold` and `release` stop and resume the node's work, and `pending` counts the requests that wait for that work.
- Within `failing(error)`, new commands and linearizable reads fail with that error.

`failure` returns the error of a call, and `trailers` its trailers. "raftkv-executed" says whether the call may have had
an effect. `spy` records the arguments of a method's calls. `lose_leader(three, seconds)` freezes two of three nodes in
virtual time, and returns the third.
"""

from __future__ import annotations

import asyncio
import gc
import math
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftkv._pb import kv_pb2 as pb
from raftkv._pb.maintenance_pb2 import NOSPACE
from raftkv.rpc.call import Call
from raftkv.server.errors import (
    LeaderChanged,
    NoLeader,
    OutcomeHidden,
    RequestError,
    RequestTimeout,
    Stopping,
    TimeoutKind,
    TooManyRequests,
)
from raftkv.server.logs.unexpected import internal_errors
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.reading.mvcc import Reader
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import CorruptRecord
from tests.support.waiting import eventually
from tests.unit.server.served import Served, failure, lose_leader, serve, spy, trailers

Code = grpc.StatusCode
PREFIX = b"\0"


def op(**kind: Any) -> pb.RequestOp:
    return pb.RequestOp(**{f"request_{name}": request for name, request in kind.items()})


async def fill(served: Served, count: int, value: bytes = b"v") -> None:
    """Put `count` keys, from "key/00000" on, each in a revision of its own."""
    await served.propose(CommandKind.PUT, *(pb.PutRequest(key=b"key/%05d" % n, value=value) for n in range(count)))


async def test_a_put_proposes_the_bytes_as_they_came(served: Served) -> None:
    # The last three bytes are an unknown field.
    raw = pb.PutRequest(key=b"k", value=b"v").SerializeToString() + b"\xf8\x3f\x01"
    response = pb.PutResponse.FromString(await served.raw("/raftkv.v1.KV/Put", raw))
    assert served.proposed == [(CommandKind.PUT, raw)]
    assert response.header.revision == 2
    assert response.header.cluster_id == served.node.cluster_id
    assert response.header.member_id == served.node.node_id
    assert response.header.raft_term == served.parts.raft.term > 0
    assert response.header.leader == served.node.node_id


async def test_both_names_lead_to_the_same_service(served: Served) -> None:
    for name in ("raftkv.v1", "etcdserverpb"):
        await served.raw(f"/{name}.KV/Put", pb.PutRequest(key=b"k", value=name.encode()).SerializeToString())
        got = pb.RangeResponse.FromString(
            await served.raw(f"/{name}.KV/Range", pb.RangeRequest(key=b"k").SerializeToString())
        )
        assert got.kvs[0].value == name.encode()
        await served.raw(f"/{name}.Cluster/MemberList", b"")
        await served.raw(f"/{name}.Maintenance/Status", b"")
    assert served.services.counts["raftkv.v1.KV/Put"].ok == 2
    assert served.services.counts["raftkv.v1.KV/Put"].started == 2


async def test_reads_are_linearizable_unless_they_say_serializable(served: Served) -> None:
    wishes = spy(served.parts.raft, "set_wants_commit_notice")
    await served.kv.Range(pb.RangeRequest(key=b"k"))
    assert served.barriers == 1
    assert wishes == []
    await served.kv.Range(pb.RangeRequest(key=b"k", serializable=True))
    assert served.barriers == 1
    # A node with serializable readers asks the leader to tell it of commits at once.
    assert wishes[0] == (True,)
    read = pb.TxnRequest(success=[op(range=pb.RangeRequest(key=b"k"))])
    await served.kv.Txn(read)
    assert served.barriers == 2
    read.success[0].request_range.serializable = True
    await served.kv.Txn(read)
    assert served.barriers == 2
    await served.kv.Txn(pb.TxnRequest(compare=[pb.Compare(key=b"k")]))
    assert served.barriers == 3
    # A transaction that only reads needs no log entry.
    assert served.proposed == []


@pytest.fixture
def value_reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the values that are read from the database, "on the loop" and "in a thread"."""
    counts: Counter[str] = Counter()
    read_value = Reader.value

    def counted(reader: Reader, key: bytes, key_meta: bytes) -> bytes:
        counts["on the loop" if threading.current_thread() is threading.main_thread() else "in a thread"] += 1
        return read_value(reader, key, key_meta)

    monkeypatch.setattr(Reader, "value", counted)
    return counts


async def test_a_long_range_is_read_in_a_thread_and_is_the_same(served: Served, value_reads: Counter[str]) -> None:
    """A thread reads the whole range. A read with a limit and a transaction return the same keys."""
    await fill(served, 1000, b"x" * 50)
    whole = await served.kv.Range(pb.RangeRequest(key=b"key/", range_end=b"key0"))
    assert value_reads == {"in a thread": 1000}
    assert len(whole.kvs) == 1000
    assert whole.count == 1000
    assert whole.more is False
    assert whole.header.revision == 1001
    assert whole.header.member_id == served.node.node_id
    part = await served.kv.Range(pb.RangeRequest(key=b"key/", range_end=b"key0", limit=7))
    assert list(part.kvs) == list(whole.kvs[:7])
    assert part.count == 1000
    assert part.more is True
    in_txn = await served.kv.Txn(pb.TxnRequest(success=[op(range=pb.RangeRequest(key=b"key/", range_end=b"key0"))]))
    assert list(in_txn.responses[0].response_range.kvs) == list(whole.kvs)
    assert in_txn.header.member_id == served.node.node_id


async def test_counts_and_first_keys_of_a_long_range(served: Served) -> None:
    """A thread reads these ranges, and counts keys in another way than the event loop."""
    revisions = []
    for number in range(250):
        response = await served.kv.Put(pb.PutRequest(key=b"n/%03d" % number, value=b"%d" % (number * 7 % 250)))
        revisions.append(response.header.revision)
    whole = {"key": b"n/", "range_end": b"n0"}
    for revision, count in ((0, 250), (revisions[199], 200)):
        ask = {**whole, "revision": revision}
        assert (await served.kv.Range(pb.RangeRequest(**ask, count_only=True))).count == count
        for limit in (1, 5, count - 1, count, count + 1):
            response = await served.kv.Range(pb.RangeRequest(**ask, limit=limit))
            assert len(response.kvs) == min(limit, count)
            assert response.count == count
            assert response.more == (limit < count)
    for order in (pb.RangeRequest.ASCEND, pb.RangeRequest.DESCEND):
        for target in (pb.RangeRequest.MOD, pb.RangeRequest.VALUE, pb.RangeRequest.VERSION):
            ask = {**whole, "sort_order": order, "sort_target": target}
            everything = (await served.kv.Range(pb.RangeRequest(**ask))).kvs
            first = await served.kv.Range(pb.RangeRequest(**ask, limit=7))
            assert list(first.kvs) == everything[:7]
            assert first.count == 250
            assert first.more is True


async def test_a_later_page_of_a_list_is_read_only_in_a_thread(served: Served, value_reads: Counter[str]) -> None:
    """The second page is read at the revision of the first, so it has the key that was deleted in between."""
    await fill(served, 700)
    first = await served.kv.Range(pb.RangeRequest(key=b"key/", range_end=b"key0", limit=300))
    await served.kv.DeleteRange(pb.DeleteRangeRequest(key=b"key/00400"))
    request = pb.RangeRequest(
        key=first.kvs[-1].key + b"\0", range_end=b"key0", limit=300, revision=first.header.revision
    )
    value_reads.clear()
    page = await served.kv.Range(request)
    assert value_reads == {"in a thread": 300}
    assert [kv.key for kv in page.kvs] == [b"key/%05d" % n for n in range(300, 600)]
    assert page.count == 400
    assert page.more is True
    await served.kv.Compact(pb.CompactionRequest(revision=page.header.revision))
    assert (await failure(served.kv.Range(request))).code() == Code.OUT_OF_RANGE


async def test_large_values_are_read_in_a_thread(served: Served, value_reads: Counter[str]) -> None:
    """The range has few keys, so the event loop begins it, but gives up as soon as it meets large values."""
    await fill(served, 64, bytes(200_000))
    assert len((await served.kv.Range(pb.RangeRequest(key=b"key/", range_end=b"key0"))).kvs) == 64
    assert value_reads["on the loop"] <= 2
    assert value_reads["in a thread"] >= 62


@pytest.mark.slow
@pytest.mark.parametrize("limit", [0, -5, 1, 500, 5000])
@pytest.mark.parametrize("mode", ["plain", "keys_only", "count_only"])
async def test_a_streamed_range_adds_up_to_the_whole(served: Served, limit: int, mode: str) -> None:
    """The chunks together equal the response of Range. Only the last one has the header, the count and `more`."""
    await fill(served, 1500, b"x" * 1000)
    request = pb.RangeRequest(key=b"key/", range_end=b"key0", limit=limit)
    if mode != "plain":
        setattr(request, mode, True)
    whole = await served.kv.Range(request)
    chunks = [chunk.range_response async for chunk in served.kv.RangeStream(request)]
    assert [kv for chunk in chunks for kv in chunk.kvs] == list(whole.kvs)
    assert chunks[-1].count == whole.count
    assert chunks[-1].more == whole.more
    assert chunks[-1].header == whole.header
    assert not any(chunk.HasField("header") or chunk.more or chunk.count for chunk in chunks[:-1])
    if len(whole.kvs) > 100:
        # As in etcd, the first chunk is small. The later ones aim at 512 KiB.
        assert len(chunks[0].kvs) == 10
        assert max(chunk.ByteSize() for chunk in chunks) < 600_000


async def test_a_streamed_range_stays_at_its_revision(served: Served) -> None:
    await fill(served, 2000, b"x" * 1000)
    stream = served.kv.RangeStream(pb.RangeRequest(key=b"key/", range_end=b"key0"))
    first = await anext(aiter(stream))
    await fill(served, 2000, b"new")
    rest = [kv async for chunk in stream for kv in chunk.range_response.kvs]
    assert len(first.range_response.kvs) + len(rest) == 2000
    assert {kv.value for kv in rest} == {b"x" * 1000}


async def test_a_stalled_range_stream_gives_up_its_view(served: Served) -> None:
    """A stream that is not read holds a view of the state. The node may end it, as it does when the disk fills up."""
    await fill(served, 3000, b"x" * 10_000)
    views = []
    view = served.node.machine.view
    served.node.machine.view = lambda: views.append(view()) or views[-1]
    stream = served.kv.RangeStream(pb.RangeRequest(key=b"key/", range_end=b"key0"))
    await stream.read()
    long_reads = served.node.disk_budget.long_reads
    await eventually(lambda: long_reads.has_old(math.inf))
    long_reads.end_old(math.inf)
    # A view of a state in memory is empty once it is closed.
    await eventually(lambda: not any(views[0].iterate(b"", None)))

    async def read_on() -> None:
        while await stream.read():
            pass

    error = await failure(read_on())
    assert error.code() is Code.RESOURCE_EXHAUSTED
    assert "streaming the range was given up" in error.details()


async def test_a_response_that_waits_for_room_gives_up_its_view(served: Served) -> None:
    await fill(served, 1000, b"x" * 1000)
    long_reads = served.node.disk_budget.long_reads
    outgoing = served.services.buffers.outgoing
    request = pb.RangeRequest(key=b"key/", range_end=b"key0")
    # The test takes all memory for responses, so the read has to wait with its view open.
    async with outgoing.reserve(1 << 40):
        call = asyncio.ensure_future(failure(served.kv.Range(request)))
        await eventually(lambda: long_reads.has_old(math.inf))
        long_reads.end_old(math.inf)
        assert (await call).code() is Code.RESOURCE_EXHAUSTED
    assert len((await served.kv.Range(request)).kvs) == 1000


async def test_a_cancelled_range_stream_no_longer_counts(served: Served) -> None:
    await fill(served, 3000, b"x" * 2000)
    for _ in range(5):
        stream = served.kv.RangeStream(pb.RangeRequest(key=b"key/", range_end=b"key0"))
        await anext(aiter(stream))
        stream.cancel()
    await eventually(lambda: not served.services.inflight.requests and not served.services.inflight.bytes)


async def test_a_physical_compaction_waits_for_the_sweep(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """The sweep deletes compacted revisions. While the test halts it, only a compaction with `physical` waits."""
    monkeypatch.setattr(StateMachine, "sweep", lambda *_: False)
    await fill(served, 3)
    await served.kv.Compact(pb.CompactionRequest(revision=3))
    assert served.node.machine.compact_revision == 3
    assert served.node.machine.sweeping
    call = asyncio.ensure_future(served.kv.Compact(pb.CompactionRequest(revision=4, physical=True)))
    await eventually(lambda: served.node.machine.compact_revision == 4)
    await asyncio.sleep(0.1)
    assert not call.done()
    monkeypatch.undo()
    await call
    assert not served.node.machine.sweeping


# What goes wrong.

# The columns are the method, the request, the gRPC code, the error's text, and its name in the trailer "raftkv-error".
# The node has revision 4 and is compacted at 3. Its limits are 1,572,864 bytes, 128 operations and 32 levels.
BAD: list[tuple[str, Callable[[], Any], Code, str, str]] = [
    ("Range", lambda: pb.RangeRequest(), Code.INVALID_ARGUMENT, "etcdserver: key is not provided", "EMPTY_KEY"),
    (
        "Range",
        lambda: pb.RangeRequest(key=b"k" * 1_600_000),
        Code.INVALID_ARGUMENT,
        "etcdserver: key is too large: key has 1600000 bytes, the limit is 1572864",
        "KEY_TOO_LARGE",
    ),
    (
        "Range",
        lambda: pb.RangeRequest(key=b"k", range_end=b"k" * 1_600_000),
        Code.INVALID_ARGUMENT,
        "etcdserver: key is too large: range_end has 1600000 bytes, the limit is 1572865",
        "KEY_TOO_LARGE",
    ),
    (
        "Range",
        lambda: pb.RangeRequest(key=b"k", sort_order=9),  # type: ignore[arg-type]
        Code.INVALID_ARGUMENT,
        "etcdserver: invalid sort option",
        "INVALID_SORT_OPTION",
    ),
    (
        "Range",
        lambda: pb.RangeRequest(key=b"k", sort_target=-1),  # type: ignore[arg-type]
        Code.INVALID_ARGUMENT,
        "etcdserver: invalid sort option",
        "INVALID_SORT_OPTION",
    ),
    (
        "Range",
        lambda: pb.RangeRequest(key=b"k", revision=1 << 62),
        Code.OUT_OF_RANGE,
        "etcdserver: mvcc: required revision is a future revision",
        "FUTURE_REVISION",
    ),
    (
        "Range",
        lambda: pb.RangeRequest(key=b"k", revision=1),
        Code.OUT_OF_RANGE,
        "etcdserver: mvcc: required revision has been compacted",
        "COMPACTED",
    ),
    ("Put", lambda: pb.PutRequest(value=b"v"), Code.INVALID_ARGUMENT, "etcdserver: key is not provided", "EMPTY_KEY"),
    (
        "Put",
        lambda: pb.PutRequest(key=b"k", value=b"v", ignore_value=True),
        Code.INVALID_ARGUMENT,
        "etcdserver: value is provided",
        "VALUE_PROVIDED",
    ),
    (
        "Put",
        lambda: pb.PutRequest(key=b"k", lease=5, ignore_lease=True),
        Code.INVALID_ARGUMENT,
        "etcdserver: lease is provided",
        "LEASE_PROVIDED",
    ),
    (
        "Put",
        lambda: pb.PutRequest(key=b"missing", ignore_value=True),
        Code.INVALID_ARGUMENT,
        "etcdserver: key not found",
        "KEY_NOT_FOUND",
    ),
    (
        "Put",
        lambda: pb.PutRequest(key=b"k", lease=-5),
        Code.NOT_FOUND,
        "etcdserver: requested lease not found",
        "LEASE_NOT_FOUND",
    ),
    (
        "Put",
        lambda: pb.PutRequest(key=b"k", value=bytes(1_600_000)),
        Code.INVALID_ARGUMENT,
        "etcdserver: request is too large",
        "REQUEST_TOO_LARGE",
    ),
    ("DeleteRange", lambda: pb.DeleteRangeRequest(), Code.INVALID_ARGUMENT, "etcdserver: key is not provided", ""),
    (
        "Txn",
        lambda: pb.TxnRequest(success=[op(put=pb.PutRequest(key=b"%d" % n)) for n in range(129)]),
        Code.INVALID_ARGUMENT,
        "etcdserver: too many operations in txn request",
        "TOO_MANY_OPS",
    ),
    (
        "Txn",
        lambda: pb.TxnRequest(success=[op(put=pb.PutRequest(key=b"k"))] * 2),
        Code.INVALID_ARGUMENT,
        "etcdserver: duplicate key given in txn request",
        "DUPLICATE_KEY",
    ),
    (
        "Txn",
        lambda: pb.TxnRequest(success=[pb.RequestOp()]),
        Code.INVALID_ARGUMENT,
        "etcdserver: key not found",
        "EMPTY_OPERATION",
    ),
    (
        "Txn",
        lambda: pb.TxnRequest(compare=[pb.Compare()]),
        Code.INVALID_ARGUMENT,
        "etcdserver: key is not provided",
        "EMPTY_KEY",
    ),
    (
        "Txn",
        lambda: pb.TxnRequest(compare=[pb.Compare(key=b"k", result=4)]),  # type: ignore[arg-type]
        Code.INVALID_ARGUMENT,
        "raftkv: compare.result: 4 is not in the range 0 to 3",
        "INVALID_FIELD",
    ),
    (
        "Txn",
        lambda: nested(1, pb.TxnRequest(compare=[pb.Compare(key=b"k", target=-7)])),  # type: ignore[arg-type]
        Code.INVALID_ARGUMENT,
        "raftkv: compare.target: -7 is not in the range 0 to 4",
        "INVALID_FIELD",
    ),
    (
        "Txn",
        lambda: nested(32),
        Code.INVALID_ARGUMENT,
        "etcdserver: too many operations in txn request",
        "TOO_MANY_OPS",
    ),
    (
        "Txn",
        lambda: nested(48),
        Code.INVALID_ARGUMENT,
        "etcdserver: too many operations in txn request",
        "TOO_MANY_OPS",
    ),
    (
        "Compact",
        lambda: pb.CompactionRequest(revision=-1),
        Code.OUT_OF_RANGE,
        "etcdserver: mvcc: required revision has been compacted",
        "COMPACTED",
    ),
    (
        "Compact",
        lambda: pb.CompactionRequest(revision=1000),
        Code.OUT_OF_RANGE,
        "etcdserver: mvcc: required revision is a future revision",
        "FUTURE_REVISION",
    ),
]


def nested(depth: int, inner: pb.TxnRequest | None = None) -> pb.TxnRequest:
    txn = inner or pb.TxnRequest()
    for _ in range(depth):
        txn = pb.TxnRequest(success=[op(txn=txn)])
    return txn


@pytest.mark.slow
@pytest.mark.parametrize(("method", "make", "code", "text", "name"), BAD)
async def test_a_bad_request_gets_etcds_error_and_changes_nothing(
    served: Served, method: str, make: Callable[[], Any], code: Code, text: str, name: str
) -> None:
    await fill(served, 3)
    await served.kv.Compact(pb.CompactionRequest(revision=3))
    revision = served.node.machine.revision
    error = await failure(served.raw(f"/raftkv.v1.KV/{method}", make().SerializeToString()))
    assert (error.code(), error.details()) == (code, text)
    said = trailers(error)
    assert said["raftkv-error"] == name or not name
    assert said["raftkv-executed"] == "no"
    if name == "COMPACTED":
        assert said["raftkv-compact-revision"] == "3"
    if name in ("KEY_TOO_LARGE", "REQUEST_TOO_LARGE", "TOO_MANY_OPS"):
        assert said["raftkv-field"]
        is_nested = method == "Txn" and any(op.HasField("request_txn") for op in make().success)
        assert int(said["raftkv-limit"]) in ((32,) if is_nested else (1_572_864, 1_572_865, 128))
    assert served.node.machine.revision == revision


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Range", "Put", "DeleteRange", "Txn", "Compact"])
@pytest.mark.parametrize("garbage", [b"\xff", b"\x0a\x05ab", b"\x0a\xff\xff\xff\xff\x0f", bytes(range(256))])
async def test_bytes_that_are_no_request_are_refused(served: Served, method: str, garbage: bytes) -> None:
    error = await failure(served.raw(f"/etcdserverpb.KV/{method}", garbage))
    assert error.code() is Code.INVALID_ARGUMENT
    assert error.details() == f"raftkv: the message is not a valid {method} request"
    assert trailers(error)["raftkv-error"] == "MALFORMED"
    assert served.proposed == []


async def test_nesting_beyond_what_protobuf_reads_is_refused(served: Served) -> None:
    raw = nested(49).SerializeToString()
    for _ in range(200):
        raw = _wrap(raw)
    error = await failure(served.raw("/raftkv.v1.KV/Txn", raw))
    assert error.code() is Code.INVALID_ARGUMENT


def _wrap(txn: bytes) -> bytes:
    """A transaction around the bytes of one: success = [request_txn]."""
    inner = b"\x22" + _varint(len(txn)) + txn
    return b"\x12" + _varint(len(inner)) + inner


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


async def test_grpc_refuses_a_message_above_its_own_limit(served: Served) -> None:
    error = await failure(served.kv.Put(pb.PutRequest(key=b"k", value=bytes(3_000_000))))
    assert error.code() is Code.RESOURCE_EXHAUSTED
    assert served.proposed == []


async def test_negative_limits_and_revisions_mean_none_as_in_etcd(served: Served) -> None:
    await fill(served, 3)
    got = await served.kv.Range(pb.RangeRequest(key=PREFIX, range_end=PREFIX, limit=-1, revision=-1))
    assert len(got.kvs) == 3


async def test_a_range_stream_refuses_orders_and_filters(served: Served) -> None:
    for request in (
        pb.RangeRequest(key=b"k", sort_target=pb.RangeRequest.MOD),
        pb.RangeRequest(key=b"k", sort_order=pb.RangeRequest.DESCEND),
        pb.RangeRequest(key=b"k", min_create_revision=1),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            async for _ in served.kv.RangeStream(request):
                pass
        assert caught.value.code() is Code.UNIMPLEMENTED
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        async for _ in served.kv.RangeStream(pb.RangeRequest(key=b"k", revision=99)):
            pass
    assert caught.value.details() == "etcdserver: mvcc: required revision is a future revision"


# The columns are the node's internal error, the gRPC code, the text, the name, and a put's "raftkv-executed".
FAULTS: list[tuple[Exception, Code, str, str, str]] = [
    (NoLeader(), Code.UNAVAILABLE, "etcdserver: no leader", "NO_LEADER", "no"),
    (LeaderChanged(executed="unknown"), Code.UNAVAILABLE, "etcdserver: leader changed", "LEADER_CHANGED", "unknown"),
    (RequestTimeout(), Code.UNAVAILABLE, "etcdserver: request timed out", "TIMEOUT", "unknown"),
    (RequestTimeout(executed="no"), Code.UNAVAILABLE, "etcdserver: request timed out", "TIMEOUT", "no"),
    (
        RequestTimeout(TimeoutKind.LEADER_FAILURE),
        Code.UNAVAILABLE,
        "etcdserver: request timed out, possibly due to previous leader failure",
        "TIMEOUT",
        "unknown",
    ),
    (
        RequestTimeout(TimeoutKind.CONNECTION_LOST),
        Code.UNAVAILABLE,
        "etcdserver: request timed out, possibly due to connection lost",
        "TIMEOUT",
        "unknown",
    ),
    (
        RequestTimeout(TimeoutKind.APPLY),
        Code.UNAVAILABLE,
        "etcdserver: request timed out, waiting for the applied index took too long",
        "TIMEOUT",
        "unknown",
    ),
    (
        OutcomeHidden(),
        Code.UNAVAILABLE,
        "etcdserver: request timed out, possibly due to connection lost",
        "OUTCOME_HIDDEN",
        "unknown",
    ),
    (Stopping(), Code.UNAVAILABLE, "etcdserver: server stopped", "STOPPING", "no"),
    (
        TooManyRequests("somewhere", 0.25),
        Code.RESOURCE_EXHAUSTED,
        "etcdserver: too many requests",
        "TOO_MANY_REQUESTS",
        "no",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "code", "text", "name", "executed"), FAULTS)
async def test_failures_of_the_node_get_etcds_errors(
    served: Served, fault: RequestError, code: Code, text: str, name: str, executed: str
) -> None:
    with served.failing(fault):
        error = await failure(served.kv.Put(pb.PutRequest(key=b"k")))
        read = await failure(served.kv.Range(pb.RangeRequest(key=b"k")))
    assert error.code() == code
    assert error.details() == text
    said = trailers(error)
    assert said["raftkv-error"] == name
    assert said["raftkv-executed"] == executed
    if name == "TOO_MANY_REQUESTS":
        assert said["grpc-retry-pushback-ms"] == "250"
    assert read.details() == text
    # A read never changes anything.
    assert trailers(read)["raftkv-executed"] == "no"


async def test_the_text_of_an_unexpected_exception_stays_in_the_node(served: Served) -> None:
    before = internal_errors["Put"]
    with served.failing(KeyError("/home/somebody/secret")):
        error = await failure(served.kv.Put(pb.PutRequest(key=b"k")))
    assert error.code() is Code.INTERNAL
    assert "secret" not in str(error.details())
    assert str(error.details()).startswith("raftkv: internal error ")
    assert trailers(error)["raftkv-executed"] == "unknown"
    assert internal_errors["Put"] == before + 1
    await served.kv.Put(pb.PutRequest(key=b"k"))
    assert served.services.counts["raftkv.v1.KV/Put"].failed[Code.INTERNAL] == 1


@pytest.mark.parametrize(
    "fault", [StateDamaged("no record"), CorruptRecord(Path("x"), b"k", "a flipped bit")], ids=["state", "disk"]
)
async def test_a_damaged_store_ends_the_node(served: Served, fault: Exception) -> None:
    with served.failing(fault):
        await failure(served.kv.Range(pb.RangeRequest(key=b"k")))
    served.node.exit_fatal.assert_called_once_with(fault)
    # `exit_fatal` is a mock, and the fixture would fail if a call remained on it.
    served.node.exit_fatal.reset_mock()


# Waiting.


async def test_without_a_leader_calls_with_hasleader_fail_and_others_wait(three: list[Served]) -> None:
    served = await lose_leader(three, 2)
    error = await failure(served.kv.Put(pb.PutRequest(key=b"k"), metadata=(("hasleader", "true"),)))
    assert error.details() == "etcdserver: no leader"
    assert served.pending == 0
    waiting = asyncio.ensure_future(served.kv.Put(pb.PutRequest(key=b"k")))
    await asyncio.sleep(0.05)
    assert not waiting.done()
    await waiting


@pytest.mark.slow
async def test_a_callers_deadline_reaches_the_node_and_drops_the_command(served: Served) -> None:
    served.hold()
    deadlines = spy(served.parts.requests, "effective_deadline")
    began = asyncio.get_running_loop().time()
    error = await failure(served.kv.Put(pb.PutRequest(key=b"k"), timeout=2))
    assert error.code() in (Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE)
    [(deadline,)] = deadlines
    assert deadline is not None
    assert began < deadline <= asyncio.get_running_loop().time() + 2
    await eventually(lambda: not served.pending)
    served.release()
    await served.kv.Range(pb.RangeRequest(key=b"other"))
    assert served.proposed == []
    assert served.services.inflight.requests == 0


async def test_without_a_deadline_the_node_decides(served: Served) -> None:
    deadlines = spy(served.parts.requests, "effective_deadline")
    await served.kv.Put(pb.PutRequest(key=b"k"))
    assert deadlines == [(None,)]


async def test_a_cancelled_call_leaves_nothing_behind(served: Served) -> None:
    served.hold()
    call = served.kv.Put(pb.PutRequest(key=b"k"))
    await eventually(lambda: served.services.inflight.requests == 1 and served.pending)
    call.cancel()
    await eventually(lambda: not served.services.inflight.requests)
    assert not served.pending
    assert served.services.counts["raftkv.v1.KV/Put"].failed[Code.CANCELLED] == 1
    served.release()
    await served.kv.Range(pb.RangeRequest(key=b"other"))
    assert served.proposed == []


# Budgets.


@pytest.mark.parametrize("outcome", ["rejected", "invalid", "cancelled", "timed out"])
async def test_a_failed_call_is_freed_without_the_garbage_collector(outcome: str) -> None:
    """Collecting the calls of an overload would pause a leader for long enough to cause an election."""

    def count_live_calls() -> int:
        return sum(type(each) is Call and each.headers.get("outcome") == outcome for each in gc.get_objects(0))

    async with serve(inflight_requests_max=1) as served:
        served.hold()
        if outcome == "rejected":
            admitted = served.kv.Put(pb.PutRequest(key=b"k"))
            await eventually(lambda: served.pending)
        gc.disable()
        try:
            request = pb.PutRequest(key=b"" if outcome == "invalid" else b"k")
            call = served.kv.Put(
                request, metadata=[("outcome", outcome)], timeout=0.2 if outcome == "timed out" else 30
            )
            if outcome == "cancelled":
                await eventually(lambda: served.pending)
                assert count_live_calls() == 1
                call.cancel()
            else:
                await failure(call)
            await eventually(lambda: count_live_calls() == 0)
        finally:
            gc.enable()
        if outcome == "rejected":
            admitted.cancel()


async def test_requests_above_the_limit_are_refused_at_once() -> None:
    async with serve(inflight_requests_max=5) as served:
        served.hold()
        taken = [asyncio.ensure_future(served.kv.Put(pb.PutRequest(key=b"%d" % n))) for n in range(5)]
        await eventually(lambda: served.services.inflight.requests == 5)
        # The five other calls are still held, so this one was not queued behind them.
        error = await failure(served.kv.Put(pb.PutRequest(key=b"k")))
        assert error.code() is Code.RESOURCE_EXHAUSTED
        assert trailers(error)["raftkv-limit"] == "inflight_requests_max"
        assert int(trailers(error)["grpc-retry-pushback-ms"]) > 0
        # The calls of operators are exempt from the limit.
        await served.raw("/raftkv.v1.Maintenance/Status", b"")
        served.release()
        await asyncio.gather(*taken)
        await served.kv.Put(pb.PutRequest(key=b"k"))
        assert served.services.inflight.requests == served.services.inflight.bytes == 0


@pytest.mark.parametrize(
    ("method", "limit", "room"), [("Put", "inflight_requests_max", 8), ("Range", "inflight_reads_max", 6)]
)
async def test_a_burst_fills_the_limit_exactly(method: str, limit: str, room: int) -> None:
    """Of 50 calls, writes may fill the limit of 8, and reads three quarters of it. The rest get equal errors.

    The server rejects plain calls on arrival, and leaves the one traced call to the handler. Callers see no difference.
    """
    traced = [("traceparent", f"00-{'1' * 32}-{'2' * 16}-01")]
    async with serve(inflight_requests_max=8) as served:
        served.hold()
        send = getattr(served.kv, method)
        request = getattr(pb, f"{method}Request")(key=b"k")
        calls = [asyncio.ensure_future(send(request, metadata=traced if n == 49 else ())) for n in range(50)]
        await eventually(lambda: sum(call.done() for call in calls) == 50 - room)
        errors = [call.exception() for call in calls if call.done()]
        seen = {(error.code(), error.details(), trailers(error)["raftkv-limit"], *trailers(error)) for error in errors}
        assert [each[:3] for each in seen] == [(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests", limit)]
        served.release()
        await asyncio.wait(calls)
        counts = served.services.counts[f"raftkv.v1.KV/{method}"]
        assert counts.started == 50
        assert counts.ok == room
        assert counts.failed == {Code.RESOURCE_EXHAUSTED: 50 - room}


async def test_requests_above_the_limit_of_bytes_are_refused() -> None:
    async with serve(inflight_bytes_max=1_600_000) as served:
        served.hold()
        taken = asyncio.ensure_future(served.kv.Put(pb.PutRequest(key=b"big", value=bytes(1_500_000))))
        await eventually(lambda: served.services.inflight.requests)
        error = await failure(served.kv.Put(pb.PutRequest(key=b"k", value=bytes(200_000))))
        assert trailers(error)["raftkv-limit"] == "inflight_bytes_max"
        served.release()
        await taken
        assert served.services.inflight.bytes == 0


# Room.


async def test_a_full_store_refuses_puts_until_its_alarm_is_disarmed() -> None:
    async with serve(quota_backend_bytes=1 << 20) as served:
        await served.kv.Put(pb.PutRequest(key=b"k"))
        await served.propose(CommandKind.PUT, pb.PutRequest(key=b"k", value=bytes(1 << 20)))
        refused = await failure(served.kv.Put(pb.PutRequest(key=b"k")))
        assert refused.code() is Code.RESOURCE_EXHAUSTED
        assert refused.details() == "etcdserver: mvcc: database space exceeded"
        assert trailers(refused)["raftkv-error"] == "NO_SPACE"
        assert served.node.machine.alarms.active == {(served.node.node_id, NOSPACE)}
        put = pb.TxnRequest(success=[op(put=pb.PutRequest(key=b"t"))])
        assert (await failure(served.kv.Txn(put))).details() == "etcdserver: mvcc: database space exceeded"
        # Deletions, reads and compactions are still allowed.
        await served.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k"))
        await served.kv.Txn(pb.TxnRequest(success=[op(delete_range=pb.DeleteRangeRequest(key=b"k"))]))
        await served.kv.Range(pb.RangeRequest(key=b"k"))
        await served.kv.Compact(pb.CompactionRequest(revision=served.node.machine.revision, physical=True))
        # This is an AlarmRequest with the action DEACTIVATE, for every member and alarm.
        disarm = b"\x08\x02"
        await served.raw("/etcdserverpb.Maintenance/Alarm", disarm)
        await served.kv.Put(pb.PutRequest(key=b"k"))


async def test_a_write_counts_for_the_quota_at_once() -> None:
    async with serve(quota_backend_bytes=2 << 20) as served:
        node = served.node
        # Seven of them exceed the quota by more than IGNORED_INFLIGHT_BYTES.
        puts = [pb.PutRequest(key=b"%d" % each, value=bytes(320_000)) for each in range(20)]
        answers = await asyncio.gather(*[served.kv.Put(put) for put in puts], return_exceptions=True)
        done = [answer for answer in answers if isinstance(answer, pb.PutResponse)]
        assert len(done) == 6, "2 MiB have room for six of them, and all that fit are taken"
        assert node.machine.size.bytes < 2 << 20
        assert node.machine.alarms.active == {(node.node_id, NOSPACE)}


async def test_writes_wait_until_old_revisions_are_compacted() -> None:
    """Old revisions of one key exceed the quota. A write then waits for a compaction, and raises no alarm."""
    async with serve(quota_backend_bytes=1 << 20) as served:
        machine = served.node.machine
        put = pb.PutRequest(key=b"k", value=bytes(100_000))
        attempts = spy(served.node.space.history, "make_room")
        await served.propose(CommandKind.PUT, *[put] * 20)
        assert machine.size.bytes > 1 << 20
        await served.kv.Put(put)
        # The put has asked for room once. The calls with a second argument are the leader's own early compactions.
        assert len([each for each in attempts if len(each) == 1]) == 1
        assert machine.compact_revision > 0
        assert not machine.alarms.active
        await served.propose(CommandKind.PUT, *[put] * 20)
        await asyncio.gather(*[served.kv.Put(pb.PutRequest(key=b"%d" % each)) for each in range(50)])
        assert not machine.alarms.active


async def test_a_node_with_a_nearly_full_disk_refuses_writes(served: Served) -> None:
    await served.kv.Put(pb.PutRequest(key=b"k"))
    served.parts.storage.disk_space = lambda: (1 << 20, 1 << 40)
    await eventually(lambda: served.node.space.disk.is_full)
    error = await failure(served.kv.Put(pb.PutRequest(key=b"k")))
    assert error.details() == "etcdserver: mvcc: database space exceeded"
    await served.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k"))
