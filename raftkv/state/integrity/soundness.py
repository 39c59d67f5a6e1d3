"""What a node knows about the soundness of its own replica. None of this is replicated."""

from __future__ import annotations

import enum

from raftkv.state.layout.keys import DISPUTED_KEY
from raftkv.state.store import KeyValueStore, write_all


class Divergence(enum.Enum):
    """Whether the corruption check has found that this replica differs from the others."""

    NONE = enum.auto()
    SUSPECTED = enum.auto()
    """The replica may have diverged, and a later check may clear it again."""
    CONFIRMED = enum.auto()
    """The replica has diverged. Only a repair, which replaces the whole state, ends this."""


class Soundness:
    """The known faults of one replica. Only the methods of this class change its attributes.

    Attributes:
        divergence: the result of the corruption check.
        damage: a description of the first damage that a failed read or a consistency check has found, or "".
        is_disputed: whether the states of the voters differ, and nothing shows which is right. This replica then sends
            no snapshot, because the receiver would make this replica's state count twice when replicas are compared.
    """

    def __init__(self, store: KeyValueStore) -> None:
        self._store = store
        self.divergence = Divergence.NONE
        self.damage = ""
        self.is_disputed = store.get(DISPUTED_KEY) is not None

    @property
    def is_diverged(self) -> bool:
        """Whether this replica has diverged or is suspected of it. The node then rejects client requests."""
        return self.divergence is not Divergence.NONE

    @property
    def is_unsound(self) -> bool:
        """Whether this replica is damaged or `is_diverged`, so that its state must not be copied."""
        return self.is_diverged or bool(self.damage)

    def set_divergence(self, divergence: Divergence) -> None:
        """Record the result of a corruption check."""
        self.divergence = divergence

    def note_damage(self, problem: str) -> None:
        """Record `problem` as the damage, unless some damage is known already. Any thread may call this."""
        if not self.damage:
            self.damage = problem

    def set_disputed(self, is_disputed: bool) -> None:
        """Set `is_disputed`, and save it in the database.

        The flag must be saved, because a restart forgets the hashes which have shown that the voters' states differ.
        """
        if is_disputed != self.is_disputed:
            self.is_disputed = is_disputed
            write_all(self._store, {DISPUTED_KEY: b"" if is_disputed else None})
