"""Decides which releases of raftkv can share a cluster with this one."""

from __future__ import annotations

import re

OLDEST_PEER = "0.11.0"
"""The oldest release whose nodes this version accepts as peers."""


def is_too_old(version: str) -> bool:
    """Return whether a node that states `version` runs a release before `OLDEST_PEER`. "" counts as such a release."""
    return _major_and_minor(version) < _major_and_minor(OLDEST_PEER)


def refuses_old_peers(version: str) -> bool:
    """Return whether a node that states `version` refuses the releases before `OLDEST_PEER`.

    `OLDEST_PEER` itself accepts them, which is why older clusters upgrade through it.
    """
    return _major_and_minor(version) > _major_and_minor(OLDEST_PEER)


def _major_and_minor(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]{1,9}", version)[:2]]
