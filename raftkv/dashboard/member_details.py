"""Provides the Members view with each node's version, database size, memory use, certificates and conditions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftkv.client.cluster import version_text
from raftkv.client.status_errors import conditions_in
from raftkv.dashboard.node_feed import NodeFeed


def details_of(feed: NodeFeed) -> dict[str, Any]:
    """Return a node's details for the Members view. A detail that the node does not report is None."""
    status = feed.status
    facts = feed.facts
    return {
        "version": version_text(status) if status.version else None,
        "size": status.dbSize or None,
        "sizeInUse": status.dbSizeInUse if status.dbSize else None,
        "quota": status.dbSizeQuota or None,
        "memory": facts.resident_bytes or None,
        "certificates": dict(sorted(facts.certificate_expiries.items())) if facts.resident_bytes else None,
    }


def conditions_of(feeds: Iterable[NodeFeed], name_of: Callable[[int], str]) -> list[dict[str, str]]:
    """Return a description of each condition that the nodes report, without duplicates.

    A condition is a state that needs an operator's attention. Alarms are taken only from the node with the highest
    applied index.
    """
    described = {}
    for rank, feed in enumerate(sorted(feeds, key=lambda feed: -feed.status.raftAppliedIndex)):
        for row, member, detail in conditions_in(feed.status):
            if not (row.alarm and rank):
                name = name_of(member)
                described[row.name, name, detail] = {
                    "node": name,
                    "name": row.name,
                    "alarm": row.alarm,
                    "summary": row.summary,
                    "detail": detail,
                    "remedy": row.remedy.replace("NAME", name or "NAME"),
                }
    return [described[key] for key in sorted(described)]
