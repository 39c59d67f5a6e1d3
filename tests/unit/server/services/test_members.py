"""Member changes over the wire: which are refused, with etcd's texts, and which are proposed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import grpc
import pytest

from raftkv._pb import cluster_pb2 as pb
from raftkv.raft.errors import ConfChangePending, InvalidConfChange
from raftkv.raft.status import ProgressStatus
from raftkv.raft.types import ConfChangeKind, Store
from raftkv.server.grpc_errors import ErrorStatus, RelayedError
from raftkv.state.commands import CommandKind
from raftkv.state.results import Result
from tests.unit.server.fake_node import Served, failure, trailers

Code = grpc.StatusCode
NEW = "http://127.0.0.1:2580"


def progress(match: int = 0, *, active: bool = True, on_record: bool = True) -> ProgressStatus:
    return ProgressStatus(match, match + 1, "replicate", False, 0, 0, 0, active, False, Store(7), on_record)


async def test_a_new_member_joins_as_a_learner(served: Served) -> None:
    added = await served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], name="n3"))
    assert (added.member.name, added.member.isLearner, added.member.joining) == ("n3", True, True)
    assert list(added.member.peerURLs) == [NEW]
    assert added.member in added.members
    assert len(added.members) == 3
    assert [change.changes for change in served.node.changes] == [((ConfChangeKind.JOIN, added.member.ID),)]
    removed = await served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=added.member.ID))
    assert len(removed.members) == 2
    assert not served.node.machine.members


async def test_a_learner_stays_one_and_there_is_one_at_most(served: Served) -> None:
    added = await served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], isLearner=True))
    assert (added.member.isLearner, added.member.joining) == (True, False)
    another = pb.MemberAddRequest(peerURLs=["http://127.0.0.1:2680"], isLearner=True)
    error = await failure(served.cluster.MemberAdd(another))
    assert error.details() == "etcdserver: too many learner members in cluster"
    assert len(served.node.changes) == 1
    error = await failure(served.cluster.MemberPromote(pb.MemberPromoteRequest(ID=added.member.ID)))
    assert error.details() == "etcdserver: can only promote a learner member which is in sync with leader"


REFUSED: list[tuple[Callable[[Any], Any], Code, str]] = [
    (lambda c: c.MemberAdd(pb.MemberAddRequest()), Code.INVALID_ARGUMENT, "given member URLs are invalid"),
    (
        lambda c: c.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.1"])),
        Code.INVALID_ARGUMENT,
        "given member URLs are invalid",
    ),
    (
        lambda c: c.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.1:99999"])),
        Code.INVALID_ARGUMENT,
        "given member URLs are invalid",
    ),
    *(
        (
            lambda c, url=url: c.MemberAdd(pb.MemberAddRequest(peerURLs=[url])),
            Code.INVALID_ARGUMENT,
            "given member URLs are invalid",
        )
        for url in (f"{NEW}/", f"{NEW}?", f"{NEW}#", "http://127.0.0.1:25\n80", "http://user@127.0.0.1:2580")
    ),
    (
        lambda c: c.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.1:2480"])),
        Code.FAILED_PRECONDITION,
        "Peer URLs already exists",
    ),
    (
        lambda c: c.MemberUpdate(pb.MemberUpdateRequest(ID=77, peerURLs=["http://127.0.0.1:2380"])),
        Code.FAILED_PRECONDITION,
        "Peer URLs already exists",
    ),
    (lambda c: c.MemberUpdate(pb.MemberUpdateRequest(ID=5, peerURLs=[NEW])), Code.NOT_FOUND, "member not found"),
    (lambda c: c.MemberRemove(pb.MemberRemoveRequest(ID=5)), Code.NOT_FOUND, "member not found"),
    (lambda c: c.MemberPromote(pb.MemberPromoteRequest(ID=5)), Code.NOT_FOUND, "member not found"),
    (lambda c: c.MemberReplace(pb.MemberReplaceRequest(ID=5)), Code.NOT_FOUND, "member not found"),
    (
        lambda c: c.MemberPromote(pb.MemberPromoteRequest(ID=77)),
        Code.FAILED_PRECONDITION,
        "can only promote a learner member",
    ),
]


@pytest.mark.parametrize(("call", "code", "text"), REFUSED)
async def test_bad_input_changes_nothing(served: Served, call: Callable[[Any], Any], code: Code, text: str) -> None:
    error = await failure(call(served.cluster))
    assert (error.code(), error.details()) == (code, f"etcdserver: {text}")
    assert trailers(error)["raftkv-executed"] == "no"
    assert served.node.changes == []
    assert served.node.proposed == []


async def test_a_name_is_used_once(served: Served) -> None:
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], name="n1")))
    assert error.details() == "raftkv: name: a member named n1 already exists"
    assert trailers(error)["raftkv-field"] == "name"


async def test_a_name_with_which_no_node_could_start_is_refused(served: Served) -> None:
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], name="n 3")))
    assert error.details() == "raftkv: name: 'n 3' must be 1 to 63 letters, digits, '.', '_' or '-'"
    assert served.node.changes == []


async def test_two_members_do_not_get_the_same_url_at_the_same_time(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = served.node.propose

    async def later(kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        await asyncio.sleep(0.1)  # the other request may be checked meanwhile
        return await propose(kind, payload, deadline)

    monkeypatch.setattr(served.node, "propose", later)
    requests = [pb.MemberUpdateRequest(ID=member, peerURLs=[NEW]) for member in (served.node.node_id, 77)]
    done = await asyncio.gather(*map(served.cluster.MemberUpdate, requests), return_exceptions=True)
    refused = [each.details() for each in done if isinstance(each, grpc.aio.AioRpcError)]
    assert refused == ["etcdserver: Peer URLs already exists"]


async def test_a_change_without_a_majority_says_who_is_silent(served: Served) -> None:
    served.node.progress[77] = progress(active=False)
    served.node.refusals = [InvalidConfChange("no majority")]
    error = await failure(served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=served.node.node_id)))
    assert error.details() == "etcdserver: re-configuration failed due to not enough started members"
    assert trailers(error)["raftkv-reason"] == "no majority would answer: 4d cannot be counted on"
    served.node.progress = {served.node.node_id: progress(on_record=False)}  # a member that has been started
    served.node.refusals = [InvalidConfChange("no majority")]
    error = await failure(served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=77)))
    assert (error.code(), error.details()) == (Code.FAILED_PRECONDITION, "etcdserver: unhealthy cluster")


async def test_a_change_waits_for_the_one_before(served: Served) -> None:
    served.node.refusals = [ConfChangePending("one is under way")]
    await served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=77))
    assert len(served.node.changes) == 1
    served.node.refusals = [ConfChangePending("one is under way")] * 1000
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW]), timeout=0.3))
    assert error.code() in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
    assert len(served.node.changes) == 1


async def test_only_a_member_whose_store_is_lost_is_replaced(served: Served) -> None:
    node, ask = served.node, pb.MemberReplaceRequest(ID=77)
    node.progress[77] = progress()
    error = await failure(served.cluster.MemberReplace(ask))
    assert error.details() == "raftkv: 4d still uses the store on record, so there is nothing to replace"
    node.progress[77] = progress(on_record=False)
    node.standing[77] = "store not on record"
    added = await served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW], name="n3"))
    node.progress[added.member.ID] = progress()
    error = await failure(served.cluster.MemberReplace(ask))
    assert error.details() == "raftkv: n3 is still catching up: wait until it becomes a voter, or remove it first"
    node.progress[added.member.ID] = progress(active=False)  # nobody waits for a member that does not run
    members = (await served.cluster.MemberReplace(ask)).members
    assert [(each.isLearner, each.joining) for each in members if each.ID == 77] == [(True, True)]
    assert node.changes[-1].changes == ((ConfChangeKind.JOIN, 77),)


async def test_nodes_of_an_older_version_must_go_first(served: Served) -> None:
    served.node.conf = replace(served.node.conf, stores=())
    error = await failure(served.cluster.MemberRemove(pb.MemberRemoveRequest(ID=77)))
    assert "a member runs an older version of raftkv: upgrade all nodes" in str(error.details())


async def test_a_follower_asks_the_leader_and_passes_its_answer_on(served: Served) -> None:
    node, ask = served.node, pb.MemberRemoveRequest(ID=77)
    node.leader = 77
    gone = (("raftkv-error", "NOT_LEADER"), ("raftkv-executed", "no"))
    refused = (("raftkv-error", "MEMBER_NOT_FOUND"), ("raftkv-executed", "no"))
    node.refusals = [
        RelayedError(ErrorStatus.relayed(Code.FAILED_PRECONDITION, "etcdserver: not leader", gone)),
        ConnectionRefusedError(),
        RelayedError(ErrorStatus.relayed(Code.NOT_FOUND, "etcdserver: member not found", refused)),
    ]
    error = await failure(served.cluster.MemberRemove(ask))
    assert (error.code(), error.details()) == (Code.NOT_FOUND, "etcdserver: member not found")
    assert node.asked == [("MemberRemove", ask.SerializeToString())] * 3
    node.refusals = [RelayedError(ErrorStatus.relayed(Code.UNAVAILABLE, "etcdserver: request timed out", ()))]
    error = await failure(served.cluster.MemberRemove(ask))
    assert trailers(error)["raftkv-executed"] == "unknown"
    assert len(node.asked) == 4
    done = await served.cluster.MemberRemove(ask)
    assert done.header.member_id == node.node_id  # otherwise the client would take this node for the leader


async def test_a_node_with_data_of_its_own_is_not_added(served: Served) -> None:
    served.node.occupied = {"127.0.0.1:2580": 0xABC}
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW])))
    assert error.details() == "raftkv: peerURLs: the node at 127.0.0.1:2580 belongs to another cluster, abc"
    served.node.occupied = {"127.0.0.1:2580": served.node.cluster_id}
    error = await failure(served.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[NEW])))
    assert "already belongs to this cluster, or was removed from it" in str(error.details())
    assert served.node.changes == []
