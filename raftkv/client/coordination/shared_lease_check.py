"""Refuses to revoke or renew a lease that unrelated keys share. `shared_lease_ids` explains how it is recognized."""

from __future__ import annotations

import operator
from typing import Final, Literal

from raftkv.client.errors import InvalidRequest
from raftkv.common.shared_lease_ids import has_shared_mark

_REFUSALS: Final = {
    "revoke": "revoking it would delete all of them. Delete the key instead",
    "renew": "renewing it would extend all of them. Put the key again with its TTL instead",
}


def refuse_if_shared(lease_id: int, action: Literal["revoke", "renew"], option: str = "force=True") -> None:
    """Raise InvalidRequest if `lease_id` marks a shared lease. The message names the `option` that overrides this."""
    if has_shared_mark(operator.index(lease_id)):
        text = f"lease {lease_id:x} is shared by keys that were written with a TTL, so {_REFUSALS[action]}"
        raise InvalidRequest(f"{text}, or use {option} to {action} the lease anyway", code="SHARED_LEASE")
