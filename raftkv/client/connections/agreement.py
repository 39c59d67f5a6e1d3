"""`Agreement` decides which cluster a client belongs to, from the answers of its endpoints. It does no I/O.

Two clients with the same endpoints must not choose different clusters, or a lock would have two holders. So a client
with several endpoints makes no call until their answers show the cluster.

    phase        calls      meaning
    UNCHECKED    wait       the client has the default endpoints, and has not connected yet
    REFUSED      fail       the default address is not the user's local cluster; this is final
    WAITING      wait       answers are missing that could change the choice
    UNBOUND      are sent   no endpoint knows a leader, and none names a second cluster; nothing is chosen yet
    SPLIT        fail       endpoints of several clusters know a leader, and the client cannot use any of them
    TENTATIVE    are sent   a cluster is chosen, but at most half of the endpoints are known to belong to it
    AGREED       are sent   most of the endpoints belong to the chosen cluster; this is final

A choice never changes. So TENTATIVE leads only to AGREED, or to SPLIT for as long as another cluster has as many
endpoints.

An endpoint belongs to the cluster that it reports. Until it reports one, it counts for a cluster whose member list has
its address, so a client seldom needs more than one answer. It still gets no calls before it has answered itself.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from raftkv._pb.maintenance_pb2 import StatusResponse
from raftkv.client.connections.node import Node

NodeT = TypeVar("NodeT", bound=Node)


class Choice(enum.Enum):
    """How far a client is in choosing its cluster. The module's docstring describes the phases."""

    UNCHECKED = enum.auto()
    REFUSED = enum.auto()
    WAITING = enum.auto()
    UNBOUND = enum.auto()
    SPLIT = enum.auto()
    TENTATIVE = enum.auto()
    AGREED = enum.auto()


class NoReport(enum.Enum):
    """Why an endpoint has not reported its cluster."""

    # The answer is still to come.
    AWAITED = enum.auto()
    # The endpoint refuses connections, or is a proxy that cannot reach a node.
    DOWN = enum.auto()
    # The endpoint was down, but another one has come up since, so the next attempt may succeed.
    RETRIED = enum.auto()
    # The endpoint has rejected the token, which may come from another cluster. The next login goes to this endpoint.
    WANTS_LOGIN = enum.auto()
    # The endpoint has rejected another token after that.
    REJECTS_TOKENS = enum.auto()
    # The endpoint does not answer status requests, but may serve calls.
    MUTE = enum.auto()


class _Evidence(enum.IntEnum):
    """The most that a client knows about any of its endpoints."""

    NONE = 0
    CONNECTION = 1
    REPORT = 2
    LEADER = 3


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """What tells clusters apart. Those that were founded with the same settings differ only in their lineage."""

    cluster_id: int
    # The lineage ID is 0 if it is unknown, as on etcd.
    lineage_id: int

    def matches(self, other: ClusterIdentity) -> bool:
        """Return whether both may be the same cluster."""
        return self.cluster_id == other.cluster_id and len({self.lineage_id, other.lineage_id} - {0}) < 2


@dataclass(frozen=True, slots=True)
class Report:
    """A node's answer to a status request."""

    status: StatusResponse
    # True if etcd has shown that it has a leader, without naming it.
    has_hidden_leader: bool = False
    lineage_id: int = 0
    # The client's endpoints that the node's member list names as other members.
    peers: frozenset[str] = frozenset()

    @property
    def cluster(self) -> ClusterIdentity:
        """The node's cluster."""
        return ClusterIdentity(self.status.header.cluster_id, self.lineage_id)

    @property
    def knows_leader(self) -> bool:
        """Whether the node's cluster has a leader."""
        return bool(self.status.leader or self.has_hidden_leader)


_OPEN: Final = (Choice.UNBOUND, Choice.TENTATIVE, Choice.AGREED)
_FINAL: Final = (Choice.REFUSED, Choice.AGREED)
_PENDING: Final = (NoReport.AWAITED, NoReport.RETRIED, NoReport.WANTS_LOGIN)


class Agreement(Generic[NodeT]):
    """The answers of a client's endpoints, and the cluster that they show. Call `review` after each `on_...` method."""

    def __init__(self, begin_wait: Callable[[int], None]) -> None:
        """`begin_wait(number)` must start a timer that calls `on_wait_over(number)`."""
        self.phase = Choice.UNBOUND
        self.cluster: ClusterIdentity | None = None
        # The latest report on each open connection.
        self.reports: Final[dict[NodeT, Report]] = {}
        # The number of the latest wait for missing answers.
        self.wait_number = 0
        self._begin_wait: Final = begin_wait
        self._ended_wait = -1
        self._evidence = _Evidence.NONE
        # The endpoints that the client has begun with, if there are several.
        self._voters: tuple[NodeT, ...] = ()
        self._missing: Final[dict[NodeT, NoReport]] = {}
        # The endpoints that have never reported a cluster.
        self._strangers: Final[set[NodeT]] = set()
        self._asked_for_login: Final[set[NodeT]] = set()
        self._awaits_first_login = False
        # The ID of the leaderless cluster to which calls were sent while the phase was UNBOUND, or 0.
        self._used_id = 0
        self._refusal = ""

    # --- questions --------------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether calls may be sent."""
        return self.phase in _OPEN

    @property
    def needs_reports(self) -> bool:
        """Whether a further report can change the phase."""
        return bool(self._voters) and self.phase not in _FINAL

    @property
    def needs_long_wait(self) -> bool:
        """Whether the current wait is for the very first answer, for another dial, or for an election."""
        is_redialing = NoReport.RETRIED in self._missing.values()
        return self._evidence < _Evidence.REPORT or is_redialing or self._has_leaderless_rival()

    def is_stranger(self, node: NodeT) -> bool:
        """Return whether the node is one of several endpoints, and has never reported its cluster."""
        return node in self._strangers

    def is_foreign(self, node: NodeT) -> bool:
        """Return whether the node has reported another cluster than the chosen one."""
        report = self.reports.get(node)
        reported = ClusterIdentity(node.cluster_id, 0) if report is None else report.cluster
        return bool(self.cluster and reported.cluster_id and not reported.matches(self.cluster))

    def trusted(self, nodes: list[NodeT]) -> list[NodeT]:
        """Return those of the connected `nodes` that may get calls. A stranger may be of another cluster."""
        if not self._strangers:
            return nodes
        last_resorts = (NoReport.MUTE,) if self.cluster else (NoReport.MUTE, NoReport.REJECTS_TOKENS)
        known = [node for node in nodes if node not in self._strangers]
        return known or [node for node in nodes if self._missing.get(node) in last_resorts]

    def wanting_login(self, nodes: list[NodeT]) -> list[NodeT]:
        """Return those of `nodes` that report their cluster only after a login of their own."""
        return [node for node in nodes if self._missing.get(node) is NoReport.WANTS_LOGIN]

    def problem(self) -> str:
        """Return why calls fail in the phase REFUSED or SPLIT, or else ""."""
        if self.phase is not Choice.SPLIT:
            return self._refusal
        return (
            f"they belong to different clusters ({self.describe()}), so a lock could have two holders and a read could "
            "miss a write. Give only the addresses of one cluster. If these nodes should be one cluster, they were "
            "probably first started without --initial-cluster"
        )

    def describe(self) -> str:
        """Return a text that lists each cluster with the endpoints that have reported it."""
        clusters = self._clusters(needs_leader=False)
        groups = []
        for cluster in clusters:
            has_twin = sum(each.cluster_id == cluster.cluster_id for each in clusters) > 1
            name = f"{cluster.cluster_id:x}" + (f" with history {cluster.lineage_id:x}" if has_twin else "")
            groups.append(f"{name} at {', '.join(node.address for node in self._reporters(cluster))}")
        if self.cluster is not None and not self._reporters(self.cluster):
            groups.append(f"{self.cluster.cluster_id:x}, which this client has used")
        return "; ".join(groups)

    # --- events -----------------------------------------------------------------------------------------------------

    def start(self, nodes: Sequence[NodeT], *, is_default: bool, needs_login: bool) -> None:
        """Begin with the client's endpoints. With `is_default`, calls wait for `on_checked`."""
        self._voters = tuple(nodes) if len(nodes) > 1 else ()
        self._strangers.update(self._voters)
        self._missing.update(dict.fromkeys(self._voters, NoReport.AWAITED))
        self._awaits_first_login = needs_login
        self.phase = Choice.UNCHECKED if is_default else Choice.WAITING

    def on_checked(self, refusal: str) -> None:
        """Record why the client must not use the default endpoints, or "" if it may."""
        self._refusal = refusal
        self.phase = Choice.REFUSED if refusal else Choice.WAITING

    def on_report(self, node: NodeT, report: Report) -> bool:
        """Record the node's report. Return whether the node is of another lineage than the chosen cluster."""
        is_first = node in self._strangers
        self._strangers.discard(node)
        if self._missing.pop(node, None) in (NoReport.DOWN, NoReport.RETRIED):
            self._replace(NoReport.DOWN, NoReport.RETRIED)
        self.reports[node] = report
        ours = self.cluster
        if ours is None or ours.cluster_id != report.cluster.cluster_id or ours.matches(report.cluster):
            return False
        if node.is_in_other_cluster or (is_first and self._reporters(ours)):
            return True
        # The cluster was restored with its old ID, and its clients follow it.
        self.cluster = report.cluster
        return False

    def on_connected(self, node: NodeT) -> None:
        """Record a new connection, on which an answer is to be expected."""
        if self._missing.get(node) is NoReport.DOWN:
            self._missing[node] = NoReport.RETRIED

    def on_disconnected(self, node: NodeT) -> None:
        """Forget the node's report, because another server may answer on the next connection."""
        self.reports.pop(node, None)
        self._missing[node] = NoReport.AWAITED

    def on_no_report(self, node: NodeT, reason: NoReport) -> None:
        """Record that a dial or a status request has failed. An earlier report on the same connection stays valid."""
        if node in self.reports:
            return
        if reason is NoReport.WANTS_LOGIN:
            reason = NoReport.REJECTS_TOKENS if node in self._asked_for_login else reason
            self._asked_for_login.add(node)
        self._missing[node] = reason

    def on_login(self) -> None:
        """Record a login. The endpoints that have needed it get the whole wait for their answers."""
        if self._awaits_login():
            self._evidence = _Evidence.NONE
        self._awaits_first_login = False
        self._replace(NoReport.WANTS_LOGIN, NoReport.AWAITED)

    def on_wait_over(self, number: int) -> None:
        """Stop waiting for the missing answers, unless a later wait has begun or a login will begin one."""
        if number != self.wait_number or self._awaits_login():
            return
        self._ended_wait = number
        for node, reason in self._missing.items():
            if not self.reports and reason in _PENDING and node.is_ready():
                self._missing[node] = NoReport.MUTE

    def review(self) -> None:
        """Update the phase and the chosen cluster."""
        if self.phase is Choice.UNCHECKED or self.phase in _FINAL:
            return
        if not self._voters:
            self.cluster = next(iter(self._clusters(needs_leader=True)), None)
            self.phase = Choice.UNBOUND if self.cluster is None else Choice.AGREED
            return
        evidence = self._best_evidence()
        is_new_wait = evidence is not self._evidence
        self._evidence = evidence
        self.wait_number += is_new_wait
        if self.cluster is None:
            self.cluster = self._choose()
        self.phase = self._phase_without_choice() if self.cluster is None else self._phase_with(self.cluster)
        if self.phase is Choice.UNBOUND and self.reports:
            self._used_id = self._clusters(needs_leader=False)[0].cluster_id
        if is_new_wait and evidence and self.cluster is None:
            self._begin_wait(self.wait_number)

    # --- rules ------------------------------------------------------------------------------------------------------

    def _choose(self) -> ClusterIdentity | None:
        candidates = self._clusters(needs_leader=True)
        # A write may have waited at a node for this very leader.
        if used := [each for each in candidates if each.cluster_id == self._used_id]:
            return used[0]
        majorities = [each for each in self._clusters(needs_leader=False) if self._has_majority(each)]
        may_have_written = any(report.cluster.cluster_id == self._used_id for report in self.reports.values())
        if self._awaits_answers() and (len(majorities) != 1 or may_have_written or self._may_have_twins()):
            return None
        # While the cluster of most endpoints elects its leader, a smaller cluster must not take its place.
        eligible = [each for each in candidates if not majorities or any(map(each.matches, majorities))]
        return next((each for each in eligible if self._outweighs_rivals(each)), None)

    def _phase_with(self, cluster: ClusterIdentity) -> Choice:
        if not self._outweighs_rivals(cluster):
            return Choice.SPLIT
        return Choice.AGREED if self._has_majority(cluster) else Choice.TENTATIVE

    def _phase_without_choice(self) -> Choice:
        if candidates := self._clusters(needs_leader=True):
            return Choice.SPLIT if len(candidates) > 1 and not self._awaits_answers() else Choice.WAITING
        clusters = self._clusters(needs_leader=False)
        if len(clusters) > 1 or not self.trusted([node for node in self._voters if node.is_ready()]):
            return Choice.WAITING
        is_clear = any(map(self._has_majority, clusters)) and not self._may_have_twins()
        return Choice.WAITING if self._awaits_answers() and not is_clear else Choice.UNBOUND

    def _awaits_answers(self) -> bool:
        if self._ended_wait == self.wait_number:
            return False
        return self._has_leaderless_rival() or any(self._missing.get(node) in _PENDING for node in self._voters)

    def _has_leaderless_rival(self) -> bool:
        """Return whether a node without a leader may be about to lead another cluster."""
        led = self._clusters(needs_leader=True)
        is_any_unled = not all(any(map(report.cluster.matches, led)) for report in self.reports.values())
        return (bool(led) and is_any_unled) or self._may_have_twins()

    def _may_have_twins(self) -> bool:
        """Return whether two endpoints claim to be the same member, and one has yet to get a leader and a lineage."""
        reports = self.reports.values()
        members = [report.status.header.member_id for report in reports]
        new = (report for report in reports if not (report.knows_leader or report.lineage_id))
        return any(members.count(report.status.header.member_id) > 1 for report in new)

    def _awaits_login(self) -> bool:
        return self._awaits_first_login or NoReport.WANTS_LOGIN in self._missing.values()

    def _best_evidence(self) -> _Evidence:
        if self.reports:
            return _Evidence.LEADER if self._clusters(needs_leader=True) else _Evidence.REPORT
        return _Evidence.CONNECTION if any(node.is_ready() for node in self._voters) else _Evidence.NONE

    def _clusters(self, *, needs_leader: bool) -> list[ClusterIdentity]:
        """Return each reported cluster once, with its lineage if any of its nodes knows that."""
        clusters: list[ClusterIdentity] = []
        for report in sorted(self.reports.values(), key=lambda report: not report.lineage_id):
            if (report.knows_leader or not needs_leader) and not any(map(report.cluster.matches, clusters)):
                clusters.append(report.cluster)
        return clusters

    def _reporters(self, cluster: ClusterIdentity) -> list[NodeT]:
        return [node for node, report in self.reports.items() if report.cluster.matches(cluster)]

    def _support(self, cluster: ClusterIdentity) -> int:
        """Return how many endpoints have reported the cluster, or have no report and are in its member list."""
        reporters = self._reporters(cluster)
        peers = {address for node in reporters for address in self.reports[node].peers}
        return sum(node in reporters if node in self.reports else node.address in peers for node in self._voters)

    def _has_majority(self, cluster: ClusterIdentity) -> bool:
        return 2 * self._support(cluster) > len(self._voters)

    def _outweighs_rivals(self, cluster: ClusterIdentity) -> bool:
        """Return whether no other cluster has a leader, or else all of those together have fewer endpoints."""
        rivals = [each for each in self._clusters(needs_leader=True) if not each.matches(cluster)]
        return not rivals or self._support(cluster) > sum(map(self._support, rivals))

    def _replace(self, old: NoReport, new: NoReport) -> None:
        self._missing.update({node: new for node, reason in self._missing.items() if reason is old})
