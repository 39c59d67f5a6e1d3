"""Applies the commands of a batch of log entries. `table` describes each kind of command, and `executor` follows it."""
