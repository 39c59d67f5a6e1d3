"""How a client tells a node that the denial of a call is no security event. These names are part of the wire format.

`raftkv health` and `raftkv doctor` work with any credentials: they try a call, and do without it if it is denied. The
SDK likewise asks for the leader before it has logged in. Such a call is a *probe*.
"""

from __future__ import annotations

from typing import Final

HEALTH_KEY: Final = b"health"
"""The key that a health check reads. etcdctl reads the same key, so this read is a probe even without the header."""
PROBE_HEADER: Final = "raftkv-probe"
PROBE_HEADERS: Final = ((PROBE_HEADER, "1"),)
PROBED_METHODS: Final = frozenset(("Status", "MemberList", "Follow", "Largest"))
"""Any client can send the header, so it counts only for these calls, which change nothing and return no values."""
