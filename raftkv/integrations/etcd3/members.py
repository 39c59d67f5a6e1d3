"""Members, their status and their alarms."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from raftkv.integrations.etcd3.client import Etcd3Client

__all__ = ["Alarm", "Member", "Status"]


@dataclass(unsafe_hash=True)
class Alarm:
    """An active alarm. `alarm_type` is a constant such as `etcdrpc.NOSPACE`. A `member_id` of 0 means all members."""

    alarm_type: int
    member_id: int


@dataclass(eq=False)
class Member:
    """A member of the cluster."""

    id: int
    name: str
    peer_urls: list[str]
    client_urls: list[str]
    etcd_client: Etcd3Client = field(default=cast("Etcd3Client", None), repr=False)

    def __str__(self) -> str:
        return f"Member {self.id}: peer urls: {self.peer_urls}, client urls: {self.client_urls}"

    def remove(self) -> None:
        """Remove the member from the cluster."""
        self.etcd_client.remove_member(self.id)

    def update(self, peer_urls: Sequence[str]) -> None:
        """Change the member's peer URLs."""
        self.etcd_client.update_member(self.id, peer_urls)

    @property
    def active_alarms(self) -> Iterator[Alarm]:
        """The member's alarms, and the alarms that concern all members."""
        return self.etcd_client.list_alarms(self.id)


@dataclass(unsafe_hash=True)
class Status:
    """What a member reports about itself. `leader` is None while the member knows no leader."""

    version: str
    db_size: int
    leader: Member | None
    raft_index: int
    raft_term: int
