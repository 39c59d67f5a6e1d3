"""Member changes over the wire: which are refused, with etcd's texts, and which are proposed.

`three` holds the real leader n1 and its followers n2 and n3 in virtual time. The peer URL of nN is
http://127.0.0.N:2380. `entries` are what the test has added to a node's log. A new voter is first a learner with the
flag `joining`, until it has caught up. `failure` returns the error of a call. `spy(owner, method, *errors)` records a
method's calls, and makes the first ones raise the errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import grpc
import pytest

from raftkv._pb import cluster_pb2 as pb
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.raft import automatic_changes
from raftkv.raft.errors import ConfChangePending
from raftkv.raft.types import ConfChange, ConfChangeKind, EntryKind
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal
from raftkv.server.grpc_errors import ErrorStatus, RelayedError
from raftkv.server.node_api import NodeApi
from raftkv.state.commands import CommandKind
from raftkv.state.results import Result
from tests.support.virtual.cluster import Cluster, Member
from tests.unit.server.served import Served, failure, spy, trailers

Code = grpc.StatusCode
NEW = "http://127.0.0.4:2380"


@pytest.fixture
def served(three: list[Served]) -> Served:
    """The leader."""
    return three[0]


@pytest.fixture
def n2(three: list[Served]) -> int:
    """The ID of the follower n2."""
    return three[1].node.node_id


def changes(served: Served) -> list[tuple[ConfChangeKind, int]]:
    """Return the (kind, member ID) of each member change that the test has added to the log."""
    entries = [entry for entry in served.entries if entry.kind is EntryKind.CONF_CHANGE]
    return [change for entry in entries for change in ConfChange.decode(entry.data).changes]


async def replace_disk(member: Member) -> None:
    """Restart the member on an empty disk. It answers, but may not vote until it is replaced."""
    await member.crash()
    member.disk = member.new_disk()
    member.start()
    await asyncio.sleep(2)


async def test_a_new_member_joins_as_a_learner(served: Served) -> None:
    added = await served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], name="n4"))
    assert added.member.name == "n4"
    assert added.member.isLearner is True
    assert added.member.joining is True
    assert list(added.member.peerURLs) == [NEW]
    assert added.member in added.members
    assert len(added.members) == 4
    assert changes(served) == [(ConfChangeKind.JOIN, added.member.ID)]
    removed = await served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=added.member.ID))
    assert len(removed.members) == 3
    assert added.member.ID not in served.node.machine.members


async def test_a_learner_stays_one_and_there_is_one_at_most(served: Served) -> None:
    added = await served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], isLearner=True))
    assert added.member.isLearner is True
    assert added.member.joining is False
    another = pb.MemberAddRequest(peerURLs=["http://127.0.0.5:2380"], isLearner=True)
    error = await failure(served.cluster.MemberAdd(another))
    assert error.details() == "etcdserver: too many learner members in cluster"
    assert len(changes(served)) == 1
    error = await failure(served.cluster.MemberPromote(pb.MemberPromoteRequest(ID=added.member.ID)))
    assert error.details() == "etcdserver: can only promote a learner member which is in sync with leader"


# Each row has a call, which takes the Cluster stub and the ID of n2, and the code and the text of its error.
REFUSED: list[tuple[Callable[[Any, int], Any], Code, str]] = [
    (lambda c, _: c.MemberAdd(pb.MemberAddRequest()), Code.INVALID_ARGUMENT, "given member URLs are invalid"),
    (
        lambda c, _: c.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.1"])),
        Code.INVALID_ARGUMENT,
        "given member URLs are invalid",
    ),
    (
        lambda c, _: c.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.1:99999"])),
        Code.INVALID_ARGUMENT,
        "given member URLs are invalid",
    ),
    *(
        (
            lambda c, _, url=url: c.MemberAdd(pb.MemberAddRequest(peerURLs=[url])),
            Code.INVALID_ARGUMENT,
            "given member URLs are invalid",
        )
        for url in (f"{NEW}/", f"{NEW}?", f"{NEW}#", "http://127.0.0.1:25\n80", "http://user@127.0.0.1:2580")
    ),
    (
        lambda c, _: c.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.2:2380"])),
        Code.FAILED_PRECONDITION,
        "Peer URLs already exists",
    ),
    (
        lambda c, n2: c.MemberUpdate(pb.MemberUpdateRequest(ID=n2, peerURLs=["http://127.0.0.1:2380"])),
        Code.FAILED_PRECONDITION,
        "Peer URLs already exists",
    ),
    (lambda c, _: c.MemberUpdate(pb.MemberUpdateRequest(ID=5, peerURLs=[NEW])), Code.NOT_FOUND, "member not found"),
    (lambda c, _: c.MemberRemove(pb.MemberRemoveRequest(ID=5)), Code.NOT_FOUND, "member not found"),
    (lambda c, _: c.MemberPromote(pb.MemberPromoteRequest(ID=5)), Code.NOT_FOUND, "member not found"),
    (lambda c, _: c.MemberReplace(pb.MemberReplaceRequest(ID=5)), Code.NOT_FOUND, "member not found"),
    (
        lambda c, n2: c.MemberPromote(pb.MemberPromoteRequest(ID=n2)),
        Code.FAILED_PRECONDITION,
        "can only promote a learner member",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("call", "code", "text"), REFUSED)
async def test_bad_input_changes_nothing(
    served: Served, n2: int, call: Callable[[Any, int], Any], code: Code, text: str
) -> None:
    error = await failure(call(served.cluster, n2))
    assert (error.code(), error.details()) == (code, f"etcdserver: {text}")
    assert trailers(error)["raftkv-executed"] == "no"
    assert served.entries == []


async def test_a_name_is_used_once(served: Served) -> None:
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], name="n1")))
    assert error.details() == "raftkv: name: a member named n1 already exists"
    assert trailers(error)["raftkv-field"] == "name"


async def test_a_name_with_which_no_node_could_start_is_refused(served: Served) -> None:
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], name="n 3")))
    assert error.details() == "raftkv: name: 'n 3' must be 1 to 63 letters, digits, '.', '_' or '-'"
    assert changes(served) == []


async def test_two_members_do_not_get_the_same_url_at_the_same_time(
    served: Served, n2: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = served.node.propose

    async def later(kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        # During this delay, the other request could pass its check too.
        await asyncio.sleep(0.1)
        return await propose(kind, payload, deadline)

    monkeypatch.setattr(served.node, "propose", later)
    requests = [pb.MemberUpdateRequest(ID=member, peerURLs=[NEW]) for member in (served.node.node_id, n2)]
    done = await asyncio.gather(*map(served.cluster.MemberUpdate, requests), return_exceptions=True)
    refused = [each.details() for each in done if isinstance(each, grpc.aio.AioRpcError)]
    assert refused == ["etcdserver: Peer URLs already exists"]


async def test_a_change_without_a_majority_says_who_is_silent(served: Served, three: list[Served], n2: int) -> None:
    """Removing n3 would leave n1 and n2, so it is refused while n2 cannot vote."""
    remove = pb.MemberRemoveRequest(ID=three[2].node.node_id)
    await replace_disk(three[1].member)
    error = await failure(served.cluster.MemberRemove(remove))
    assert (error.code(), error.details()) == (Code.FAILED_PRECONDITION, "etcdserver: unhealthy cluster")
    await three[1].member.crash()
    # A member without a name and client URLs counts as one that has never started.
    never_started = MemberAttributes(id=n2, peer_urls=["http://127.0.0.2:2380"])
    await served.propose(CommandKind.MEMBER_ATTR, never_started)
    await asyncio.sleep(2)
    error = await failure(served.cluster.MemberRemove(remove))
    assert error.details() == "etcdserver: re-configuration failed due to not enough started members"
    assert trailers(error)["raftkv-reason"] == f"no majority would answer: {n2:x} cannot be counted on"


async def test_a_change_waits_for_the_one_before(served: Served, n2: int) -> None:
    """The node retries a change while another is pending, until the caller's deadline."""
    spy(served.node.members, "change_conf", ConfChangePending("one is under way"))
    await served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=n2))
    assert len(changes(served)) == 1
    spy(served.node.members, "change_conf", *[ConfChangePending("one is under way")] * 1000)
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW]), timeout=0.3))
    assert error.code() in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
    assert len(changes(served)) == 1


async def test_only_a_member_whose_store_is_lost_is_replaced(
    virtual: Cluster, served: Served, three: list[Served], n2: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = pb.MemberReplaceRequest(ID=n2)
    error = await failure(served.cluster.MemberReplace(ask))
    assert error.details() == "raftkv: n2 already votes with its current data directory, so there is nothing to replace"
    await replace_disk(three[1].member)
    # The joining node n4 stays a learner.
    monkeypatch.setattr(automatic_changes, "_promote_learners", lambda *_: None)
    joiner = virtual.add(4, join=served.address)
    joiner.start()
    await asyncio.sleep(2)
    error = await failure(served.cluster.MemberReplace(ask))
    assert error.details() == "raftkv: n4 is still catching up: wait until it becomes a voter, or remove it first"
    # A joining member that does not run is not waited for.
    await joiner.crash()
    await asyncio.sleep(2)
    members = (await served.cluster.MemberReplace(ask)).members
    assert [(each.isLearner, each.joining) for each in members if n2 == each.ID] == [(True, True)]
    assert (ConfChangeKind.JOIN, n2) in changes(served)


async def test_members_change_only_once_the_data_directories_are_registered(
    served: Served, n2: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The membership records no data directories (`directories`), as in data of log format 2."""
    monkeypatch.setattr(NodeApi, "conf", replace(served.node.conf, directories=()))
    error = await failure(served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=n2)))
    assert "start all members before changing members" in str(error.details())


async def test_a_follower_asks_the_leader_and_passes_its_answer_on(three: list[Served]) -> None:
    """A follower retries after "not leader" and after a refused connection, and relays every other result."""
    served = three[1]
    ask = pb.MemberRemoveRequest(ID=three[2].node.node_id)
    gone = (("raftkv-error", "NOT_LEADER"), ("raftkv-executed", "no"))
    refused = (("raftkv-error", "MEMBER_NOT_FOUND"), ("raftkv-executed", "no"))
    asked = spy(
        served.node.members,
        "ask_leader",
        RelayedError(ErrorStatus.relayed(Code.FAILED_PRECONDITION, "etcdserver: not leader", gone)),
        ConnectionRefusedError(),
        RelayedError(ErrorStatus.relayed(Code.NOT_FOUND, "etcdserver: member not found", refused)),
        RelayedError(ErrorStatus.relayed(Code.UNAVAILABLE, "etcdserver: request timed out", ())),
    )
    error = await failure(served.cluster.MemberRemove(ask))
    assert (error.code(), error.details()) == (Code.NOT_FOUND, "etcdserver: member not found")
    assert [call[:2] for call in asked] == [("MemberRemove", ask.SerializeToString())] * 3
    # The fourth attempt times out. Its outcome is unknown, so the follower does not repeat it.
    error = await failure(served.cluster.MemberRemove(ask))
    assert trailers(error)["raftkv-executed"] == "unknown"
    assert len(asked) == 4
    done = await served.cluster.MemberRemove(ask)
    # The header names the follower, because the client would otherwise take this node for the leader.
    assert done.header.member_id == served.node.node_id


async def test_a_forwarded_change_succeeds_after_acknowledgements_have_overtaken_it(
    three: list[Served], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The follower's request carries a greeting from before a write that the follower has acknowledged since."""
    leader, follower, _ = three
    earlier = follower.node.members._peers.metadata(leader.node.node_id)
    await leader.kv.Put(PutRequest(key=b"key"))
    await asyncio.sleep(1)
    monkeypatch.setattr(follower.node.members._peers, "metadata", lambda peer: earlier)
    await follower.cluster.MemberRemove(pb.MemberRemoveRequest(ID=three[2].node.node_id))
    assert changes(leader) == [(ConfChangeKind.REMOVE, three[2].node.node_id)]


async def test_a_follower_asks_again_after_the_leader_has_refused_its_greeting(
    three: list[Served], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader has not read a refused request, so its outcome is known, and it may be repeated."""
    leader, follower, _ = three
    refusals = [None, GreetingRefusal("not now", greeting=Greeting())]
    monkeypatch.setattr(AdmissionCheck, "check_forwarded", lambda *_: refusals.pop())
    await follower.cluster.MemberRemove(pb.MemberRemoveRequest(ID=three[2].node.node_id))
    assert refusals == []
    assert changes(leader) == [(ConfChangeKind.REMOVE, three[2].node.node_id)]


async def test_a_node_with_data_of_its_own_is_not_added(virtual: Cluster, served: Served, n2: int) -> None:
    """The leader asks the node at the new URL, and rejects one of another cluster, or the removed but running n2."""
    stranger = virtual.add(4, initial_cluster_token="other")
    stranger.start()
    await served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=n2))
    await asyncio.sleep(1)
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW])))
    other_id = stranger.config.cluster_id
    assert error.details() == f"raftkv: peerURLs: the node at 127.0.0.4:2380 belongs to another cluster, {other_id:x}"
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.2:2380"])))
    assert "already belongs to this cluster, or was removed from it" in str(error.details())
    assert changes(served) == [(ConfChangeKind.REMOVE, n2)]
