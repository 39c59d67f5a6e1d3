"""What the Members view shows about a node, apart from its part in consensus."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftkv.client import status_errors
from raftkv.client.cluster import version_text
from raftkv.dashboard.node_feed import NodeFeed


def details_of(feed: NodeFeed) -> dict[str, Any]:
    """Return the details of a node. Those that it does not tell are None."""
    status, facts = feed.status, feed.facts
    return {
        "version": version_text(status) if status.version else None,
        "size": status.dbSize or None,
        "sizeInUse": status.dbSizeInUse if status.dbSize else None,
        "quota": status.dbSizeQuota or None,
        "memory": facts.resident_bytes or None,
        "certificates": dict(sorted(facts.certificate_expiries.items())) if facts.resident_bytes else None,
    }


def alarms_in(feeds: Iterable[NodeFeed]) -> list[tuple[int, str]]:
    """Return (member id, kind) for each alarm. Alarms are replicated, so the node that has applied most knows best."""
    newest = max(feeds, key=lambda feed: feed.status.raftAppliedIndex, default=None)
    return status_errors.alarms_in(newest.status.errors if newest else ())
