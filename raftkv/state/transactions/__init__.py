"""Executes puts, deletions and transactions. `txn` is the general path, and the other modules serve fast paths."""
