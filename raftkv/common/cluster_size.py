"""The maximum number of members in a cluster, enforced by the server, local clusters and the CLI."""

from __future__ import annotations

from typing import Final

MEMBERS_MAX: Final = 64
