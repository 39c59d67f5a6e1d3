"""The session stream: how the requests of a message are answered, and which limits apply.

The SDK sends batches of numbered requests on one gRPC stream, and gets a response for each ID. A write that names a
`session` and a `seq` is executed only once, and its answer is stored until `first_incomplete` passes it. An error's
`executed` says whether the request may have had an effect.

`served` is one real node at revision 1. `proposed` lists the (kind, payload) of the commands in its log. `hold` stops
its work until `release`, and `pending` counts the requests that then wait. Within `failing(error)`, commands and
linearizable reads fail with that error. `services.inflight` counts the admitted requests, and `inflight_reads` those of
them that count as reads. `failure` returns the error of a call, and `spy` records a method's calls.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc
import pytest

from raftkv._pb import kv_pb2, lease_pb2
from raftkv._pb import session_pb2 as pb
from raftkv._pb.state_pb2 import SessionExpire, SessionOpen, SessionOpened
from raftkv.client import AsyncClient, Get, Put
from raftkv.replica.effects import Answers
from raftkv.rpc.budget import IterationBudget
from raftkv.server.errors import NoLeader, RequestTimeout
from raftkv.server.pending_requests import Waiter
from raftkv.server.process import listeners
from raftkv.server.services import session_stream
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.state.commands import CommandKind, decode_session_call
from raftkv.state.results import Refusal, RefusalCode
from tests.support.waiting import eventually
from tests.unit.server.served import Served, failure, spy

Code = grpc.StatusCode
PUT = pb.SESSION_METHOD_PUT
RANGE = pb.SESSION_METHOD_RANGE


class Talk:
    """The client's side of one stream. `answers` holds the responses by ID, and `messages` counts their batches."""

    def __init__(self, served: Served) -> None:
        self.call: grpc.aio.StreamStreamCall[bytes, bytes] = served.channel.stream_stream("/raftkv.v1.Session/Stream")()
        self.answers: dict[int, pb.SessionResponse] = {}
        self.messages = 0

    async def send(self, *requests: pb.SessionRequest, cancelled: Sequence[int] = ()) -> None:
        await self.call.write(pb.SessionRequests(requests=requests, cancelled=cancelled).SerializeToString())

    async def receive(self, count: int) -> dict[int, pb.SessionResponse]:
        """Wait until there are this many answers in all."""
        async with asyncio.timeout(10):
            while len(self.answers) < count:
                message = await self.call.read()
                assert isinstance(message, bytes), "the stream has ended"
                self.messages += 1
                for response in pb.SessionResponses.FromString(message).responses:
                    assert response.id not in self.answers, "answered twice"
                    self.answers[response.id] = response
        return self.answers

    async def ask(self, request: pb.SessionRequest) -> pb.SessionResponse:
        await self.send(request)
        return (await self.receive(len(self.answers) + 1))[request.id]


@pytest.fixture
async def talk(served: Served) -> AsyncIterator[Talk]:
    talk = Talk(served)
    yield talk
    talk.call.cancel()


def put(each: int, key: bytes = b"", value: bytes | None = None, **more: Any) -> pb.SessionRequest:
    """Return a put with the ID `each`. By default, it writes "vID" to "key/ID"."""
    value = b"v%d" % each if value is None else value
    payload = kv_pb2.PutRequest(key=key or b"key/%d" % each, value=value).SerializeToString()
    return pb.SessionRequest(id=each, method=PUT, payload=payload, **more)


def get(each: int, key: bytes, **more: Any) -> pb.SessionRequest:
    payload = kv_pb2.RangeRequest(key=key, **more).SerializeToString()
    return pb.SessionRequest(id=each, method=RANGE, payload=payload)


async def open_session(talk: Talk, each: int = 1_000_000) -> int:
    request = pb.SessionRequest(id=each, method=pb.SESSION_METHOD_OPEN, payload=SessionOpen().SerializeToString())
    return SessionOpened.FromString((await talk.ask(request)).payload).session


async def test_a_batch_is_answered_and_its_bytes_are_proposed_as_they_came(served: Served, talk: Talk) -> None:
    requests = [put(each) for each in range(1, 301)]
    await talk.send(*requests)
    answers = await talk.receive(300)
    assert served.proposed == [(CommandKind.PUT, request.payload) for request in requests]
    revisions = [kv_pb2.PutResponse.FromString(answers[each].payload).header.revision for each in range(1, 301)]
    assert revisions == list(range(2, 302))
    header = kv_pb2.PutResponse.FromString(answers[1].payload).header
    assert header.cluster_id == served.node.cluster_id
    assert header.member_id == served.node.node_id
    assert header.raft_term == served.parts.raft.term
    assert header.leader == served.node.node_id
    assert talk.messages < 20, "what finishes in one turn leaves as one message"


async def test_requests_that_wait_for_a_budget_count_as_in_flight(
    served: Served, talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A budget limits the work that starts in one iteration of the loop. Here a huge debt holds all work back."""
    budget = IterationBudget(10)
    debt = 1 << 60
    budget.try_charge(debt)
    monkeypatch.setattr(session_stream.SessionStreamHandler, "_budget_of", lambda *_: budget)
    served.services.inflight.requests_max = 4
    # Four waiting requests fill the limit, so the fifth is rejected.
    await talk.send(put(1), put(2), put(3, timeout_ms=1), put(4))
    rejected = (await talk.ask(put(5))).error
    assert rejected.reason == "TOO_MANY_REQUESTS"
    assert rejected.executed == "no"
    assert rejected.retry_after_ms == 100
    # A cancellation makes room for request 6, and a renewal needs no room.
    await talk.send(cancelled=[2])
    await talk.send(put(6))
    assert (await talk.ask(pb.SessionRequest(id=7, method=pb.SESSION_METHOD_LEASE_KEEP_ALIVE))).payload
    # The timeout of request 3 passes.
    await asyncio.sleep(0.005)
    assert served.proposed == []
    # Once the debt is repaid, only the requests that were neither cancelled nor timed out are proposed.
    budget.overdraw(-debt)
    expired = (await talk.receive(6))[3].error
    assert expired.reason == "DEADLINE_EXCEEDED"
    assert expired.executed == "no"
    assert served.proposed == [(CommandKind.PUT, put(each).payload) for each in (1, 4, 6)]
    assert served.services.inflight.requests == 0


async def test_every_method(served: Served, talk: Talk) -> None:
    await talk.send(put(1, b"k"))
    await talk.receive(1)
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"other"))
    wishes = spy(served.parts.raft, "set_wants_commit_notice")
    method = pb.SessionMethod.Value

    def request(each: int, name: str, message: Any) -> pb.SessionRequest:
        return pb.SessionRequest(id=each, method=method(f"SESSION_METHOD_{name}"), payload=message.SerializeToString())

    async def call(each: int, name: str, message: Any, kind: Any) -> Any:
        """Make a call that must succeed, and return its response as a message of `kind`."""
        answer = await talk.ask(request(each, name, message))
        assert answer.WhichOneof("result") == "payload", answer
        response = kind.FromString(answer.payload)
        assert response.header.member_id == served.node.node_id
        return response

    response = await call(2, "RANGE", kv_pb2.RangeRequest(key=b"k"), kv_pb2.RangeResponse)
    assert response.kvs[0].value == b"v1"
    everything = kv_pb2.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)
    response = await call(3, "RANGE", everything, kv_pb2.RangeResponse)
    assert response.count == 2
    # A node with serializable readers asks the leader to tell it of commits at once.
    assert wishes[0] == (True,)

    op = kv_pb2.RequestOp(request_put=kv_pb2.PutRequest(key=b"t", value=b"1"))
    await call(4, "TXN", kv_pb2.TxnRequest(success=[op]), kv_pb2.TxnResponse)
    look = kv_pb2.RequestOp(request_range=kv_pb2.RangeRequest(key=b"k"))
    response = await call(5, "TXN", kv_pb2.TxnRequest(success=[look]), kv_pb2.TxnResponse)
    assert response.responses[0].response_range.kvs[0].key == b"k"
    response = await call(6, "DELETE_RANGE", kv_pb2.DeleteRangeRequest(key=b"t"), kv_pb2.DeleteRangeResponse)
    assert response.deleted == 1

    response = await call(7, "LEASE_GRANT", lease_pb2.LeaseGrantRequest(ID=9, TTL=60), lease_pb2.LeaseGrantResponse)
    assert response.TTL == 60
    response = await call(
        8, "LEASE_KEEP_ALIVE", lease_pb2.LeaseKeepAliveRequest(ID=9), lease_pb2.LeaseKeepAliveResponse
    )
    assert response.TTL == 60
    question = lease_pb2.LeaseTimeToLiveRequest(ID=9)
    response = await call(9, "LEASE_TIME_TO_LIVE", question, lease_pb2.LeaseTimeToLiveResponse)
    assert 0 < response.TTL <= response.grantedTTL == 60
    await call(10, "LEASE_REVOKE", lease_pb2.LeaseRevokeRequest(ID=9), lease_pb2.LeaseRevokeResponse)
    await call(11, "COMPACT", kv_pb2.CompactionRequest(revision=3), kv_pb2.CompactionResponse)

    session = await open_session(talk)
    closed = await talk.ask(request(12, "CLOSE", SessionExpire(sessions=[session], proposer_term=99)))
    assert closed.WhichOneof("result") == "payload"
    assert served.node.machine.sessions == {}


async def test_a_mutation_within_a_session_is_done_once(served: Served, talk: Talk) -> None:
    session = await open_session(talk)
    first = await talk.ask(put(1, b"k", session=session, seq=1, first_incomplete=1))
    kind, payload = served.proposed[-1]
    assert kind is CommandKind.SESSION_CALL
    assert decode_session_call(payload)[:4] == (session, 1, 1, CommandKind.PUT)
    await talk.ask(put(2, b"k", session=session, seq=2, first_incomplete=1))
    again = await talk.ask(put(3, b"k", session=session, seq=1, first_incomplete=1))
    assert again.payload == first.payload, "the same answer, with the same revision"
    kv = kv_pb2.RangeResponse.FromString((await talk.ask(get(4, b"k"))).payload).kvs[0]
    assert kv.value == b"v2"
    assert kv.version == 2


async def test_the_sdk_finishes_its_calls_in_a_session_full_of_large_answers(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The oldest call succeeds, exactly once, although the stored answers of later calls have filled the session.

    Those answers cannot be dropped while the oldest call is incomplete. The test holds that call back until the session
    has refused another with SESSION_FULL.
    """
    submit = served.node.submit_with_waiter
    answer = served.parts.requests.answer
    refused = asyncio.Event()

    def held_up(waiter: Waiter, kind: CommandKind, payload: bytes, deadline: float | None) -> None:
        if b"oldest" in payload and not refused.is_set():
            raise NoLeader
        submit(waiter, kind, payload, deadline)

    def note_refusals(answers: Answers) -> None:
        for _, result in answers.results:
            if isinstance(result, Refusal):
                assert result.code is RefusalCode.SESSION_FULL
                refused.set()
        answer(answers)

    monkeypatch.setattr(served.node, "submit_with_waiter", held_up)
    monkeypatch.setattr(served.parts.requests, "answer", note_refusals)
    async with AsyncClient([served.address], timeout=30) as client:
        await client.put("big", b"x" * 500_000)
        async with asyncio.TaskGroup() as calls:
            calls.create_task(client.put("oldest", ""))
            await asyncio.sleep(0)
            for _ in range(6):
                calls.create_task(client.txn().then(Get("big"), Put("n", "")).commit())
        assert refused.is_set()
        assert client.stats().failures == 0
        item = await client.get("oldest")
        assert item is not None
        assert item.version == 1


async def test_an_unknown_session_executes_nothing(served: Served, talk: Talk) -> None:
    error = (await talk.ask(put(1, session=77, seq=1, first_incomplete=1))).error
    assert error.reason == "SESSION_EXPIRED"
    assert error.executed == "no"
    assert served.node.machine.revision == 1


@pytest.mark.parametrize("numbers", [{"session": 1}, {"seq": 1}, {"session": 1, "seq": 1, "first_incomplete": 2}])
async def test_invalid_numbers_of_calls_are_refused(served: Served, talk: Talk, numbers: dict[str, Any]) -> None:
    error = (await talk.ask(put(1, **numbers))).error
    assert (error.code, error.reason) == (Code.INVALID_ARGUMENT.value[0], "SESSION_CALL")
    assert served.proposed == []


async def test_one_bad_request_is_refused_alone(served: Served, talk: Talk) -> None:
    await talk.send(
        put(1),
        pb.SessionRequest(id=2, method=PUT),
        pb.SessionRequest(id=3, method=PUT, payload=b"\xff"),
        pb.SessionRequest.FromString(b"\x08\x04\x10\x63"),  # id 4, method 99
        pb.SessionRequest(id=5, method=RANGE, payload=kv_pb2.RangeRequest(key=b"k", revision=50).SerializeToString()),
        put(6),
    )
    answers = await talk.receive(6)
    assert [each for each in range(1, 7) if answers[each].WhichOneof("result") == "payload"] == [1, 6]
    assert answers[2].error.message == "etcdserver: key is not provided"
    assert answers[2].error.reason == "EMPTY_KEY"
    assert answers[2].error.more["raftkv-field"] == "key"
    assert (answers[3].error.code, answers[3].error.reason) == (3, "MALFORMED")
    assert answers[4].error.code == Code.UNIMPLEMENTED.value[0]
    assert answers[5].error.reason == "FUTURE_REVISION"
    assert {answers[each].error.executed for each in (2, 3, 4, 5)} == {"no"}


async def test_a_request_that_is_too_large_is_refused_alone(served: Served, talk: Talk) -> None:
    """gRPC lets it pass, because messages of the stream may be larger than a single request."""
    limit = served.node.config.max_request_bytes
    session = await open_session(talk)
    # A large value adds a tag and three bytes of length, which an empty value does not have.
    envelope = len(put(1, value=b"").payload) + 4

    def of_size(each: int, size: int) -> pb.SessionRequest:
        return put(each, value=bytes(size - envelope), session=session, seq=each, first_incomplete=1)

    await talk.send(of_size(1, limit))
    await talk.send(of_size(2, limit + 1))
    await talk.send(of_size(3, limit + listeners.RECEIVE_MARGIN_BYTES - 64), cancelled=[77])
    await talk.send(put(4, session=session, seq=4, first_incomplete=1))
    answers = await talk.receive(5)
    assert {each: answers[each].error.reason for each in range(1, 5)} == {
        1: "",
        2: "REQUEST_TOO_LARGE",
        3: "REQUEST_TOO_LARGE",
        4: "",
    }
    assert answers[2].error.executed == answers[3].error.executed == "no"


async def test_failures_say_whether_the_request_was_executed(served: Served, talk: Talk) -> None:
    with served.failing(RequestTimeout(executed="unknown")):
        await talk.send(put(1), get(2, b"k"))
        answers = await talk.receive(2)
    assert (answers[1].error.reason, answers[1].error.executed) == ("TIMEOUT", "unknown")
    assert (answers[2].error.reason, answers[2].error.executed) == ("TIMEOUT", "no")
    with served.failing(NoLeader()):
        assert (await talk.ask(put(3))).error.reason == "NO_LEADER"


async def test_of_an_unexpected_exception_the_client_gets_only_the_id(served: Served, talk: Talk) -> None:
    with served.failing(ValueError("secret")):
        error = (await talk.ask(put(1))).error
    assert (error.code, error.reason, error.executed) == (Code.INTERNAL.value[0], "INTERNAL", "unknown")
    assert "secret" not in error.message


async def test_each_request_has_a_deadline_of_its_own(served: Served, talk: Talk) -> None:
    served.hold()
    deadlines = spy(served.parts.requests, "effective_deadline")
    await talk.send(put(1, timeout_ms=50), put(2))
    answers = await talk.receive(1)
    assert list(answers) == [1]
    served.release()
    await talk.receive(2)
    [(first,), (second,)] = deadlines
    assert first <= asyncio.get_running_loop().time()
    assert second is None


async def test_cancelled_requests_are_dropped_and_not_answered(served: Served, talk: Talk) -> None:
    served.hold()
    # Request 5 is cancelled in the message that carries it, and 77 is unknown.
    await talk.send(put(1), get(2, b"k"), get(3, b"k", range_end=b"l"), put(4), put(5), cancelled=[5])
    await eventually(lambda: served.services.inflight.requests == 4 and served.pending == 4)
    await talk.send(cancelled=[1, 2, 3, 77])
    await eventually(lambda: served.pending == 1)
    served.release()
    await talk.receive(1)
    assert list(talk.answers) == [4]
    assert [kind for kind, _ in served.proposed] == [CommandKind.PUT]
    # The ID of a cancelled request can be used again.
    await talk.ask(put(1))
    assert served.services.inflight.requests == 0
    assert served.services.inflight.bytes == 0


async def test_a_second_request_with_the_id_of_an_unanswered_one_ends_the_stream(served: Served, talk: Talk) -> None:
    served.hold()
    await talk.send(put(1), put(1))
    error = await failure(talk.receive(1))
    assert error.code() is Code.INVALID_ARGUMENT
    assert "under way" in (error.details() or "")
    await eventually(lambda: served.services.inflight.requests == 0)


async def test_bytes_that_are_no_message_end_the_stream(served: Served, talk: Talk) -> None:
    await talk.call.write(b"\xff\xff\xff")
    assert (await failure(talk.receive(1))).code() is Code.INVALID_ARGUMENT


async def test_the_requests_of_a_cancelled_stream_are_abandoned(served: Served, talk: Talk) -> None:
    served.hold()
    await talk.send(*(put(each) for each in range(1, 101)))
    await eventually(lambda: served.services.inflight.requests == served.pending == 100)
    talk.call.cancel()
    abandoned = spy(served.parts.requests, "abandon")
    await eventually(lambda: len(abandoned) == 100)
    assert served.services.inflight.requests == 0
    assert served.services.inflight.bytes == 0


async def test_no_read_begins_for_a_client_that_leaves_while_others_are_under_way(
    served: Served, talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each read that ends makes room for a waiting one, but not when all end because the client has gone."""
    begun = 0

    async def forever(reads: BackgroundReads, request: kv_pb2.RangeRequest, context: object) -> bytes:
        nonlocal begun
        begun += 1
        await asyncio.Event().wait()
        return b""

    monkeypatch.setattr(BackgroundReads, "range", forever)
    faults: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: faults.append(context))
    request = kv_pb2.RangeRequest(key=b"a", range_end=b"b", serializable=True).SerializeToString()
    count = 2 * session_stream.RANGE_READS_MAX
    await talk.send(*(pb.SessionRequest(id=each, method=RANGE, payload=request) for each in range(1, count + 1)))
    await eventually(lambda: begun == session_stream.RANGE_READS_MAX)
    talk.call.cancel()
    await eventually(lambda: not served.services.inflight.requests)
    await asyncio.sleep(0.05)
    assert begun == session_stream.RANGE_READS_MAX
    assert not faults


async def test_reads_that_are_cancelled_at_once_leave_room_for_others(talk: Talk) -> None:
    """A stream may run RANGE_READS_MAX range reads at a time. Cancelled ones must give their places back."""
    request = kv_pb2.RangeRequest(key=b"a", range_end=b"b", serializable=True).SerializeToString()
    for each in range(1, 2 * session_stream.RANGE_READS_MAX):
        await talk.send(pb.SessionRequest(id=each, method=RANGE, payload=request), cancelled=[each])
    answer = await talk.ask(pb.SessionRequest(id=1000, method=RANGE, payload=request))
    assert answer.WhichOneof("result") == "payload"


async def test_unanswered_requests_are_answered_after_a_half_close(served: Served, talk: Talk) -> None:
    served.hold()
    await talk.send(put(1))
    await talk.call.done_writing()
    await asyncio.sleep(0.05)
    served.release()
    await talk.receive(1)
    assert await talk.call.read() is grpc.aio.EOF
    assert await talk.call.code() is Code.OK


async def test_unanswered_requests_are_answered_when_the_node_stops(served: Served, talk: Talk) -> None:
    served.hold()
    await talk.send(put(1))
    await eventually(lambda: served.services.inflight.requests == 1)
    served.services.end_streams()
    await asyncio.sleep(0.05)
    served.release()
    await talk.receive(1)
    error = await failure(talk.receive(2))
    assert (error.code(), error.details()) == (Code.UNAVAILABLE, "etcdserver: server stopped")


async def test_a_stream_has_a_bounded_number_of_unanswered_requests(
    served: Served, talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_stream, "REQUESTS_MAX", 10)
    served.hold()
    await talk.send(*(put(each) for each in range(1, 26)))
    await eventually(lambda: served.services.inflight.requests == 10)
    await asyncio.sleep(0.05)
    assert served.services.inflight.requests == 10
    served.release()
    await talk.receive(25)


@pytest.mark.slow
async def test_answers_that_are_not_read_hold_up_reads(
    served: Served, talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_stream, "UNSENT_BYTES_MAX", 2 << 20)
    value = b"x" * 500_000
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"big", value=value))
    read = 0
    one = served.services._background_reads.single_key

    def counted(request: kv_pb2.RangeRequest) -> bytes:
        nonlocal read
        read += 1
        return one(request)

    monkeypatch.setattr(served.services._background_reads, "single_key", counted)
    await talk.send(*(get(each, b"big") for each in range(1, 101)))
    await eventually(lambda: read)
    await asyncio.sleep(0.3)
    # The node has stopped at 2 MiB of unsent answers, plus what the connection's buffers have taken.
    assert read < 60, "most wait until the client reads"
    answers = await talk.receive(100)
    assert all(len(answer.payload) > 500_000 for answer in answers.values())


GET_BIG = {"request_range": {"key": b"big"}}
BIG_ANSWERS = {
    "read-only transaction": (pb.SESSION_METHOD_TXN, kv_pb2.TxnRequest(success=[GET_BIG])),
    "transaction": (pb.SESSION_METHOD_TXN, kv_pb2.TxnRequest(success=[GET_BIG, {"request_put": {"key": b"k"}}])),
    "put": (PUT, kv_pb2.PutRequest(key=b"big", ignore_value=True, prev_kv=True)),
    "keys of a lease": (pb.SESSION_METHOD_LEASE_TIME_TO_LIVE, lease_pb2.LeaseTimeToLiveRequest(ID=7, keys=True)),
}


async def leave_unread(served: Served, talk: Talk, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ask for 100 answers of 500 kB, and wait until the node has built those that it builds for now."""
    monkeypatch.setattr(session_stream, "UNSENT_BYTES_MAX", 2 << 20)
    puts = [kv_pb2.PutRequest(key=b"big", value=b"x" * 500_000)]
    puts += [kv_pb2.PutRequest(key=b"%04000d" % each, lease=7) for each in range(125)]
    await served.propose(CommandKind.LEASE_GRANT, lease_pb2.LeaseGrantRequest(ID=7, TTL=60))
    await served.propose(CommandKind.PUT, *puts)
    method, message = BIG_ANSWERS[kind]
    payload = message.SerializeToString()
    await talk.send(*(pb.SessionRequest(id=each, method=method, payload=payload) for each in range(1, 101)))
    await eventually(lambda: served.services.buffers.outgoing.bytes > 2 << 20)
    unanswered = None
    while unanswered != (unanswered := served.services.inflight.requests):  # noqa: ASYNC110 - until nothing moves
        await asyncio.sleep(0.5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", BIG_ANSWERS)
async def test_answers_that_are_not_read_hold_up_all_that_hold_keys(
    served: Served, talk: Talk, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await leave_unread(served, talk, kind, monkeypatch)
    inflight = served.services.inflight
    reads = served.services.inflight_reads
    # The writes are done and only their responses wait, so they count as reads and leave the share of writes free.
    await eventually(lambda: inflight.requests == reads.requests)
    assert inflight.requests > 40, "most wait until the client reads"
    answers = await talk.receive(100)
    assert all(len(answer.payload) > 500_000 for answer in answers.values())
    assert inflight.requests == 0
    assert reads.requests == 0


@pytest.mark.slow
async def test_answers_of_writes_that_are_not_read_wait_only_within_the_limit_on_reads(
    served: Served, talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Beyond the limit, the response of an executed write is replaced by an error with an unknown outcome."""
    served.services.inflight_reads.requests_max = 10
    await leave_unread(served, talk, "put", monkeypatch)
    await eventually(lambda: served.services.inflight.requests <= 10)
    errors = [answer.error for answer in (await talk.receive(100)).values() if not answer.payload]
    assert {(error.reason, error.executed) for error in errors} == {("TOO_MANY_REQUESTS", "unknown")}
    assert served.services.inflight.requests == 0


@pytest.mark.slow
async def test_answers_of_writes_that_are_not_read_give_up_their_views(
    served: Served, talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A waiting response holds a view of the state. The node may end it, as it does when the disk fills up."""
    await leave_unread(served, talk, "put", monkeypatch)
    long_reads = served.node.disk_budget.long_reads
    long_reads.end_old(math.inf)
    errors = [answer.error for answer in (await talk.receive(100)).values() if not answer.payload]
    assert {(error.reason, error.executed) for error in errors} == {("TOO_MANY_REQUESTS", "unknown")}
    assert not long_reads.has_old(math.inf)


async def test_writes_with_few_unread_bytes_leave_the_share_of_writes_free_too(served: Served, talk: Talk) -> None:
    """Fifty of these responses pause the stream, long before it has `UNSENT_BYTES_MAX`."""
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"big", value=b"x" * 70_000))
    method, message = BIG_ANSWERS["transaction"]
    payload = message.SerializeToString()
    await talk.send(*(pb.SessionRequest(id=each, method=method, payload=payload) for each in range(1, 501)))
    await eventually(lambda: served.services.inflight.requests == served.services.inflight_reads.requests > 0)
    assert all(len(answer.payload) > 70_000 for answer in (await talk.receive(500)).values())


async def test_queries_that_wait_for_the_leader_hold_up_no_serializable_read(served: Served, talk: Talk) -> None:
    served.hold()
    method, message = BIG_ANSWERS["keys of a lease"]
    numbers = range(1, session_stream.RANGE_READS_MAX + 1)
    await talk.send(
        *(pb.SessionRequest(id=each, method=method, payload=message.SerializeToString()) for each in numbers)
    )
    await talk.send(get(99, b"k", serializable=True))
    assert list(await talk.receive(1)) == [99]


@pytest.mark.parametrize("served", [{"inflight_requests_max": 5}], indirect=True)
async def test_a_node_at_its_limit_refuses(served: Served, talk: Talk) -> None:
    served.hold()
    await talk.send(*(put(each) for each in range(1, 9)))
    answers = await talk.receive(3)
    assert {answer.error.reason for answer in answers.values()} == {"TOO_MANY_REQUESTS"}
    # The suggested delay is 100 ms, plus a little that spreads the retries.
    assert {answer.error.retry_after_ms for answer in answers.values()} <= {100, 101, 102, 103}
    assert next(iter(answers.values())).error.more["raftkv-limit"] == "inflight_requests_max"
    served.release()
    await talk.receive(8)


@pytest.mark.parametrize("served", [{"quota_backend_bytes": 1 << 20}], indirect=True)
async def test_the_quota_refuses_writes_and_says_so(served: Served, talk: Talk) -> None:
    served.node.machine.size.bytes = 2 << 20
    await talk.send(put(1), get(2, b"k"))
    answers = await talk.receive(2)
    assert answers[1].error.reason == "NO_SPACE"
    assert answers[2].payload
    assert served.node.machine.alarms.active


@pytest.mark.parametrize("served", [{"quota_backend_bytes": 1 << 20}], indirect=True)
async def test_without_space_a_repeated_call_still_gets_the_answer_of_an_earlier_attempt(
    served: Served, talk: Talk
) -> None:
    """A retry (`perhaps_done`) of an executed call gets its stored answer, both before and during the NOSPACE alarm."""
    session = await open_session(talk)
    numbers: dict[str, Any] = {"session": session, "first_incomplete": 1}
    first = await talk.ask(put(1, seq=1, **numbers))
    served.node.machine.size.bytes = 2 << 20
    assert (await talk.ask(put(2, seq=1, perhaps_done=True, **numbers))).payload == first.payload
    assert (await talk.ask(put(3, seq=2, **numbers))).error.reason == "NO_SPACE"
    assert served.node.machine.alarms.active
    assert (await talk.ask(put(4, seq=1, perhaps_done=True, **numbers))).payload == first.payload
    refused = (await talk.ask(put(5, seq=3, perhaps_done=True, **numbers))).error
    assert refused.reason == "NO_SPACE"
    assert refused.executed == "no"
    assert (await talk.ask(put(6, perhaps_done=True))).error.reason == "NO_SPACE", "of no session"
    assert served.node.machine.revision == 2
