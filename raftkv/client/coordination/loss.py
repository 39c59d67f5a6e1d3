"""`Loss` says why a lock is lost. Code decides by its cause, and messages show its text."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final


class LossCause(enum.Enum):
    """How a client has learned that its lock is lost."""

    LEASE_LOST = enum.auto()
    """The `Lease` object is lost, for example because no renewal was confirmed. The key may still exist."""
    LEASE_GONE = enum.auto()
    """A request of the lock has found that the lease does not exist."""
    KEY_GONE = enum.auto()
    """The key has been deleted, alone or with its lease."""
    ADOPTED = enum.auto()
    """Another process has taken the lock over."""


@dataclass(frozen=True, slots=True)
class Loss:
    """The loss of a lock."""

    cause: LossCause
    text: str
    """Completes the message "KEY is not held: "."""


KEY_GONE_REASON: Final = "its key is gone"
KEY_GONE: Final = Loss(LossCause.KEY_GONE, KEY_GONE_REASON)
