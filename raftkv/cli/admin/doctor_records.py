"""The records that the parts of `doctor` exchange: the nodes' answers, the whole survey, and the findings."""

from __future__ import annotations

import dataclasses
import functools
import shlex

from raftkv._pb.activity_pb2 import NodeFacts
from raftkv._pb.cluster_pb2 import Member
from raftkv._pb.maintenance_pb2 import StatusResponse
from raftkv._pb.usage_pb2 import LargestResponse
from raftkv.cli.admin.node_tables import client_addresses
from raftkv.common.conditions import Condition

_PAGE = "docs/operate/doctor.md#findings"


@dataclasses.dataclass(frozen=True, slots=True)
class Answer:
    """The information that `doctor` has collected from the node at one address."""

    address: str
    status: StatusResponse | None = None
    members: tuple[Member, ...] = ()
    # The error of the status request if `status` is None. Otherwise the error of doctor's test read, if that failed.
    error: str = ""
    # True if `error` means that the node has rejected the credentials.
    is_refused: bool = False
    # True if the node accepts connections, but the login has timed out.
    is_login_stuck: bool = False
    # True if a server has accepted the connection, although it has not reported a status.
    was_connected: bool = False
    facts: NodeFacts | None = None
    are_facts_refused: bool = False
    # The lower and the upper bound of how far the node's clock is ahead of this machine's clock.
    clock_offset_s: tuple[float, float] | None = None
    # True if authentication is disabled. This field is set only for nodes whose status has no `exposure` field.
    lacks_authentication: bool = False
    has_client_certificate: bool = False
    # The key folders that use the most space. They are fetched only if the node reports a condition in
    # `ABOUT_THE_QUOTA`.
    largest: LargestResponse | None = None


@dataclasses.dataclass(frozen=True)
class Survey:
    """The `Answer`s from all addresses that `doctor` has queried. The endpoints that the user has given come first."""

    answers: tuple[Answer, ...]

    @functools.cached_property
    def cluster_id(self) -> int:
        """The cluster ID of the first endpoint that reported its status, or 0 if none did."""
        return next((each.status.header.cluster_id for each in self.answers if each.status), 0)

    @functools.cached_property
    def nodes(self) -> list[tuple[str, StatusResponse, Answer]]:
        """The name, status and `Answer` of each node of the cluster that has responded, sorted by name.

        A node that has responded at several addresses appears only once.
        """
        names = {member.ID: name_of(member) for member in self.members}
        by_id = {
            status.header.member_id: (names.get(status.header.member_id, answer.address), status, answer)
            for answer in reversed(self.answers)
            if (status := answer.status) and status.header.cluster_id == self.cluster_id
        }
        return sorted(by_id.values(), key=lambda node: node[0])

    @functools.cached_property
    def members(self) -> list[Member]:
        """The members, sorted by name, as listed by the node with the highest term and applied index."""
        lists = [
            (status.raftTerm if status.leader else 0, status.raftAppliedIndex, answer.members)
            for answer in self.answers
            if answer.members and (status := answer.status) and status.header.cluster_id == self.cluster_id
        ]
        return sorted(max(lists, key=lambda each: each[:2])[2], key=name_of) if lists else []

    @property
    def voters(self) -> list[Member]:
        """The members that are not learners."""
        return [member for member in self.members if not member.isLearner]

    @property
    def has_leader(self) -> bool:
        """Whether some node knows a leader."""
        return any(status.leader for _, status, _ in self.nodes)

    def answer_of(self, member: Member) -> Answer | None:
        """Return the `Answer` that contains the status of `member`, or None if the member has reported none."""
        return next((answer for _, status, answer in self.nodes if status.header.member_id == member.ID), None)

    def attempts_at(self, member: Member) -> list[Answer]:
        """Return the `Answer`s from the client addresses that `member` advertises, including the failed ones."""
        return [answer for answer in self.answers if answer.address in client_addresses(member)]


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """One item of doctor's report. A finding counts as a problem unless its severity is "note"."""

    name: str
    severity: str  # one of `doctor_findings.SEVERITIES`
    summary: str
    remedy: str
    # The names or addresses of the affected members. This is empty if the finding concerns the whole cluster.
    members: tuple[str, ...] = ()
    manual: str = _PAGE
    # Additional lines of text. Unlike `summary`, they may differ between the affected members.
    details: tuple[str, ...] = ()


def name_of(member: Member) -> str:
    """Return a member's name, or its id if it has none yet."""
    return member.name or f"{member.ID:x}"


def from_table(row: Condition, name: str, detail: str) -> Finding:
    """Return the finding for a condition of the member `name`, or of the whole cluster if `name` is empty."""
    remedy = row.remedy.replace("NAME", shlex.quote(name)) if name else row.remedy
    if detail and name and not detail.startswith(f"{name} "):
        detail = f"{name}: {detail}"
    names = (name,) if name else ()
    details = (detail,) if detail else ()
    return Finding(row.name, row.severity, row.summary, remedy, names, row.manual, details)
