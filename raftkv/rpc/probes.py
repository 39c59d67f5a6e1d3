"""The names with which a client marks a call as a *probe*, whose denial a node does not log as a security event.

`raftkv health` and `raftkv doctor` work with any credentials: they try a call, and continue without its result if
permission is denied. The SDK likewise asks for the leader before it has logged in. These calls are probes. The names
are part of the wire format.
"""

from __future__ import annotations

from typing import Final

HEALTH_KEY: Final = b"health"
"""The key that a health check reads.

etcdctl's health check reads the same key, so this read counts as a probe even without `PROBE_HEADER`.
"""
PROBE_HEADER: Final = "raftkv-probe"
PROBE_HEADERS: Final = ((PROBE_HEADER, "1"),)
PROBED_METHODS: Final = frozenset(("Status", "MemberList", "Follow", "Largest"))
"""The methods for which `PROBE_HEADER` keeps a denied call from being logged as a security event.

Any client can send the header, so the set contains only methods that change nothing and return no stored values.
"""
