"""The format number of one replica's database, which keeps versions that would misread the database from opening it."""

from __future__ import annotations


class StateFormat:
    """A format number that only rises. `raftkv.state.layout.keys` describes the numbers."""

    def __init__(self, number: int) -> None:
        self.number = number

    def raise_to(self, number: int) -> None:
        """Raise the format number to `number`, unless it is higher already."""
        self.number = max(self.number, number)
