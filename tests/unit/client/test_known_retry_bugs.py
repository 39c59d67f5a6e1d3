"""Known retry bugs of other clients: the SDK must not have them, and the checks must detect them.

A mutant is the SDK's own code with the bug added. `mutation_tests` makes two tests: each check must pass on the real
code, and fail with its mutant. X1, X2, X3 and K3 are invariants in docs/internals/invariants.md.

`with_sessions` starts three fake raftkv nodes, and returns a table whose `executed` lists the keys that were really
put, and whose `answers` holds the open sessions. A node's `rule` decides the fate of each request: "break" executes it
and then breaks the stream, and a `refusal` rejects it as not executed. `puts_only(fate, n)` is a rule for the first n
puts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftkv._pb import session_pb2
from raftkv.client import AsyncClient, DeadlineExceeded, OutcomeUnknown, RaftkvError, Unavailable
from raftkv.client.calls.faults import Fault
from raftkv.client.calls.limiter import PendingCall
from raftkv.client.calls.pipeline import Pipeline
from raftkv.client.calls.session_stream import SessionStream
from tests.support.mutants import mutation_tests
from tests.unit.client.fake_cluster import FakeCluster
from tests.unit.client.session_nodes import Rule, nodes_of, puts_only, refusal, with_sessions

MakeClient = Callable[..., AsyncClient]


def rule_everywhere(fake_cluster: FakeCluster, rule: Rule | None) -> None:
    for node in nodes_of(fake_cluster):
        node.rule = rule


async def repeated_writes_are_done_once(fake_cluster: FakeCluster, make_client: MakeClient) -> None:
    """X1 and X2: streams break after the write was done and before it was answered."""
    table = await with_sessions(fake_cluster)
    for node in nodes_of(fake_cluster):
        node.rule = puts_only("break", 2)
    client = make_client()
    results = await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(60)))
    assert client.stats().retries > 0, "nothing was repeated"
    assert sorted(table.executed) == sorted(b"k%d" % number for number in range(60))
    assert len({result.revision for result in results}) == 60
    assert client.stats().outcomes_unknown == 0


async def an_ended_session_is_not_followed_by_the_same_write_under_another(
    fake_cluster: FakeCluster, make_client: MakeClient
) -> None:
    """X3: the write is done, its answer is lost, and its session ends before it is sent again."""
    table = await with_sessions(fake_cluster)
    client = make_client()
    await client.put("a", "1")
    ended = False

    def lose_the_answer(request: session_pb2.SessionRequest) -> str | None:
        nonlocal ended
        if request.method == session_pb2.SESSION_METHOD_PUT and not ended:
            ended = True
            asyncio.get_running_loop().call_soon(table.answers.clear)
            return "break"
        return None

    rule_everywhere(fake_cluster, lose_the_answer)
    with pytest.raises(OutcomeUnknown):
        await client.put("b", "1")
    assert table.executed == [b"a", b"b"]
    await client.put("c", "1")
    assert table.executed == [b"a", b"b", b"c"]


async def what_was_perhaps_done_is_not_called_undone(fake_cluster: FakeCluster, make_client: MakeClient) -> None:
    """K3: nodes that refuse the second attempt do not know whether the first one was carried out."""
    table = await with_sessions(fake_cluster)
    client = make_client()
    await client.put("ready", "1")

    def then_refuse(refused: session_pb2.SessionError) -> Rule:
        """Return a rule that breaks the stream after the first put, and refuses the repetitions of that put."""
        broken = False

        def rule(request: session_pb2.SessionRequest) -> session_pb2.SessionError | str | None:
            nonlocal broken
            if request.method != session_pb2.SESSION_METHOD_PUT:
                return None
            if not broken:
                broken = True
                return "break"
            # A node without space still accepts writes that may have been done already, to find out whether they were.
            return None if refused.reason == "NO_SPACE" and request.perhaps_done else refused

        return rule

    rule_everywhere(fake_cluster, then_refuse(refusal("NO_LEADER", 14)))
    with pytest.raises(OutcomeUnknown):
        await client.put("k", "v", timeout=3.0)
    rule_everywhere(fake_cluster, then_refuse(refusal("NO_SPACE", 8)))
    await client.put("l", "v")
    assert table.executed == [b"ready", b"k", b"l"]


async def what_was_not_done_is_called_undone(fake_cluster: FakeCluster, make_client: MakeClient) -> None:
    """K3 in the other direction: a caller who may safely repeat the write learns so."""
    table = await with_sessions(fake_cluster)
    rule_everywhere(fake_cluster, puts_only(refusal("NO_SPACE", 8), 1))
    client = make_client()
    with pytest.raises(Unavailable):
        await client.put("k", "v")
    # The long pause keeps the call out of flight when its time runs out. In flight, its outcome would be unknown.
    rule_everywhere(fake_cluster, puts_only(refusal("NO_LEADER", 14, retry_after_ms=10_000), 1000))
    with pytest.raises(DeadlineExceeded):
        await client.put("k", "v", timeout=3.0)
    assert table.executed == []


def numbers_anew_what_it_sends_again(patch: pytest.MonkeyPatch) -> None:
    """A write is retried as if there had been no first attempt, as etcd's client and jetcd did."""
    original = Pipeline._requeue_unanswered

    def take_back(self: Pipeline, stream: SessionStream, fault: Fault, pause_s: float) -> None:
        for call in stream.in_flight.values():
            self._release_seq(call)
            call.session = None
        original(self, stream, fault, pause_s)

    patch.setattr(Pipeline, "_requeue_unanswered", take_back)


def goes_on_under_a_new_session(patch: pytest.MonkeyPatch) -> None:
    """A write whose session has ended is sent again in a new session."""
    original = Pipeline._on_call_rejected

    def session_is_gone(self: Pipeline, stream: SessionStream, call: PendingCall, fault: Fault) -> None:
        if fault.code == "SESSION_EXPIRED":
            call.perhaps_done = False
        original(self, stream, call, fault)

    patch.setattr(Pipeline, "_on_call_rejected", session_is_gone)


def forgets_that_an_attempt_may_have_been_done(patch: pytest.MonkeyPatch) -> None:
    """A write whose stream has broken is treated as if it had never been sent."""
    original = Pipeline._requeue_unanswered

    def take_back(self: Pipeline, stream: SessionStream, fault: Fault, pause_s: float) -> None:
        original(self, stream, fault, pause_s)
        for call in self._queue:
            call.perhaps_done = False

    patch.setattr(Pipeline, "_requeue_unanswered", take_back)


CHECKS = [
    repeated_writes_are_done_once,
    an_ended_session_is_not_followed_by_the_same_write_under_another,
    what_was_perhaps_done_is_not_called_undone,
    what_was_not_done_is_called_undone,
]
MUTANTS = [
    (numbers_anew_what_it_sends_again, repeated_writes_are_done_once),
    (goes_on_under_a_new_session, an_ended_session_is_not_followed_by_the_same_write_under_another),
    (forgets_that_an_attempt_may_have_been_done, what_was_perhaps_done_is_not_called_undone),
]
test_sound, test_mutant_is_found = mutation_tests(
    CHECKS,
    MUTANTS,
    fixtures=["fake_cluster", "make_client"],
    failures=(AssertionError, pytest.fail.Exception, RaftkvError),
)
