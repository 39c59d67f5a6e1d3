"""`Loss` describes why a lock is lost. Its `cause` is for decisions in code, and its `text` is for error messages."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final


class LossCause(enum.Enum):
    """How a client has learned that its lock is lost."""

    LEASE_LOST = enum.auto()
    """The `Lease` object is lost, for example because no renewal was confirmed. The key may still exist."""
    LEASE_GONE = enum.auto()
    """A request that the lock has sent to the cluster has found that the lock's lease does not exist."""
    KEY_GONE = enum.auto()
    """The key has been deleted, alone or with its lease."""
    ADOPTED = enum.auto()
    """Another process has taken the lock over."""


@dataclass(frozen=True, slots=True)
class Loss:
    """The loss of a lock."""

    cause: LossCause
    text: str
    """The reason in words. It follows "KEY is not held: " in the message of LockLost."""


KEY_GONE_REASON: Final = "its key is gone"
KEY_GONE: Final = Loss(LossCause.KEY_GONE, KEY_GONE_REASON)
OWN_DOING: Final = Loss(LossCause.KEY_GONE, "its own client has deleted its key or revoked its lease")
