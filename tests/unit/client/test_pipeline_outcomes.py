"""Writes over the session stream: what their callers get if something goes wrong.

The tests run in virtual time. The fixture `table` starts three fake raftkv nodes, of which the first leads. They share
a table of sessions, whose `executed` lists the keys that were really put, and whose `answers` has an entry for each
open session. A node records the `requests` of its session streams and the sizes of their `batches`, and `count` counts
its RPCs.

A node's `rule` decides the fate of each request. "break" executes it and then breaks the stream, "break-before" breaks
the stream first, "mute" executes it without a response, and a `refusal` (with a reason, a gRPC code, and whether it was
executed) rejects it. `puts_only(fate, n)` is a rule for the first n puts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import grpc
import pytest

from raftkv._pb import session_pb2
from raftkv.client import (
    AsyncClient,
    Closed,
    DeadlineExceeded,
    LockLost,
    OutcomeUnknown,
    PermissionDenied,
    Retry,
    Timeout,
    Unavailable,
)
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, quiet, settled
from tests.unit.client.session_nodes import Table, nodes_of, puts_only, refusal

MakeClient = Callable[..., AsyncClient]


@pytest.mark.parametrize(("code", "number"), [("NO_LEADER", 14), ("LEADER_CHANGED", 14), ("TIMEOUT", 14)])
async def test_passing_errors_are_retried_even_if_the_write_may_have_been_done(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, code: str, number: int
) -> None:
    for node in nodes_of(fake_cluster):
        node.rule = puts_only(refusal(code, number, "unknown"), 3)
    client = make_client()
    await client.put("k", "v")
    assert table.executed == [b"k"]


async def test_a_write_that_was_done_gets_its_answer_although_space_ran_out_meanwhile(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """A full node refuses new writes, but accepts a repetition that is marked `perhaps_done`, to look up its result."""
    first = puts_only("break", 1)
    full = refusal("NO_SPACE", 8)

    def rule(request: session_pb2.SessionRequest) -> session_pb2.SessionError | str | None:
        is_put = request.method == session_pb2.SESSION_METHOD_PUT
        return first(request) or (full if is_put and not request.perhaps_done else None)

    for node in nodes_of(fake_cluster):
        node.rule = rule
    client = make_client()
    await client.put("a", "1")
    with pytest.raises(Unavailable):
        await client.put("b", "1")
    assert table.executed == [b"a"]


async def test_a_write_refused_for_lack_of_space_was_not_done(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The first attempt breaks. A node would have found its result, so the refusal of the second proves it undone."""
    first = puts_only("break-before", 1)
    refused = puts_only(refusal("NO_SPACE", 8), 1)
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: first(request) or refused(request)
    client = make_client()
    with pytest.raises(Unavailable, match="NO_SPACE"):
        await client.put("b", "1")
    assert table.executed == []


async def test_a_refusal_of_the_state_is_an_answer(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The state machine's refusal is final. The rule refuses only once, so a retry would have executed the write."""
    # The nodes share one rule, so only the first put in the whole cluster is refused.
    once = puts_only(refusal("LOCK_LOST", 9), 1)
    for node in nodes_of(fake_cluster):
        node.rule = once
    client = make_client()
    with pytest.raises(LockLost):
        await client.put("k", "v")
    assert table.executed == []
    await client.put("k", "v")


async def test_a_write_that_was_done_is_not_called_invalid_because_its_answer_was_too_large_to_keep(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The stream breaks before the answer. The repeated write learns only that it was done."""
    first = puts_only("break", 1)
    again = puts_only(refusal("RESULT_NOT_KEPT", 9, "unknown"), 1)
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: first(request) or again(request)
    client = make_client()
    with pytest.raises(OutcomeUnknown, match="was executed once, but its response was lost") as caught:
        await client.put("k", "v")
    assert caught.value.code == "RESULT_NOT_KEPT"
    assert table.executed == [b"k"]


async def test_an_expired_session_is_replaced_if_nothing_was_done(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client()
    await client.put("a", "1")
    # The session expires.
    table.answers.clear()
    await client.put("b", "1")
    assert table.executed == [b"a", b"b"]


async def test_an_expired_session_makes_the_outcome_of_earlier_attempts_unknown(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The stream breaks and the session expires. The write must not be repeated in a new session (invariant X3)."""
    client = make_client()
    await client.put("a", "1")

    def expire_and_break(request: session_pb2.SessionRequest) -> str | None:
        if request.method == session_pb2.SESSION_METHOD_PUT:
            table.answers.clear()
            for node in nodes_of(fake_cluster):
                node.rule = None
            return "break-before"
        return None

    for node in nodes_of(fake_cluster):
        node.rule = expire_and_break
    with pytest.raises(OutcomeUnknown):
        await client.put("b", "1")
    assert table.executed == [b"a"]
    await client.put("c", "1")


async def test_an_expired_session_is_replaced_if_all_attempts_were_refused(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """Both attempts before the expiry were refused as not executed, so the write may be sent in a new session."""
    client = make_client()
    await client.put("a", "1")
    refused = 0

    def refuse_then_expire(request: session_pb2.SessionRequest) -> session_pb2.SessionError | None:
        nonlocal refused
        if request.method != session_pb2.SESSION_METHOD_PUT or refused == 2:
            return None
        refused += 1
        if refused == 2:
            table.answers.clear()
        return refusal("NO_LEADER", 14)

    for node in nodes_of(fake_cluster):
        node.rule = refuse_then_expire
    await client.put("b", "1")
    assert table.executed == [b"a", b"b"]
    assert refused == 2


async def test_a_deadline_is_an_unknown_outcome_only_after_sending(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client()
    await client.put("a", "1")
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: "mute"
    with pytest.raises(OutcomeUnknown):
        await client.put("b", "1", timeout=2)
    for node in fake_cluster.nodes:
        await node.stop()
    await quiet()
    with pytest.raises(DeadlineExceeded):
        await client.put("c", "1", timeout=0.3)


@pytest.mark.parametrize("silent_about", ["OPEN", "PUT"])
async def test_only_calls_that_were_never_sent_become_unary_calls(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, silent_about: str
) -> None:
    """Only one node has the session stream, and it dies during the opening of the session or during the put.

    A put that was never sent goes to another node as a unary call. One that was sent must not be executed a second
    time.
    """
    first, *others = nodes_of(fake_cluster)
    for number, node in enumerate(others, 1):
        await node.stop()
        fake_cluster.nodes[number] = FakeNode(fake_cluster, node.member_id)
        await fake_cluster.nodes[number].start()
    silent = session_pb2.SessionMethod.Value(f"SESSION_METHOD_{silent_about}")
    first.rule = lambda request: "mute" if request.method == silent else None
    client = make_client()
    await settled(client)
    writing = asyncio.create_task(client.put("k", "v", timeout=4))
    await eventually(lambda: any(request.method == silent for request in first.requests))
    await first.stop()
    if silent_about == "OPEN":
        await writing
    else:
        with pytest.raises(OutcomeUnknown):
            await writing
    assert sum(node.count("Put") for node in fake_cluster.nodes) == (silent_about == "OPEN")
    assert fake_cluster.data[b"k"].version == 1


async def test_the_outcome_is_unknown_if_no_node_is_left_to_ask(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The stream breaks after the write, just as the client finds that all its endpoints belong to another cluster."""
    client = make_client()
    await client.put("a", "1")

    def lose_everybody(request: session_pb2.SessionRequest) -> str:
        for endpoint in client._context.pool.endpoints:
            endpoint.is_in_other_cluster = True
        client._context.pool.view.set_nodes(client._context.pool.endpoints)
        return "break"

    for node in nodes_of(fake_cluster):
        node.rule = lose_everybody
    with pytest.raises(OutcomeUnknown):
        await client.put("b", "1")
    assert table.executed == [b"a", b"b"]


@pytest.mark.parametrize("executed", ["no", "unknown"])
async def test_a_client_that_is_closed_ends_calls_between_two_attempts_and_says_what_is_known(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, executed: str
) -> None:
    for node in nodes_of(fake_cluster):
        node.rule = puts_only(refusal("TIMEOUT", 14, executed, retry_after_ms=60_000), 1)
    client = make_client()
    writing = asyncio.create_task(client.put("k", "v", timeout=None))
    await eventually(lambda: client.stats().retries > 0)
    await client.close()
    with pytest.raises(Closed) as caught:
        async with asyncio.timeout(20):
            await writing
    assert caught.value.perhaps_done is (executed == "unknown")
    assert caught.value.attempts == 1
    assert ("is unknown" in str(caught.value)) is caught.value.perhaps_done


async def test_attempts_are_bounded_where_the_caller_says_so(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    for node in nodes_of(fake_cluster):
        node.rule = puts_only(refusal("NO_LEADER", 14), 10)
    client = make_client(retry=Retry(attempts_max=2), timeout=Timeout(total=20))
    with pytest.raises(ConnectionError) as caught:
        await client.put("k", "v")
    assert caught.value.attempts == 2  # type: ignore[attr-defined]


@pytest.mark.parametrize("attempts_max", [1, 2])
async def test_a_broken_stream_ends_the_last_attempt(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, attempts_max: int
) -> None:
    client = make_client(retry=Retry(attempts_max=attempts_max))
    await client.put("a", "1")
    once = puts_only("break-before", attempts_max)
    for node in nodes_of(fake_cluster):
        node.rule = once
    with pytest.raises(OutcomeUnknown) as caught:
        await client.put("b", "1")
    assert caught.value.attempts == attempts_max
    assert table.executed == [b"a"]
    await client.put("c", "1")
    assert table.executed == [b"a", b"c"]


async def test_a_client_that_is_closed_ends_the_last_attempt_with_closed(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client(retry=Retry(attempts_max=1))
    await client.put("a", "1")
    for node in nodes_of(fake_cluster):
        node.rule = puts_only("mute", 1)
    writing = asyncio.create_task(client.put("b", "1"))
    await eventually(lambda: table.executed == [b"a", b"b"])
    await client.close()
    with pytest.raises(Closed) as caught:
        await writing
    assert caught.value.perhaps_done
    assert caught.value.attempts == 1


@pytest.mark.parametrize(("was_sent", "error"), [(False, PermissionDenied), (True, OutcomeUnknown)])
async def test_a_denied_stream_says_nothing_about_a_write_on_an_earlier_one(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, was_sent: bool, error: type[Exception]
) -> None:
    """The nodes deny every new stream. If a stream was already open, the put is executed on it before it breaks."""

    async def deny(requests, context):
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
        yield

    client = make_client()
    # The client must know the leader first, or its first stream could move there.
    await settled(client)
    if was_sent:
        await client.put("first", "v")
    for node in nodes_of(fake_cluster):
        node.rule = puts_only("break", 1)
        node._answers = deny
    with pytest.raises(error, match="permission denied"):
        await client.put("k", "v")
    assert (b"k" in table.executed) == was_sent
