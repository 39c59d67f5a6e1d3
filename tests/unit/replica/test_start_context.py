"""Which command the first leader of a cluster proposes, and whom the cluster refuses afterwards.

`node` returns the admission check, the Raft and the host of node 1. `hello` is the greeting of a peer of this version.
The feature level 4 is that of 0.11.0, which does not know CLUSTER_START.
"""

from dataclasses import replace

import pytest

from raftkv._pb.state_pb2 import ClusterStart
from raftkv.replica.admission.check import PeerCaller
from raftkv.state.commands import BUMP_MIN, JUMP_CONTEXT, JUMP_SIZE, CommandKind
from tests.unit.replica.admission_checks import FORMED, FORMING, OTHER, OURS, hello, node


def started(raft, host):
    host.new_start = lambda: (42, 1234)
    kind, *payload = raft.start_context()
    assert kind == CommandKind.CLUSTER_START
    return ClusterStart.FromString(bytes(payload))


@pytest.mark.parametrize(
    ("conf", "index", "bump"),
    [
        pytest.param(FORMING, 0, 0, id="a bootstrap"),
        pytest.param(FORMING, 1, 0, id="a snapshot of etcd that keeps its revision"),
        pytest.param(FORMING, BUMP_MIN + 1, BUMP_MIN, id="a restore"),
        pytest.param(FORMED, 10, JUMP_SIZE, id="file copies"),
    ],
)
def test_the_start_needs_no_greeting_of_any_peer_and_keeps_out_older_versions(conf, index, bump):
    check, raft, host = node(conf=conf, index=index)
    raft.cloned_election = conf is FORMED
    assert started(raft, host) == ClusterStart(id=1 << 63 | 42, clock_us=1234, bump=bump)
    assert check.lineage.level == 5
    assert host.calls[-2:] == ["save_lineage", "greet_again"]
    assert "upgrade that member" in check.admit(2, hello(level=4)).reason


@pytest.mark.parametrize(("conf", "context"), [(FORMING, b""), (FORMED, JUMP_CONTEXT)])
def test_a_cluster_with_a_voter_of_the_last_release_starts_as_that_release_does(conf, context):
    check, raft, _ = node(conf=conf)
    assert isinstance(check.admit(2, hello(level=4)), PeerCaller)
    raft.cloned_election = conf is FORMED
    assert raft.start_context() == context
    assert check.lineage == OURS


def test_a_learner_of_the_last_release_does_not_prevent_the_start_and_is_disconnected():
    check, raft, host = node(conf=replace(FORMED, learners=(4,)))
    assert isinstance(check.admit(4, hello(40, level=4)), PeerCaller)
    raft.cloned_election = True
    assert started(raft, host).bump == JUMP_SIZE
    check.update()
    assert not check.callers


def test_a_follower_adopts_the_required_level_only_from_its_own_lineage():
    check, _, _ = node()
    check.admit(3, hello(30, replace(OTHER, level=5)))
    assert check.lineage.level == 0
    check.admit(2, hello(20, replace(OURS, level=5)))
    assert check.lineage == replace(OURS, level=5)
